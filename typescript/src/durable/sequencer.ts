/**
 * Decides when the calls of a durable function start, return and wait.
 *
 *     held ---> active <---> parked
 *                 |
 *                 v
 *               ready ---> returned       A call with a saved result is ready at once.
 *
 * Invariants:
 * - The code gets one result for each turn of the event loop, in the order of the journal. So a replay
 *   makes its calls in the same order, and `Promise.race` has the same winner.
 * - A replay gets a result only after the calls that began before that result (overlaps.ts).
 * - A held call has had no effect. It starts only when the replay has reached all saved work.
 * - After `halt`, no call starts or returns. The code sees no exception, so it cannot swallow the halt.
 */
import { TIMER_MS_MAX } from "../durations.ts";

export interface Parked {
  due: number;
  /** The function's code has not asked for this wait, so the function keeps its locks. */
  isImposed?: boolean;
  /** The cluster has asked for a suspension before this wait ends. */
  mustSuspend?: boolean;
}

export interface Policy {
  /** Returns whether the held calls may start. If not, the policy halts the function or calls `schedule` later. */
  mayStart(firstName: unknown, isActive: boolean): boolean;
  /** Returns whether the code may get the record with this number. If not, the policy calls `schedule` later. */
  mayReturn(place: number): boolean;
  /** All open calls are parked. */
  onIdle(waits: Parked[]): void;
  /** Something has happened, so an earlier `onIdle`, `mayStart` or `mayReturn` is out of date. */
  onChange(): void;
}

export class Sequencer {
  /** Resolves with the reason of the halt, once no call is active. */
  readonly halted: Promise<Error>;
  haltReason: Error | undefined;

  readonly #policy: Policy;
  readonly #halted = Promise.withResolvers<Error>();
  readonly #held: { name: unknown; start: () => void }[] = [];
  readonly #ready: { place: number; deliver: () => void }[] = [];
  readonly #parked = new Map<Parked, () => void>();
  #active = 0;
  #pauses = 0;
  #lastPlace = 0;
  #isScheduled = false;
  #timer: NodeJS.Timeout | undefined;

  constructor(policy: Policy) {
    this.#policy = policy;
    this.halted = this.#halted.promise;
  }

  get isActive(): boolean {
    return this.#active > 0;
  }

  get hasOpenCalls(): boolean {
    return this.#held.length + this.#ready.length + this.#parked.size + this.#active > 0;
  }

  /** The number of the last record that the code has got, if further results wait for their turn. */
  get lagsAt(): number | undefined {
    return this.#ready.length ? this.#lastPlace : undefined;
  }

  /** Does new work once it may start, and returns its record in turn. If the work throws, the function halts. */
  run<Result extends { number: number }>(name: unknown, work: () => Promise<Result>): Promise<Result> {
    const { promise, resolve } = Promise.withResolvers<Result>();
    const start = () => {
      this.#active++;
      work()
        .then((result) => void this.turn(result).then(resolve))
        .catch((error: Error) => this.halt(error))
        .finally(() => {
          this.#active--;
          this.schedule();
        });
    };
    this.#held.push({ name, start });
    this.schedule();
    return promise;
  }

  /** Returns a saved record in its turn. */
  turn<Result extends { number: number }>(record: Result): Promise<Result> {
    this.schedule();
    return new Promise((resolve) => this.#ready.push({ place: record.number, deliver: () => resolve(record) }));
  }

  /** Lets an active call wait until it is due, or until `unpark`. */
  park(wait: Parked): Promise<void> {
    this.#active--;
    this.schedule();
    return new Promise((resolve) => this.#parked.set(wait, resolve));
  }

  unpark(wait: Parked): void {
    const resume = this.#parked.get(wait);
    if (!resume || this.haltReason) return;
    this.#parked.delete(wait);
    this.#active++;
    this.schedule();
    resume();
  }

  /** No call starts, returns or becomes due during `work`. */
  async pausedFor(work: () => Promise<void>): Promise<void> {
    this.#pauses++;
    await work().catch((error: Error) => this.halt(error));
    this.#pauses--;
    this.schedule();
  }

  halt(reason: Error): void {
    this.haltReason ??= reason;
    this.schedule();
  }

  schedule(): void {
    this.#policy.onChange();
    clearTimeout(this.#timer);
    if (!this.#isScheduled) setImmediate(() => this.#advance());
    this.#isScheduled = true;
  }

  #advance(): void {
    this.#isScheduled = false;
    if (this.haltReason) {
      if (!this.#active) this.#halted.resolve(this.haltReason);
    } else if (this.#pauses) {
      return;
    } else if (this.#ready.length) {
      this.#ready.sort((a, b) => b.place - a.place);
      if (!this.#policy.mayReturn(this.#ready.at(-1)!.place)) return;
      const { place, deliver } = this.#ready.pop()!;
      this.#lastPlace = Math.max(this.#lastPlace, place);
      deliver();
      this.schedule();
    } else if (this.#held.length) {
      if (!this.#policy.mayStart(this.#held[0]!.name, this.isActive)) return;
      for (const { start } of this.#held.splice(0)) start();
      this.schedule();
    } else if (this.#parked.size) {
      this.#checkWaits();
    }
  }

  #checkWaits(): void {
    const waits = [...this.#parked.keys()].sort((a, b) => a.due - b.due);
    const now = performance.now();
    // A wait that must suspend ends early only if running steps prevent the suspension.
    const next = waits.find((wait) => !wait.mustSuspend || this.#active);
    if (next && next.due <= now) return this.unpark(next);
    if (next) this.#timer = setTimeout(() => this.schedule(), Math.min(next.due - now + 1, TIMER_MS_MAX));
    if (!this.#active) this.#policy.onIdle(waits);
  }
}
