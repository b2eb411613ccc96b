// The Schedules screen: upcoming and recent runs of each schedule, and check-ins.
import { Action, Dialog } from "./actions.js";
import { query } from "./api.js";
import { EditSchedule, NewSchedule } from "./editors.js";
import { write } from "./filter.js";
import { dayTime, duration, zonedTime } from "./format.js";
import { Grid } from "./grid.js";
import { html } from "./html.js";
import { ListSearch, Paged, useList } from "./lists.js";
import { usePoll } from "./live.js";
import {
  Drawer, Empty, Given, Json, Time, Trouble, go, link, onRowKey, schedulePath,
} from "./parts.js";
import { PauseOrResume } from "./pause.js";
import { RunNow } from "./rerun.js";
import { routes } from "./routes.js";
import { Workflow } from "./workflows.js";

/** The address fields that open a run, which is a workflow or a job. */
const runFields = (schedule, runId) => (schedule.starts === "workflow" ? { workflow: runId, step: "" } : { job: runId });

/** The last 20 runs, the newest at the right. */
function Strip({ runs }) {
  const label = runs.map((run) => run.outcome).join(", ") || "no run yet";
  return html`<svg class="strip" width="118" height="16" role="img" aria-label=${label}>
    ${Array.from({ length: 20 }, (_, at) => {
      const run = runs[runs.length - 20 + at];
      return html`<rect class=${run?.outcome || "none"} x=${at * 6} y=${run ? 1 : 7} width="4" height=${run ? 14 : 2} rx="1">
        ${run && html`<title>${`${run.outcome}, ${dayTime(run.nominal_at || run.finished_at)}`}</title>`}</rect>`;
    })}</svg>`;
}

function Coming({ schedule }) {
  const { id, timezone, paused } = schedule;
  const poll = usePoll(`${schedulePath(id)}/next?${query({ count: 6, omitted: "true" })}`, 15_000);
  const header = html`<header><h3>Next runs</h3><span class="soft">${timezone}</span></header>`;
  if (paused) {
    return html`<section class="block">${header}<${Empty}>None while it is paused.<//></section>`;
  }
  return html`<section class="block">${header}<${Given} poll=${poll}>
    <ol class="coming">${poll.data?.next.map((each) => html`<li class=${each.runs ? "" : "out"}>
      <time title=${`Your time: ${dayTime(each.utc)}`}>${zonedTime(each.local)}</time>${" "}
      <span class="soft">${each.runs ? "" : "left out: "}${each.note}</span></li>`)}</ol>
    ${poll.data && !poll.data.next.length && html`<${Empty}>There are no further runs.<//>`}<//></section>`;
}

function Past({ schedule }) {
  const { id, recent } = schedule;
  const { data } = usePoll(`${schedulePath(id)}/timeline?limit=15`, 5000);
  const ends = Object.fromEntries(recent.map((run) => [run.job_id, run.outcome]));
  return html`<section class="block"><header><h3>Recent activity</h3><${Strip} runs=${recent} /></header>
    <ol class="timeline">${data?.events.map((event) => html`<li class=${ends[event.job_id] || event.kind}><${Time} at=${event.at} />
      <span>${event.job_id ? html`<button class="link" onClick=${() => go(runFields(schedule, event.job_id))}>${event.text}</button> ${ends[event.job_id]}` : event.text}</span></li>`)}</ol></section>`;
}

/** The buttons that a schedule has both in its panel and above its grid. */
function Controls({ schedule, isMain }) {
  const { id } = schedule;
  const started = (runId) => go(runFields(schedule, runId));
  const trigger = async (run) => {
    const answer = await run.send();
    if (answer.job_id) started(answer.job_id);
  };
  const runNow = schedule.keep_runs
    ? { opens: RunNow, given: { schedule, started } }
    : { act: trigger };
  return html`<${Action} class=${isMain ? "main" : ""} to=${routes.triggerSchedule(id)} ...${runNow}>
      ${schedule.keep_runs ? "Run now…" : "Run now"}<//>
    <${PauseOrResume} name=${id} isPaused=${schedule.paused} pause=${routes.pauseSchedule(id)}
      resume=${routes.resumeSchedule(id)}
      effect="No runs start until the schedule is resumed. Runs that have started continue." />
    <${Action} to=${routes.changeSchedule(id)} opens=${EditSchedule} given=${{ id }}>Edit…<//>`;
}

function Delete({ id }) {
  const act = async (run) => {
    await run.send();
    go({ schedule: "", grid: "" });
  };
  return html`<${Dialog} title=${`Delete the schedule ${id}?`} verb="Delete" isBad act=${act}>
    <p>No further runs start. Runs that have started continue.</p>
    <p>You can undo this for an hour.</p><//>`;
}

