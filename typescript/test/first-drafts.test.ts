/** Ordinary JavaScript that a replay makes difficult: races, checkpoints in loops, and calls without await. */
import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { type Context, NonRetryable, ReplayDiverged, RetryLater, StoredValue, task } from "../src/index.ts";
import { runTask } from "../src/testing.ts";

const timeout = "30d";

test("a wait that loses a race leaves its message to the next wait", async () => {
  const merges = task("merges", async (_, ctx) => {
    const seen = [];
    for (let round = 0; round < 4; round++) {
      const waits = ["a", "b"].map((topic) => ctx.receive([topic, round], { topic, timeout }));
      seen.push((await Promise.race(waits))?.payload);
      await ctx.sleep("pause", "1h");
    }
    return seen;
  });
  const messages = ["a1", "a2", "b1", "b2"].map((payload) => ({ topic: payload[0], payload }));
  const seen = await runTask(merges, undefined, { messages });
  assert.deepEqual(new Set(seen), new Set(["a1", "a2", "b1", "b2"]));
});

test("an event and an answer survive a lost race too", async () => {
  const loses = task("loses", async (_, ctx) => {
    const waits = () => [ctx.event("paid", { timeout }), ctx.confirm("Ship?", { timeout })] as const;
    await Promise.any([Promise.resolve(), ...waits()]);
    await ctx.sleep("pause", "1h");
    const results = await Promise.all(waits());
    await ctx.sleep("pause", "1h");
    return results;
  });
  const given = { events: { paid: 7 }, answers: { "Ship?": true } };
  assert.deepEqual(await runTask(loses, undefined, given), [{ name: "paid", payload: 7 }, true]);
});

test("a loser that is awaited later gets a message of its own", async () => {
  const keeps = task("keeps", async (isOvertaken: boolean, ctx) => {
    const loser = ctx.receive("first", { timeout });
    await Promise.race([Promise.resolve(), loser]);
    await ctx.sleep("pause", "1h");
    const receive = () => ctx.receive("second", { timeout });
    const messages = isOvertaken ? [await receive(), await loser] : [await loser, await receive()];
    await ctx.sleep("pause", "1h");
    return messages.map((message) => message?.payload);
  });
  const messages = [{ payload: 1 }, { payload: 2 }];
  for (const isOvertaken of [false, true]) assert.deepEqual(await runTask(keeps, isOvertaken, { messages }), [1, 2]);
});

test("waits that run side by side get one message each", async () => {
  const both = task("both", async (_, ctx) => {
    const messages = await Promise.all([1, 2].map(() => ctx.receive("vote", { timeout })));
    return messages.map((message) => message?.payload);
  });
  assert.deepEqual(await runTask(both, undefined, { messages: [{ payload: 1 }, { payload: 2 }] }), [1, 2]);
});

test("a loop of races ends its old waits, or stops if a helper hides them", async () => {
  const reminds = task("reminds", async (isHidden: boolean, ctx) => {
    const direct = () => ctx.event("paid", { timeout });
    const hidden = async () => await direct();
    for (let round = 0; round < 3; round++) await Promise.race([(isHidden ? hidden : direct)(), ctx.sleep("t", "1d")]);
    return "never paid";
  });
  assert.equal(await runTask(reminds, false), "never paid");
  await assert.rejects(runTask(reminds, true), /directly to Promise.race/);
});

const HIDDEN: Record<string, (wait: Promise<unknown>, ctx: Context) => Promise<unknown>> = {
  callback: (wait) => wait.then((message) => message),
  finally: (wait) => wait.finally(() => {}),
  "nested race": (wait, ctx) => Promise.race([wait, ctx.event("never", { timeout })]),
  all: (wait, ctx) => Promise.all([wait, ctx.event("never", { timeout })]),
  helper: async (wait) => await wait,
  "helper with a step": async (wait, ctx) => [await wait, await ctx.run("audit", () => {})],
};

for (const [style, hide] of Object.entries(HIDDEN)) {
  test(`a hidden loser that has taken or could take the message of a later wait stops the job: ${style}`, async () => {
    const hides = task("hides", async (_, ctx) => {
      await Promise.race([hide(ctx.receive("first", { timeout }), ctx), Promise.resolve()]);
      await ctx.sleep("pause", "1h");
      return ctx.receive("second", { timeout });
    });
    const isKnownLoser = ["callback", "finally"].includes(style); // The later wait ends it, unless its callback has run.
    for (const messages of isKnownLoser ? [[{ payload: 1 }]] : [[], [{ payload: 1 }]]) {
      const isExplained = (error: unknown) =>
        error instanceof ReplayDiverged && /"second".*"first"/.test(error.message);
      await assert.rejects(runTask(hides, undefined, { messages }), isExplained);
    }
  });
}

