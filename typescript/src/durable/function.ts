/** One attempt of a durable function: it matches calls with saved records, and suspends an idle function. */
import { AsyncLocalStorage } from "node:async_hooks";
import { setTimeout as sleep } from "node:timers/promises";
import { TIMER_MS_MAX } from "../durations.ts";
import { NonRetryable, PayloadInvalid, ReplayDiverged, RetryLater, Stopped } from "../errors.ts";
import { encode } from "../json.ts";
import { JOB_LOST, type Move, type MoveAnswer, NO_ROOM, type StepView } from "../wire.ts";
import type { Attempt } from "../worker/attempt.ts";
import type { Inbox } from "./inbox.ts";
import { CHECKPOINT_READ, Journal, type SavedRecord } from "./journal.ts";
import { type Parked, type Policy, Sequencer } from "./sequencer.ts";
import { Unawaited } from "./unawaited.ts";

/** The name of a step. A list, such as `["mail", address]`, tells the items of a loop apart. */
export type Name = string | number | readonly (string | number)[];

/** The part of a record that a call returns. */
export type Outcome = Pick<StepView, "number" | "status"> & Partial<StepView>;

const NAME_BYTES_MAX = 950; // This leaves room for the parts that are added to a name.
const STAY_MS = 10_000; // An idle function stays on its worker for this long.
const HOLDING_STAY_MS = 50; // It stays for this long if other jobs need what it holds.
const AWAY_MS_MIN = 2_000; // A shorter wait is not worth a suspension.
const AWAY_SECONDS_MAX = 10 * 365 * 86_400;
const FULL_PAUSE_MS = 1_000;
/** The cluster refuses these moves for their data, such as a large payload or a long question. */
const MOVES_WITH_DATA = ["call", "wait", "receive", "sleep"];
const NOT_FOR_DATA = ["forbidden", "feature_level", "too_many_steps"];
const REFUSED = "(refused)";

/** What the cluster needs to know about a result, for the preview of a repair. */
export const KNOWN = { random: 1, noKeyRead: 3, keyRead: 4, publicIdRead: 5, time: 6 };

interface RunningStep {
  owner: DurableFunction;
  key: string;
  signal: AbortSignal;
  /** How often each name has been used for a step inside this try. */
  uses: Map<string, number>;
}

/** It has a value inside the code of a step. */
export const currentStep = new AsyncLocalStorage<RunningStep>();

/** The function has left its worker, and the cluster will resume it. */
export class Suspended extends Error {}
/** The function can resume on another worker, so this worker returns the job. */
export class HandedBack extends Error {}

export function plainName(name: unknown): string {
  return [name].flat().join(" / ");
}

export function nameText(name: unknown): string {
  return `"${plainName(name)}"`;
}

/** Whether the record says that the cluster has refused a wait or a call. */
function isRefusal({ status, result }: Outcome): boolean {
  return status === "failed" && (result as { type?: string } | null)?.type === REFUSED;
}

/** Whether the record has the result of its call, rather than a start or a failed try. */
function isFinal({ kind, status, result }: StepView): boolean {
  return kind === "sleep" ? result === true : status !== "waiting" && status !== "retrying";
}

export class DurableFunction implements Policy {
  readonly attempt: Attempt;
  readonly journal: Journal;
  readonly sequencer = new Sequencer(this);
  readonly unawaited = new Unawaited(this);
  /** Every attempt would throw these errors again, so they fail the job without retries. */
  readonly finalErrors = new WeakSet<object>();
  /** Whether this attempt has saved anything. */
  hasProgress = false;
  /** How many calls the code has made, apart from sleeps. */
  callCount = 0;
  inbox: Inbox | undefined;

  readonly #loaded: Promise<void>;
  readonly #uses = new Map<string, number>();
  readonly #endedWaits = new Map<string, StepView>();
  readonly #openWaits = new Map<string, Parked>();
  #checkpointKept: Promise<unknown> | undefined;
  #policyTimer: NodeJS.Timeout | undefined;
  #mistake: Error | undefined;
  /** Whether the replay has reached a call that has no result yet. */
  #hasOpenRecord = false;
  /** The replay waits for this saved call until this time. */
  #expected: { key: string; until: number } | undefined;
  /** Whether the code has changed the order of its calls, so that the replay no longer waits for them. */
  #isReordered = false;
  #isLive = false;
  #isWoken = false;