function Schedule({ id, hasGrid, close }) {
  const poll = usePoll(schedulePath(id), 2000);
  const schedule = poll.data;
  if (!schedule) return html`<${Drawer} title="Schedule" close=${close}><h2>${id}</h2><${Trouble} error=${poll.error} /><//>`;
  return html`<${Drawer} title=${id} close=${close}>
    <h2>${id}</h2>
    <p class="under">${schedule.explanation}</p>
    ${schedule.paused && html`<p class="why">Paused${schedule.note && `: ${schedule.note}`}</p>`}
    ${schedule.ended_reason && html`<p class="why">This schedule has ended: ${schedule.ended_reason.replaceAll("_", " ")}.</p>`}
    <div class="buttons">
      <${Controls} schedule=${schedule} isMain />
      <${Action} to=${routes.deleteSchedule(id)} opens=${Delete} given=${{ id }}>Delete…<//>
      ${!hasGrid && html`<a href=${link("schedules", { grid: id })}>Runs and backfill</a>`}
      ${schedule.starts === "workflow" ? html`<a href=${link("workflows", { schedule: id })}>Workflows</a>`
        : html`<a href=${link("jobs", { filter: write({ name: schedule.name }) })}>Jobs of ${schedule.name}</a>`}
    </div>
    <${Trouble} error=${poll.error} />
    <${Coming} key=${schedule.version} schedule=${schedule} /><${Past} schedule=${schedule} />
    ${schedule.template ? html`<${Json} title=${`Parameters of template ${schedule.template}`} value=${schedule.parameters} file=${`${id}-parameters.json`} />`
      : schedule.workflow ? html`<${Json} title="Workflow" isDefinition value=${schedule.workflow} file=${`${id}-workflow.json`} />`
      : html`<${Json} title="Payload" value=${schedule.payload} file=${`${id}-payload.json`} />`}
  <//>`;
}

/** Lists the check-ins of jobs that run outside Quorate. Hidden if there are none. */
function Checkins() {
  const list = useList("check-in", "/v1/checkins", { everyMs: 5000, isSecondary: true });
  const { data, search, isOld } = list;
  if (!data || (!data.items.length && !search && !isOld)) return null;
  const wrong = ["late", "failed", "overrunning"];
  return html`<section class="block"><header><h3>Check-ins of external jobs</h3><${ListSearch} list=${list} /></header>
    <${Paged} list=${list}><table class="list">
      <thead><tr><th>Check-in</th><th class="wide">When</th><th>State</th><th class="right">Last check-in</th><th class="right">Expected</th></tr></thead>
      <tbody>${data.items.map((each) => html`<tr key=${each.name} title=${each.message || each.note}>
        <td class="text name">${each.name}</td>
        <td class="text soft wide main">${each.schedule ? `${each.schedule} (${each.timezone})` : `every ${duration(each.every_seconds)}`}</td>
        <td><span class=${`status ${wrong.includes(each.state) ? "failed" : each.state === "ok" ? "completed" : "pending"}`}>${each.state}</span></td>
        <td class="right">${each.heard_at ? html`<${Time} at=${each.heard_at} />` : "never"}</td>
        <td class="right"><${Time} at=${each.expected_at} /></td></tr>`)}</tbody>
    </table><//></section>`;
}

function List() {
  const poll = useList("schedule", "/v1/schedules", { filters: { preview: 500 }, everyMs: 3000 });
  const items = poll.data?.items || [];
  const open = (each) => go(each.starts === "workflow" ? { grid: each.id, schedule: "", from: "" } : { schedule: each.id });
  return html`
    <div class="toolbar"><${ListSearch} list=${poll} />
      <${Action} to=${routes.createSchedule()} opens=${NewSchedule}>New schedule…<//></div>
    <${Paged} list=${poll} empty="No schedule yet. Make one with quorate schedules, @app.every or POST /v1/schedules.">
      <table class="list" onKeyDown=${onRowKey}>
        <thead><tr><th>Schedule</th><th class="wide">When</th><th>Last 20 runs</th><th class="right">Next</th></tr></thead>
        <tbody>${items.map((each) => html`<tr key=${each.id} tabindex="0" onClick=${() => open(each)}>
          <td class="text name">${each.id}</td>
          <td class="text soft wide main">${each.explanation}</td>
          <td><${Strip} runs=${each.recent} /></td>
          <td class="right">${each.status === "pending" ? html`<${Time} at=${each.next_run} />` : html`<span class="status held">${each.status}</span>`}</td></tr>`)}</tbody>
      </table><//>
    <${Checkins} />`;
}

export function Schedules({ fields }) {
  const { grid, schedule, workflow, job } = fields;
  return html`
    ${grid ? html`<${Grid} key=${grid} id=${grid} fields=${fields}>${(shown) => html`
        <${Controls} schedule=${shown} />
        <button onClick=${() => go({ schedule: grid, workflow: "", job: "" })}>Details</button>`}<//>`
      : html`<${List} />`}
    ${workflow && !job && html`<${Workflow} key=${workflow} fields=${fields} />`}
    ${schedule && !workflow && !job && html`<${Schedule} key=${schedule} id=${schedule} hasGrid=${grid === schedule}
      close=${() => go({ schedule: "" })} />`}`;
}