test("a hidden loser that the code keeps and awaits stops nothing", async () => {
  const keeps = task("keeps", async (_, ctx) => {
    const first = (async () => await ctx.receive("first", { timeout }))();
    await Promise.race([first, Promise.resolve()]);
    await ctx.sleep("pause", "1h");
    return [(await first)?.payload, (await ctx.receive("second", { timeout }))?.payload];
  });
  assert.deepEqual(await runTask(keeps, undefined, { messages: [{ payload: 1 }, { payload: 2 }] }), [1, 2]);
});

test("the callback of a wait runs after it has lost a race", async () => {
  const ships = task("ships", async (_, ctx) => {
    let isStopped = false;
    await Promise.race([ctx.event("stop", { timeout }).then(() => (isStopped = true)), Promise.resolve()]);
    await ctx.sleep("pack", "1h");
    return isStopped;
  });
  assert.equal(await runTask(ships, undefined, { events: { stop: null } }), true);
});

for (const loops of [1, 2]) {
  test(`loops share the messages of a topic, beside races that hide none of their waits: ${loops}`, async () => {
    const pool = task("pool", async (_, ctx) => {
      const done: unknown[] = [];
      const work = async () => {
        for (let message; (message = await ctx.receive("work", { timeout }));) {
          const { payload } = message;
          done.push(await ctx.run("do", () => Promise.race([payload, new Promise(() => {})])));
        }
      };
      const workers = Array.from({ length: loops }, work);
      if (loops === 1) await Promise.race([Promise.resolve(), ctx.sleep("limit", "90d").then(() => "late")]);
      await Promise.all(workers);
      return done;
    });
    const messages = [1, 2, 3].map((payload) => ({ payload }));
    assert.deepEqual(new Set(await runTask(pool, undefined, { messages })), new Set([1, 2, 3]));
  });
}

for (const isNumbered of [false, true]) {
  for (const sleepsFirst of [false, true]) {
    test(`a loop of checkpoints sleeps once for each item: numbered ${isNumbered}, first ${sleepsFirst}`, async () => {
      const sent: number[] = [];
      const drips = task("drips", async (_, ctx) => {
        const start = await ctx.now();
        const first = Number(ctx.lastCheckpoint ?? 0);
        await ctx.sleep("warm up", "1d");
        for (let item = first; item < 3; item++) {
          const pause = () => ctx.sleep(isNumbered ? ["pause", item] : "pause", "1d");
          if (sleepsFirst) await pause();
          sent.push(item);
          await ctx.checkpoint(item + 1);
          if (!sleepsFirst) await pause();
        }
        const end = await ctx.now();
        await ctx.sleep("last", "1d");
        return Math.round((end.getTime() - start.getTime()) / 86_400_000);
      });
      assert.equal(await runTask(drips), 4);
      assert.deepEqual(sent, [0, 1, 2]);
    });
  }
}

const SENDS: Record<string, (ctx: Context, item: number, send: () => unknown) => Promise<unknown>> = {
  "one name": (ctx, item, send) => ctx.run("send", send).then(() => ctx.checkpoint(item + 1)),
  "a name for each item": (ctx, item, send) => ctx.run(["send", item], send).then(() => ctx.checkpoint(item + 1)),
  "a checkpoint in the step": (ctx, item, send) => ctx.run("send", () => (send(), ctx.checkpoint(item + 1))),
  "no step": (ctx, item, send) => (send(), ctx.checkpoint(item + 1)),
};

for (const [style, send] of Object.entries(SENDS)) {
  test(`a loop that starts at its checkpoint handles each item once: ${style}`, async () => {
    const sent: number[] = [];
    const mails = task("mails", async (_, ctx) => {
      await ctx.run("load", () => 1);
      for (let item = Number(ctx.lastCheckpoint ?? 0); item < 6; item++) {
        await send(ctx, item, () => sent.push(item));
        if (item === [0, 2][ctx.attempt - 1]) throw new Error("blip");
      }
      await ctx.run("report", () => 1);
      await ctx.sleep("pause", "1d");
    });
    await runTask(mails);
    assert.deepEqual(sent, [0, 1, 2, 3, 4, 5]);
  });
}

