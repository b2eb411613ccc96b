// BullMQ on Redis. Single jobs keep their results; the jobs of batches are removed when they finish.

import { createRequire } from "node:module";
import { isBatches, noop, produce, submitBatches, task, url } from "./kit.mjs";

const require = createRequire(process.env.PEERS_MODULES + "/");
const { Queue, QueueEvents, Worker } = require("bullmq");

const { hostname: host, port } = new URL(url);
const connection = { host, port: Number(port), maxRetriesPerRequest: null };

if (process.argv[2] === "work") {
  const run = isBatches ? async (job) => noop(job.data.text) : (job) => task(job.name, job.data);
  const worker = new Worker("peers", run, { connection, concurrency: Number(process.argv[3]) });
  process.on("SIGTERM", () => worker.close().then(() => process.exit(0)));
} else {
  const queue = new Queue("peers", { connection });
  const left = async () => {
    const counts = await queue.getJobCounts("waiting", "active", "delayed", "failed");
    return Object.values(counts).reduce((sum, count) => sum + count, 0);
  };
  if (isBatches) {
    const opts = { removeOnComplete: true };
    const submit = (texts) => queue.addBulk(texts.map((text) => ({ name: "noop", data: { text }, opts })));
    await submitBatches(submit, left);
  } else {
    // A listener receives the events of all jobs, so only round trips create one.
    let events = null;
    const result = async (job) => {
      if (job.name !== "quote") return (await queue.getJob(job.id)).returnvalue;
      events ??= await new QueueEvents("peers", { connection, lastEventId: `${job.timestamp}-0` });
      return job.waitUntilFinished(events);
    };
    await produce((name, args) => queue.add(name, args), left, result);
  }
}
