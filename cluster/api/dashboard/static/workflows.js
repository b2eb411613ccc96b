// The Workflows screen: a list of workflows, and a live graph or Gantt chart of each workflow's steps.
import { Action, Dialog, review } from "./actions.js";
import { query } from "./api.js";
import { Gantt } from "./chart.js";
import { DateFilter, SearchBox } from "./controls.js";
import { Fields, useForm } from "./fields.js";
import { write } from "./filter.js";
import { between, brief, counted, duration, inLine, minuteIn } from "./format.js";
import { html } from "./html.js";
import { writeJson } from "./json.js";
import { useFirstPageIfEmptied } from "./lists.js";
import { usePoll } from "./live.js";
import {
  Chips, Copy, Drawer, Given, Json, Progress, Time, Trouble, go, link, onRowKey, schedulePath,
  workflowPath,
} from "./parts.js";
import { repair } from "./repairs.js";
import { Mark, Rerun } from "./rerun.js";
import { routes } from "./routes.js";
import { hidesPayloads } from "./session.js";
import { useBars } from "./workflow_timing.js";

const STATUSES = ["running", "paused", "completed", "failed", "cancelled"];
const VIEWS = [["", "Graph"], ["gantt", "Gantt"]];
const WIDTH = Math.min(570, window.innerWidth - 32); // A phone shows fewer steps per row, so they stay readable.
const [ROW, BOX, GAP, LANE, ABREAST] = [68, 40, 10, 14, Math.floor(WIDTH / 135)];
const FRAME = { side: 6, top: 22 }; // The margins of the frame around a row that wraps.

/** Lays the steps out in rows, each below all its dependencies. An edge that skips rows runs through a lane beside
 * them. `lanes[id]` holds the lanes of the edges that leave a step. */
function placed(steps) {
  const [depth, last, places, lanes] = Array.from({ length: 4 }, () => Object.create(null)); // A step may be named "constructor".
  const rows = [];
  for (const step of steps) {
    depth[step.id] = Math.max(0, ...step.after.map((after) => (depth[after.step] ?? -1) + 1));
    (rows[depth[step.id]] ||= []).push(step);
  }
  for (const step of steps)
    for (const after of step.after) last[after.step] = Math.max(last[after.step] || 0, depth[step.id]);
  const frames = [];
  let y = 0;
  rows.forEach((row, at) => {
    // A long row wraps onto several lines inside a frame, at which its edges end. It has no lanes.
    const wraps = row.length > ABREAST;
    const height = FRAME.top + Math.ceil(row.length / ABREAST) * (BOX + FRAME.side);
    const frame = wraps ? { y, height, steps: row.length } : undefined;
    const passing = wraps ? [] : steps.filter((step) => depth[step.id] < at && last[step.id] > at);
    if (wraps) {
      frames.push(frame);
      y += FRAME.top;
    }
    for (let from = 0; from < row.length; from += ABREAST) {
      const abreast = row.slice(from, from + ABREAST);
      const room = wraps ? WIDTH - 2 * FRAME.side : WIDTH - LANE * passing.length - (passing.length && GAP);
      const width = Math.min(180, (room + GAP) / Math.min(row.length, ABREAST) - GAP);
      const used = abreast.length * (width + GAP) - GAP;
      let x = wraps ? FRAME.side : Math.min((WIDTH - used) / 2, room - used);
      for (const step of abreast) {
        places[step.id] = { x, y, width, frame };
        x += width + GAP;
      }
      for (const step of passing) {
        (lanes[step.id] ||= []).push({ x: x + LANE / 2, y, row: at });
        x += LANE;
      }
      y += wraps ? BOX + FRAME.side : ROW;
    }
    if (wraps) y += ROW - BOX;
  });
  return { places, lanes, depth, frames, height: y - ROW + BOX + 2 };
}

/** From the lower edge of one box to the upper edge of another, along the lanes between them. */
function edgePath(from, to, lanes) {
  let [x, y] = [from.x + from.width / 2, from.frame ? from.frame.y + from.frame.height : from.y + BOX + 1];
  const bent = (toX, toY) => {
    const bend = (toY - y) / 2;
    const path = `C${x},${y + bend} ${toX},${toY - bend} ${toX},${toY}`;
    [x, y] = [toX, toY];
    return path;
  };
  const start = `M${x},${y}`;
  const through = lanes.map((lane) => {
    const path = `${bent(lane.x, lane.y + 1)}V${lane.y + BOX + 1}`;
    y = lane.y + BOX + 1;
    return path;
  });
  return [start, ...through, bent(to.x + to.width / 2, to.frame?.y ?? to.y + 1)].join("");
}

