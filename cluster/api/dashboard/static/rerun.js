// The dialogs that run past work again: backfill, rerun, trigger, skip and mark. Also the progress of backfills.
import { useState } from "./hooks.js";
import { change, now } from "./api.js";
import { count, counted, dateIn, minuteIn } from "./format.js";
import { html } from "./html.js";
import { Check, JsonArea, Preview, Select, jsonOf, numberOf, usePostOnce, usePreview } from "./inputs.js";
import { usePoll } from "./live.js";
import { Action, Dialog, Line, Progress, Time, schedulePath, workflowPath } from "./parts.js";
import { RepairPreview, repair } from "./repairs.js";

const LABELS = { from: "First date", to: "Last date", max_parallel: "Parallel runs", steps: "From step", graph: "Graph", output: "Output", note: "Note" };
const GRAPHS = [["", "Default"], ["current", "Current: as deployed now"], ["original", "Original: as the run had it"]];
const GRAPH_TEXTS = { current: "the current graph", original: "the original graph" };
const LISTED = 40;
const ENDED_SHOWN = 1;

const daysBefore = (date, days) => new Date(Date.parse(date) - days * 86_400_000).toISOString().slice(0, 10);
const span = (first, last) => (first === last ? first : `${first} to ${last}`);
const listed = (names) => names.slice(0, LISTED).join(", ") + (names.length > LISTED ? ` and ${count(names.length - LISTED)} more` : "");

const Dates = ({ timezone, ...bound }) => html`<${Line} title="First date" name="from" type="date" required ...${bound} />
  <${Line} title="Last date" name="to" type="date" required ...${bound} />
  <p class="soft hint">Both dates are included, in the time zone ${timezone}.</p>
  <${Line} title="Parallel runs" name="max_parallel" type="number" required ...${bound} />`;

const rangeOf = ({ from, to, max_parallel: most }) => from && to && { from, to, max_parallel: numberOf(most) };

// -- backfill ----------------------------------------------------------------------------------

export function Backfill({ schedule, range, close }) {
  const today = dateIn(now(), schedule.timezone);
  const [fields, set] = useState({
    from: daysBefore(today, 7), to: daysBefore(today, 1), ...range,
    max_parallel: schedule.depends_on_past ? "1" : String(schedule.max_active_runs || 10), order: "oldest_first", skip_succeeded: true, note: "",
  });
  const path = `${schedulePath(schedule.id)}/backfill`;
  const body = rangeOf(fields) && { ...rangeOf(fields), order: fields.order, skip_succeeded: fields.skip_succeeded };
  const preview = usePreview(path, body && { ...body, dry_run: true });
  const total = preview.isCurrent && preview.data?.count;
  const post = usePostOnce();
  const bound = { fields, set };
  return html`<${Dialog} title=${`Backfill ${schedule.id}`} verb=${total ? `Start ${counted(total, "run")}` : "Start runs"} isReady=${Boolean(total)}
      act=${(report) => repair(path, { ...body, note: fields.note }, post, report)} close=${close} labels=${LABELS}>
    <${Dates} timezone=${schedule.timezone} ...${bound} />
    <${Select} title="Order" name="order" options=${[["oldest_first", "Oldest first"], ["newest_first", "Newest first"]]} ...${bound} />
    <${Line} title="Note" name="note" maxlength="1000" placeholder="optional" ...${bound} />
    <${Check} name="skip_succeeded" ...${bound}>Skip dates that have already succeeded<//>
    <${Preview} title="Dry run" preview=${preview} labels=${LABELS} hint=${body ? "…" : "Choose both dates."}>${(data) => {
      const dates = data.dates.toSorted();
      const which = data.already_succeeded ? listed([...new Set(dates)]) : span(dates[0], dates.at(-1));
      return html`<p>${data.count ? `This starts ${counted(data.count, "run")}, for ${which}.` : "There is nothing to run in this range."}</p>
        ${data.already_succeeded > 0 && html`<p class="soft">Skipped because of an earlier success: ${counted(data.already_succeeded, "run")}.</p>`}
        <${RepairPreview} preview=${data.preview} />`;
    }}<//><//>`;
}

function CancelBackfill({ schedule, backfill, close }) {
  const [fields, set] = useState({ cancel_runs: false });
  const act = () => change("DELETE", `${schedulePath(schedule.id)}/backfills/${backfill.backfill_id}?cancel_runs=${fields.cancel_runs}`);
  return html`<${Dialog} title=${`Cancel backfill ${backfill.backfill_id}?`} verb="Cancel backfill" isBad act=${act} close=${close}>
    <p>The runs that have not started yet are dropped.</p>
    <${Check} name="cancel_runs" fields=${fields} set=${set}>Also cancel the runs that are in progress<//><//>`;
}

