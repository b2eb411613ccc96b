// The Workflows screen: a list of workflows, and a live graph of each workflow's steps.
import { useState } from "./hooks.js";
import { change, query } from "./api.js";
import { write } from "./filter.js";
import { brief, duration, between } from "./format.js";
import { html } from "./html.js";
import { usePoll } from "./live.js";
import { Dialog, Drawer, Given, Json, Line, Time, Trouble, go, link, onRowKey } from "./parts.js";

const pathOf = (id) => `/v1/workflows/${encodeURIComponent(id)}`;
const ORDER = ["completed", "running", "failed", "cancelled", "skipped", "waiting"];
const WIDTH = Math.min(570, window.innerWidth - 32); // A phone shows fewer steps per row, so they stay readable.
const [ROW, BOX, GAP, LANE, ABREAST] = [68, 40, 10, 14, Math.floor(WIDTH / 110)];

function Progress({ steps }) {
  const total = Object.values(steps).reduce((sum, count) => sum + count, 0);
  let x = 0;
  return html`<svg class="slots" width="118" height="6" role="img" aria-label=${JSON.stringify(steps)}>
    ${ORDER.filter((status) => steps[status]).map((status) => {
      const width = (steps[status] / total) * 118;
      x += width;
      return html`<rect class=${status} x=${x - width} width=${width} height="6"><title>${`${steps[status]} ${status}`}</title></rect>`;
    })}</svg>`;
}

/** Lays the steps out in rows, each below all its dependencies. An edge that skips rows runs through a lane beside
 * them. `lanes[id]` holds the lanes of the edges that leave a step. */
function placed(steps) {
  const depth = {};
  const rows = [];
  for (const step of steps) {
    depth[step.id] = Math.max(0, ...step.after.map((after) => (depth[after.step] ?? -1) + 1));
    (rows[depth[step.id]] ||= []).push(step);
  }
  const last = {};
  for (const step of steps)
    for (const after of step.after) last[after.step] = Math.max(last[after.step] || 0, depth[step.id]);
  const [places, lanes] = [{}, {}];
  let y = 0;
  rows.forEach((row, at) => {
    // A long row wraps onto several lines, and gets no lanes.
    const passing = row.length > ABREAST ? [] : steps.filter((step) => depth[step.id] < at && last[step.id] > at);
    for (let from = 0; from < row.length; from += ABREAST) {
      const abreast = row.slice(from, from + ABREAST);
      const room = WIDTH - LANE * passing.length - (passing.length && GAP);
      const width = Math.min(180, (room + GAP) / abreast.length - GAP);
      const used = abreast.length * (width + GAP) - GAP;
      let x = Math.min((WIDTH - used) / 2, room - used);
      for (const step of abreast) {
        places[step.id] = { x, y, width };
        x += width + GAP;
      }
      for (const step of passing) {
        (lanes[step.id] ||= []).push({ x: x + LANE / 2, y, row: at });
        x += LANE;
      }
      y += ROW;
    }
  });
  return { places, lanes, depth, height: y - ROW + BOX + 2 };
}

/** From the lower edge of one box to the upper edge of another, along the lanes between them. */
function edgePath(from, to, lanes) {
  let [x, y] = [from.x + from.width / 2, from.y + BOX + 1];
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
  return [start, ...through, bent(to.x + to.width / 2, to.y + 1)].join("");
}

const ENDS = { failure: " fails", ended: " ends" };

/** Describes a dependency in words. */
const condition = ({ step, on, when }) =>
  `${step}${ENDS[on] || ""}${when ? ` returns ${when.pointer}${when.pointer && " "}${when.op} ${JSON.stringify(when.value)}` : ""}`;

const cut = (text, width) => {
  const most = Math.floor((width - 30) / 6.8);
  return text.length > most ? `${text.slice(0, most - 1)}…` : text;
};

const awaits = (reason) =>
  reason.startsWith(AWAITED) ? reason.replace(AWAITED, "waits for ") : reason.replaceAll("_", " ");

