/**
 * Watches the timers and other promises that compete with durable calls, although the journal does not have them.
 *
 * Such a competitor may lose, because it also loses in a replay. If it wins, a replay would take another branch,
 * so the job stops at its next call. A suspension would lose a timer, so the function stays on its worker.
 */
import { type Call, lastCall } from "./call.ts";
import { currentTick } from "./ticks.ts";

export const UNSAVED_RACE =
  "A durable call competes with setTimeout or another promise that is not durable, so a replay could have another winner. " +
  "Use the call's timeout option, or a race against ctx.sleep.";

/** Node has no public way to ask whether a timer has fired or was cleared. */
export type Timer = NodeJS.Timeout & { _destroyed: boolean };

export class OutsideTimers {
  /** Whether something that is not durable has won against a durable call. */
  hasWinner = false;
  /** The timers that were started together with each open race. */
  readonly #ofRaces = new Map<object, Timer[]>();
  /** The timers of wrappers such as p-timeout, by their async id. */
  readonly #ofWrappers = new Map<number, { timer: Timer; call: Call<unknown> }>();
  #recent = { tick: 0, timers: [] as Timer[] };

  get isCompeting(): boolean {
    const wrappers = [...this.#ofWrappers.values()].filter(({ call }) => call.isOpen);
    const timers = [...this.#ofRaces.values(), wrappers.map(({ timer }) => timer)].flat();
    return timers.some((timer) => !timer._destroyed && timer.hasRef());
  }

  /** A wrapper uses no race. It forwards a call to a promise of its own, and then starts its timer. */
  noteStart(id: number, timer: Timer): void {
    if (this.#recent.tick !== currentTick()) this.#recent = { tick: currentTick(), timers: [] };
    this.#recent.timers.push(timer);
    const call = lastCall.getStore();
    if (call?.isOpen && call.isJustForwarded) this.#ofWrappers.set(id, { timer, call });
  }

  noteFiring(id: number): void {
    if (this.#ofWrappers.get(id)?.call.isOpen) this.hasWinner = true;
  }

  beginRace(race: object): void {
    if (this.#recent.tick === currentTick()) this.#ofRaces.set(race, [...this.#recent.timers]);
  }

  endRace(race: object): void {
    this.#ofRaces.delete(race);
  }
}