test("steps inside a step have keys of their own, which are the same in every try", async () => {
  const tries: string[][] = [];
  const nests = task("nests", (_, ctx) =>
    ctx.run("outer", async ({ key }) => {
      const inner = await Promise.all(["a", "a", "b"].map((name) => ctx.run(name, (step) => step.key)));
      if (tries.push([key, ...inner]) === 1) throw new Error("blip");
    }),
  );
  await runTask(nests);
  assert.equal(new Set(tries[0]).size, 4);
  assert.deepEqual(tries[1], tries[0]);
});

test("steps and calls without await run before the job completes", async () => {
  const effects: string[] = [];
  const mail = task("mail", () => void effects.push("mail"));
  let tries = 0;
  const forgets = task("forgets", (_, ctx) => {
    void ctx.call("mail", mail);
    void ctx.run("audit", () => (tries++ ? effects.push("audit") : Promise.reject(new Error("blip")))).catch(() => {});
    void ctx.event("never", { timeout });
  });
  await runTask(forgets, undefined, { tasks: [mail] });
  const helped = task("helped", (_, ctx) => {
    void (async () => await ctx.run("helper", () => sleep(5).then(() => effects.push("helper"))))();
  });
  await runTask(helped);
  assert.deepEqual(effects.toSorted(), ["audit", "helper", "mail"]);
});

test("helpers without await run all their steps, with retries, before the job completes", async () => {
  const effects: string[] = [];
  let tries = 0;
  const forgets = task("forgets", (_, ctx) => {
    // oxlint-disable-next-line no-misused-promises
    ["x", "y"].forEach(async (item) => {
      await ctx.run(["a", item], () => (tries++ ? effects.push(`a${item}`) : Promise.reject(new Error("blip"))));
      await ctx.uuid();
      await ctx.checkpoint(item);
      await ctx.run(["b", item], () => effects.push(`b${item}`));
    });
  });
  await runTask(forgets);
  assert.deepEqual(effects.toSorted(), ["ax", "ay", "bx", "by"]);
});

test("the return aborts a step that has lost a race directly, and waits for a hidden one", async () => {
  const signals: AbortSignal[] = [];
  const effects: string[] = [];
  const races = task("races", async (_, ctx) => {
    const hang = (name: string) => ctx.run(name, ({ signal }) => new Promise(() => void signals.push(signal)));
    const hidden = async () => {
      await ctx.run("slow", () => sleep(20));
      await Promise.race([hang("later"), ctx.run("next", () => effects.push("next"))]);
    };
    await Promise.race([hang("direct"), hidden(), ctx.run("fast", () => 1)]);
  });
  await runTask(races);
  assert.deepEqual([signals.map((signal) => signal.aborted), effects], [[true, true], ["next"]]);
});

test("work that fails or comes too late without await causes a warning", async (context) => {
  const warn = context.mock.method(process, "emitWarning", () => {});
  const fail = () => Promise.reject(new NonRetryable("no"));
  const late = Promise.withResolvers<void>();
  const forgets = task("forgets", (_, ctx) => {
    void ctx.run("unread", fail);
    void ctx.run("caught", fail).catch(() => {});
    void late.promise.then(() => ctx.run("late", () => 1));
  });
  await runTask(forgets);
  late.resolve();
  await late.promise;
  const names = warn.mock.calls.map((call) => /"(\w+)"/.exec(String(call.arguments[0]))?.[1]);
  assert.deepEqual(names, ["unread", "late"]);
});

test("an error in a helper without await causes a warning, and only other rejections end the process", () => {
  const program = `
    import { task } from "../src/index.ts";
    import { runTask } from "../src/testing.ts";
    const notify = async (ctx) => await ctx.run("mail", () => Promise.reject(new Error("bounced")));
    console.log(await runTask(task("forgets", (_, ctx) => (void notify(ctx), "completed"))));
    Promise.reject(new Error("foreign"));`;
  const options = { cwd: import.meta.dirname, input: program, encoding: "utf8" } as const;
  const { status, stdout, stderr } = spawnSync(process.execPath, ["--input-type=module"], options);
  assert.deepEqual([status, stdout], [1, "completed\n"]);
  assert.match(stderr, /QuorateWarning: .*bounced.*Error: foreign/s);
});