/** A step with many items is one box with a bar. */
function Step({ step, place, open }) {
  const { x, y, width } = place;
  const { counts } = step;
  const done = counts?.total ? (counts.completed + counts.failed) / counts.total : 0;
  const told = counts ? `${brief(counts.completed + counts.failed)} of ${brief(counts.total)}` : step.status === "running" && step.reason ? awaits(step.reason) : step.status;
  return html`<g class=${`step ${step.status}`} transform=${`translate(${x} ${y + 1})`} tabindex="0" role="button"
      onClick=${() => open(step)} onKeyDown=${(event) => event.key === "Enter" && open(step)}>
    <title>${`${step.id}: ${step.status}${step.reason ? `, ${step.reason}` : ""}`}</title>
    <rect class="box" width=${width} height=${BOX} rx="6" />
    <circle cx="13" cy="14" r="3.5" />
    <text x="23" y="18">${cut(step.id, width)}</text>
    <text class="soft" x="23" y="32">${cut(told, width)}</text>
    ${counts && html`<rect class="done" y=${BOX - 3} width=${width * done} height="3" rx="1.5" />`}
  </g>`;
}

function Graph({ workflow, open }) {
  const { places, lanes, depth, height } = placed(workflow.steps);
  const edges = workflow.steps.flatMap((step) => step.after.map((after) => ({
    after, to: places[step.id], from: places[after.step],
    lanes: (lanes[after.step] || []).filter((lane) => lane.row < depth[step.id]),
  })));
  return html`<svg class="graph" viewBox=${`0 0 ${WIDTH} ${height}`} role="group" aria-label="Steps">
    ${edges.filter((edge) => edge.from).map((edge) => html`<path class=${`edge ${edge.after.on} ${edge.after.when ? "when" : ""}`} d=${edgePath(edge.from, edge.to, edge.lanes)}><title>${condition(edge.after)}</title></path>`)}
    ${workflow.steps.map((step) => html`<${Step} key=${step.id} step=${step} place=${places[step.id]} open=${open} />`)}</svg>`;
}

const AWAITED = "waits for event ";

/** The dialog that sends an event. Its payload becomes the output of the steps that wait for it. */
function SendEvent({ name = "", close }) {
  const [given, set] = useState({ name, payload: "" });
  const [sent, tell] = useState("");
  const act = async () => {
    let payload = null;
    try {
      if (given.payload.trim()) payload = JSON.parse(given.payload);
    } catch (error) {
      throw new Error(`The payload is not valid JSON: ${error.message}`);
    }
    const { delivered } = await change("POST", `/v1/events/${encodeURIComponent(given.name)}`, { payload });
    if (!delivered) tell("No step is waiting for this event. The event is kept for a day.");
    return !delivered;
  };
  return html`<${Dialog} title="Send an event" verb="Send" act=${act} close=${close} isReady=${Boolean(given.name)}>
    <${Line} title="Name" name="name" fields=${given} set=${set} />
    <label>Payload <span class="soft">JSON, optional</span>
      <textarea name="payload" rows="4" spellcheck="false" value=${given.payload} onInput=${(event) => set({ ...given, payload: event.target.value })} /></label>
    ${sent && html`<p role="status">${sent}</p>`}<//>`;
}

