// The Queues screen: the backlog, limits and pauses of each queue.
import { useState } from "./hooks.js";
import { change, query } from "./api.js";
import { Spark } from "./chart.js";
import { write } from "./filter.js";
import { brief, count, duration, jobs } from "./format.js";
import { html } from "./html.js";
import { usePoll } from "./live.js";
import { Limits as Others } from "./limits.js";
import { Dialog, Given, Pause, Time, go, link } from "./parts.js";

const pathOf = (queue) => `/v1/queues/${encodeURIComponent(queue.name)}`;
const EVERY = "*"; // Pausing this name pauses all queues.
const nameOf = (queue) => (queue.name === EVERY ? "everything" : queue.name);
const waiting = (queue) => queue.scheduled + queue.ready + queue.retrying;

const LIMITS = [
  ["concurrency", "Concurrent jobs", "number", "no limit"],
  ["rate", "Rate limit", "text", "no limit; 100/s, 6000/m"],
  ["jobs_max", "Max. waiting jobs", "number", "no limit; a full queue refuses jobs"],
];

function Limits({ queue, close }) {
  const [given, set] = useState(Object.fromEntries(LIMITS.map(([name]) => [name, queue[name] ?? ""])));
  const act = () => {
    const changes = LIMITS.map(([name, , type]) => [name, given[name] === "" ? null : type === "number" ? Number(given[name]) : given[name]]);
    return change("PATCH", pathOf(queue), Object.fromEntries(changes));
  };
  return html`<${Dialog} title=${`Limits of ${queue.name}`} verb="Set" act=${act} close=${close}>
    ${LIMITS.map(([name, title, type, hint]) => html`<label class="line">${title} <input name=${name} type=${type} min="1"
      placeholder=${hint} value=${given[name]} onInput=${(event) => set({ ...given, [name]: event.target.value.trim() })} /></label>`)}<//>`;
}

function Purge({ queue, close }) {
  const total = waiting(queue);
  const act = async (report) => {
    let done = 0;
    for (let left = Math.ceil(total / 10_000) + 1; left > 0; left -= 1) {
      const answer = await change("POST", `${pathOf(queue)}/purge`, {});
      done += answer.cancelled;
      report(`${count(done)} of ${count(Math.max(total, done))}`);
      if (!answer.more) return;
    }
  };
  return html`<${Dialog} title=${`Cancel ${jobs(total)} of ${queue.name}?`} verb=${`Cancel ${jobs(total)}`} isBad act=${act} close=${close}>
    <p>All waiting jobs of this queue are cancelled. Running jobs continue.</p><//>`;
}

function Row({ queue, line, open, poll }) {
  const resume = async () => {
    await change("POST", `${pathOf(queue)}/resume`, {});
    poll.look();
  };
  const isEvery = queue.name === EVERY;
  if (isEvery && !queue.paused) return null;
  return html`<tr>
    <td class="text name"><a href=${link("jobs", isEvery ? {} : { filter: write({ queue: queue.name }) })}>${nameOf(queue)}</a>
      ${queue.paused && html` <span class="status held" title=${queue.note || ""}>paused</span> <span class="soft">${queue.note} <${Time} at=${queue.paused_at} /></span>`}</td>
    <td class="right">${brief(waiting(queue))}${queue.jobs_max && html`<span class="soft"> of ${brief(queue.jobs_max)}</span>`}</td>
    <td class="wide">${line && html`<${Spark} values=${line} label=${`Waiting in ${queue.name}, last five minutes`} />`}</td>
    <td class="right">${brief(queue.running)}<span class="soft">${queue.concurrency && ` of ${brief(queue.concurrency)}`}${queue.rate && ` · ${queue.rate}`}</span></td>
    <td class="right">${queue.oldest_ready_seconds == null ? html`<span class="soft">–</span>` : duration(queue.oldest_ready_seconds)}</td>
    <td class="right buttons">
      ${queue.paused ? html`<button onClick=${resume}>Resume</button>` : html`<button onClick=${() => open({ what: Pause, queue })}>Pause…</button>`}
      ${!isEvery && html`<button class="wide" onClick=${() => open({ what: Limits, queue })}>Limits…</button>
        <button class="wide" disabled=${!waiting(queue)} onClick=${() => open({ what: Purge, queue })}>Purge…</button>`}</td></tr>`;
}

export function Queues({ fields }) {
  const [dialog, open] = useState(null);
  const poll = usePoll(`/v1/queues?${query({ limit: 100, cursor: fields.from })}`, 2000);
  const isAllPaused = poll.data?.items.some((queue) => queue.name === EVERY && queue.paused);
  const lines = usePoll("/v1/stats/series/queues", 10_000, "local").data?.queues || {};
  return html`
    <${Given} poll=${poll} empty="No queues yet. A queue is created by its first job.">
      <table class="list">
        <thead><tr><th>Queue</th><th class="right">Waiting</th><th class="wide">Last 5 minutes</th><th class="right">Running</th>
          <th class="right">Oldest</th><th /></tr></thead>
        <tbody>${poll.data?.items.map((queue) => html`<${Row} key=${queue.name} queue=${queue} line=${lines[queue.name]} open=${open} poll=${poll} />`)}</tbody>
      </table><//>
    <div class="pages">
      ${fields.from && html`<button onClick=${() => go({ from: "" })}>First</button>`}
      ${poll.data?.next_cursor && html`<button onClick=${() => go({ from: poll.data.next_cursor })}>More</button>`}
      ${poll.data && !isAllPaused && html`<button onClick=${() => open({ what: Pause, queue: { name: EVERY } })}>Pause everything…</button>`}
    </div>
    ${!fields.from && html`<${Others} />`}
    ${dialog && html`<${dialog.what} queue=${dialog.queue} name=${nameOf(dialog.queue)} path=${pathOf(dialog.queue)} close=${() => open(null)} />`}`;
}
