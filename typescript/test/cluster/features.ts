/** Needs QUORATE_NODES, a Python worker of tests/e2e/typescript_tasks.py, and the secret `token`. */
import assert from "node:assert/strict";
import { once } from "node:events";
import { test, type TestContext } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import * as quorate from "../../src/index.ts";
import {
  Client,
  type Job,
  NonRetryable,
  RetryLater,
  secret,
  type Task,
  task,
  Worker,
  type WorkerOptions,
} from "../../src/index.ts";

const TOKEN = 'hunter2/"hunter2"';
const client = new Client();
const timeout = "1h";
const retry = { strategy: "fixed", base_seconds: 0.01 } as const;

async function until(condition: () => unknown): Promise<void> {
  for (let tries = 0; !(await condition()); tries++) {
    assert.ok(tries < 1_500, `still false: ${condition.toString()}`);
    await sleep(20);
  }
}

async function serve(context: TestContext, tasks: Task[], options: Partial<WorkerOptions> = {}): Promise<Worker> {
  const ready = Promise.withResolvers<unknown>();
  const worker = new Worker({
    tasks,
    handleSignals: false,
    grace: "5s",
    logger: { info: ready.resolve, warn() {} },
    ...options,
  });
  context.after(() => worker.stop());
  await Promise.race([ready.promise, worker.run()]);
  return worker;
}

async function resultOf(submission: Promise<Job>): Promise<unknown> {
  return (await submission).result({ timeout: "30s" });
}

function untilReason(job: Job, reason: string): Promise<void> {
  return until(async () => (await job.get()).reason === reason);
}

function stepsOf(job: Job) {
  return client.request("GET", "/v1/jobs/{job_id}/steps", { path: { job_id: job.id } });
}

test("jobs are submitted, awaited, listed and cancelled", async (context) => {
  const double = task("double", (value: number) => value * 2, { queue: "numbers" });
  await serve(context, [double]);
  const values = Array.from({ length: 300 }, (_, index) => index);
  const jobs = await client.submitMany("double", values, (value) => ({ tags: Number(value) < 70 ? ["few"] : [] }));
  assert.deepEqual(
    await Promise.all(jobs.map((job) => job.result())),
    values.map((value) => value * 2),
  );
  assert.equal((await Array.fromAsync(client.jobs({ tag: "few" }))).length, 70);

  const later = { unique_key: "one", run_at: new Date(Date.now() + 3_600_000) };
  const [job, same] = await Promise.all([client.submit(double, 1, later), client.submit(double, 2, later)]);
  assert.equal(same.id, job.id);
  await assert.rejects(client.submit(double, 3, { ...later, on_conflict: "reject" }), quorate.Conflict);
  const [bad, good] = await Promise.allSettled([
    client.submit(double, 1, { max_retries: -1 }),
    client.submit(double, 1),
  ]);
  assert.ok(bad.status === "rejected" && bad.reason instanceof quorate.InvalidRequest && good.status === "fulfilled");
  await assert.rejects(job.result({ timeout: 20 }), { name: "TimeoutError" });
  await job.cancel();
  await assert.rejects(job.result(), quorate.JobCancelled);

  const keyed = () => client.submit(double, 4, { idempotency_key: "order-李à" });
  assert.equal((await keyed()).id, (await keyed()).id);
  assert.equal(await resultOf(client.submit(double, 1e18)), 2e18);
  const steps = [
    { id: "a", name: "double", payload: 2 },
    { id: "b", name: "double", after: ["a"], payload: { $output: "a" } },
  ];
  assert.deepEqual(await (await client.startWorkflow({ name: "twice", steps })).result(), { a: 4, b: 8 });
});