function Workflow({ id, close }) {
  const [isCancelling, setCancelling] = useState(false);
  const [event, setEvent] = useState("");
  const [chosen, choose] = useState("");
  const [error, setError] = useState(null);
  const poll = usePoll(pathOf(id), 1000);
  const workflow = poll.data;
  if (!workflow) return html`<${Drawer} title="Workflow" close=${close}><h2>Workflow ${id}</h2><${Trouble} error=${poll.error} /><//>`;
  const isOver = Boolean(workflow.finished_at);
  const step = workflow.steps.find((each) => each.id === chosen);
  const post = (verb) => () => change("POST", `${pathOf(id)}/${verb}`, {}).then(poll.look, setError);
  const awaited = workflow.steps.filter((each) => each.reason?.startsWith(AWAITED)).map((each) => each.reason.slice(AWAITED.length));
  return html`<${Drawer} title=${workflow.name} close=${close}>
    <h2>${workflow.name}</h2>
    <p class="under"><span class=${`status ${workflow.status}`}>${workflow.status}</span> workflow ${workflow.id} · started <${Time} at=${workflow.created_at} />
      ${isOver && ` · took ${duration(between(workflow.created_at, workflow.finished_at))}`}</p>
    <div class="buttons">
      ${isOver && workflow.status !== "completed" && html`<button class="main" onClick=${post("retry")}>Retry failed steps</button>`}
      ${[...new Set(awaited)].map((name) => html`<button class="main" onClick=${() => setEvent(name)}>Send event ${name}…</button>`)}
      ${workflow.status === "running" && html`<button onClick=${post("pause")}>Pause</button>`}
      ${workflow.status === "paused" && html`<button onClick=${post("resume")}>Resume</button>`}
      ${(workflow.status === "running" || workflow.status === "paused") && html`<button onClick=${() => setCancelling(true)}>Cancel…</button>`}
    </div>
    <${Trouble} error=${error || poll.error} />
    ${workflow.reason && html`<p class="why">${workflow.reason}</p>`}
    <section class="block"><${Graph} workflow=${workflow} open=${(each) => choose(each.id)} /></section>
    ${step && html`<section class="block"><header><h3>${step.id}</h3>
        ${step.job_id && html`<button onClick=${() => go({ job: step.job_id })}>Job ${step.job_id}</button>`}
        ${step.counts && html`<a href=${link("jobs", { filter: write({ tag: `workflow:${id}/${step.id}` }) })}>All ${brief(step.counts.total)} jobs</a>`}</header>
      <p><span class=${`status ${step.status}`}>${step.status}</span> ${step.name} <span class="soft">in ${step.queue}${step.reason && ` · ${step.reason}`}</span></p>
      ${step.after.some((after) => after.on !== "success" || after.when) && html`<p class="soft">Begins when ${step.after.map(condition).join(", ")}</p>`}
      ${step.errors.map((each) => html`<p class="error"><button class="link" onClick=${() => go({ job: each.job_id })}>${each.job_id}</button> ${each.error}</p>`)}
      ${step.output != null && html`<${Json} title="Output" value=${step.output} file=${`workflow-${id}-${step.id}.json`} />`}</section>`}
    ${event && html`<${SendEvent} name=${event} close=${() => setEvent("")} />`}
    ${isCancelling && html`<${Dialog} title="Cancel this workflow?" verb="Cancel workflow" isBad close=${() => setCancelling(false)}
      act=${() => change("POST", `${pathOf(id)}/cancel`, {})}><p>Its jobs are stopped. Completed steps that have an undo job are undone.</p><//>`}
  <//>`;
}

export function Workflows({ fields }) {
  const [isSending, setSending] = useState(false);
  const poll = usePoll(`/v1/workflows?${query({ limit: 50, cursor: fields.from })}`, 2000);
  return html`
    <${Given} poll=${poll} empty="No workflow yet. Make one with app.workflow(...) or POST /v1/workflows.">
      <table class="list" onKeyDown=${onRowKey}>
        <thead><tr><th>Status</th><th>Workflow</th><th>Steps</th><th class="right wide">Duration</th><th class="right">Started</th></tr></thead>
        <tbody>${poll.data?.items.map((each) => html`<tr key=${each.id} tabindex="0" onClick=${() => go({ workflow: each.id })}>
          <td><span class=${`status ${each.status}`}>${each.status}</span></td>
          <td class="text main">${each.name} <span class="soft">${each.reason || each.key}</span></td>
          <td><${Progress} steps=${each.steps} /></td>
          <td class="right wide">${each.finished_at ? duration(between(each.created_at, each.finished_at)) : "–"}</td>
          <td class="right"><${Time} at=${each.created_at} /></td></tr>`)}</tbody>
      </table><//>
    <div class="pages">
      ${fields.from && html`<button onClick=${() => go({ from: "" })}>Newest</button>`}
      ${poll.data?.next_cursor && html`<button onClick=${() => go({ from: poll.data.next_cursor })}>Older</button>`}
      <button onClick=${() => setSending(true)}>Send an event…</button>
    </div>
    ${isSending && html`<${SendEvent} close=${() => setSending(false)} />`}
    ${fields.workflow && !fields.job && html`<${Workflow} key=${fields.workflow} id=${fields.workflow} close=${() => go({ workflow: "" })} />`}`;
}
