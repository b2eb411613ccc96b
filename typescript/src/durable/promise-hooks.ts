/**
 * Tells a durable function what JavaScript does not tell a promise: that it has lost a race, that code
 * awaits it, or that nothing has handled its error. All promises keep their results.
 */
import { AsyncLocalStorage } from "node:async_hooks";
import type { Attempt } from "../worker/attempt.ts";
import { Call, lastCall } from "./call.ts";

/** It has a value inside the code of a task. */
export const currentAttempt = new AsyncLocalStorage<Attempt>();

let isInstalled = false;

export function installPromiseHooks(): void {
  if (isInstalled) return;
  isInstalled = true;
  watchRaces("race");
  watchRaces("any");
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

function watchRaces(method: "race" | "any"): void {
  const original = Promise[method] as (entries: Iterable<unknown>) => Promise<unknown>;
  Promise[method] = function (this: PromiseConstructor, entries: Iterable<unknown>) {
    const attempt = currentAttempt.getStore();
    if (!attempt || attempt.function?.isInStep) return original.call(this, entries);
    const race = { isOver: false };
    const pending = new Set<Promise<unknown>>();
    function* watched() {
      for (const entry of entries) {
        if (entry instanceof Promise && !(entry instanceof Call)) {
          pending.add(entry);
          onSettled(entry, () => pending.delete(entry));
        }
        yield entry instanceof Call ? entry.enter(race) : entry;
      }
    }
    const result = original.call(this, watched());
    leaveOpenCalls();
    return result.finally(() => {
      race.isOver = true;
      for (const loser of pending) attempt.function?.inbox?.noteHiddenLoser(loser);
      attempt.function?.unawaited.wake();
    });
  };
}

/** The code after a race is no part of the branches that it has just started. */
function leaveOpenCalls(): void {
  let call = lastCall.getStore();
  while (call?.isOpen) call = call.previous;
  lastCall.enterWith(call);
}