const ENDS = { failure: " fails", ended: " ends" };

/** Describes a dependency in words. */
const condition = ({ step, on, when }) =>
  `${step}${ENDS[on] || ""}${when ? ` returns ${when.pointer}${when.pointer && " "}${when.op} ${writeJson(when.value)}` : ""}`;

/** Shortens a text in the middle, because the names of steps often differ only at their end. */
function cut(text, width) {
  const most = Math.floor((width - 30) / 6.8);
  if (text.length <= most) return text;
  const start = Math.floor((most - 1) / 3);
  return `${text.slice(0, start)}…${text.slice(text.length - (most - 1 - start))}`;
}

function itemsText({ completed, failed, cancelled, total }) {
  const part = (items) => `${brief(items)} of ${brief(total)}`;
  if (failed) return `${part(failed)} failed${cancelled ? `, ${brief(cancelled)} cancelled` : ""}`;
  return cancelled ? `${part(cancelled)} cancelled` : part(completed);
}

const awaits = (reason) =>
  reason.startsWith(AWAITED) ? reason.replace(AWAITED, "waits for ") : reason.replaceAll("_", " ");

// The style and the text of a step, by the status of its undo.
const UNDO_STATES = {
  running: { style: "running", text: "undoing" },
  completed: { style: "cancelled", text: "undone" },
  failed: { style: "failed", text: "undo failed" },
  cancelled: { style: "failed", text: "undo cancelled" },
};

const stateOf = (step) => UNDO_STATES[step.undo?.status] ?? { style: step.status, text: step.status };

/** A step with many items is one box with a bar. */
function Step({ step, place, isChosen, open }) {
  const { x, y, width } = place;
  const { counts } = step;
  const done = counts?.total ? (counts.completed + counts.failed + counts.cancelled) / counts.total : 0;
  const state = stateOf(step);
  const told = step.undo ? state.text : counts ? itemsText(counts) : step.status === "running" && step.reason ? awaits(step.reason) : step.status;
  return html`<g class=${`step ${state.style} ${isChosen ? "chosen" : ""}`} transform=${`translate(${x} ${y + 1})`} tabindex="0" role="button"
      onClick=${() => open(step)} onKeyDown=${(event) => event.key === "Enter" && open(step)}>
    <title>${`${step.id}: ${state.text}${step.reason ? `, ${step.reason}` : ""}`}</title>
    <rect class="box" width=${width} height=${BOX} rx="6" />
    <circle cx="13" cy="14" r="3.5" />
    <text x="23" y="18">${cut(step.id, width)}</text>
    <text class="soft" x="23" y="32">${cut(told, width)}</text>
    ${counts && html`<rect class="done" y=${BOX - 3} width=${width * done} height="3" rx="1.5" />`}
  </g>`;
}

function Graph({ workflow, chosen, open }) {
  const { places, lanes, depth, frames, height } = placed(workflow.steps);
  const edges = workflow.steps.flatMap((step) => step.after.map((after) => ({
    after, to: places[step.id], from: places[after.step],
    lanes: (lanes[after.step] || []).filter((lane) => lane.row < depth[step.id]),
  })));
  return html`<svg class="graph" viewBox=${`0 0 ${WIDTH} ${height}`} role="group" aria-label="Steps">
    ${edges.filter((edge) => edge.from).map((edge) => html`<path class=${`edge ${edge.after.on} ${edge.after.when ? "when" : ""}`} d=${edgePath(edge.from, edge.to, edge.lanes)}><title>${condition(edge.after)}</title></path>`)}
    ${frames.map((frame) => html`<g class="parallel" transform=${`translate(0 ${frame.y})`}>
      <rect width=${WIDTH} height=${frame.height} rx="8" />
      <text class="soft" x="8" y="15">${frame.steps} steps in parallel</text></g>`)}
    ${workflow.steps.map((step) => html`<${Step} key=${step.id} step=${step} place=${places[step.id]} isChosen=${step.id === chosen} open=${open} />`)}</svg>`;
}

const AWAITED = "waits for event ";