/** Shows the progress of a schedule's active backfills, and the result of the latest one that has ended. */
export function Backfills({ schedule }) {
  const [cancelling, cancel] = useState(null);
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
      ${isActive(each) && html`<${Action} onClick=${() => cancel(each)}>Cancel…<//>`}</li>`;
  })}</ul>
  ${cancelling && html`<${CancelBackfill} schedule=${schedule} backfill=${cancelling} close=${() => cancel(null)} />`}`;
}

// -- late and stale dates, and partial runs -----------------------------------------------------

export function RerunStale({ schedule, close }) {
  const path = `${schedulePath(schedule.id)}/rerun-stale`;
  const preview = usePreview(path, { dry_run: true });
  const total = preview.data?.schedules.reduce((sum, each) => sum + each.dates.length, 0);
  const post = usePostOnce();
  return html`<${Dialog} title=${`Rerun the stale dates of ${schedule.id}`} verb=${total ? `Rerun ${counted(total, "date")}` : "Rerun dates"}
      isReady=${Boolean(total)} act=${(report) => repair(path, {}, post, report)} close=${close}>
    <p>The stale dates of this schedule and of those downstream run again from their first step, with the current graph.</p>
    <${Preview} title="Dry run" preview=${preview}>${(data) => html`
      ${data.schedules.map((each) => html`<p><b>${each.schedule_id}</b>: ${listed(each.dates)}</p>`)}
      <${RepairPreview} preview=${data.preview} />
      ${!total && html`<p>No stale date needs a new run.</p>`}
      ${data.warnings.map((text) => html`<p class="warning">${text}</p>`)}`}<//><//>`;
}

export function Skip({ schedule, range, close }) {
  const path = `${schedulePath(schedule.id)}/skip`;
  const preview = usePreview(path, { ...range, dry_run: true });
  const total = preview.data?.dates.length;
  return html`<${Dialog} title=${`Skip dates of ${schedule.id}`} verb=${total ? `Skip ${counted(total, "date")}` : "Skip dates"}
      isReady=${Boolean(total)} act=${() => change("POST", path, range)} close=${close}>
    <p>A skipped date keeps the data that it has. It is no longer late, and later dates do not wait for it.</p>
    <${Preview} title="Dry run" preview=${preview}>${(data) => html`<p>${total ? listed(data.dates) : "No date can be skipped."}</p>`}<//><//>`;
}

/** Runs a pipeline now, for its last complete interval or for the partial one. `started` gets the id of a partial run. */
export function RunNow({ schedule, started, close }) {
  const [fields, set] = useState({ interval: "complete" });
  const path = schedulePath(schedule.id);
  const preview = usePreview(`${path}/trigger`, { dry_run: true });
  const last = preview.data?.last_complete;
  const isPartial = !last || fields.interval === "partial";
  const post = usePostOnce();
  const act = async (report) => {
    if (!isPartial) return repair(`${path}/backfill`, { from: last.end, to: new Date(Date.parse(last.end) + 1).toISOString() }, post, report);
    const answer = await change("POST", `${path}/trigger`, { allow_partial: true });
    return answer.job_id && started(answer.job_id);
  };
  const about = ({ date, start, end }) => `The run has the date ${date}, and the interval from ${
    minuteIn(start || end, schedule.timezone)} to ${minuteIn(end, schedule.timezone)}.`;
  return html`<${Dialog} title=${`Run ${schedule.id} now`} verb="Start run" isBad=${isPartial && Boolean(preview.data?.warning)}
      isReady=${Boolean(preview.data)} act=${act} close=${close}>
    ${last && html`<${Select} title="Interval" name="interval" fields=${fields} set=${set}
      options=${[["complete", "The last complete interval"], ["partial", "The partial interval until now"]]} />`}
    <${Preview} title="Dry run" preview=${preview}>${(data) => html`<p>${about(isPartial ? data.interval : last)}</p>
      ${isPartial && data.warning && html`<p class="warning">${data.warning}</p>`}`}<//><//>`;
}

// -- rerun and mark ----------------------------------------------------------------------------

/** Lists what a rerun clears. Runs that lose the same steps are listed together. */
function Cleared({ data: { runs, warnings, graph, preview }, timezone }) {
  const groups = new Map();
  for (const run of runs) groups.set(run.steps.join(), [...(groups.get(run.steps.join()) || []), run]);
  const sum = (field) => runs.reduce((total, run) => total + run[field].length, 0);
  const isDaily = timezone && new Set(runs.map((run) => dateIn(run.nominal_at, timezone))).size === runs.length;
  const nameOf = (run) => (isDaily ? dateIn : minuteIn)(run.nominal_at, timezone);
  return html`<p>${runs.length ? `This clears ${counted(sum("steps"), "step")} in ${counted(runs.length, "run")}.` : "No step would run again."}
      ${sum("cancels") > 0 && ` It cancels ${counted(sum("cancels"), "running step")} first.`}
      ${runs.length > 0 && graph in GRAPH_TEXTS && ` It uses ${GRAPH_TEXTS[graph]}.`}</p>
    ${warnings.map((text) => html`<p class="warning">${text}</p>`)}
    <ul class="again">${[...groups.values()].map((group) => html`<li>
      ${timezone && html`<p class="soft">${listed(group.map(nameOf))}</p>`}
      ${group[0].steps.map((step) => html`<code class="change">${step}</code>`)}</li>`)}</ul>
    <${RepairPreview} preview=${preview} hasWarnings=${false} />`;
}

