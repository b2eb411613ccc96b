// Live updates: the stream of counts, and polling for the data on screen. Both stop while the page is hidden or
// paused.
import { useEffect, useState } from "./hooks.js";
import { now, query, read, readLocal, readStream } from "./api.js";
import { isSameJson, parseResponse } from "./json.js";
import { checkSession } from "./session.js";
import { store } from "./store.js";

const BUSY_FACTOR = 10; // A poll pauses for this many times the duration of its last request.
const RATE_MS = 5000;
const LIMITED_RETRY_MS = 60_000;

const live = {
  counts: null, // from /v1/stats/stream
  rates: { completed: 0, failed: 0, submitted: 0 }, // per second
  problem: null, // why the stream has failed repeatedly
  isLimited: false, // A key for some queues may not read the counts.
  isPaused: false,
};
let lastId = "";
let samples = [];
let controller = null;

const { update, useStore } = store(live);
export const useLive = useStore;
const isIdle = () => live.isPaused || document.hidden;

function take(id, changed) {
  lastId = id || lastId;
  live.counts = { ...live.counts, ...changed };
  const at = performance.now();
  samples.push({ at, totals: live.counts.totals });
  measure(at);
  update({ problem: null });
}

function measure(at) {
  while (samples.length > 2 && samples[1].at < at - RATE_MS) samples.shift();
  const [first, last] = [samples[0], samples.at(-1)];
  const seconds = Math.max(at - first.at, 1000) / 1000;
  for (const name of Object.keys(live.rates))
    live.rates[name] = Math.max(0, (last.totals[name] - first.totals[name]) / seconds);
}

function follow() {
  controller = new AbortController();
  const headers = lastId ? { "Last-Event-ID": lastId } : {};
  let unfinished = "";
  return readStream("/v1/stats/stream", { signal: controller.signal, headers }, (text) => {
    const parts = (unfinished + text).split("\n\n");
    unfinished = parts.pop();
    for (const part of parts) handle(part);
  });
}

function handle(part) {
  const fields = Object.fromEntries(
    part.split("\n").map((line) => {
      const at = line.indexOf(": ");
      return [line.slice(0, at), line.slice(at + 2)];
    }),
  );
  // "reload": this page read too slowly. The stream ends, and the next one begins with all counts.
  if (fields.data && !fields.event) take(fields.id, parseResponse(fields.data));
}

const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

export async function beginUpdates() {
  for (let failures = 0; ; ) {
    if (isIdle()) {
      await sleep(200);
      continue;
    }
    try {
      await follow();
      failures = 0;
    } catch (problem) {
      if (controller.signal.aborted) continue;
      if (problem.status === 403) {
        update({ isLimited: true, problem: null });
        await sleep(LIMITED_RETRY_MS);
        continue;
      }
      failures += 1;
      await checkSession(); // If the node or the key is the cause, the session says so.
      if (failures > 1) update({ problem });
    }
    samples = [];
    await sleep(Math.min(250 * 2 ** failures, 4000));
  }
}

export function pause(isPaused) {
  if (isPaused) controller?.abort();
  update({ isPaused });
  document.dispatchEvent(new Event("look"));
}

document.addEventListener("visibilitychange", () => {
  if (document.hidden) controller?.abort();
  else document.dispatchEvent(new Event("look"));
});
// An idle cluster sends no events, so let the rates fall to zero here.
setInterval(() => {
  if (!samples.length || isIdle()) return;
  const before = { ...live.rates };
  samples.push({ ...samples.at(-1), at: performance.now() });
  measure(performance.now());
  if (!isSameJson(live.rates, before)) update();
}, 1000);

/** Polls a path and returns `{data, error}`. An empty path polls nothing. After an action it
 * reads at once, even while updates are paused.
 * `level` is "local" for routes that each node serves itself, or "leader" for data that only the leader has.
 * `cell` names another cell than the chosen one. */
export function usePoll(path, everyMs = 2000, level = "stale", cell = "", reader = read) {
  const [found, set] = useState({ path: "", data: null, error: null });
  useEffect(() => {
    if (!path) return undefined; // Keep the last data.
    let isGone = false;
    let timer = 0;
    let asked = null;
    const look = async () => {
      clearTimeout(timer);
      asked?.abort();
      const mine = (asked = new AbortController());
      const begun = performance.now();
      try {
        const data = await (level === "local" ? readLocal(path, mine.signal) : reader(path, mine.signal, level, cell));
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
    const next = () => (isIdle() ? (timer = setTimeout(next, 1000)) : look());
    const onLook = () => isIdle() || look();
    document.addEventListener("look", onLook);
    document.addEventListener("changed", look);
    look();
    return () => {
      isGone = true;
      clearTimeout(timer);
      asked?.abort();
      document.removeEventListener("look", onLook);
      document.removeEventListener("changed", look);
    };
  }, [path, everyMs, level, cell]);
  const isCurrent = found.path === path;
  return {
    data: found.data,
    error: isCurrent ? found.error : null,
    isOld: !isCurrent,
    path: found.path, // of the data
  };
}

async function readAllPages(path, signal, level) {
  const items = [];
  let cursor;
  do {
    const page = await read(`${path}?${query({ limit: 500, cursor })}`, signal, level);
    items.push(...page.items);
    cursor = page.next_cursor;
  } while (cursor);
  return { items };
}

/** Polls all pages of a list, for choices and figures that would be wrong with only the first. */
export const useWholeList = (path, everyMs) => usePoll(path, everyMs, "stale", "", readAllPages);
