// A worker in JavaScript, as docs/use/protocol.md describes one. Node 26 or newer, no packages:
//
//     node examples/worker.mjs http://127.0.0.1:8001 http://127.0.0.1:8002
//     quorate submit shout --payload '"hello"' --wait
//
// The default address is that of `make up`. With access control, set QUORATE_KEY to a worker's key.
// A task gets the payload and the job: {signal, progress(fraction, message), ...fields of the poll}.
// JavaScript cannot interrupt a task, so a task must end when `signal` is aborted. End it with
// `signal.throwIfAborted()`, because a task that returns during a shutdown completes its job.
import { setTimeout as sleep } from "node:timers/promises";
import { inspect } from "node:util";

const tasks = {
  shout: async (text) => String(text).toUpperCase(),
  count: async (to, job) => {
    for (let n = 1; n <= to; n++) {
      await sleep(100, undefined, { signal: job.signal });
      await job.progress(n / to, `${n} of ${to}`);
    }
    return to;
  },
};

const SLOTS = 8;
const POLL_SECONDS = 5;
const GRACE_MS = 5_000; // for running jobs after SIGTERM
const LEAVE_MS = 3_500; // for the last reports after the grace period
const nodes = process.argv.slice(2);
if (!nodes.length) nodes.push("http://127.0.0.1:8001");

const headers = { "content-type": "application/json" };
if (process.env.QUORATE_KEY) headers.authorization = `Bearer ${process.env.QUORATE_KEY}`;

const running = new Map(); // "job_id/attempt" -> attempt, until its report is acknowledged
const leaving = new AbortController();
let workerId, ttlMs, registering;
let preferred = 0; // the index of the node that answered last

// Throws for a value that JSON cannot carry. JSON.stringify alone would turn NaN into null, and a Map into {}.
function encode(body) {
  return JSON.stringify(body, (_, value) => {
    if (typeof value === "number" && !Number.isFinite(value)) throw new TypeError(`${value} is not JSON`);
    const kind = Object.prototype.toString.call(value).slice(8, -1);
    if (/^((Weak)?(Map|Set)|.*Iterator.*|(Async)?Generator|Promise|RegExp|ArrayBuffer)$/.test(kind))
      throw new TypeError(`convert the ${kind} to an array, a string or a plain object`);
    return value;
  });
}

// Returns a node's answer, or null for the response of a proxy, which can have any status.
function answerOf(method, { status, ok, headers }, text) {
  if (status === 204) return { status };
  if (!headers.get("content-type")?.includes("json")) return null;
  const body = JSON.parse(text);
  const isFromNode = ok ? method === "POST" : String(body?.type).startsWith("urn:quorate:problem:");
  return isFromNode ? { status, body } : null;
}

// Sends a request until a node accepts or refuses it, or returns null once `signal` is aborted.
// Every request here may be repeated, because `attempt` fences each report.
async function ask(method, path, body, { timeoutMs = 10_000, signal = undefined } = {}) {
  const encoded = encode(body); // outside the loop: a retry cannot fix a bad value
  let timesTooLarge = 0;
  for (let turn = 0, node = preferred; !signal?.aborted; turn++, node = (node + 1) % nodes.length) {
    let pauseMs = Math.min(100 * 2 ** turn, 1_000);
    const request = new AbortController();
    const abort = () => request.abort(new Error("no response in time"));
    const timer = setTimeout(abort, timeoutMs);
    signal?.addEventListener("abort", abort);
    try {
      const response = await fetch(nodes[node] + path, { method, headers, body: encoded, signal: request.signal });
      const { status } = response;
      const answer = answerOf(method, response, await response.text());
      if (answer && status < 500 && status !== 429) {
        preferred = node;
        return answer;
      }
      if (!answer) console.error(`${method} ${path}: a proxy answered with status ${status}`);
      timesTooLarge = status === 413 ? timesTooLarge + 1 : 0;
      if (timesTooLarge === 3 && path.endsWith("/complete"))
        return { status, body: { code: "output_too_large", detail: "raise the proxy's size limit" } };
      pauseMs = 1000 * Number(response.headers.get("retry-after")) || pauseMs;
    } catch (error) {
      if (signal?.aborted) break;
      console.error(`${method} ${path}: ${error.cause?.message ?? error.message}`);
    } finally {
      clearTimeout(timer);
      signal?.removeEventListener("abort", abort);
    }
    await sleep(pauseMs);
  }
  return null;
}

// Without "secrets" and "stored" in `speaks`, the cluster sends no job that needs them.
async function register() {
  const offer = { name: "js", slots: SLOTS, queues: ["default"], tasks: Object.keys(tasks), speaks: ["all_reports"] };
  const { status, body } = await ask("POST", "/v1/workers", offer);
  if (status !== 201) throw new Error(`not registered: ${body.detail}`);
  workerId = body.worker_id;
  ttlMs = body.ttl_seconds * 1000;
  console.log(`worker ${workerId}`);
}

// Sends a poll or a heartbeat. After `unknown_worker` the jobs belong to others, and the worker registers again.
async function asWorker(verb, body, options) {
  const id = workerId;
  const answer = await ask("POST", `/v1/workers/${id}/${verb}`, body, options);
  if (!answer || answer.status === 200) return answer?.body;
  if (answer.body?.code !== "unknown_worker") throw new Error(answer.body.detail);
  if (id !== workerId) return null;
  for (const attempt of running.values()) stop(attempt, "lost");
  if (!leaving.signal.aborted) await (registering ??= register().finally(() => (registering = undefined)));
  return null;
}

