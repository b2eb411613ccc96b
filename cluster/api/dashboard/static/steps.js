// The steps of a durable function: a waterfall, finished steps, current waits, and re-running from a step.
import { useEffect, useRef, useState } from "./hooks.js";
import { Action, Dialog } from "./actions.js";
import { now, query, read } from "./api.js";
import { Gantt } from "./chart.js";
import { count, duration, moment, pointTime, pretty } from "./format.js";
import { html } from "./html.js";
import { writeJson } from "./json.js";
import { usePoll } from "./live.js";
import { Time, go, link } from "./parts.js";
import { usePreview } from "./previews.js";
import { RepairPreview, repair } from "./repairs.js";
import { routes } from "./routes.js";

const SHOWN = 50;
const WAITS = ["sleep", "event", "job", "question", "message"];
/** A record whose name ends with one of these is the function's own bookkeeping, and no step. */
const INTERNAL = new Set([
  "(cut off)", "(timers)", "(not patched)", "(has undo)", "(in handler)", "(numbered)",
  "(was clean-up)", "(job cancelled)", "(took over)", "(abandoned)", "(renamed)", "(skipped)",
  "(refused)", "(added)", "(no parameter)", "(key used)", "(still waiting)",
  "(began after a timer)", "(refused result)",
]);
const NONE = { ended: [], restarts: -1, isCaughtUp: false };

const nameOf = ({ name }) => (Array.isArray(name) ? name.join(" / ") : String(name));
const isInternal = ({ name }) => Array.isArray(name) && INTERNAL.has(name.at(-1));
const isOpen = (step) => step.status === "waiting" && step.kind !== "sleep";
const keyOf = (step) => writeJson(step.name);
const endOf = (step) => Date.parse(step.ended_at || step.due_at);
const isSleeping = (step) => step.status === "waiting" && Date.parse(step.due_at) > now();
const statusOf = (step) => (step.status === "waiting" && !isSleeping(step) ? "completed" : step.status);
const pathOf = (id, fields) => `/v1/jobs/${id}/steps?${query(fields)}`;

/** Polls only for new steps, because a function may have thousands.
 * `news` leaves out their results, but also the waits, so it is only used to catch up. */
function useSteps(id, isOver) {
  const [found, set] = useState(NONE);
  const after = found.ended.at(-1)?.number;
  const path = pathOf(id, { news: !found.isCaughtUp, after });
  const { data } = usePoll(path, isOver ? 0 : after ? 1000 : 3000, "leader");
  useEffect(() => {
    if (!data) return;
    set((old) => {
      if (old.ended.length && old.restarts !== data.restarts) return NONE; // The job was restarted from an earlier step.
      const last = old.ended.at(-1)?.number || 0;
      const more = data.items.filter((step) => !isOpen(step) && step.number > last);
      const isCaughtUp = !data.next_cursor;
      if (!more.length && isCaughtUp === old.isCaughtUp) return old;
      return { ended: [...old.ended, ...more], restarts: data.restarts, isCaughtUp };
    });
  }, [data]);
  return [found.ended, data?.items.filter(isOpen) || [], data?.cancelled_waits || []];
}

/** Returns whether a job has steps or waits, or undefined until that is known. */
export function useHasSteps(job) {
  const hasRun = job.attempt > 0;
  const path = hasRun && !job.isHidden ? pathOf(job.id, {}) : "";
  const { data } = usePoll(path, 0, "leader");
  return hasRun && data?.items.some((step) => !isInternal(step));
}

/** Merges the records of each step name into one line with the number of tries. */
function byName(steps) {
  const lines = new Map();
  for (const step of steps.filter((each) => !isInternal(each))) {
    const key = keyOf(step);
    const before = lines.get(key);
    const tries = (before?.tries || 0) + (step.kind === "step");
    // A sleep beside other steps has a second record, which only says when the function woke up.
    const seconds = step.kind === "sleep" && before?.kind === "sleep" ? before.seconds : step.seconds;
    lines.delete(key);
    lines.set(key, { ...step, tries, seconds, first: before?.first || step });
  }
  return [...lines.values()];
}

/** Returns the bars of the waterfall, in the order of their starts. */
function barsOf(job, records, lines, waits) {
  const latest = job.finished_at ? Date.parse(job.finished_at) : now();
  const bar = (step, fields) => ({ id: keyOf(step), name: nameOf(step), isWait: WAITS.includes(step.kind), ...fields });
  const ended = lines.map((line) => {
    const timed = line.kind === "sleep" ? line.first : line;
    const until = Math.min(endOf(timed), latest);
    const runsFrom = line.status === "retrying" ? until : endOf(timed) - timed.seconds * 1000;
    let from = runsFrom;
    if (line.first.status === "retrying") {
      // A failed try records only when the next one is due, so the bar begins with the end of the step before it, or with its attempt.
      const atLatest = Math.min(endOf(line.first) - line.first.seconds * 1000, runsFrom);
      const starts = records.slice(0, line.first.began).map(endOf);
      if (line.first.attempt === job.attempt) starts.push(Date.parse(job.started_at));
      const earlier = starts.filter((ms) => ms <= atLatest);
      from = earlier.length ? Math.max(...earlier) : atLatest;
    }
    return bar(line, { status: statusOf(line), from, runsFrom, until });
  });
  const waiting = waits.map((step) => {
    const from = Date.parse(step.opened_at);
    return bar(step, { status: step.status, from, runsFrom: from, until: step.ended_at ? endOf(step) : latest });
  });
  return [...ended, ...waiting].toSorted((a, b) => a.from - b.from);
}