/** The dialog that sends an event. Its payload becomes the output of the steps that wait for it. */
function SendEvent({ name }) {
  const form = useForm({
    name: { title: "Name", kind: "name", initial: name, isRequired: true },
    payload: { title: "Payload", hint: "JSON, optional", kind: "json", rows: 4 },
  });
  const act = async (run) => {
    const { delivered } = await run.send({ payload: form.values.payload });
    if (delivered) return undefined;
    return review("No step is waiting for this event. The event is kept for a day.");
  };
  return html`<${Dialog} title="Send an event" verb="Send" act=${act}
    to=${routes.sendEvent(form.values.name)}><${Fields} form=${form} /><//>`;
}

function useSchedule(workflow) {
  return usePoll(workflow?.schedule_id ? schedulePath(workflow.schedule_id) : "", 0).data;
}

const RerunWorkflow = ({ workflow, step }) => html`<${Rerun} workflow=${workflow} step=${step}
  schedule=${useSchedule(workflow)} steps=${workflow.steps.map((each) => each.id)}
  from=${workflow.run_date} />`;

async function retry(run) {
  const { preview } = await repair(run);
  const isUnseen = preview?.warnings.length > 0 && !preview.needs_confirmation;
  return isUnseen ? review(preview.warnings.join(" ")) : undefined;
}

/** Links to the jobs that a step had before it was rerun or marked. */
function EarlierJobs({ workflow, step }) {
  const tag = `workflow:${workflow.id}/${step.id}`;
  const { data } = usePoll(`/v1/jobs?${query({ tag, limit: 10, preview: 1 })}`, 0);
  const buttons = data?.items.filter((job) => job.id !== step.job_id && job.id !== step.undo?.job_id && job.finished_at)
    .map((job) => html`<button key=${job.id} onClick=${() => go({ job: job.id })}>Earlier job ${job.id} (${job.status})</button>`);
  return html`${buttons}${data?.next_cursor && html`<a href=${link("jobs", { filter: write({ tag }) })}>All earlier jobs</a>`}`;
}

/** The chosen step's details. They stay at the lower edge of the panel while the graph scrolls. */
function Chosen({ workflow, step }) {
  const took = step.started_at && step.finished_at && duration(between(step.started_at, step.finished_at));
  const facts = [step.name && `${step.name} in ${step.queue}`, step.counts && itemsText(step.counts), took, step.reruns > 0 && `rerun ${counted(step.reruns, "time")}`, step.reason];
  return html`<section class="block chosen-step" aria-label=${`Step ${step.id}`}><header><h3>${step.id}</h3>
      <button class="quiet" onClick=${() => go({ step: "" }, false)}>Hide</button></header>
    <p><span class=${`status ${stateOf(step).style}`}>${stateOf(step).text}</span> <span class="soft">${facts.filter(Boolean).join(" · ")}</span></p>
    ${step.after.some((after) => after.on !== "success" || after.when) && html`<p class="soft">Begins when ${step.after.map(condition).join(", ")}</p>`}
    <div class="buttons">
      <${Action} to=${routes.rerunWorkflow(workflow.id)} opens=${RerunWorkflow}
        given=${{ workflow, step: step.id }}>Rerun from here…<//>
      <${Action} to=${routes.markStep(workflow.id)} opens=${Mark}
        given=${{ workflow, step }}>Mark as…<//>
      ${step.job_id && html`<button onClick=${() => go({ job: step.job_id })}>Job ${step.job_id} and logs</button>`}
      ${step.undo?.job_id && html`<button onClick=${() => go({ job: step.undo.job_id })}>Undo job ${step.undo.job_id} and logs</button>`}
      ${!step.counts && (step.reruns > 0 || step.marked) && html`<${EarlierJobs} key=${`${workflow.id}/${step.id}/${step.job_id}`} workflow=${workflow} step=${step} />`}
      ${step.counts && html`<a href=${link("jobs", { filter: write({ tag: `workflow:${workflow.id}/${step.id}` }) })}>All ${brief(step.counts.total)} jobs</a>`}</div>
    ${step.errors.map((each) => html`<p class="error"><button class="link" onClick=${() => go({ job: each.job_id })}>${each.job_id}</button> ${each.error}</p>`)}
    ${(step.output != null || (hidesPayloads() && step.status === "completed"))
      && html`<${Json} title="Output" value=${step.output} file=${`workflow-${workflow.id}-${step.id}.json`} />`}</section>`;
}

/** The Gantt chart of a workflow. */
function Timing({ workflow, ...given }) {
  const bars = useBars(workflow).map((bar, at) => {
    const step = workflow.steps[at];
    return { ...bar, name: step.undo ? `${step.id} (${stateOf(step).text})` : step.id };
  });
  return html`<${Gantt} bars=${bars} ...${given} />`;
}

