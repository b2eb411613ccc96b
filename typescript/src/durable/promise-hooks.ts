/**
 * Tells a durable function what JavaScript does not tell a promise: that it has lost a race, that a timer competes
 * with it, that code awaits it, or that nothing has handled its error. All promises keep their results.
 */
import { AsyncLocalStorage, createHook } from "node:async_hooks";
import type { Attempt } from "../worker/attempt.ts";
import { Call, lastCall } from "./call.ts";
import type { Timer } from "./outside-timers.ts";
import { currentTick } from "./ticks.ts";

/** It has a value inside the code of a task. */
export const currentAttempt = new AsyncLocalStorage<Attempt>();

/** The timers that are started in `work` belong to the worker, and compete with no call. */
export function outsideTask<Result>(work: () => Result): Result {
  return currentAttempt.exit(work);
}

let isInstalled = false;

export function installPromiseHooks(): void {
  if (isInstalled) return;
  isInstalled = true;
  watchRaces("race");
  watchRaces("any");
  watchTimers();
  process.on("unhandledRejection", (error) => {
    const owner = currentAttempt.getStore()?.function;
    if (owner) owner.unawaited.warnOfError("Code that is not awaited", error);
    else if (process.listenerCount("unhandledRejection") === 1) throw error; // This is Node's default.
  });
}

export function onSettled(promise: Promise<unknown>, callback: () => void): void {
  void Promise.prototype.then.call(promise, callback, callback);
}

/** Calls back when code asks for the promise's result. `await`, `then` and races all read its `constructor`. */
export function onRead(promise: Promise<unknown>, callback: () => void): void {
  const { constructor } = promise;
  const get = () => {
    callback();
    return constructor;
  };
  Reflect.defineProperty(promise, "constructor", { configurable: true, get });
}

function attemptOutsideStep(): Attempt | undefined {
  const attempt = currentAttempt.getStore();
  return attempt?.function?.isInStep ? undefined : attempt;
}

function watchTimers(): void {
  const init = (id: number, type: string, _trigger: number, timer: object) => {
    if (type === "Timeout") attemptOutsideStep()?.timers.noteStart(id, timer as Timer);
  };
  const before = (id: number) => currentAttempt.getStore()?.timers.noteFiring(id);
  createHook({ init, before, trackPromises: false }).enable();
}

function watchRaces(method: "race" | "any"): void {
  const original = Promise[method] as (entries: Iterable<unknown>) => Promise<unknown>;
  Promise[method] = function (this: PromiseConstructor, entries: Iterable<unknown>) {
    const attempt = attemptOutsideStep();
    if (!attempt) return original.call(this, entries);
    const race = { isOver: false };
    const startTick = currentTick();
    const pending = new Set<Promise<unknown>>();
    let hasCalls = false;
    function* watched() {
      for (const entry of entries) {
        if (entry instanceof Call) {
          hasCalls = true;
        } else if (entry instanceof Promise) {
          pending.add(entry);
          onSettled(entry, () => pending.delete(entry));
        }
        yield entry instanceof Call ? entry.enter(race) : entry;
      }
    }
    const result = original.call(this, watched());
    hasCalls = leaveOpenCalls() || hasCalls;
    if (hasCalls && pending.size) attempt.timers.beginRace(race);
    return result.finally(() => {
      race.isOver = true;
      attempt.timers.endRace(race);
      const isDurable = [startTick, Call.lastEndTick].includes(currentTick());
      if (hasCalls && !isDurable && attempt.function?.unawaited.openCalls.length) attempt.timers.hasWinner = true;
      for (const loser of pending) attempt.function?.inbox?.noteHiddenLoser(loser);
      attempt.function?.unawaited.wake();
    });
  };
}

/** The code after a race is no part of the branches that it has just started. Returns whether there are any. */
function leaveOpenCalls(): boolean {
  const latest = lastCall.getStore();
  let call = latest;
  while (call?.isOpen) call = call.previous;
  lastCall.enterWith(call);
  return call !== latest;
}