test("a template starts a workflow, and a message starts its job", async (context) => {
  const echo = task("echo", (value) => value);
  const account = task("account", async (_, ctx) => (await ctx.receive("deposit", { timeout }))?.payload);
  await serve(context, [echo, account]);
  const workflow = { name: "report", steps: [{ id: "a", name: "echo", payload: { $param: "day" } }] };
  const body = { parameters: { day: { type: "string" as const } }, workflow };
  await client.request("PUT", "/v1/templates/{name}", { path: { name: "report" }, body });
  const run = await client.startWorkflow("report", { parameters: { day: "Monday" } });
  assert.deepEqual(await run.result(), { a: "Monday" });
  const message = await client.sendMessage({ job: { name: "account", unique_key: "ann" }, payload: 5 });
  assert.equal(await client.job(message.job_id).result(), 5);
});

test("a retry repeats a failed call, but no saved step", async (context) => {
  const effects: string[] = [];
  const flaky = task("flaky", () => assert.ok(effects.push("call") > 2, "down"), { max_retries: 0 });
  const caller = task("caller", async (_, ctx) => {
    await ctx.run("step", () => effects.push("step"));
    await ctx.sleep("pause", 1);
    await ctx.call("flaky", flaky);
  });
  await serve(context, [flaky, caller]);
  const job = await client.submit(caller);
  await assert.rejects(job.result(), { errorType: "JobFailed", message: "down" });
  await job.retry({ confirm: "yes" });
  await job.result({ timeout: "30s" });
  assert.deepEqual(effects, ["step", "call", "call"]);
});

for (const block of ["catch", "finally"]) {
  test(`a repair repeats a failed step that a step in ${block} has followed`, async (context) => {
    const effects: string[] = [];
    const ships = task(`ships-${block}`, async (_, ctx) => {
      await ctx.run("charge", () => effects.push("charge"));
      try {
        await ctx.run("ship", () => assert.ok(effects.push("ship") > 2, "down"));
      } catch (error) {
        if (block === "catch") await ctx.run(block, () => effects.push(block));
        throw error;
      } finally {
        if (block === "finally") await ctx.run(block, () => effects.push(block));
      }
      await ctx.event(`after ${block}`, { timeout });
    });
    const first = await serve(context, [ships]);
    const job = await client.submit(ships, undefined, { max_retries: 0 });
    await assert.rejects(job.result(), { message: "down" });
    await job.retry({ failed_steps: "repeat", confirm: "yes" });
    await until(async () => (await stepsOf(job)).items.some(({ status }) => status === "waiting"));
    await first.stop();
    await serve(context, [ships]);
    await client.sendEvent(`after ${block}`);
    await job.result({ timeout: "10s" });
    assert.deepEqual(effects, ["charge", "ship", block, "ship"]);
  });
}

for (const kind of ["event", "receive"] as const) {
  test(`a reminder loop gets a payment in a later round: ${kind}`, async (context) => {
    const name = `reminds-${kind}`;
    const reminds = task(name, async (_, ctx) => {
      for (let round = 0; round < 3; round++) {
        const paid = await Promise.race([ctx[kind](name, { timeout }), ctx.sleep("pause", round < 2 ? 20 : "1h")]);
        if (paid) return [round, paid.payload, await ctx.event(`${name} ends`, { timeout })];
      }
      return "never paid";
    });
    const first = await serve(context, [reminds]);
    const job = await client.submit(reminds);
    const waitsFor = (wait: string) =>
      until(async () => (await stepsOf(job)).items.some((item) => String(item.name) === wait));
    await waitsFor(`${name},(repeat 3)`);
    await (kind === "event" ? client.sendEvent(name, 7) : job.send(7));
    await waitsFor(`${name} ends`);
    await first.stop();
    await serve(context, [reminds]);
    await client.sendEvent(`${name} ends`, 1);
    assert.deepEqual(await job.result({ timeout: "10s" }), [2, 7, { name: `${name} ends`, payload: 1 }]);
  });
}

test("a function gets a Python result with dates as JSON", async (context) => {
  const reads = task("reads", (_, ctx) => ctx.call("invoice", "invoice"));
  await serve(context, [reads]);
  assert.deepEqual(await resultOf(client.submit(reads)), { day: "2027-01-01", total: "1.50" });
});

