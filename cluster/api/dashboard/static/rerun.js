// The dialogs that run past work again: backfill, rerun, trigger, skip and mark. Also the progress of backfills.
import { Action, Dialog, review } from "./actions.js";
import { now } from "./api.js";
import { Fields, useForm } from "./fields.js";
import { count, counted, dateIn, minuteIn } from "./format.js";
import { html } from "./html.js";
import { usePoll } from "./live.js";
import { Progress, Time, Trouble, schedulePath } from "./parts.js";
import { Preview, usePreview } from "./previews.js";
import { RepairPreview, repair } from "./repairs.js";
import { onScreen } from "./refusals.js";
import { routes } from "./routes.js";

const GRAPHS = [["", "Default"], ["current", "Current: as deployed now"], ["original", "Original: as the run had it"]];
const GRAPH_TEXTS = { current: "the current graph", original: "the original graph" };
const LISTED = 40;
const ENDED_SHOWN = 1;

const daysBefore = (date, days) => new Date(Date.parse(date) - days * 86_400_000).toISOString().slice(0, 10);
const span = (first, last) => (first === last ? first : `${first} to ${last}`);
const listed = (names) => names.slice(0, LISTED).join(", ") + (names.length > LISTED ? ` and ${count(names.length - LISTED)} more` : "");

const rangeFields = (from, to, parallel) => ({
  from: { title: "First date", kind: "date", initial: from, isRequired: true },
  to: { title: "Last date", kind: "date", initial: to, isRequired: true },
  max_parallel: {
    title: "Parallel runs",
    kind: "integer",
    initial: parallel,
    min: 1,
    isRequired: true,
  },
});

const Dates = ({ timezone, form }) => html`<${Fields} form=${form} names=${["from", "to"]} />
  ${form.fields.has("from")
    && html`<p class="soft hint">Both dates are included, in the time zone ${timezone}.</p>`}
  <${Fields} form=${form} names=${["max_parallel"]} />`;

// -- backfill ----------------------------------------------------------------------------------

const ORDERS = [["oldest_first", "Oldest first"], ["newest_first", "Newest first"]];

export function Backfill({ to, schedule, range }) {
  const today = dateIn(now(), schedule.timezone);
  const initial = range?.dates ?? { from: daysBefore(today, 7), to: daysBefore(today, 1) };
  const parallel = schedule.depends_on_past ? 1 : schedule.max_active_runs || 10;
  const scopes = [["chosen", `Only ${range?.name}`], ["dates", "A range of dates"]];
  const extent = useForm({
    scope: range && { title: "Runs", kind: "choice", options: scopes, initial: "chosen" },
  });
  const isChosen = extent.values.scope === "chosen";
  const form = useForm({
    ...rangeFields(initial.from, initial.to, parallel),
    ...(isChosen && { from: false, to: false }),
    order: { title: "Order", kind: "choice", options: ORDERS, initial: "oldest_first" },
    note: { title: "Note", kind: "text", attributes: { maxlength: 1000, placeholder: "optional" } },
    skip_succeeded: {
      title: "Skip dates that have already succeeded",
      kind: "switch",
      initial: true,
    },
  });
  const body = { ...form.values, ...(isChosen && range.times) };
  const preview = usePreview(to, form.isValid && { ...body, note: undefined });
  const total = preview.isCurrent && preview.data?.count;
  return html`<${Dialog} title=${`Backfill ${schedule.id}`} verb=${total ? `Start ${counted(total, "run")}` : "Start runs"} isReady=${Boolean(total)}
      act=${(run) => repair(run, body)}>
    <${Fields} form=${extent} />
    <${Dates} timezone=${schedule.timezone} form=${form} />
    <${Fields} form=${form} names=${["order", "note", "skip_succeeded"]} />
    <${Preview} title="Dry run" preview=${preview} form=${form} hint=${form.isValid ? "…" : "Choose both dates."}>${(data) => {
      const dates = data.dates.toSorted();
      const which = data.already_succeeded ? listed([...new Set(dates)]) : span(dates[0], dates.at(-1));
      return html`<p>${data.count ? `This starts ${counted(data.count, "run")}, for ${which}.` : "There is nothing to run in this range."}</p>
        ${data.already_succeeded > 0 && html`<p class="soft">Skipped because of an earlier success: ${counted(data.already_succeeded, "run")}.</p>`}
        ${data.already_running > 0 && html`<p class="warning">Running already, and skipped unless finished first: ${counted(data.already_running, "run")}.</p>`}
        <${RepairPreview} preview=${data.preview} />`;
    }}<//><//>`;
}

