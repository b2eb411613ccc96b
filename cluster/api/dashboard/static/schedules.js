// The Schedules screen: upcoming and recent runs of each schedule, and check-ins.
import { useState } from "./hooks.js";
import { change, query } from "./api.js";
import { write } from "./filter.js";
import { dayTime, duration } from "./format.js";
import { html } from "./html.js";
import { usePoll } from "./live.js";
import { Drawer, Empty, Given, Json, Pause, Time, Trouble, go, link, onRowKey } from "./parts.js";

const pathOf = (id) => `/v1/schedules/${encodeURIComponent(id)}`;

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

function Coming({ id }) {
  const poll = usePoll(`${pathOf(id)}/next?${query({ count: 6, omitted: "true" })}`, 15_000);
  return html`<section class="block"><header><h3>Next runs</h3></header><${Given} poll=${poll}>
    <ol class="coming">${poll.data?.next.map((each) => html`<li class=${each.runs ? "" : "out"}>
      <time title=${each.utc}>${dayTime(each.utc)}</time> <span class="soft">${each.runs ? "" : "left out: "}${each.note}</span></li>`)}</ol>
    ${poll.data && !poll.data.next.length && html`<${Empty}>There are no further runs.<//>`}<//></section>`;
}

function Past({ id, recent }) {
  const { data } = usePoll(`${pathOf(id)}/timeline?limit=15`, 5000);
  const ends = Object.fromEntries(recent.map((run) => [run.job_id, run.outcome]));
  return html`<section class="block"><header><h3>Recent activity</h3><${Strip} runs=${recent} /></header>
    <ol class="timeline">${data?.events.map((event) => html`<li class=${ends[event.job_id] || event.kind}><${Time} at=${event.at} />
      <span>${event.job_id ? html`<button class="link" onClick=${() => go({ job: event.job_id })}>${event.text}</button> ${ends[event.job_id]}` : event.text}</span></li>`)}</ol></section>`;
}

function Schedule({ id, close }) {
  const [isPausing, setPausing] = useState(false);
  const [error, setError] = useState(null);
  const poll = usePoll(pathOf(id), 2000);
  const schedule = poll.data;
  const post = (verb) => async () => {
    setError(null);
    try {
      const answer = await change("POST", `${pathOf(id)}/${verb}`, {});
      if (answer.job_id && verb === "trigger") go({ job: answer.job_id });
    } catch (problem) {
      setError(problem);
    }
    poll.look();
  };
  if (!schedule) return html`<${Drawer} title="Schedule" close=${close}><h2>${id}</h2><${Trouble} error=${poll.error} /><//>`;
  return html`<${Drawer} title=${id} close=${close}>
    <h2>${id}</h2>
    <p class="under">${schedule.explanation}</p>
    ${schedule.paused && html`<p class="why">Paused${schedule.note && `: ${schedule.note}`}</p>`}
    ${schedule.ended_reason && html`<p class="why">This schedule has ended: ${schedule.ended_reason.replaceAll("_", " ")}.</p>`}
    <div class="buttons">
      <button class="main" onClick=${post("trigger")}>Run now</button>
      ${schedule.paused ? html`<button onClick=${post("resume")}>Resume</button>` : html`<button onClick=${() => setPausing(true)}>Pause…</button>`}
      <a href=${link("jobs", { filter: write({ name: schedule.name }) })}>Jobs of ${schedule.name}</a>
    </div>
    <${Trouble} error=${error || poll.error} />
    <${Coming} id=${id} /><${Past} id=${id} recent=${schedule.recent} />
    <${Json} title="Payload" value=${schedule.payload} file=${`${id}-payload.json`} />
    ${isPausing && html`<${Pause} name=${id} path=${pathOf(id)} close=${() => setPausing(false)}>
      No runs start until the schedule is resumed. Runs that have started continue.<//>`}
  <//>`;
}

/** Lists the check-ins of jobs that run outside Quorate. Hidden if there are none. */
function Checkins() {
  const { data } = usePoll("/v1/checkins?limit=500", 5000);
  if (!data?.items.length) return null;
  const wrong = ["late", "failed", "overrunning"];
  return html`<section class="block"><header><h3>Check-ins of external jobs</h3></header>
    <table class="list">
      <thead><tr><th>Check-in</th><th class="wide">When</th><th>State</th><th class="right">Last check-in</th><th class="right">Expected</th></tr></thead>
      <tbody>${data.items.map((each) => html`<tr key=${each.name} title=${each.message || each.note}>
        <td class="text name">${each.name}</td>
        <td class="text soft wide main">${each.schedule ? `${each.schedule} (${each.timezone})` : `every ${duration(each.every_seconds)}`}</td>
        <td><span class=${`status ${wrong.includes(each.state) ? "failed" : each.state === "ok" ? "completed" : "pending"}`}>${each.state}</span></td>
        <td class="right">${each.heard_at ? html`<${Time} at=${each.heard_at} />` : "never"}</td>
        <td class="right"><${Time} at=${each.expected_at} /></td></tr>`)}</tbody>
    </table></section>`;
}

export function Schedules({ fields }) {
  const poll = usePoll(`/v1/schedules?${query({ limit: 100, cursor: fields.from, preview: 500 })}`, 3000);
  const items = poll.data?.items || [];
  return html`
    <${Given} poll=${poll} empty="No schedule yet. Make one with quorate schedules, @app.every or POST /v1/schedules.">
      <table class="list" onKeyDown=${onRowKey}>
        <thead><tr><th>Schedule</th><th class="wide">When</th><th>Last 20 runs</th><th class="right">Next</th></tr></thead>
        <tbody>${items.map((each) => html`<tr key=${each.id} tabindex="0" onClick=${() => go({ schedule: each.id })}>
          <td class="text name">${each.id}</td>
          <td class="text soft wide main">${each.explanation}</td>
          <td><${Strip} runs=${each.recent} /></td>
          <td class="right">${each.status === "pending" ? html`<${Time} at=${each.next_run} />` : html`<span class="status held">${each.status}</span>`}</td></tr>`)}</tbody>
      </table><//>
    <div class="pages">
      ${fields.from && html`<button onClick=${() => go({ from: "" })}>First</button>`}
      ${poll.data?.next_cursor && html`<button onClick=${() => go({ from: poll.data.next_cursor })}>More</button>`}
    </div>
    ${!fields.from && html`<${Checkins} />`}
    ${fields.schedule && !fields.job && html`<${Schedule} key=${fields.schedule} id=${fields.schedule} close=${() => go({ schedule: "" })} />`}`;
}
