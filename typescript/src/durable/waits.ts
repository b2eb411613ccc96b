/** Starts and resumes sleeps, and the waits for events, messages, answers and called jobs. */
import { encode } from "../json.ts";
import type { Move, StepView } from "../wire.ts";
import type { DurableFunction, Name, Outcome } from "./function.ts";
import type { SavedRecord } from "./journal.ts";

const NUMBERS_PER_ATTEMPT = 1_000_000;

// A wait for a message that has timed out is listed as a wait for an event.
const KINDS_OF_RECORD: Record<string, StepView["kind"][]> = {
  wait: ["event"],
  receive: ["message", "event"],
  call: ["job"],
};

export class Waits {
  readonly #function: DurableFunction;
  #lastNumber: number;

  constructor(owner: DurableFunction) {
    this.#function = owner;
    this.#lastNumber = owner.attempt.job.attempt * NUMBERS_PER_ATTEMPT;
  }

  /** The end of a sleep is saved too, because it has a place among the results of other calls. */
  async sleep(given: Name, seconds: number): Promise<void> {
    const name = this.#function.claim(given);
    const outcome = await this.#function.call(name, ["sleep"], async (began, begun) => {
      const refusal = !begun && (await this.#function.open({ kind: "sleep", name, began, seconds }));
      if (refusal) return refusal;
      await this.#function.sequencer.park({ due: begun?.due ?? performance.now() + seconds * 1000 });
      const { number } = await this.#function.send({ kind: "slept", name, value: true });
      return { number: number!, status: "completed" };
    });
    this.#function.requireAccepted(outcome);
  }

  /** Returns the name under which the wait is saved. */
  claim(given: Name, move: Move): Name {
    this.#function.attempt.secrets.requireNone(encode(move), "The wait or call");
    return this.#function.claim(given);
  }

  /** Opens the wait that `move` describes. Returns the record that ends it, or null after its timeout or `signal`. */
  async wait(name: Name, move: Move, signal?: AbortSignal): Promise<Outcome | null> {
    const kinds = move.question ? ["question" as const] : KINDS_OF_RECORD[move.kind]!;
    const outcome = await this.#function.call(name, kinds, (began, begun) =>
      this.#waitForEnd(name, { ...move, began }, begun, signal),
    );
    return outcome.status === "missed" ? null : outcome;
  }

  async #waitForEnd(name: Name, move: Move, begun?: SavedRecord, signal?: AbortSignal): Promise<Outcome> {
    const wait = begun?.number ?? ++this.#lastNumber;
    const refusal = !begun && (await this.#function.open({ ...move, name, wait }));
    if (refusal) return refusal;
    const due = begun?.due ?? performance.now() + (move.seconds ?? Infinity) * 1000;
    for (;;) {
      const record = await this.#function.endOf(name, due, signal);
      if (record) return record;
      const answer = await this.#function.send({ kind: "missed", name, wait, began: begun?.began ?? move.began });
      if (answer.code !== "news") return { number: answer.number!, status: "missed" };
      await this.#function.journal.refresh(); // The result has arrived at the last moment.
    }
  }
}