test("a job that makes no progress times out", async (context) => {
  const options = { progress_timeout_seconds: 1, max_retries: 0 };
  const stalls = task("stalls", (_, ctx) => once(ctx.signal, "abort"), options);
  await serve(context, [stalls]);
  await assert.rejects(resultOf(client.submit(stalls)), /made no progress/);
});

test("a timer that has won against a called job or an open wait wins in a replay", async (context) => {
  const winners: unknown[] = [];
  const gate = Promise.withResolvers<void>();
  const gated = task("gated", () => gate.promise);
  const limits = task("limits", async (_, ctx) => {
    winners.push(await Promise.race([ctx.call("gated", gated), sleep(200, "late")]));
    winners.push(await Promise.race([ctx.receive("ok", { timeout }), sleep(200, "late")]));
    await ctx.run("open", () => gate.resolve());
    await ctx.sleep("pause", "1s");
    if (ctx.attempt === 1) throw new RetryLater(1);
  });
  await serve(context, [gated, limits]);
  await resultOf(client.submit(limits));
  assert.deepEqual(winners, ["late", "late", "late", "late"]);
});

test("a handler gets the cluster's refusal of a call, also in a replay", async (context) => {
  const skips = task("skips", async (_, ctx) => {
    const calls = [
      () => ctx.call("large", "price", "x".repeat(400_000)),
      () => ctx.event("paid", { timeout, events: ["x".repeat(900)] }),
      () => ctx.confirm("?".repeat(20_000), { timeout, name: "long" }),
      () => ctx.sleep("long sleep", "9999w"),
    ];
    const errors = [];
    for (const call of calls) errors.push(await call().catch((error: Error) => ctx.run("note", () => error.name)));
    if (ctx.attempt === 1) throw new RetryLater(1);
    return errors;
  });
  await serve(context, [skips]);
  assert.deepEqual(await resultOf(client.submit(skips)), Array(4).fill("PayloadInvalid"));
});

test("a worker names the task that has an unknown option", async () => {
  const tasks = [task("right", () => 1), task("wrong", () => 1, { concurrency: 2 } as never)];
  await assert.rejects(new Worker({ tasks, handleSignals: false }).run(), /task wrong .*concurrency/);
});

test("each language calls the other", async (context) => {
  const shout = task("shout", (text: string) => text.toUpperCase(), { queue: "node" });
  const mixed = task("mixed", (_, ctx) =>
    Promise.all([ctx.call("a", "greet", "ann"), ctx.call("b", "row", 2n ** 60n + 1n)]),
  );
  await serve(context, [shout, mixed]);
  assert.deepEqual(await resultOf(client.submit(mixed)), ["hello ANN", { id: 2n ** 60n + 1n }]);
  const seen = await Array.fromAsync((await client.submit("greet", "ben")).events());
  assert.deepEqual(
    seen.flatMap((event) => (event.kind === "piece" ? [event.data.value] : [])),
    ["ben"],
  );
});

test("a function waits for an event, a message and an answer, and survives a deploy", async (context) => {
  const effects: string[] = [];
  const order = task("order", async (_, ctx) => {
    await ctx.run("reserve", () => effects.push("reserve"));
    const missed = [
      await ctx.event("never", { timeout: 10 }),
      await ctx.receive("none", { timeout: 10, topic: "none" }),
    ];
    const unanswered = await ctx.confirm("Anybody?", { timeout: 10 });
    const event = await ctx.event("paid", { timeout });
    await ctx.reject((await ctx.receive("address", { timeout }))!, "no such street");
    const message = (await ctx.receive("address", { timeout }))!;
    await ctx.reply(message, "noted");
    const answer = await ctx.ask("How many?", { schema: { type: "integer" }, timeout });
    return [missed, unanswered, event, message.payload, answer?.value, answer?.by.split(",")[0]];
  });
  const old = await serve(context, [order]);
  const job = await client.submit(order);
  await client.sendEvent("paid", { cents: 5 });
  await assert.rejects(job.ask("Nowhere"), { name: "NoReply", message: "no such street" });
  assert.equal(await job.ask("Elm St"), "noted");
  await old.stop();
  await serve(context, [order]);
  const open = () => Array.fromAsync(client.questions({ job_id: job.id }));
  await until(async () => (await open()).length);
  await client.answer((await open())[0]!.id, 3, { name: "ann" });
  assert.deepEqual(await job.result(), [
    [null, null],
    false,
    { name: "paid", payload: { cents: 5 } },
    "Elm St",
    3,
    "ann",
  ]);
  assert.deepEqual([effects, (await job.get()).failures], [["reserve"], 0]);
});

