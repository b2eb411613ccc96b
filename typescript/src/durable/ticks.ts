/** A tick is one callback of the event loop, together with all promise callbacks that follow from it. */
let tick = 0;
let isRunning = false;

export function currentTick(): number {
  if (isRunning) return tick;
  isRunning = true;
  queueMicrotask(() => process.nextTick(() => (isRunning = false)));
  return ++tick;
}
