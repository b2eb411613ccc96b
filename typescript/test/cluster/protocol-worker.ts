/** The worker that tests/quorate/workers/test_worker_protocol.py compares with Python's. */
import { appendFileSync, existsSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { RetryLater, task, Worker } from "../../src/index.ts";

const [folder, graceSeconds, ...nodes] = process.argv.slice(2);

function note(text: string): void {
  appendFileSync(`${folder}/notes`, `${text} `);
}

async function hold(signal?: AbortSignal): Promise<void> {
  note("start");
  try {
    while (!existsSync(`${folder}/open`)) await sleep(10, undefined, { signal });
  } finally {
    note("end");
  }
}

const tasks = [
  task("echo", (value) => value),
  task("shout", (text: string) => text.toUpperCase()),
  task("raises", (_, ctx) => Promise.reject(ctx.failures ? new TypeError("bad \ud83d") : null)),
  task("returns", (kind: string) => {
    note("start");
    return { surrogate: "\ud83d", unencodable: { id: NaN }, large: "x".repeat(70_000) }[kind];
  }),
  task("holds", (_, ctx) => {
    ctx.progress(0.5, "half");
    return hold(ctx.signal);
  }),
  task("divides", (_, ctx) => {
    ctx.progress(NaN);
    return 1;
  }),
  task("resumes", async (_, ctx) => {
    if (ctx.attempt > 1) return ctx.lastCheckpoint;
    await ctx.checkpoint("saved");
    throw new Error("crash");
  }),
  task("steps", async (_, ctx) => {
    await ctx.run("one", () => note("one"));
    if (ctx.attempt === 1) throw new RetryLater(10);
  }),
  task("ignores", () => hold()),
  task("collects", (kind: string) => ({ items: kind === "Map" ? new Map([[1, 2]]) : new Set([1]) })),
];

await new Worker({ tasks, nodes, grace: Number(graceSeconds) * 1000 }).run();