// Asks the task to end. The first reason decides the report, unless no report is wanted ("lost").
function stop(attempt, reason) {
  if (!attempt) return;
  if (!attempt.stopReason || reason === "lost") attempt.stopReason = reason;
  if (reason === "lost") attempt.lost.abort();
  attempt.controller.abort(new Error(reason));
}

// Returns null if the cluster no longer wants the attempt's reports.
const report = ({ key, lost }, verb, body, signal = lost.signal) =>
  ask("PUT", `/v1/jobs/${key.job_id}/${verb}`, { attempt: key.attempt, ...body }, { signal });
const isSettled = (answer) => !answer || answer.status === 204 || ["unknown_job", "stale_attempt"].includes(answer.body.code);
const text = (value, length = 10_000) => (typeof value === "string" ? value : inspect(value)).slice(0, length).toWellFormed();

// Progress is only shown, so neither a bad value nor an outage may fail the task or hold it for long.
function reportProgress(attempt, fraction, message) {
  const body = {
    fraction: Number.isFinite(fraction) ? Math.min(1, Math.max(0, fraction)) : null,
    message: message == null ? null : text(message, 1_000),
  };
  return report(attempt, "progress", body, AbortSignal.timeout(3_000));
}

async function fail(attempt, error, retryable) {
  const body = { error: text(error?.message ?? error), error_type: text(error?.name || "Error"), retryable };
  const answer = await report(attempt, "fail", body);
  // This ends the process. Otherwise the worker would break the promise of "all_reports".
  if (!isSettled(answer)) throw new Error(`the failure of job ${attempt.key.job_id} was refused: ${answer.body.detail}`);
}

// An output that cannot be encoded or is refused fails the job for good: a retry would only repeat it.
async function complete(attempt, output) {
  let error;
  try {
    const answer = await report(attempt, "complete", { output });
    if (isSettled(answer)) return;
    error = { name: answer.body.code, message: `the output was refused: ${answer.body.detail}` };
  } catch (cause) {
    error = { name: "payload_invalid", message: `the output is not JSON: ${cause?.message}` };
  }
  await fail(attempt, error, false);
}

// This is the only place that starts a task. A stopping worker hands the job back instead.
async function execute(attempt, job) {
  if (leaving.signal.aborted) return report(attempt, "release");
  const timeoutMs = Math.min(job.timeout_seconds * 1000, 2 ** 31 - 1);
  const timer = timeoutMs ? setTimeout(stop, timeoutMs, attempt, "timeout") : undefined;
  const progress = (fraction, message) => reportProgress(attempt, fraction, message);
  const call = async () => tasks[job.name](job.payload, { ...job, signal: attempt.controller.signal, progress });
  attempt.isExecuting = true;
  const [outcome] = await Promise.allSettled([call()]);
  attempt.isExecuting = false;
  clearTimeout(timer);
  const reason = attempt.stopReason;
  if (reason === "lost") return;
  if (reason === "timeout")
    return fail(attempt, { name: reason, message: `ran longer than its timeout of ${job.timeout_seconds} s` }, true);
  if (outcome.status === "fulfilled") return complete(attempt, outcome.value);
  if (reason === "shutdown" && !job.max_retries)
    return fail(attempt, { name: "worker_stopped", message: "the worker shut down, and the job must not run twice" }, false);
  if (reason === "shutdown") return report(attempt, "release");
  if (reason === "cancelled") return fail(attempt, { name: reason, message: "stopped at the cluster's request" }, false);
  return fail(attempt, outcome.reason, true);
}

const nameOf = ({ job_id, attempt }) => `${job_id}/${attempt}`;

async function run(job) {
  const attempt = { key: { job_id: job.job_id, attempt: job.attempt }, controller: new AbortController(), lost: new AbortController() };
  running.set(nameOf(job), attempt);
  await execute(attempt, job);
  running.delete(nameOf(job));
}

async function heartbeats() {
  for (;;) {
    await sleep(Math.min(ttlMs / 3, 3_000));
    const attempts = [...running.values()];
    const body = {
      running: attempts.map(({ key }) => key),
      over: attempts.filter(({ stopReason }) => stopReason).map(({ key }) => key), // delays their retries
    };
    const told = await asWorker("heartbeat", body, { timeoutMs: 3_000 });
    if (!told) continue;
    const mayFinish = new Set(told.may_finish?.map(nameOf));
    for (const name of told.cancel.map(nameOf)) stop(running.get(name), "lost");
    for (const name of told.stop.map(nameOf)) if (!mayFinish.has(name)) stop(running.get(name), "cancelled");
    if (told.drain) leaving.abort();
  }
}

let abandonsTasks = false;
async function shutDown() {
  if (!workerId) process.exit(0);
  leaving.abort();
  await sleep(GRACE_MS);
  for (const attempt of running.values()) stop(attempt, "shutdown");
  await sleep(LEAVE_MS / 2);
  abandonsTasks = true; // The deregistration hands back the jobs that ignore their signal.
  await sleep(LEAVE_MS / 2);
  console.error("the worker stopped before the cluster confirmed its last reports");
  process.exit(1);
}

for (const name of ["SIGINT", "SIGTERM"]) process.on(name, shutDown);
await register();
heartbeats();
while (!leaving.signal.aborted) {
  const free = SLOTS - running.size;
  if (free > 0) {
    const options = { timeoutMs: (POLL_SECONDS + 10) * 1000, signal: leaving.signal };
    (await asWorker("poll", { max: free, wait: POLL_SECONDS }, options))?.jobs.forEach(run);
  } else await sleep(50);
}
while ([...running.values()].some(({ isExecuting }) => !(abandonsTasks && isExecuting))) await sleep(50);
await ask("DELETE", `/v1/workers/${workerId}`, undefined, { timeoutMs: 3_000 });
process.exit(0);