function CancelBackfill({ backfill }) {
  const form = useForm({
    cancel_runs: { title: "Also cancel the runs that are in progress", kind: "switch" },
  });
  const act = (run) => run.send(undefined, { query: `cancel_runs=${form.values.cancel_runs}` });
  return html`<${Dialog} title=${`Cancel backfill ${backfill.backfill_id}?`} verb="Cancel backfill" isBad act=${act}>
    <p>The runs that have not started yet are dropped.</p><${Fields} form=${form} /><//>`;
}

/** Shows the progress of a schedule's active backfills, and the result of the latest one that has ended. */
export function Backfills({ schedule }) {
  const items = usePoll(`${schedulePath(schedule.id)}/backfills`, 1500).data?.items.toSorted((a, b) => b.backfill_id - a.backfill_id) || [];
  const isActive = (each) => each.status === "running" || each.running > 0;
  const shown = [...items.filter(isActive), ...items.filter((each) => !isActive(each)).slice(0, ENDED_SHOWN)];
  return html`<ul class="backfills">${shown.map((each) => {
    const { succeeded, running, failed, cancelled, skipped, waiting } = each;
    const others = Object.entries({ running, failed, cancelled, skipped, waiting }).filter(([, number]) => number);
    return html`<li key=${each.backfill_id}><b>Backfill ${each.backfill_id}</b>
      ${each.first && html`<span>${span(...[each.first, each.last].map((time) => dateIn(time, each.timezone || schedule.timezone)).sort())}</span>`}
      <${Progress} counts=${{ completed: succeeded, running, failed, cancelled, skipped, waiting }} />
      <span>${count(succeeded)} of ${count(each.total)} succeeded${others.map(([name, number]) => `, ${count(number)} ${name}`)}</span>
      ${each.status !== "running" && html`<span class="soft">${each.status} ${each.finished_at && html`<${Time} at=${each.finished_at} />`}</span>`}
      ${[...new Set(each.skipped_runs.map((run) => run.text))].map((text) => html`<span class="soft" key=${text}>
        Skipped ${listed([...new Set(each.skipped_runs.filter((run) => run.text === text).map((run) => run.date))])}: ${text}</span>`)}
      ${each.note && html`<span class="soft">${each.note}</span>`}
      ${isActive(each) && html`<${Action} to=${routes.cancelBackfill(schedule.id, each.backfill_id)}
        opens=${CancelBackfill} given=${{ backfill: each }}>Cancel…<//>`}</li>`;
  })}</ul>`;
}

// -- late and stale dates, and partial runs -----------------------------------------------------

export function RerunStale({ to, schedule }) {
  const preview = usePreview(to, {});
  const total = preview.data?.schedules.reduce((sum, each) => sum + each.dates.length, 0);
  return html`<${Dialog} title=${`Rerun the stale dates of ${schedule.id}`} verb=${total ? `Rerun ${counted(total, "date")}` : "Rerun dates"}
      isReady=${Boolean(total)} act=${repair}>
    <p>The stale dates of this schedule and of those downstream run again from their first step, with the current graph.</p>
    <${Preview} title="Dry run" preview=${preview}>${(data) => html`
      ${data.schedules.map((each) => html`<p><b>${each.schedule_id}</b>: ${listed(each.dates)}</p>`)}
      <${RepairPreview} preview=${data.preview} />
      ${!total && html`<p>No stale date needs a new run.</p>`}
      ${data.warnings.map((text) => html`<p class="warning">${onScreen(text)}</p>`)}`}<//><//>`;
}

export function Skip({ to, schedule, range }) {
  const preview = usePreview(to, range.times);
  const total = preview.data?.dates.length;
  return html`<${Dialog} title=${`Skip dates of ${schedule.id}`} verb=${total ? `Skip ${counted(total, "date")}` : "Skip dates"}
      isReady=${Boolean(total)} act=${(run) => run.send(range.times)}>
    <p>A skipped date keeps the data that it has. It is no longer late, and later dates do not wait for it.</p>
    <${Preview} title="Dry run" preview=${preview}>${(data) => html`<p>${total ? listed(data.dates) : "No date can be skipped."}</p>`}<//><//>`;
}