/** The parameters of a run never change, and may be large, so they are read only once. */
function Parameters({ id }) {
  const { data } = usePoll(`${workflowPath(id)}?payload=true`, 0);
  return data?.payload != null && html`<${Json} title="Parameters" value=${data.payload}
    file=${`workflow-${id}-parameters.json`} />`;
}

/** The panel of the workflow that the address names, with its `step` and its `view`. */
export function Workflow({ fields }) {
  const id = fields.workflow;
  const poll = usePoll(workflowPath(id), 1000);
  const workflow = poll.data;
  const schedule = useSchedule(workflow);
  const close = () => go({ workflow: "", step: "" });
  if (!workflow) return html`<${Drawer} title="Workflow" close=${close}><h2>Workflow ${id}</h2><${Trouble} error=${poll.error} /><//>`;
  const isOver = Boolean(workflow.finished_at);
  const step = workflow.steps.find((each) => each.id === fields.step);
  const choose = (stepId) => go({ step: stepId }, false);
  const awaited = workflow.steps.filter((each) => each.reason?.startsWith(AWAITED)).map((each) => each.reason.slice(AWAITED.length));
  return html`<${Drawer} title=${workflow.name} close=${close}>
    <h2>${workflow.name} <span class="soft">${workflow.run_date}</span></h2>
    <p class="under"><span class=${`status ${workflow.status}`}>${workflow.status}</span> workflow ${workflow.id} · started <${Time} at=${workflow.created_at} />
      ${isOver && ` · took ${duration(between(workflow.created_at, workflow.finished_at))}`}${workflow.graph_version && ` · graph ${workflow.graph_version}`}</p>
    ${workflow.key && html`<p class="under">Key <code>${workflow.key}</code> <${Copy} text=${workflow.key} what="key" /></p>`}
    ${schedule && html`<p class="under">Run of <a href=${link("schedules", { grid: schedule.id })}>${schedule.id}</a>
      ${workflow.interval_start && ` for ${minuteIn(workflow.interval_start, schedule.timezone)} to ${minuteIn(workflow.nominal_at, schedule.timezone)}, ${schedule.timezone}`}</p>`}
    <div class="buttons">
      ${isOver && workflow.status !== "completed" && html`<${Action} class="main"
        to=${routes.retryWorkflow(id)} act=${retry}>Retry failed steps<//>`}
      ${[...new Set(awaited)].map((name) => html`<${Action} class="main" to=${routes.sendEvent(name)}
        opens=${SendEvent} given=${{ name }}>Send event ${name}…<//>`)}
      <${Action} to=${routes.rerunWorkflow(id)} opens=${RerunWorkflow} given=${{ workflow }}>
        Rerun…<//>
      ${workflow.status === "running" && html`<${Action} to=${routes.pauseWorkflow(id)}>Pause<//>`}
      ${workflow.status === "paused" && html`<${Action} to=${routes.resumeWorkflow(id)}>Resume<//>`}
      ${["running", "paused"].includes(workflow.status)
        && html`<${Action} to=${routes.cancelWorkflow(id)} opens=${Cancel}>Cancel…<//>`}
    </div>
    <${Trouble} error=${poll.error} />
    ${workflow.reason && html`<p class="why">${workflow.reason}</p>`}
    ${workflow.failed_undos?.map((stepId) => html`<p class="error">The undo of
      ${" "}<button class="link" onClick=${() => choose(stepId)}>${stepId}</button> has not succeeded, so that step is still in effect.</p>`)}
    <section class="block"><header><h3>Steps</h3><div class="choice">${VIEWS.map(([view, title]) => html`<button
        aria-pressed=${view === (fields.view || "")} onClick=${() => go({ view }, false)}>${title}</button>`)}</div></header>
      ${fields.view === "gantt" ? html`<${Timing} key=${isOver} workflow=${workflow} chosen=${fields.step} choose=${choose} />`
        : html`<${Graph} workflow=${workflow} chosen=${fields.step} open=${(each) => choose(each.id)} />`}</section>
    <${Parameters} id=${id} />
    ${step && html`<${Chosen} workflow=${workflow} step=${step} />`}
  <//>`;
}

const Cancel = () => html`<${Dialog} title="Cancel this workflow?" verb="Cancel workflow" isBad>
  <p>Its jobs are stopped. Completed steps that have an undo job are undone.</p><//>`;

