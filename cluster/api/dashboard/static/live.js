// Live updates: the stream of counts, and polling for the data on screen. Both stop while the page is hidden or
// paused.
import { useEffect, useRef, useState } from "./hooks.js";
import { now, read, readLocal, shown } from "./api.js";

const SILENT_MS = 20_000; // The stream sends something at least every 15 seconds.
const BUSY_FACTOR = 500;
const RATE_MS = 5000;
const listeners = new Set();

export const live = {
  counts: null, // from /v1/stats/stream
  rates: { completed: 0, failed: 0, submitted: 0 }, // per second
  state: "connecting", // live, lost, limited
  isPaused: false,
  isReadOnly: false, // whether this tab's key has the role viewer
  mayOperate: false, // whether it has the role operator or admin, or no key is required
};
let lastId = "";
let samples = [];
let controller = null;

const tell = () => listeners.forEach((listener) => listener());
const isIdle = () => live.isPaused || document.hidden;

function take(id, changed) {
  lastId = id || lastId;
  live.counts = { ...live.counts, ...changed };
  const at = performance.now();
  samples.push({ at, totals: live.counts.totals });
  measure(at);
  tell();
}

function measure(at) {
  while (samples.length > 2 && samples[1].at < at - RATE_MS) samples.shift();
  const [first, last] = [samples[0], samples.at(-1)];
  const seconds = Math.max(at - first.at, 1000) / 1000;
  for (const name of Object.keys(live.rates))
    live.rates[name] = Math.max(0, (last.totals[name] - first.totals[name]) / seconds);
}

async function follow() {
  controller = new AbortController();
  const { signal } = controller;
  const answer = await fetch("/v1/stats/stream", {
    signal,
    headers: { ...shown(), ...(lastId ? { "Last-Event-ID": lastId } : {}) },
  });
  if (answer.status === 401) document.dispatchEvent(new Event("keyless"));
  if (!answer.ok) throw Object.assign(new Error(answer.status), { isLimited: answer.status === 403, isKeyless: answer.status === 401 });
  const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
  let text = "";
  let timer = 0;
  try {
    for (;;) {
      clearTimeout(timer);
      timer = setTimeout(() => controller.abort(), SILENT_MS);
      const { done, value } = await reader.read();
      if (done) return;
      live.state = "live";
      const parts = (text + value).split("\n\n");
      text = parts.pop();
      for (const part of parts) handle(part);
    }
  } finally {
    clearTimeout(timer);
  }
}

function handle(part) {
  const fields = Object.fromEntries(
    part.split("\n").map((line) => {
      const at = line.indexOf(": ");
      return [line.slice(0, at), line.slice(at + 2)];
    }),
  );
  // "reload": this page read too slowly. The stream ends, and the next one begins with all counts.
  if (fields.data && !fields.event) take(fields.id, JSON.parse(fields.data));
}

export async function begin() {
  for (let failures = 0; ; ) {
    if (isIdle()) {
      await new Promise((resolve) => setTimeout(resolve, 200));
      continue;
    }
    let isKeyless = false; // A node that responds with 401 is still reachable.
    try {
      await follow();
      failures = 0;
    } catch (error) {
      if (isIdle()) continue;
      if (error.isLimited) {
        live.state = "limited"; // A queue-scoped key may not read the totals.
        tell();
        await new Promise((resolve) => setTimeout(resolve, 60_000));
        continue;
      }
      failures += 1;
      isKeyless = error.isKeyless;
    }
    samples = [];
    if (failures > 1 && !isKeyless) {
      live.state = "lost";
      tell();
    }
    await new Promise((resolve) => setTimeout(resolve, Math.min(250 * 2 ** failures, 4000)));
  }
}

export function pause(isPaused) {
  live.isPaused = isPaused;
  if (isPaused) controller?.abort();
  tell();
  document.dispatchEvent(new Event("look"));
}

document.addEventListener("visibilitychange", () => {
  if (document.hidden) controller?.abort();
  else document.dispatchEvent(new Event("look"));
});
// An idle cluster sends no events, so let the rates fall to zero here.
setInterval(() => {
  if (!samples.length || isIdle()) return;
  const before = JSON.stringify(live.rates);
  samples.push({ ...samples.at(-1), at: performance.now() });
  measure(performance.now());
  if (JSON.stringify(live.rates) !== before) tell();
}, 1000);

export function useLive() {
  const [, again] = useState(0);
  useEffect(() => {
    const listener = () => again((n) => n + 1);
    listeners.add(listener);
    return () => listeners.delete(listener);
  }, []);
  return live;
}

/** Polls a path and returns `{data, error, look}`, where `look()` refreshes at once. An empty path polls nothing.
 * `level` is "local" for routes that each node serves itself, or "leader" for data that only the leader has.
 * `cell` names another cell than the chosen one. */
export function usePoll(path, everyMs = 2000, level = "stale", cell = "") {
  const [found, set] = useState({ path: "", data: null, error: null });
  const look = useRef(() => {});
  useEffect(() => {
    look.current = () => {};
    if (!path) return undefined; // Keep the last data.
    let isGone = false;
    let timer = 0;
    let asked = null;
    look.current = async () => {
      clearTimeout(timer);
      asked?.abort();
      const mine = (asked = new AbortController());
      const begun = performance.now();
      try {
        const data = await (level === "local" ? readLocal(path, mine.signal) : read(path, mine.signal, level, cell));
        if (!isGone && asked === mine) set({ path, data, error: null, at: now() });
      } catch (error) {
        if (isGone || asked !== mine || error.name === "AbortError") return;
        set((old) => ({ path, data: old.path === path ? old.data : null, error }));
      }
      // Poll a slow node less often, to reduce its load.
      const tookMs = performance.now() - begun;
      const pauseMs = Math.min(Math.max(everyMs, BUSY_FACTOR * tookMs), 5 * everyMs);
      if (!isGone && everyMs) timer = setTimeout(next, pauseMs);
    };
    const next = () => (isIdle() ? (timer = setTimeout(next, 1000)) : look.current());
    const onLook = () => isIdle() || look.current();
    document.addEventListener("look", onLook);
    look.current();
    return () => {
      isGone = true;
      clearTimeout(timer);
      asked?.abort();
      document.removeEventListener("look", onLook);
    };
  }, [path, everyMs, level, cell]);
  const isCurrent = found.path === path;
  return {
    data: found.data,
    error: isCurrent ? found.error : null,
    isOld: !isCurrent,
    look: () => look.current(),
  };
}
