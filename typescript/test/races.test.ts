/** Races against timers, and losers that JavaScript cannot cancel. */
import assert from "node:assert/strict";
import { after, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { type Context, ReplayDiverged, RetryLater, task } from "../src/index.ts";
import { runTask } from "../src/testing.ts";

const timeout = "30d";

/** The timers of lost races must not delay the end of the test. */
const ended = new AbortController();
after(() => ended.abort());

function late(ms: number): Promise<unknown> {
  return sleep(ms, "late", { signal: ended.signal }).catch(() => {});
}

/** Limits the time as p-timeout does, without a race. */
function wrapped(call: Promise<unknown>, ms: number): Promise<unknown> {
  let timer: NodeJS.Timeout;
  return new Promise((resolve, reject) => {
    call.then(resolve, reject);
    timer = setTimeout(resolve, ms, "late");
    ended.signal.addEventListener("abort", () => clearTimeout(timer));
  }).finally(() => clearTimeout(timer));
}

const LIMITS: Record<string, (start: () => Promise<unknown>, ms: number) => Promise<unknown>> = {
  race: (start, ms) => Promise.race([start(), late(ms)]),
  "timer first": (start, ms) => Promise.any([late(ms), start()]),
  helper: (start, ms) => Promise.race([(async () => await start())(), late(ms)]),
  wrapper: (start, ms) => wrapped(start(), ms),
  "late start": (start, ms) => Promise.race([Promise.resolve().then(start), late(ms)]),
};

for (const [style, limit] of Object.entries(LIMITS)) {
  test(`a timer that has won wins in every replay: ${style}`, async () => {
    const effects: unknown[] = [];
    const quotes = task("quotes", async (_, ctx) => {
      const release = Promise.withResolvers<void>();
      const price = await limit(() => ctx.run("quote", () => release.promise), 20);
      await ctx.run("tell", () => release.resolve(void effects.push(price)));
      await ctx.sleep("pause", "1d");
      await ctx.run("bill", () => effects.push(price));
    });
    await runTask(quotes);
    assert.deepEqual(effects, ["late", "late"]);
  });

  test(`a timer that loses stops nothing: ${style}`, async () => {
    const quotes = task("quotes", async (_, ctx) => {
      const price = await limit(() => ctx.run("quote", () => "live"), 60_000);
      await ctx.sleep("pause", "1d");
      return ctx.run("tell", () => price);
    });
    assert.equal(await runTask(quotes), "live");
  });
}

const NEXT_CALLS: Record<string, (ctx: Context) => Promise<unknown>> = {
  sleep: (ctx) => ctx.sleep("next", "1d"),
  wait: (ctx) => ctx.receive("next", { timeout }),
  "step with a retry": (ctx) => ctx.run("next", () => ctx.attempt > 1 || Promise.reject(new RetryLater("1h"))),
};

for (const [kind, next] of Object.entries(NEXT_CALLS)) {
  test(`a timer wins again against a helper with several steps, before a ${kind}`, async () => {
    const winners = new Set();
    const quotes = task("quotes", async (_, ctx) => {
      const release = Promise.withResolvers<void>();
      const second = Promise.withResolvers<void>();
      const helper = async () => {
        await ctx.run("first", () => 1);
        second.resolve();
        await ctx.run("second", () => release.promise);
      };
      winners.add(await Promise.race([helper(), second.promise.then(() => late(20))]));
      release.resolve();
      await next(ctx);
    });
    await runTask(quotes);
    assert.deepEqual([...winners], ["late"]);
  });
}

test("timers that decide nothing stop nothing", async () => {
  const pool = task("pool", async (_, ctx) => {
    const running = new Set<Promise<unknown>>();
    for (const item of [1, 30, 2, 31]) {
      const work = ctx.run(["work", item], () => sleep(item)).finally(() => ctx.log("done"));
      const ticker = setInterval(() => ctx.progress(0.5), 1);
      const slot: Promise<unknown> = work
        .then(() => sleep(2))
        .then(() => (clearInterval(ticker), running.delete(slot)));
      if (running.add(slot).size === 2) await Promise.race(running);
    }
    await Promise.all(running);
    const slow = ctx.run("slow", () => sleep(20, "done"));
    while (await Promise.race([slow.then(() => false), sleep(2, true)])) ctx.progress(0.5);
    await ctx.sleep("pause", "1d");
    return slow;
  });
  assert.equal(await runTask(pool), "done");
});

test("timers that compete with no call stop nothing", async () => {
  const staggers = task("staggers", async (_, ctx) => {
    const branch = async (item: number) => {
      await ctx.run(["slow", item], () => sleep(30)).catch(() => {});
      await sleep(item);
      await ctx.run(["next", item], () => sleep(5));
    };
    const branches = [];
    for (const item of [1, 2, 3]) {
      branches.push(branch(item));
      await sleep(2);
    }
    await Promise.all(branches);
    ctx.log("waiting");
    const saves = async () => await ctx.sleep("short", "1h").then(() => ctx.checkpoint(1));
    await Promise.race([saves(), ctx.sleep("long", "1d")]);
    return ctx.run("last", () => "done");
  });
  assert.equal(await runTask(staggers), "done");
});

test("a loop of races ends the waits that have lost inside callbacks", async () => {
  const reminds = task("reminds", async (_, ctx) => {
    const winners = [];
    for (let round = 0; round < 3; round++) {
      const paid = ctx.receive("paid", { timeout }).then(() => "paid");
      winners.push(await Promise.race([paid, ctx.sleep("pause", "1d").then(() => "late")]));
      await ctx.run("remind", () => {});
    }
    return winners;
  });
  assert.deepEqual(await runTask(reminds, undefined, { messages: [{ payload: 1 }] }), ["paid", "late", "late"]);
});

test("a loop may keep the promise of a callback until it wins", async () => {
  const keeps = task("keeps", async (_, ctx) => {
    const first = ctx.receive("first", { timeout }).then((message) => message?.payload);
    await Promise.race([first, Promise.resolve()]);
    await ctx.sleep("pause", "1h");
    return [await Promise.race([first, ctx.sleep("limit", "1d")]), (await ctx.receive("second", { timeout }))?.payload];
  });
  assert.deepEqual(await runTask(keeps, undefined, { messages: [{ payload: 1 }, { payload: 2 }] }), [1, 2]);
});

const HELPERS: Record<string, (ctx: Context) => Promise<unknown>> = {
  "its step still runs": async (ctx) => [await ctx.receive("first", { timeout }), await ctx.sleep("audit", "9d")],
  "its wait begins after the race": async (ctx) => [await ctx.uuid(), await ctx.receive("first", { timeout })],
  "its wait begins after the other": async (ctx) => [
    await ctx.sleep("s", "2h"),
    await ctx.receive("first", { timeout }),
  ],
  "it is a loop": async (ctx) => {
    while (await ctx.receive("first", { timeout })) await ctx.uuid();
  },
};

for (const [style, helper] of Object.entries(HELPERS)) {
  test(`a helper that has lost a race takes no message in silence: ${style}`, async () => {
    const hides = task("hides", async (_, ctx) => {
      await Promise.race([helper(ctx), Promise.resolve()]);
      await ctx.sleep("pause", "1h");
      return ctx.receive("second", { timeout });
    });
    const messages = style.endsWith("other") ? [] : [{ payload: 1 }];
    const isExplained = (error: unknown) => error instanceof ReplayDiverged && /compete for one/.test(error.message);
    await assert.rejects(runTask(hides, undefined, { messages }), isExplained);
  });
}

for (const isInBackground of [false, true]) {
  test(`a loop gets its messages beside a helper that has lost a race: background ${isInBackground}`, async () => {
    const listens = task("listens", async (_, ctx) => {
      const seen: unknown[] = [];
      const listen = async () => {
        for (let message; (message = await ctx.receive("work", { timeout }));)
          seen.push(message.payload, await ctx.run("do", () => 0));
      };
      const listening = isInBackground ? listen() : undefined;
      await Promise.race([(async () => await ctx.sleep("slow", "9d"))(), Promise.resolve()]);
      await (listening ?? listen());
      return seen;
    });
    assert.deepEqual(await runTask(listens, undefined, { messages: [{ payload: 1 }, { payload: 2 }] }), [1, 0, 2, 0]);
  });
}