const INTERVALS = [
  ["complete", "The last complete interval"],
  ["partial", "The partial interval until now"],
];

/** Runs a pipeline now, for its last complete interval or for the partial one. `started` gets the id of a partial run. */
export function RunNow({ to, schedule, started }) {
  const preview = usePreview(to, {});
  const last = preview.data?.last_complete;
  const form = useForm({
    interval: last && { title: "Interval", kind: "choice", options: INTERVALS, initial: "complete" },
  });
  const isPartial = form.values.interval !== "complete";
  const backfill = routes.backfill(schedule.id);
  const times = last && { from: last.end, to: new Date(Date.parse(last.end) + 1).toISOString() };
  const dryRun = usePreview(backfill, !isPartial && { ...times, skip_succeeded: true });
  const { already_running: running, already_succeeded: succeeded } = dryRun.data ?? {};
  const repeat = useForm({ again: succeeded > 0 && { title: "Run every step again", kind: "switch" } });
  const mayStart = Boolean(dryRun.data) && !running && (!succeeded || repeat.values.again);
  const act = async (run) => {
    if (!isPartial) {
      const begun = await repair(run, { ...times, skip_succeeded: !repeat.values.again });
      const isIdle = !begun.count || begun.already_running > 0;
      return isIdle ? review("Nothing was started, because the date has got a run meanwhile.") : undefined;
    }
    const answer = await run.send({ allow_partial: true });
    return answer.job_id && started(answer.job_id);
  };
  const about = ({ date, start, end }) => `The run has the date ${date}, and the interval from ${
    minuteIn(start || end, schedule.timezone)} to ${minuteIn(end, schedule.timezone)}.`;
  return html`<${Dialog} title=${`Run ${schedule.id} now`} verb="Start run" isBad=${isPartial && Boolean(preview.data?.warning)}
      isReady=${isPartial ? Boolean(preview.data) : mayStart} act=${act} to=${isPartial ? to : backfill}>
    <${Fields} form=${form} />
    <${Preview} title="Dry run" preview=${preview}>${(data) => html`<p>${about(isPartial ? data.interval : last)}</p>
      ${isPartial && data.warning && html`<p class="warning">${data.warning}</p>`}
      ${running > 0 && html`<p class="warning">This date is running already, so nothing would start.</p>`}
      ${succeeded > 0 && html`<p class="warning">This date has already succeeded.</p>`}`}<//>
    <${Trouble} error=${dryRun.error} /><${Fields} form=${repeat} /><//>`;
}

// -- rerun and mark ----------------------------------------------------------------------------

/** A run keeps its date when its schedule gets another time zone, in which its time may fall on another day. */
function timeOfRun({ date, nominal_at: nominalAt }, timezone) {
  const time = minuteIn(nominalAt, timezone);
  return time.startsWith(date) ? time : `${date} (${time})`;
}

/** Lists what a rerun clears. Runs that lose the same steps are listed together. */
function Cleared({ data: { runs, warnings, graph, preview }, timezone }) {
  const groups = new Map();
  for (const run of runs) groups.set(run.steps.join(), [...(groups.get(run.steps.join()) || []), run]);
  const sum = (field) => runs.reduce((total, run) => total + run[field].length, 0);
  const isDaily = timezone && new Set(runs.map((run) => run.date)).size === runs.length;
  const nameOf = (run) => (isDaily ? run.date : timeOfRun(run, timezone));
  return html`<p>${runs.length ? `This clears ${counted(sum("steps"), "step")} in ${counted(runs.length, "run")}.` : "No step would run again."}
      ${sum("cancels") > 0 && ` It cancels ${counted(sum("cancels"), "running step")} first.`}
      ${runs.length > 0 && graph in GRAPH_TEXTS && ` It uses ${GRAPH_TEXTS[graph]}.`}</p>
    ${warnings.map((text) => html`<p class="warning">${onScreen(text)}</p>`)}
    <ul class="again">${[...groups.values()].map((group) => html`<li>
      ${timezone && html`<p class="soft">${listed(group.map(nameOf))}</p>`}
      ${group[0].steps.map((step) => html`<code class="change">${step}</code>`)}</li>`)}</ul>
    <${RepairPreview} preview=${preview} hasWarnings=${false} />`;
}