  constructor(attempt: Attempt) {
    this.attempt = attempt;
    this.journal = new Journal(attempt.link, attempt.job, attempt.lost, (key, record) => {
      this.#endedWaits.set(key, record);
      const wait = this.#openWaits.get(key);
      if (wait) this.sequencer.unpark(wait);
    });
    this.#loaded = this.sequencer.pausedFor(async () => {
      await this.send({ kind: "begin", value: { release: attempt.host.release, clean_up: false } });
      const repair = await this.journal.load();
      if (repair) await this.send({ ...repair, known: KNOWN.time });
    });
  }

  get isReplaying(): boolean {
    return this.journal.unreached.size > 0;
  }

  get isInStep(): boolean {
    return currentStep.getStore()?.owner === this;
  }

  /** Resolves when the journal has been read, or the function has halted. */
  loaded(): Promise<void> {
    return this.#loaded;
  }

  /** Returns the name under which a call is saved. The repeats of a name are numbered. */
  claim(name: Name): Name {
    const parts = [name].flat();
    const isValid =
      parts.length && parts.every((part) => (typeof part === "string" ? part : Number.isSafeInteger(part)));
    if (!isValid || Buffer.byteLength(encode(name)) > NAME_BYTES_MAX) {
      throw new PayloadInvalid(
        `The name of a step must be a string, an integer or a list of them, with 1 to ${NAME_BYTES_MAX} bytes and no empty string.`,
      );
    }
    if (this.isInStep) {
      const error = new NonRetryable(`${nameText(name)} waits inside a step. Move the wait between steps.`);
      void this.failPastHandlers(error); // A handler around the step must not hide the mistake.
      throw error;
    }
    this.attempt.secrets.requireNone(encode(name), "The name of a step");
    const count = (this.#uses.get(encode(parts)) ?? 0) + 1;
    this.#uses.set(encode(parts), count);
    return count === 1 ? name : [...parts, `(repeat ${count})`];
  }

  /** Whether an earlier attempt has taken the patch here, or has not come this far. */
  takesPatch(name: Name): boolean {
    return !this.isReplaying || this.journal.unreached.has(encode(name));
  }

  /** Returns the saved outcome of a call, or else that of `work`, which gets its `began` and its unfinished record. */
  async call(
    name: Name,
    kinds: StepView["kind"][],
    work: (began: number, begun?: SavedRecord) => Promise<Outcome>,
  ): Promise<Outcome> {
    if (!kinds.includes("sleep")) this.callCount++;
    await this.#loaded;
    if (this.attempt.signal.aborted) this.sequencer.halt(this.attempt.signal.reason);
    const record = this.journal.reach(name);
    if (record && !kinds.includes(record.kind) && !isRefusal(record)) {
      this.#diverge(`${nameText(name)} was the name of another kind of call (${record.kind}) in an earlier attempt.`);
    }
    if (record && isFinal(record)) return this.sequencer.turn(record);
    this.#hasOpenRecord ||= record !== undefined;
    const began = this.sequencer.lagsAt ?? this.journal.count;
    return this.sequencer.run(
      name,
      AsyncLocalStorage.bind(() => work(began, record)),
    ); // A step keeps its caller's trace.
  }

  /** Saves the checkpoint from which the code has begun its calls, so that every replay makes the same calls. */
  async keepCheckpoint(value: unknown): Promise<void> {
    await this.#loaded;
    if (this.journal.checkpointRead) return;
    this.#checkpointKept ??= this.send({ kind: "completed", name: CHECKPOINT_READ, value, known: KNOWN.time });
    await this.#checkpointKept;
  }

  /** Ends the attempt for a mistake in the code, which no handler may take for the failure of a call. */
  failPastHandlers(error: Error): Promise<never> {
    this.#mistake ??= error;
    this.sequencer.halt(error);
    return new Promise(() => {});
  }

  /** Opens a wait or a call. If the cluster refuses it, the refusal is saved, so that every replay gets it too. */
  async open(move: Move): Promise<Outcome | undefined> {
    const { code, detail } = await this.send(move);
    if (!code || code === "news") return undefined;
    const error = new NonRetryable(`The cluster has refused ${nameText(move.name)}: ${detail}`);
    const result = { ...this.attempt.describe(error), type: REFUSED, step: plainName(move.name) };
    const { number } = await this.send({ kind: "failed", name: move.name, began: move.began, value: result });
    if (!number) throw error;
    return { number, status: "failed", result };
  }

  /** Throws the error of a refused wait or call. */
  requireAccepted(outcome: Outcome | null): void {
    if (!outcome || !isRefusal(outcome)) return;
    throw new PayloadInvalid((outcome.result as { message: string }).message);
  }

  /** Sends a move, and repeats it while the cluster has no room. Only `open` gets other refusals without an error. */
  async send(move: Move): Promise<MoveAnswer> {
    for (;;) {
      if (this.attempt.isAbandoned) throw new Stopped("lost");
      const answer = await this.journal.send({ began: this.journal.count, ...move });
      const { code } = answer;
      if (!code || code === "news") {
        this.hasProgress ||= !["begin", "close", "token"].includes(move.kind);
        return answer;
      }
      if (JOB_LOST.has(code)) {
        this.attempt.stop("lost");
        throw new Stopped("lost");
      }
      if (code === "lock_circle")
        throw new ReplayDiverged(`The call ${nameText(move.name)} was not made, because ${answer.detail}.`);
      if (code === "again") continue;
      if (MOVES_WITH_DATA.includes(move.kind) && !NO_ROOM.has(code) && !NOT_FOR_DATA.includes(code)) return answer;
      if (!NO_ROOM.has(code))
        throw new NonRetryable(`The cluster has refused ${nameText(move.name ?? move.kind)}: ${answer.detail}`);
      if (move.kind === "call") {
        await this.pause(FULL_PAUSE_MS / 1000);
      } else {
        this.attempt.freeSlot(); // The function stays, because a suspension would lose the result.
        await sleep(FULL_PAUSE_MS);
      }
    }
  }

  /** Waits without a slot for something that the function's code has not asked for. */
  pause(seconds: number, options: Partial<Parked> = {}): Promise<void> {
    return this.sequencer.park({ due: performance.now() + seconds * 1000, isImposed: true, ...options });
  }

  /** Returns the record that ends a wait from outside, or undefined at the time `due` or after `signal`. */
  async endOf(name: Name, due: number, signal?: AbortSignal): Promise<StepView | undefined> {
    const key = encode(name);
    if (!this.#endedWaits.has(key) && !signal?.aborted) {
      const wait = { due };
      signal?.addEventListener("abort", () => this.sequencer.unpark(wait));
      this.#openWaits.set(key, wait);
      await this.sequencer.park(wait);
      this.#openWaits.delete(key);
    }
    const record = this.#endedWaits.get(key);
    this.#endedWaits.delete(key);
    return record;
  }

  /** Looks for waits that have ended. A replay first gets the results that it has read. */
  wake(): void {
    this.#isWoken = !this.#isLive;
    if (this.#isLive)
      this.journal.refresh().then(
        () => this.sequencer.schedule(),
        (error: Error) => this.sequencer.halt(error),
      );
  }

  /** Ends the function after its code has returned or thrown. Throws if the code has skipped saved work. */
  async finish(outcome: PromiseSettledResult<unknown>): Promise<void> {
    await this.#loaded;
    const hasFailed = outcome.status === "rejected";
    const isPostponed = hasFailed && outcome.reason instanceof RetryLater;
    if (this.isReplaying && !isPostponed && !this.attempt.signal.aborted) {
      const { type, message } = this.attempt.describe(hasFailed && outcome.reason);
      this.#divergeBefore(hasFailed ? `throw ${type} (${message})` : "return");
    }
    const end = new Error("The function has ended.");
    this.sequencer.halt(end);
    // A retry must not overlap the steps that still run, and should find their results.
    if (hasFailed) await this.sequencer.halted;
    const reason = this.sequencer.haltReason!;
    if (reason === end || reason instanceof Stopped) return;
    const isMistake = reason === this.#mistake && !(reason instanceof ReplayDiverged);
    if (isMistake && !this.attempt.signal.aborted && (await this.journal.failureStartsUndos()))
      throw new ReplayDiverged(`No undo runs, because a call is wrong: ${reason.message}`, { cause: reason });
    throw reason;
  }

  mayStart(firstName: unknown, isActive: boolean): boolean {
    if (this.isReplaying) {
      // Another branch of the code may still be on its way to the saved work.
      // If a call is still open, a timer may have won against it.
      const patienceMs = this.attempt.host.replayPatienceMs + (this.#hasOpenRecord ? this.#timerMsLeft(0) : 0);
      this.#policyTimer = setTimeout(() => this.#divergeBefore(`start ${nameText(firstName)}`), patienceMs);
      return false;
    }
    if (this.attempt.host.isStopping && this.hasProgress) {
      if (!isActive) this.sequencer.halt(new HandedBack());
      return false;
    }
    this.#isLive = true;
    if (this.#isWoken) this.wake();
    return true;
  }

  mayReturn(place: number): boolean {
    const next = this.journal.overlaps.next(this.journal.unreached);
    if (!next || next.began >= place || this.#isReordered) return true;
    const giveUp = () => {
      this.#isReordered = true;
      this.sequencer.schedule();
    };
    this.#policyTimer = setTimeout(giveUp, this.#timerMsLeft(STAY_MS + AWAY_MS_MIN));
    return false;
  }

  onIdle(waits: Parked[]): void {
    this.attempt.freeSlot();
    const { host, halfTimeAt } = this.attempt;
    const now = performance.now();
    const due = waits[0]!.due;
    const mustLeave =
      host.isStopping || host.isCrowded || this.journal.mustSuspend || waits.some((wait) => wait.mustSuspend);
    const stayMs = this.journal.holds ? HOLDING_STAY_MS : STAY_MS;
    const usualAt = due - now - stayMs < AWAY_MS_MIN ? Infinity : now + stayMs;
    const leaveAt = mustLeave ? now : Math.min(usualAt, halfTimeAt);
    if (leaveAt > now + STAY_MS + AWAY_MS_MIN) return;
    const leave = () => void this.sequencer.pausedFor(() => this.#leave(waits));
    this.#policyTimer = setTimeout(leave, Math.max(leaveAt - now, 0));
  }

  onChange(): void {
    clearTimeout(this.#policyTimer);
    this.attempt.noteProgress();
  }

  /** Returns for how long a timer of unchanged code may still delay the next saved call. */
  #timerMsLeft(marginMs: number): number {
    const { overlaps, unreached } = this.journal;
    const next = overlaps.next(unreached)!;
    const now = performance.now();
    if (this.#expected?.key !== next.key) this.#expected = { key: next.key, until: now + overlaps.delayMs(next) };
    const until = Math.min(this.#expected.until + marginMs, this.attempt.halfTimeAt);
    return Math.min(Math.max(until - now, 0), TIMER_MS_MAX / 2);
  }

  async #leave(waits: Parked[]): Promise<void> {
    const known = this.journal.endedWaits; // The cluster refuses the suspension if more waits have ended.
    await this.attempt.output.flush();
    const seconds = Math.min(Math.max(waits[0]!.due - performance.now(), 0) / 1000, AWAY_SECONDS_MAX);
    const value = {
      retains_locks: waits.some((wait) => wait.isImposed),
      slotless_ms: Math.round(this.attempt.slotlessMs),
    };
    const answer = await this.send({ kind: "leave", known, seconds, value });
    if (answer.code !== "news") throw new Suspended();
    await this.journal.refresh();
  }

  #divergeBefore(action: string): void {
    const [saved] = this.journal.unreached.values();
    this.#diverge(`The replay would ${action}, but an earlier attempt went on to ${nameText(saved?.name)} instead.`);
  }

  #diverge(problem: string): void {
    const advice = this.journal.isRepaired
      ? "The TypeScript worker cannot skip saved work after this repair. Cancel the job, and submit a new one."
      : "If the code has changed, put the change behind ctx.patched. Otherwise move clock reads, random numbers and I/O into steps.";
    this.sequencer.halt(new ReplayDiverged(`${problem} ${advice}`));
  }
}