test("waiting functions free their slot, and their steps share it", async (context) => {
  let running = 0;
  let most = 0;
  const work = async () => {
    most = Math.max(most, ++running);
    await sleep(5);
    running--;
  };
  const leaf = task("leaf", work);
  const parent = task("parent", async (_, ctx) => {
    await Promise.all([1, 2, 3].map(() => ctx.call("leaf", leaf)));
    await ctx.sleep("nap", 50);
    await ctx.run("work", work);
  });
  await serve(context, [leaf, parent], { slots: 1 });
  await Promise.all((await client.submitMany(parent, [1, 2, 3, 4])).map((job) => job.result()));
  assert.equal(most, 1);
});

test("waits do not count towards the timeout of an attempt", async (context) => {
  const naps = task("naps", async (_, ctx) => {
    for (let count = 0; count < 9; count++) await ctx.sleep("nap", 600);
  });
  await serve(context, [naps]);
  await resultOf(client.submit(naps, undefined, { timeout_seconds: 5, max_retries: 0 }));
});

test("a cancellation aborts a step, and ends a waiting function", async (context) => {
  const seen: string[] = [];
  const holds = task("holds", async (_, ctx) => {
    const step = async ({ signal }: quorate.Step) => {
      seen.push("start");
      await once(signal, "abort");
      seen.push("abort");
      signal.throwIfAborted();
    };
    await Promise.all([ctx.run("hold", step), ctx.sleep("pause", "1d")]).catch(() => seen.push("handler"));
  });
  const worker = await serve(context, [holds]);
  const job = await client.submit(holds);
  await until(() => seen.length);
  await job.cancel();
  await assert.rejects(job.result(), quorate.JobCancelled);
  await worker.stop();
  assert.deepEqual(seen, ["start", "abort"]);
});

test("changed code stops a job before any effect, and a rollback continues it", async (context) => {
  const effects: string[] = [];
  const release = (step: string) =>
    task("deployed", async (_, ctx) => {
      await ctx.run(step, () => effects.push(step));
      await ctx.event("go on", { timeout });
    });
  const first = await serve(context, [release("old")], { release: "1" });
  const job = await client.submit("deployed");
  await until(async () => (await stepsOf(job)).items.length === 2);
  await first.stop();
  const second = await serve(context, [release("new")], { release: "2" });
  await client.sendEvent("go on");
  await untilReason(job, "stopped");
  await second.stop();
  await serve(context, [release("old")], { release: "1" });
  await job.retry();
  await job.result();
  assert.deepEqual([effects, (await job.get()).failures], [["old"], 0]);
});

test("a retry keeps the keys of steps, a retry from a step renews them, and a new payload stops the job", async (context) => {
  const keys = { first: [] as string[], second: [] as string[] };
  const repaired = task("repaired", async (_, ctx) => {
    await ctx.run("first", ({ key }) => keys.first.push(key));
    await ctx.run("second", ({ key }) => {
      keys.second.push(key);
      throw new Error("down");
    });
  });
  await serve(context, [repaired]);
  const job = await client.submit(repaired, 1, { max_retries: 1, retry });
  for (const repair of [{}, { from_step: "first" }, { payload: 2 }]) {
    await assert.rejects(job.result(), { name: "JobFailed", message: "down" });
    await job.retry({ ...repair, confirm: "yes" });
  }
  await untilReason(job, "stopped");
  assert.deepEqual([keys.first.length, new Set(keys.first).size], [2, 2]);
  assert.deepEqual([keys.second.length, new Set(keys.second).size], [6, 1]);
});

