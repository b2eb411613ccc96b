// What the JavaScript adapters share: the same commands, tasks and records as in kit.py.

import { appendFileSync, openSync, writeSync } from "node:fs";
import { join } from "node:path";
import { performance } from "node:perf_hooks";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";

const PAYLOAD_BYTES = 100;
const NUMBER_DIGITS = 12;
const RECORD_BYTES = 16;
const BATCH = 1000;
const LANES = 4;
const WAIT_MS = 20;
const WAITING = "call_api";
const ROUND_TRIP = "quote";

export const TASKS = ["confirm", "invoice", "notify", "reindex", "audit", WAITING, ROUND_TRIP];
export const url = process.env.PEERS_URL ?? "";
export const isBatches = process.env.PEERS_WORKLOAD === "batches";
export const isFirst = process.env.PEERS_CLIENT === "0";

// The same wall clock as Python's time.time_ns, with a resolution of microseconds.
const nowMs = () => performance.timeOrigin + performance.now();

function record(number) {
  const bytes = Buffer.allocUnsafe(RECORD_BYTES);
  bytes.writeBigInt64LE(BigInt(number), 0);
  bytes.writeBigInt64LE(BigInt(Math.round(nowMs() * 1000)) * 1000n, 8);
  return bytes;
}

let ranFile = null;
let ranRecords = [];

// The records of one turn of the event loop go into one write.
function writeRan() {
  ranFile ??= openSync(join(process.env.PEERS_RECORDS, `ran-${process.pid}.bin`), "a");
  writeSync(ranFile, Buffer.concat(ranRecords));
  ranRecords = [];
}

function ran(number) {
  if (ranRecords.push(record(number)) === 1) setImmediate(writeRan);
}

export const noop = (text) => ran(Number(text.slice(0, NUMBER_DIGITS)));

export async function task(name, [order, , items]) {
  if (name === WAITING) await sleep(WAIT_MS);
  ran(order);
  return { order, n: items.length };
}

async function serve(handlers, left) {
  const answer = (value) => process.stdout.write(JSON.stringify(value) + "\n");
  answer({ ready: 1 });
  for await (const line of createInterface({ input: process.stdin })) {
    const command = JSON.parse(line);
    await handlers[command.do]?.(command);
    answer({ left: command.do === "left" ? await left() : 0 });
  }
  process.exit(0);
}

const below = (limit) => Math.floor(Math.random() * limit);

function calls({ first, count, offset, stride, rate, tasks }) {
  const prepared = [];
  for (let index = offset; index < count; index += stride) {
    const items = Array.from({ length: 1 + below(11) }, () => ({ sku: `s${below(1e6)}`, n: below(9) }));
    const args = [first + index, `u${below(1e6)}@example.org`, items];
    prepared.push({ name: tasks[below(tasks.length)], args, dueMs: rate ? (index * 1000) / rate : 0 });
  }
  return prepared;
}

function check({ args: [order, , items] }, result) {
  if (result?.order !== order || result?.n !== items.length) {
    throw new Error(`job ${order} has the wrong result: ${JSON.stringify(result)}`);
  }
}

// Act as one web process: submit one job, wait for the answer, repeat.
export function produce(submit, left, result) {
  let prepared = [];
  let handle = null;
  const go = async ({ start_ns: startNs }) => {
    const sent = [];
    for (const call of prepared) {
      if (call.dueMs) await sleep(Math.max(startNs / 1e6 + call.dueMs - nowMs(), 0));
      sent.push(record(call.args[0]));
      handle = await submit(call.name, call.args);
      if (call.name === ROUND_TRIP && result) check(call, await result(handle));
    }
    appendFileSync(join(process.env.PEERS_RECORDS, `sent-${process.pid}.bin`), Buffer.concat(sent));
  };
  const verify = async () => result && check(prepared.at(-1), await result(handle));
  return serve({ prepare: (command) => (prepared = calls(command)), go, verify }, left);
}

export function submitBatches(submit, left) {
  let texts = [];
  let next = 0;
  const payload = (number) => String(number).padStart(NUMBER_DIGITS, "0").padEnd(PAYLOAD_BYTES, "x");
  const prepare = ({ first, count }) => {
    texts = Array.from({ length: count }, (_, index) => payload(first + index));
    next = 0;
  };
  const lane = async () => {
    while (next < texts.length) await submit(texts.slice(next, (next += BATCH)));
  };
  return serve({ prepare, go: () => Promise.all(Array.from({ length: LANES }, lane)) }, left);
}
