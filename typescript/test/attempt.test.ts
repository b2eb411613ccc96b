/** What an attempt keeps out of the cluster: its secrets, and the work of a handler that it has abandoned. */
import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { setImmediate as nextTurn } from "node:timers/promises";
import { Client, type Context, NonRetryable, PayloadInvalid, secret, task } from "../src/index.ts";
import { decodeUnresolved, Secrets } from "../src/secrets.ts";
import { MemoryJob } from "../src/testing/memory-job.ts";
import type { Assignment } from "../src/wire.ts";
import { Attempt } from "../src/worker/attempt.ts";
import { Slots } from "../src/worker/slots.ts";
import cases from "./secret-cases.json" with { type: "json" };

const KEY = "sk_live_ABCdef123/+x";

/** Starts an attempt with a timeout of 2 seconds, whose payload is the secret KEY. */
function start(handler: (key: string, ctx: Context) => unknown, options: Partial<Assignment> = {}) {
  const moves: string[] = [];
  class Recording extends MemoryJob {
    override async readSecrets() {
      return { key: KEY };
    }

    override sendMoves(texts: string[]) {
      moves.push(...texts);
      return super.sendMoves(texts);
    }
  }
  const link = new Recording({}, async () => ({}));
  const slots = new Slots(1);
  const fields = { release: "", replayPatienceMs: 0, isStopping: false, isCrowded: false, isInContact: true };
  const payload = decodeUnresolved('"secret://key"');
  const job = { job_id: "1", attempt: 1, max_retries: 0, timeout_seconds: 2, has_payload: true, payload, ...options };
  const attempt = new Attempt(job as Assignment, task("t", handler), { link, slots, onFailure() {}, ...fields });
  return { attempt, link, moves, slots, ended: attempt.run() };
}

async function settle(): Promise<void> {
  for (let turn = 0; turn < 20; turn++) await nextTurn();
}

for (const { name, secret: value, text, masked, refused } of cases) {
  test(`secrets: ${name}`, () => {
    const secrets = new Secrets({ value });
    const check = () => secrets.requireNone(JSON.stringify({ list: [text] }), "It");
    if (refused) assert.throws(check, PayloadInvalid);
    else check();
    assert.equal(secrets.mask(text) !== text, masked);
  });
}

test("a password that is an ordinary word is refused in a result, but not in a request", () => {
  const secrets = new Secrets({ db: '{"password": "customer"}', word: "sunshine" });
  assert.throws(() => secrets.requireNoneInResult('"customer"', "It"), PayloadInvalid);
  secrets.requireNone('{"customer": "in the sunshine"}', "It");
  assert.throws(() => secrets.requireNone('["sunshine"]', "It"), PayloadInvalid);
});

const WRONG_CALLS: Record<string, (ctx: Context) => Promise<unknown>> = {
  "no timeout": (ctx) => ctx.event("paid", undefined as never),
  "a wait inside a step": (ctx) => ctx.run("outer", () => ctx.sleep("inner", 1)),
};

for (const [mistake, make] of Object.entries(WRONG_CALLS)) {
  for (const starts_undos of [true, false]) {
    test(`a wrong call stops the job only if an undo is at stake: ${mistake}, ${starts_undos}`, async () => {
      const { link, ended } = start((_, ctx) => make(ctx));
      const readSteps = link.readSteps.bind(link);
      link.readSteps = async (id, query) => ({ ...(await readSteps(id, query)), starts_undos });
      await ended;
      assert.equal(link.end!.verb, "fail");
      assert.equal(link.end!.body.error_type === "ReplayDiverged", starts_undos);
    });
  }
}

test("the bytes of a secret reach no step, output or log", async () => {
  const step = start((key, ctx) => ctx.run("s", () => Buffer.from(`KEY=${key}`)));
  const output = start((key, ctx) => (ctx.log(Buffer.from(key)), Buffer.from(`KEY=${key}`)));
  await Promise.all([step.ended, output.ended]);
  for (const { link } of [step, output]) assert.match(link.end!.body.error!, /contains a secret/);
  assert.equal(output.link.end!.body.log, "<Buffer (hidden)>\n");
});

test("a secret is masked in an error that a step returns", async () => {
  const { link, ended } = start(async (key, ctx) => {
    const error = await ctx.run("s", () => Object.assign(new NonRetryable(`bad ${key}`), { key }));
    return [error.message, error.key];
  });
  await ended;
  assert.deepEqual(link.end!.body.output, ["bad (hidden)", "(hidden)"]);
});

