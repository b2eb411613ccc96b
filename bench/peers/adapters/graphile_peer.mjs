// graphile-worker on PostgreSQL, with a local queue and batched completions. It keeps no results.

import { createRequire } from "node:module";
import { TASKS, isBatches, isFirst, noop, produce, submitBatches, task, url } from "./kit.mjs";

const require = createRequire(process.env.PEERS_MODULES + "/");
const { Logger, makeWorkerUtils, run } = require("graphile-worker");

const logger = new Logger(() => () => {});

if (process.argv[2] === "work") {
  const tasks = TASKS.map((name) => [name, async ({ args }) => void (await task(name, args))]);
  await run({
    connectionString: url,
    logger,
    concurrency: 24,
    maxPoolSize: 25,
    taskList: { noop: async ({ text }) => noop(text), ...Object.fromEntries(tasks) },
    preset: {
      worker: {
        localQueue: { size: 500 },
        completeJobBatchDelay: 0,
        failJobBatchDelay: 0,
      },
    },
  });
} else {
  const utils = await makeWorkerUtils({ connectionString: url, logger });
  if (isFirst) await utils.migrate();
  const left = () =>
    utils.withPgClient(async (client) => {
      const sql = "SELECT count(*)::int AS jobs FROM graphile_worker._private_jobs";
      return (await client.query(sql)).rows[0].jobs;
    });
  if (isBatches) {
    const submit = (texts) => utils.addJobs(texts.map((text) => ({ identifier: "noop", payload: { text } })));
    await submitBatches(submit, left);
  } else {
    await produce((name, args) => utils.addJob(name, { args }), left);
  }
}