test("a result that cannot be saved stops the job, and its step runs again only on request", async (context) => {
  const keys: string[] = [];
  const fetches = task("fetches", (_, ctx) => ctx.run("get", ({ key }) => (keys.push(key) < 3 ? new Response() : 200)));
  await serve(context, [fetches]);
  const job = await client.submit(fetches);
  for (const attempt of [1, 2, 3, 4]) {
    await until(() => job.get().then((view) => view.attempt === attempt && view.status === "pending"));
    assert.deepEqual([(await job.get()).reason, keys.length], ["stopped", attempt < 3 ? 1 : 2]);
    await job.retry({ accept_changes: attempt % 2 === 0, confirm: "yes" });
  }
  assert.equal(await job.result({ timeout: "30s" }), 200);
  assert.deepEqual([new Set(keys).size, (await job.get()).failures], [1, 0]);
});

test("a step after a wait takes a token of the task's rate limit", async (context) => {
  const limited = task("limited", async (_, ctx) => {
    await ctx.sleep("pause", 10);
    await ctx.run("step", () => ctx.log("has its token"));
  });
  await serve(context, [limited]);
  await client.request("PATCH", "/v1/tasks/{name}", { path: { name: "limited" }, body: { rate: "1/h", burst: 1 } });
  const job = await client.submit(limited, undefined, { keys: { customer: "ann" } });
  await until(async () => (await job.get()).status === "pending" && (await stepsOf(job)).items.length);
  assert.deepEqual(new Set((await stepsOf(job)).items.map(({ name }) => name)), new Set(["pause"]));
});

test("a secret reaches the task and its calls, but no step, checkpoint, log, error or output", async (context) => {
  const checks = task("checks", (token: string) => token === TOKEN);
  const leaks = task("leaks", async ({ token, text, place }: Record<string, string>, ctx) => {
    assert.deepEqual([token, text], [`Bearer ${TOKEN}`, "secret://token"]);
    ctx.log({ token }, encodeURIComponent(TOKEN));
    if (place === "call") return ctx.call("check", checks, TOKEN);
    if (place === "output") return token;
    if (place === "checkpoint") return ctx.checkpoint({ token });
    if (place === "name") return ctx.run(token!, () => 1);
    return ctx.run("step", () =>
      place === "step" ? { token } : Promise.reject(Object.assign(new NonRetryable(token), { token })),
    );
  });
  await serve(context, [leaks, checks]);
  for (const place of ["call", "output", "checkpoint", "name", "step", "error"]) {
    const job = await client.submit(leaks, { token: `Bearer ${secret("token")}`, text: "secret://token", place });
    if (place === "call") assert.equal(await job.result(), true);
    else if (place === "step") await untilReason(job, "stopped");
    else await assert.rejects(job.result(), place === "error" ? /Bearer \(hidden\)/ : /contains a secret/);
    const logs = await client.request("GET", "/v1/jobs/{job_id}/logs", { path: { job_id: job.id } });
    assert.match(JSON.stringify(logs), /Bearer \(hidden\)/);
    const calls = await Array.fromAsync(client.jobs({ name: "checks" }));
    assert.doesNotMatch(JSON.stringify([logs, calls, await job.get(), await stepsOf(job)]), /hunter2/);
  }
});

test("ten calls in a row", async (context) => {
  const next = task("next", (value: number) => value + 1);
  const chain = task("chain", async (value: number, ctx) => {
    const startedAt = performance.now();
    for (let count = 0; count < 10; count++) value = await ctx.call("next", next, value);
    context.diagnostic(`${Math.round(performance.now() - startedAt)} ms`);
    return value;
  });
  await serve(context, [next, chain], { slots: 1 });
  for (const start of [0, 10, 20]) assert.equal(await resultOf(client.submit(chain, start)), start + 10);
});