/** Re-runs a job from a step. A dead letter is retried, and any other job is cloned with its earlier steps. */
function Again({ to, isDead, step }) {
  const { data, error } = usePreview(to, { from_step: step.name });
  const act = async (run) => {
    const job = await repair(run, { from_step: step.name });
    if (!isDead) go({ job: job.id });
  };
  return html`<${Dialog} title=${`Run again from ${nameOf(step)}?`} verb="Run again" act=${act} isReady=${Boolean(data || error)}>
    <p>${error?.message || `${isDead ? "" : "This creates a copy of the job. "}Steps that finished before this step began keep their results.`}</p>
    <${RepairPreview} preview=${(data || error)?.preview} /><//>`;
}

function Line({ job, step, isChosen }) {
  const { id } = job;
  const isDead = job.status === "failed";
  const [result, set] = useState(undefined);
  const show = async () => {
    if (result !== undefined) return set(undefined);
    const { items } = await read(pathOf(id, { after: step.number - 1, limit: 1 }), undefined, "leader");
    return set(items[0]?.result ?? null);
  };
  const isAsleep = isSleeping(step);
  const status = statusOf(step);
  const endedAt = isAsleep || step.status === "cancelled" ? null : step.ended_at || (step.kind === "sleep" && step.due_at);
  const how = [step.kind !== "step" && step.kind, step.event, step.tries > 1 && `${step.tries} tries`].filter(Boolean);
  return html`<tr class=${isChosen ? "chosen" : ""}><td class="text"><span class=${`status ${status}`}>${nameOf(step)}</span>
        ${how.length > 0 && html`<span class="soft"> · ${how.join(" · ")}</span>`}
        ${status === "missed" && html`<span class="soft"> · timed out</span>`}</td>
      <td class="soft wide">${endedAt && html`<time datetime=${endedAt} title=${`Ended ${moment(endedAt)}`}>${pointTime(endedAt)}</time>`}</td>
      <td>${isAsleep ? html`due <${Time} at=${step.due_at} />` : duration(step.seconds)}</td>
      <td class="right">${step.kind !== "sleep" && html`<${Action} class="quiet" aria-expanded=${result !== undefined} act=${show}>Result<//>`}
        ${job.finished_at && html`<${Action} class="quiet" title="Run the job again from here"
          to=${isDead ? routes.retryJob(id) : routes.cloneJob(id)} opens=${Again}
          given=${{ isDead, step }}>Re-run…<//>`}</td></tr>
    ${result !== undefined && html`<tr><td colspan="4" class="text"><pre tabindex="0">${pretty(result)}</pre></td></tr>`}`;
}

const Waiting = ({ step, isChosen }) => html`<tr class=${isChosen ? "chosen" : ""}><td class="text"><span class="status pending">${nameOf(step)}</span>
    <span class="soft"> · waits for </span>${step.job_id ? html`<a href=${link("jobs", { job: step.job_id })}>job ${step.job_id}</a>` : step.event || step.kind}</td>
  <td class="wide" /><td colspan="2">${step.due_at && html`due <${Time} at=${step.due_at} />`}</td></tr>`;

export function Steps({ job }) {
  const [ended, open, cancelled] = useSteps(job.id, Boolean(job.finished_at));
  const [isWhole, showAll] = useState(false);
  const [chosen, choose] = useState("");
  const table = useRef(null);
  useEffect(() => {
    table.current?.querySelector(".chosen")?.scrollIntoView({ block: "nearest" });
  }, [chosen]);
  const lines = byName(ended);
  const shown = new Set([...lines, ...open].map(keyOf)); // A shielded wait outlasts a cancellation.
  const waits = [...open, ...cancelled.filter((step) => !shown.has(keyOf(step)))];
  if (!lines.length && !waits.length) return null;
  const hidden = isWhole ? 0 : Math.max(lines.length - SHOWN, 0);
  return html`<section class="block steps"><header><h3>Steps</h3><span class="soft">${count(lines.length)}</span>
      ${hidden > 0 && html`<button class="quiet" onClick=${() => showAll(true)}>Show all</button>`}</header>
    <${Gantt} bars=${barsOf(job, ended, lines.slice(hidden), waits)} chosen=${chosen} choose=${choose} />
    <table class="plain" ref=${table}><tbody>
      ${lines.slice(hidden).map((step) => html`<${Line} key=${`${step.number}`} job=${job} step=${step} isChosen=${keyOf(step) === chosen} />`)}
      ${open.map((step) => html`<${Waiting} key=${`open-${step.number}`} step=${step} isChosen=${keyOf(step) === chosen} />`)}
    </tbody></table></section>`;
}
