// The bars of a workflow's Gantt chart. Only a step's jobs know when it really ran.
import { now, query, read } from "./api.js";
import { usePoll } from "./live.js";

const PAGES_MAX = 10;

/** Reads the newest jobs of a list. `isCut` says that there are more. */
async function readJobs(path, signal, level) {
  const items = [];
  let cursor = "";
  for (let pages = 0; pages < PAGES_MAX; pages += 1) {
    const page = await read(`${path}&${query({ limit: 500, preview: 1, cursor })}`, signal, level);
    items.push(...page.items);
    cursor = page.next_cursor;
    if (!cursor) break;
  }
  return { items, isCut: Boolean(cursor) };
}

const endOf = (work) => (work.finished_at ? Date.parse(work.finished_at) : now());

/** Returns when a job's last attempt ran, or null if it has none or its end is unknown. A job that became due again after
 * its start waits for another attempt, or has ended while it waited. */
function lastAttempt(job) {
  const from = Date.parse(job.started_at);
  if (!from || job.status === "pending" || Date.parse(job.scheduled_at) > from) return null;
  return { from, until: endOf(job) };
}

function barOf(step, jobs, isCut) {
  const from = Date.parse(step.started_at);
  const until = endOf(step);
  const bar = { id: step.id, status: step.status, from, until, runsFrom: from };
  if (step.name === "wait_for" && !step.job_id) return { ...bar, isWait: true };
  if (step.counts) {
    if (isCut || !jobs.length) return { ...bar, isUntimed: true, mayIdle: true };
    return { ...bar, runs: jobs.map(lastAttempt).filter((run) => run && run.from >= from) };
  }
  const job = jobs.find((each) => each.id === step.job_id);
  if (!job) return { ...bar, isUntimed: true };
  const attempt = lastAttempt(job);
  if (attempt) return { ...bar, runsFrom: attempt.from };
  return step.status === "completed" ? bar : { ...bar, runsFrom: until };
}

/** Returns the bars of a workflow's steps, in their order. */
export function useBars(workflow) {
  const tag = `workflow:${workflow.id}`;
  const { data } = usePoll(`/v1/jobs?${query({ tag })}`, workflow.finished_at ? 0 : 2000, "stale", "", readJobs);
  const jobsOf = (step) => data?.items.filter((job) => job.id === step.job_id || job.tags.includes(`${tag}/${step.id}`)) ?? [];
  return workflow.steps.map((step) => barOf(step, jobsOf(step), data?.isCut));
}