test("the log names a wait that the function's return has cut off", async () => {
  const { link, ended } = start((_, ctx) => {
    void ctx.sleep("nap", "1d").then(() => ctx.run("never", () => 1));
    void ctx.event("unread", { timeout: "1d" });
  });
  await ended;
  assert.equal(link.end!.body.log, 'The job has ended during the wait "nap", so no code after it has run.\n');
});

test("a client inside a task sends no secret of its job, and other callers are not affected", async () => {
  const bodies: string[] = [];
  const answer = async (_: string, { body }: { body: string }) => {
    bodies.push(body);
    return Response.json({ job_id: "1", ids: ["1", "2"], errors: [] });
  };
  const client = new Client({ nodes: "n1.test", fetch: answer as unknown as typeof fetch });
  const joined = Promise.withResolvers<void>();
  const outside = joined.promise.then(() => client.submit("outside", KEY));
  const { link, ended } = start(async (key) => {
    const leaks = [
      client.submit("a", key),
      client.submit("a", { key }, { idempotency_key: "k" }),
      client.submitMany("a", [key]),
      client.sendEvent("paid", key),
      client.sendEvent(key),
      client.sendMessage({ task: "a", unique_key: "k", payload: key }),
      client.job("1").send(key),
      client.startWorkflow({ name: "w", steps: [{ id: "a", name: "a", payload: key }] }),
    ];
    await Promise.all(leaks.map((leak) => assert.rejects(leak, /contains a secret/)));
    assert.equal(bodies.length, 0);
    joined.resolve();
    await client.submit("a", secret("key"));
    await client.request("PUT", "/v1/secrets/{name}", { path: { name: "copy" }, body: { value: key } });
  });
  await ended;
  assert.equal(link.end!.body.error, undefined);
  await outside;
  assert.equal(bodies.length, 2);
});

test("a replay waits only for a limited time for a call that changed code makes later", async (context) => {
  context.mock.timers.enable({ apis: ["setTimeout"] });
  const steps = (ctx: Context) => ["a", "b", "c"].map((name) => () => ctx.run(name, () => name));
  const { attempt, link, ended } = start((_, ctx) => Promise.all(steps(ctx).map((step) => step())));
  await ended;
  link.end = undefined;
  const changed = task("t", async (_, ctx) => {
    for (const step of steps(ctx)) await step();
  });
  const job = { ...attempt.job, attempt: 2, has_steps: true, timeout_seconds: 0 };
  void new Attempt(job, changed, attempt.host).run();
  await settle();
  assert.equal(link.end, undefined);
  context.mock.timers.tick(60_000);
  await settle();
  assert.equal(link.end!.verb, "complete");
});

test("progress restarts the progress timeout, and a wait pauses it", async (context) => {
  context.mock.timers.enable({ apis: ["setTimeout"] });
  const options = { timeout_seconds: 0, progress_timeout_seconds: 4 };
  const works = start(async (_, ctx) => {
    setTimeout(() => ctx.progress(0.5), 3_000);
    await once(ctx.signal, "abort");
  }, options);
  const waits = start((_, ctx) => ctx.event("paid", { timeout: "1d" }), options);
  const reasons = [];
  for (let round = 0; round < 3; round++) {
    await settle();
    context.mock.timers.tick(3_000);
    reasons.push(works.attempt.stopReason);
  }
  await works.ended;
  assert.deepEqual([reasons, waits.attempt.stopReason], [[undefined, undefined, "timeout"], undefined]);
  assert.match(works.link.end!.body.error!, /no progress within its progress_timeout of 4 s/);
});

for (const place of ["handler", "step"]) {
  for (const reason of ["timeout", "cancelled"]) {
    test(`a ${place} that ignores its stop is abandoned, and saves nothing later: ${reason}`, async (context) => {
      context.mock.timers.enable({ apis: ["setTimeout"] });
      const late = Promise.withResolvers<void>();
      const effects: string[] = [];
      const { attempt, link, moves, slots } = start(async (_, ctx) => {
        const hang = () => late.promise.then(() => ctx.checkpoint("late").catch(() => effects.push("refused")));
        await (place === "step" ? ctx.run("hang", hang) : hang());
        await ctx.run("next", () => effects.push("next"));
      });
      await settle();
      if (reason === "cancelled") attempt.stop(reason);
      context.mock.timers.tick(2_000);
      await settle();
      assert.equal(link.end?.verb, undefined);
      context.mock.timers.tick(30_000);
      await settle();
      assert.deepEqual([link.end?.body.error_type, slots.free], [reason, 1]);
      moves.length = 0;
      late.resolve();
      await settle();
      assert.deepEqual([moves, link.checkpoint, effects, link.end?.verb], [[], undefined, ["refused"], "fail"]);
    });
  }
}
