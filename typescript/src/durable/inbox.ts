/**
 * Hands events, messages and answers to the waits that the code still wants.
 *
 * A wait that has lost a race, directly or through `then`, stays open, because the code may await it again.
 * A later wait for the same subject ends the loser like a timeout, and takes over what the loser has
 * received. The end of the loser is a record of the journal, so a replay decides the same.
 *
 * Any other promise that loses a race may hide a branch of the code, which JavaScript cannot cancel. The calls that
 * are open at the end of that race are suspects, and so are the later calls of their branches. They get their results
 * as usual, but the job stops if a suspect and another wait compete for one subject.
 */
import { ReplayDiverged } from "../errors.ts";
import { encode } from "../json.ts";
import type { Move } from "../wire.ts";
import { Call, lastCall } from "./call.ts";
import { type DurableFunction, type Name, nameText, type Outcome } from "./function.ts";
import { onRead, onSettled } from "./promise-hooks.ts";
import type { Waits } from "./waits.ts";

interface Wait {
  name: Name;
  kind: Move["kind"];
  subjects: string[];
  call: Call<unknown>;
  /** It is aborted when a later wait takes over. */
  takeover: AbortController;
  outcome: Promise<Outcome | null>;
}

/** Returns what a wait accepts: its events, its topics or its question. */
function subjectsOf(name: Name, { kind, events, question }: Move): string[] {
  return events?.map((event) => `${kind} ${event}`) ?? [encode([name, question])];
}

export class Inbox {
  readonly #function: DurableFunction;
  readonly #waits: Waits;
  /** The waits whose results the code has not got yet. */
  readonly #open = new Set<Wait>();
  /** The waits that have returned a result after a race that they have lost, or may have lost. */
  readonly #late = new Set<Wait>();
  /** The suspects of each promise that has lost a race, until the code asks for its result again. */
  readonly #suspects = new Map<Promise<unknown>, Set<Call<unknown>>>();
  /** What losers have received, in the order of the journal. */
  readonly #unclaimed: { subject: string; record: Outcome }[] = [];

  constructor(owner: DurableFunction, waits: Waits) {
    this.#function = owner;
    this.#waits = waits;
    owner.inbox = this;
  }

  /** Waits as `move` describes. `read` turns the record, or null after the timeout, into the result. */
  wait<Result>(name: Name, move: Move, read: (record: Outcome | null) => Result | Promise<Result>): Call<Result> {
    const { promise, resolve, reject } = Promise.withResolvers<Outcome | null>();
    const call = Call.of(() => promise.then(read));
    this.#function.unawaited.addWait(name, call);
    let wait = this.#begin(name, move, call);
    const deliver = (ended: Wait) =>
      ended.outcome.then((record) => {
        if (call.isLost || !this.#open.delete(ended)) return;
        if (record && (call.isUnwanted || this.#isSuspect(call))) this.#late.add(ended);
        resolve(record);
      }, reject);
    let isNew = true;
    queueMicrotask(() => process.nextTick(() => (isNew = false))); // This follows all pending promise callbacks.
    call.onRead = () => {
      // The first reader belongs to the branch that has made the call. A later one wants the result.
      if (!isNew) for (const suspects of this.#suspects.values()) suspects.delete(call);
      this.#late.delete(wait);
      if (wait.takeover.signal.aborted) wait = this.#begin(name, move, call);
      void deliver(wait);
    };
    void deliver(wait);
    return call;
  }

  /** The next call of a suspect's branch is a suspect too. */
  noteCall(call: Call<unknown>): void {
    for (const suspects of this.#suspects.values()) if (suspects.has(call.previous!)) suspects.add(call);
  }

  /** A promise that is not a call has lost a race. */
  noteHiddenLoser(loser: Promise<unknown>): void {
    const suspects = new Set(this.#function.unawaited.openCalls.filter((call) => !call.isUnwanted));
    if (!suspects.size) return;
    onSettled(loser, () => {
      // The loser's branch has ended. It has not waited for the open calls, and makes no more.
      for (const call of suspects) if (call.isOpen) this.#clearBranch(suspects, call);
    });
    onRead(loser, () => this.#suspects.delete(loser));
    this.#suspects.set(loser, suspects);
  }

  #clearBranch(suspects: Set<Call<unknown>>, latest: Call<unknown>): void {
    let call: Call<unknown> | undefined = latest;
    while (call && suspects.delete(call)) call = call.previous;
  }

  #isSuspect(call: Call<unknown>): boolean {
    return this.#suspects.values().some((suspects) => suspects.has(call));
  }

  /** Whether one of the two waits may belong to a lost branch, and take the result that the other needs. */
  #competes(earlier: Wait, call: Call<unknown>): boolean {
    if (this.#open.has(earlier)) {
      return !earlier.call.isUnwanted && (this.#isSuspect(earlier.call) || this.#isSuspect(call));
    }
    const isOtherBranch = (suspects: Set<Call<unknown>>) => suspects.has(earlier.call) && !suspects.has(call);
    return earlier.call.isUnwanted || this.#suspects.values().some(isOtherBranch);
  }

  #begin(given: Name, move: Move, call: Call<unknown>): Wait {
    const { sequencer } = this.#function;
    const name = this.#waits.claim(given, move);
    const subjects = subjectsOf(given, move);
    const isRival = (wait: Wait) => wait.subjects.some((subject) => subjects.includes(subject));
    const competitor = [...this.#open, ...this.#late].find((wait) => isRival(wait) && this.#competes(wait, call));
    if (competitor) {
      sequencer.halt(
        new ReplayDiverged(
          `The waits ${nameText(given)} and ${nameText(competitor.name)} compete for one result, and one of them may have lost a race inside another promise. ` +
            "Use the wait's timeout instead of the race, pass the wait directly to Promise.race, or keep the losing promise and await it again.",
        ),
      );
    }
    const losers = [...this.#open].filter((wait) => isRival(wait) && wait.call.isUnwanted);
    for (const loser of losers) this.#end(loser);
    const takeover = new AbortController();
    const receive = async () => {
      for (const loser of losers) await this.#collect(loser);
      const index = this.#unclaimed.findIndex(({ subject }) => subjects.includes(subject));
      if (index >= 0) return sequencer.turn(this.#unclaimed.splice(index, 1)[0]!.record);
      return this.#waits.wait(name, move, takeover.signal);
    };
    const wait = { name: given, kind: move.kind, subjects, call, takeover, outcome: lastCall.run(undefined, receive) };
    this.#open.add(wait);
    return wait;
  }

  /** Makes the messages unread again that only losers have received, so that their senders see them as undelivered. */
  async giveBack(): Promise<void> {
    const losers = [...this.#open].filter((wait) => wait.kind === "receive" && wait.call.isLost);
    for (const loser of losers) this.#end(loser);
    for (const loser of losers) await this.#collect(loser);
    for (const { record } of this.#unclaimed.splice(0)) {
      if (record.message_id) await this.#function.send({ kind: "give_back", wait: Number(record.message_id) });
    }
  }

  #end(loser: Wait): void {
    this.#open.delete(loser);
    loser.takeover.abort();
  }

  async #collect({ kind, outcome, subjects }: Wait): Promise<void> {
    const record = await outcome;
    if (!record) return;
    this.#unclaimed.push({ subject: record.kind === "question" ? subjects[0]! : `${kind} ${record.event}`, record });
    this.#unclaimed.sort((a, b) => a.record.number - b.record.number);
  }
}
