// The Report screen: failures, durations, worker time and cost of the jobs of a day, a week or a month.
import { Action } from "./actions.js";
import { query, readText } from "./api.js";
import { write } from "./filter.js";
import { brief, count, duration, money } from "./format.js";
import { html } from "./html.js";
import { ListSearch, Paged, useList } from "./lists.js";
import { go, link } from "./parts.js";

const BY = ["task", "queue", "tag", "tenant"];
const SPANS = { day: "24 hours", week: "7 days", month: "30 days" };
// The heading of each column that sorts the rows, and what the column counts.
const ORDERS = {
  jobs: ["Outcomes", "How often a job completed, failed, or was cancelled or skipped. A replayed job counts again."],
  failed: ["Failures", "How often a job failed permanently, even if it was replayed later."],
  slowest: ["Median elapsed", "The median time from the start to the end of a job's last attempt, including its sleeps and waits."],
  busy: ["Worker time", "The time in which all attempts held a slot, without sleeps and waits."],
  cost: ["Cost", "The price of the worker time."],
  waste: ["Waste", "The cost of failed and lost attempts."],
};

/** Downloads the CSV with fetch, because a plain link would not send this tab's API key. */
async function save(asked) {
  const text = await readText(`/v1/stats/report.csv?${query({ ...asked, limit: 10_000 })}`);
  const link = document.createElement("a");
  link.href = URL.createObjectURL(new Blob(["\ufeff", text], { type: "text/csv" }));
  link.download = `quorate-${asked.by}-${asked.span}.csv`;
  link.click();
  setTimeout(() => URL.revokeObjectURL(link.href), 10_000);
}

const CREATOR = "by="; // A report by tag lists a job's creator with this prefix.

function jobsLink(by, name) {
  const isCreator = by === "tag" && name.startsWith(CREATOR);
  const fields = isCreator
    ? { created_by: name.slice(CREATOR.length) }
    : { [by === "task" ? "name" : by]: name };
  return link("jobs", { filter: write(fields) });
}

const Choice = ({ name, value, options }) => html`<div class="choice">${options.map(([key, text]) => html`<button
  aria-pressed=${value === key} onClick=${() => go({ [name]: key, from: "" })}>${text}</button>`)}</div>`;

export function Report({ fields }) {
  const asked = { by: fields.by || "task", span: fields.span || "day", order: fields.order || "jobs" };
  const poll = useList("row", "/v1/stats/report", { filters: asked, everyMs: 30_000, level: "local" });
  const head = (order) => html`<th class="right"><button class="quiet" aria-pressed=${asked.order === order}
    title=${ORDERS[order][1]} onClick=${() => go({ order, from: "" })}>${ORDERS[order][0]}</button></th>`;
  const isPriced = poll.data?.items.some((each) => each.priced);
  return html`
    <div class="pages">
      <${Choice} name="by" value=${asked.by} options=${BY.map((each) => [each, `By ${each}`])} />
      <${Choice} name="span" value=${asked.span} options=${Object.entries(SPANS)} />
      <${Action} act=${() => save(asked)}>CSV<//>
      <${ListSearch} list=${poll} />
    </div>
    <${Paged} list=${poll} empty="No job finished in this period.">
      <div class="scrolls"><table class="list report">
        <thead><tr><th>${asked.by[0].toUpperCase() + asked.by.slice(1)}</th>${head("jobs")}${head("failed")}
          <th class="right wide" title="The share of completions among completions and failures.">Success</th>
          ${head("slowest")}<th class="right wide" title="95 % of the last attempts were shorter.">p95 elapsed</th>
          <th class="right wide" title="The mean time for which the last attempt was due and had not started.">Mean wait</th>${head("busy")}
          ${isPriced && html`${head("cost")}${head("waste")}<th class="right wide">Per million jobs</th><th class="right wide">Savings</th>`}</tr></thead>
        <tbody>${poll.data?.items.map((each) => html`<tr key=${each.name}>
          <td class="text name">${each.name && asked.by !== "tenant" ? html`<a href=${jobsLink(asked.by, each.name)}>${each.name}</a>` : each.name || html`<span class="soft">others</span>`}</td>
          <td class="right">${brief(each.completed + each.failed + each.cancelled + each.skipped)}</td>
          <td class="right">${count(each.failed)}</td>
          <td class="right wide">${each.success_rate == null ? "–" : `${(Math.floor(each.success_rate * 1000) / 10).toFixed(1)} %`}</td>
          <td class="right">${duration(each.median_seconds)}</td>
          <td class="right wide">${duration(each.p95_seconds)}</td>
          <td class="right wide">${duration(each.wait_seconds)}</td>
          <td class="right">${duration(each.worker_seconds)}</td>
          ${isPriced && html`<td class="right">${money(each.cost_micros)}</td><td class="right">${money(each.waste_micros)}</td>
            <td class="right wide">${money(each.million_jobs_micros)}</td>
            <td class="right wide">${money(each.priced ? each.saved_off_peak_micros + each.saved_preemptible_micros : null)}</td>`}</tr>`)}</tbody>
      </table></div>
      ${poll.data?.notes.map((each) => html`<p class="soft">${each[0].toUpperCase() + each.slice(1)}.</p>`)}<//>`;
}
