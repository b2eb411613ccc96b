/**
 * Knows which saved calls the code had made before it got a saved result.
 *
 * A timer or I/O outside a step can lead to a call while another call is open. A replay has the open call's result
 * at once, so that result would win a race that it has lost. The `began` of each record prevents this: the replay
 * gets a result only after it has repeated the calls that began before that result.
 */
import { encode } from "../json.ts";
import type { StepView } from "../wire.ts";

export interface Start {
  key: string;
  /** The code had got no result with a higher number when it made the call. */
  began: number;
  time: number;
}

export class Overlaps {
  /** The first start of each call, by the name's JSON. */
  readonly #starts = new Map<string, Start>();
  /** The attempt that has saved each record, by the record's number. */
  readonly #attempts = new Map<number, number>();
  /** The starts that the replay may still have to reach, with the earliest at the end. */
  #ahead: Start[] | undefined;

  note({ name, number, began, attempt, seconds, opened_at, due_at, ended_at }: StepView): void {
    const key = encode(name);
    const time = opened_at ? Date.parse(opened_at) : Date.parse((ended_at ?? due_at)!) - seconds * 1000;
    if (!opened_at) this.#attempts.set(number, attempt);
    if (!this.#starts.has(key)) this.#starts.set(key, { key, began, time });
  }

  /** Returns the earliest call among `unreached`. */
  next(unreached: Map<string, unknown>): Start | undefined {
    this.#ahead ??= [...this.#starts.values()].sort((a, b) => b.began - a.began || b.time - a.time);
    while (this.#ahead.length && !unreached.has(this.#ahead.at(-1)!.key)) this.#ahead.pop();
    return this.#ahead.at(-1);
  }

  /** Returns how long after the first call of its attempt the code made this call. No timer has delayed it longer. */
  delayMs(start: Start): number {
    const attemptOf = ({ began }: Start) => this.#attempts.get(began + 1);
    const peers = this.#starts.values().filter((each) => attemptOf(each) === attemptOf(start));
    return start.time - peers.reduce((first, { time }) => Math.min(first, time), start.time);
  }
}