/** Returns the timestamp at which a date begins in the browser's time zone, or that of a later day. */
function startOf(date, laterDays = 0) {
  const time = new Date(`${date}T00:00`);
  time.setDate(time.getDate() + laterDays);
  return Number.isNaN(+time) ? "" : time.toISOString();
}

/** The filters of the list. Those by schedule and template are set by a click in a row, and removed here. */
function Filters({ fields, filter }) {
  const date = (name, label) => html`<${DateFilter} label=${label} name=${name}
    date=${fields[name]} choose=${(chosen) => filter({ [name]: chosen })} />`;
  const searched = hidesPayloads() ? "names and keys" : "names, keys and parameters";
  return html`<${SearchBox} label="Search workflows" placeholder=${`Search ${searched}`}
      text=${fields.search} apply=${(search) => filter({ search })} />
    ${fields.search && hidesPayloads() && html`<p class="soft">
      Hidden: this key may not see parameters, so only names and keys are searched.</p>`}
    <div class="filters"><${Chips} values=${STATUSES} chosen=${fields.status} choose=${(status) => filter({ status })} />
      ${["schedule", "template"].filter((name) => fields[name]).map((name) => html`<button class="chip" title="Remove this filter"
        onClick=${() => filter({ [name]: "" })}>${name}: ${fields[name]} ✕</button>`)}
      ${date("since", "Started")}${date("until", "to")}</div>`;
}

/** Formats a workflow's arguments as `name=value` pairs, if they are an object. */
const parametersOf = ({ payload }) =>
  payload && typeof payload === "object" && !Array.isArray(payload)
    ? Object.entries(payload).map(([name, value]) => `${name}=${inLine(value)}`).join(", ") : inLine(payload);

export function Workflows({ fields }) {
  const { status, schedule, template } = fields;
  const search = fields.search?.replace(/^args:/, ""); // The prefix of the Jobs screen works here too.
  const filters = query({ status, search, schedule, template, since: startOf(fields.since), until: startOf(fields.until, 1) });
  const poll = usePoll(`/v1/workflows?${query({ limit: 50, cursor: fields.from })}${filters && `&${filters}`}`, 2000);
  useFirstPageIfEmptied(poll);
  const filter = (changes) => go({ ...changes, from: "" });
  const only = (field, value, text = value) => html`<button class="link" title=${`Show only this ${field}`}
    onClick=${() => filter({ [field]: value })}>${text}</button>`;
  return html`<${Filters} fields=${fields} filter=${filter} />
    <${Given} poll=${poll} empty=${filters ? "No workflow matches." : "No workflow yet. Make one with app.workflow(...) or POST /v1/workflows."}>
      <table class="list workflows" onKeyDown=${onRowKey}>
        <thead><tr><th>Status</th><th>Workflow</th><th class="wide">Parameters</th><th class="wide">Started by</th><th class="wide">Steps</th>
          <th class="right wide">Duration</th><th class="right">Started</th></tr></thead>
        <tbody>${poll.data?.items.map((each) => html`<tr key=${each.id} tabindex="0"
            onClick=${(event) => event.target.closest("button") || go({ workflow: each.id, step: "" })}>
          <td><span class=${`status ${each.status}`}>${each.status}${each.failed_undos?.length > 0 && ", undo failed"}</span></td>
          <td class="text name" title=${each.reason}>${each.name} ${each.run_date} <span class="soft">${each.reason || each.key}</span>
            <span class="narrow soft">${parametersOf(each)}</span></td>
          <td class="text wide soft" title=${parametersOf(each)}>
            ${poll.data.isHidden ? "Hidden" : parametersOf(each)}</td>
          <td class="text wide">${each.schedule_id ? only("schedule", each.schedule_id)
            : each.template && only("template", each.template.replace(/@\d+$/, ""), each.template)}</td>
          <td class="wide"><${Progress} counts=${each.steps} /></td>
          <td class="right wide">${each.finished_at ? duration(between(each.created_at, each.finished_at)) : "–"}</td>
          <td class="right"><${Time} at=${each.created_at} /></td></tr>`)}</tbody>
      </table><//>
    <div class="pages">
      ${fields.from && html`<button onClick=${() => go({ from: "" })}>Newest</button>`}
      ${poll.data?.next_cursor && html`<button onClick=${() => go({ from: poll.data.next_cursor })}>Older</button>`}
      <${Action} to=${routes.sendEvent()} opens=${SendEvent}>Send an event…<//>
    </div>
    ${fields.workflow && !fields.job && html`<${Workflow} key=${fields.workflow} fields=${fields} />`}`;
}