/** Reruns one `workflow`, or the runs of a `schedule` for a range of dates. If both are given, the user chooses. `steps`
 * are the ids to choose from, and `step`, `from` and `to` are the initial choice. */
export function Rerun({ workflow, schedule, steps, step = "", from = "", to = from, close }) {
  const [fields, set] = useState({
    scope: workflow ? "run" : "dates", steps: step, graph: "", from, to, max_parallel: String(schedule?.max_active_runs || 10),
    downstream: true, only_failed: false, ignore_missing: false,
  });
  const isRange = fields.scope === "dates";
  const path = `${isRange ? schedulePath(schedule.id) : workflowPath(workflow.id)}/rerun`;
  const range = isRange ? rangeOf(fields) : {};
  const { downstream, only_failed, ignore_missing } = fields;
  const body = range && { ...range, steps: fields.steps ? [fields.steps] : [], downstream, only_failed, ignore_missing, graph: fields.graph || undefined };
  const preview = usePreview(path, body && { ...body, dry_run: true });
  const total = preview.isCurrent && preview.data?.runs.reduce((sum, run) => sum + run.steps.length, 0);
  const post = usePostOnce();
  const bound = { fields, set };
  return html`<${Dialog} title=${`Rerun ${isRange ? schedule.id : workflow.name}`} verb=${total ? `Rerun ${counted(total, "step")}` : "Rerun steps"}
      isReady=${Boolean(total)} act=${(report) => repair(path, body, post, report)} close=${close} labels=${LABELS}>
    <${Select} title="From step" name="steps" options=${[["", "All steps"], ...steps.map((id) => [id, id])]} ...${bound} />
    ${workflow && schedule && html`<${Select} title="Runs" name="scope" ...${bound}
      options=${[["run", `Only this run (${workflow.run_date})`], ["dates", "A range of dates"]]} />`}
    ${isRange && html`<${Dates} timezone=${schedule.timezone} ...${bound} />`}
    <${Select} title="Graph" name="graph" options=${GRAPHS} ...${bound} />
    ${!fields.graph && html`<p class="soft hint">The current graph if an application declares the workflow, otherwise the original.</p>`}
    <${Check} name="downstream" ...${bound}>Also rerun the steps downstream<//>
    <${Check} name="only_failed" ...${bound}>Start only from steps that failed or were cancelled<//>
    <${Check} name="ignore_missing" ...${bound}>Go ahead if runs or results are no longer kept<//>
    <${Preview} title="Dry run" preview=${preview} labels=${LABELS} hint=${body ? "…" : "Choose both dates."}>
      ${(data) => html`<${Cleared} data=${data} timezone=${isRange && data.runs.every((run) => run.nominal_at) ? schedule.timezone : ""} />`}<//><//>`;
}

export function Mark({ workflow, step, close }) {
  const [fields, set] = useState({ status: step.status === "completed" ? "skipped" : "completed", output: "" });
  const post = usePostOnce();
  const hasOutput = fields.status === "completed";
  const act = (report) => post(`${workflowPath(workflow.id)}/mark`, {
    step: step.id, status: fields.status, output: hasOutput ? jsonOf(fields.output, "output") : undefined,
    allow_partial: fields.allow_partial || undefined,
  }, report);
  return html`<${Dialog} title=${`Mark step ${step.id}`} verb=${`Mark as ${fields.status}`} act=${act} close=${close} labels=${LABELS}>
    <p>The step ends without running, and the workflow continues.${step.status === "running" && " The step's running jobs are cancelled."}
      ${" "}Later steps that have already run keep their results.</p>
    <${Select} title="Mark as" name="status" options=${[["completed", "Completed"], ["skipped", "Skipped"]]} fields=${fields} set=${set} />
    ${hasOutput && workflow.steps.some((each) => each.counts && `${each.id}.`.startsWith(`${step.id}.`))
      && html`<${Check} name="allow_partial" fields=${fields} set=${set}>Allow a partial result: continue with only the completed items<//>`}
    ${hasOutput && html`<${JsonArea} title="Output" hint="JSON, required if a later step reads it" name="output" fields=${fields} set=${set} />`}<//>`;
}