test("a result in the external store fails the job, and reaches no handler", async () => {
  const stored = { $stored: "s3://bucket/1.json", bytes: 9 };
  const seen: string[] = [];
  const reads = task("reads", async (isCall: boolean, ctx) => {
    await (isCall ? ctx.call("large", "large") : ctx.event("large", { timeout })).catch(() => seen.push("refund"));
  });
  const given = { calls: { large: stored }, events: { large: stored } };
  for (const isCall of [true, false]) await assert.rejects(runTask(reads, isCall, given), StoredValue);
  assert.deepEqual(seen, []);
});

const BAD_DATA: Record<string, (ctx: Context) => Promise<unknown>> = {
  "an empty name": (ctx) => ctx.run(["mail", ""], () => 1),
  "a missing part of a name": (ctx) => ctx.receive(["mail", undefined as never], { timeout }),
  "a long question": (ctx) => ctx.confirm("?".repeat(1_200), { timeout }),
  "a wrong duration": (ctx) => ctx.sleep("pause", "soon" as never),
  "a wrong timeout": (ctx) => ctx.event("paid", { timeout: "soon" as never }),
  "a payload that is not JSON": (ctx) => ctx.call("call", "other", new Map()),
};

for (const [data, make] of Object.entries(BAD_DATA)) {
  test(`bad data reaches the handlers, and otherwise fails the job without retries: ${data}`, async () => {
    const effects: string[] = [];
    const cleans = task("cleans", async (_, ctx) => {
      await make(ctx).catch(() => ctx.run("skip", () => effects.push("skip")));
      await ctx.sleep("later", "1d");
      try {
        effects.push("try");
        await make(ctx);
      } finally {
        await ctx.run("destroy", () => effects.push("destroy"));
      }
    });
    await assert.rejects(runTask(cleans), /name of a step|not a duration|not JSON/);
    assert.deepEqual(effects, ["skip", "try", "destroy"]);
  });
}

const MISTAKES: Record<string, (ctx: Context) => Promise<unknown>> = {
  "a promise as a step": (ctx) => ctx.run("mail", Promise.resolve() as never),
  "a wait without a timeout": (ctx) => ctx.receive("ok", undefined as never),
  "a wait inside a step": (ctx) => ctx.run("outer", () => ctx.sleep("inner", 1)),
};

for (const [mistake, make] of Object.entries(MISTAKES)) {
  test(`a mistake in the code reaches no handler: ${mistake}`, async () => {
    let isHandled = false;
    await assert.rejects(runTask(task("skips", (_, ctx) => make(ctx).catch(() => (isHandled = true)))));
    assert.equal(isHandled, false);
  });
}

test("an HTTP error keeps the status and the body of its response", async () => {
  const response = { status: 404, data: { code: 7 }, request: new WeakMap(), config: { auth: "password" } };
  const get = () => Promise.reject(Object.assign(new NonRetryable("404"), { response }));
  const gets = task("gets", (_, ctx) => ctx.run("get", get).catch((error) => error.response));
  assert.deepEqual(await runTask(gets), { status: 404, data: { code: 7 } });
});

test("a given result covers the repeats and items of its name, and an unused one causes a warning", async (context) => {
  const warn = context.mock.method(process, "emitWarning", () => {});
  // oxlint-disable-next-line unbound-method
  const charges = task("charges", (_, { run }) =>
    Promise.all(["charge", "charge", ["charge", 1], ["charge", 2]].map((name) => run(name, () => "real"))),
  );
  const steps = { charge: "any", "charge / 2": "second", chrage: 0 };
  assert.deepEqual(await runTask(charges, undefined, { steps }), ["any", "any", "any", "second"]);
  assert.match(String(warn.mock.calls[0]?.arguments[0]), /no step "chrage"/);
});

test("a delay may have a word as its unit, or be a Retry-After header", () => {
  const delays = ["1 second", "2 hours", "500ms", "30", new Date(0).toUTCString(), 2_000];
  assert.deepEqual(
    delays.map((delay) => new RetryLater(delay).seconds),
    [1, 7_200, 0.5, 30, 0, 2],
  );
  assert.throws(() => new RetryLater("2 moons"), /not a duration/);
});

test("a branded string keeps its type", async () => {
  type UserId = string & { brand: "user" };
  const echoes = task("echoes", (_, ctx): Promise<UserId> => ctx.run("id", () => "ann" as UserId));
  assert.equal(await runTask(echoes), "ann");
});