/** Reruns one `workflow`, or the runs of a `schedule` for a range of dates. If both are given, the user chooses. `steps`
 * are the ids to choose from, and `step` and the date `from` are the initial choice. */
export function Rerun({ workflow, schedule, steps, step = "", from }) {
  const scopes = [["run", `Only this run (${workflow?.run_date})`], ["dates", "A range of dates"]];
  const extent = useForm({
    steps: {
      title: "From step",
      kind: "choice",
      options: [["", "All steps"], ...steps.map((id) => [id, id])],
      initial: step,
    },
    scope: workflow && schedule && { title: "Runs", kind: "choice", options: scopes, initial: "run" },
  });
  const isRange = !workflow || extent.values.scope === "dates";
  const options = {
    graph: { title: "Graph", kind: "choice", options: GRAPHS, initial: "" },
    downstream: { title: "Also rerun the steps downstream", kind: "switch", initial: true },
    only_failed: { title: "Start only from steps that failed or were cancelled", kind: "switch" },
    ignore_missing: { title: "Go ahead if runs or results are no longer kept", kind: "switch" },
  };
  const range = isRange && rangeFields(from, from, schedule.max_active_runs || 10);
  const form = useForm({ ...range, ...options });
  const to = isRange ? routes.rerunDates(schedule.id) : routes.rerunWorkflow(workflow.id);
  const body = {
    ...form.values,
    steps: [extent.values.steps].filter(Boolean),
    graph: form.values.graph || undefined,
  };
  const preview = usePreview(to, form.isValid && body);
  const total = preview.isCurrent && preview.data?.runs.reduce((sum, run) => sum + run.steps.length, 0);
  return html`<${Dialog} title=${`Rerun ${isRange ? schedule.id : workflow.name}`} verb=${total ? `Rerun ${counted(total, "step")}` : "Rerun steps"}
      isReady=${Boolean(total)} to=${to} act=${(run) => repair(run, body)}>
    <${Fields} form=${extent} />
    ${isRange && html`<${Dates} timezone=${schedule.timezone} form=${form} />`}
    <${Fields} form=${form} names=${["graph"]} />
    ${!body.graph && html`<p class="soft hint">The current graph if an application declares the workflow, otherwise the original.</p>`}
    <${Fields} form=${form} names=${["downstream", "only_failed", "ignore_missing"]} />
    <${Preview} title="Dry run" preview=${preview} form=${form} hint=${form.isValid ? "…" : "Choose both dates."}>
      ${(data) => html`<${Cleared} data=${data} timezone=${isRange && data.runs.every((run) => run.nominal_at) ? schedule.timezone : ""} />`}<//><//>`;
}

export function Mark({ workflow, step }) {
  const hasItems = workflow.steps
    .some((each) => each.counts && `${each.id}.`.startsWith(`${step.id}.`));
  const form = useForm({
    status: {
      title: "Mark as",
      kind: "choice",
      options: [["completed", "Completed"], ["skipped", "Skipped"]],
      initial: step.status === "completed" ? "skipped" : "completed",
    },
    allow_partial: ({ status }) => status === "completed" && hasItems && {
      title: "Allow a partial result: continue with only the completed items",
      kind: "switch",
    },
    output: ({ status }) => status === "completed" && {
      title: "Output",
      hint: "JSON, required if a later step reads it",
      kind: "json",
    },
  });
  const { status, output, allow_partial: allowsPartial } = form.values;
  const body = { step: step.id, status, output, allow_partial: allowsPartial || undefined };
  return html`<${Dialog} title=${`Mark step ${step.id}`} verb=${`Mark as ${status}`}
      act=${(run) => run.send(body)}>
    <p>The step ends without running, and the workflow continues.${step.status === "running" && " The step's running jobs are cancelled."}
      ${" "}Later steps that have already run keep their results.</p>
    <${Fields} form=${form} /><//>`;
}
