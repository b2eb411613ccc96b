// The overview screen: current counts, throughput, and problems that need attention.
import { useState } from "./hooks.js";
import { deployMarks, useApps } from "./apps.js";
import { Charts } from "./chart.js";
import { brief, count, dayTime, duration, rate } from "./format.js";
import { html } from "./html.js";
import { usePoll, useWholeList } from "./live.js";
import { Given, Time, link } from "./parts.js";
import { Problems } from "./problems.js";

function Figure({ name, value, unit, note, href, isBad }) {
  return html`<a class=${`figure ${isBad ? "bad" : ""}`} href=${href}>
    <span>${name}</span><b>${value}<small>${unit}</small></b><em>${note}</em></a>`;
}

const FORECAST_HOURS = { hour: 0.4, days: 12 };
const AHEAD_SECONDS = { hour: 1200, days: 12 * 3600 };

/** Returns the lines of past and forecast waiting jobs. The forecast is older than the counts, so it is aligned by its own
 * timestamp. */
function waitingLines(data, forecast, span) {
  const waiting = forecast?.waiting || [];
  const ahead = waiting.length ? AHEAD_SECONDS[span] / data.step_seconds : 0;
  const valueIn = (steps) => {
    const [from, until] = [forecast.at, forecast.until].map(Date.parse);
    const part = (Date.parse(data.at) + steps * data.step_seconds * 1000 - from) / (until - from);
    const at = Math.min(Math.max(part, 0), 1) * (waiting.length - 1);
    const [before, after] = [waiting[Math.floor(at)], waiting[Math.ceil(at)]];
    return before + (after - before) * (at % 1);
  };
  const lines = [{ name: "Waiting", kind: "pending", values: data.pending }];
  const coming = Array.from({ length: ahead }, (_, step) => valueIn(step + 1));
  if (ahead) lines.push({ name: "Expected", kind: "expected", values: [...Array(data.pending.length - 1).fill(null), data.pending.at(-1), ...coming] });
  return lines;
}

function History({ apps }) {
  const [span, set] = useState("hour");
  const { data } = usePoll(`/v1/stats/series?span=${span}`, 10_000, "local");
  // A forecast always has a hundred steps, so request little more than is drawn.
  const forecast = usePoll(`/v1/forecast?hours=${FORECAST_HOURS[span]}`, 120_000, "local").data;
  const perSecond = (values) => values.map((value) => (value == null ? null : value / data.step_seconds));
  return html`<section class="block">
    <header><h2>Throughput</h2><div class="choice">
      ${[["hour", "Hour"], ["days", "2 days"]].map(([name, title]) => html`<button
        aria-pressed=${span === name} onClick=${() => set(name)}>${title}</button>`)}</div></header>
    ${data && html`<${Charts} stepMs=${data.step_seconds * 1000} nowMs=${Date.parse(data.at)} marks=${deployMarks(apps)} charts=${[
      { unit: "/s", lines: [
        { name: "Completed", kind: "completed", values: perSecond(data.completed) },
        { name: "Failed", kind: "failed", values: perSecond(data.failed) },
      ] },
      { unit: "", lines: waitingLines(data, forecast, span) },
    ]} />`}
  </section>`;
}

function Next() {
  const poll = usePoll("/v1/schedules?order=next_run&limit=20&preview=500", 5000);
  return html`<section class="block"><header><h2>Next runs</h2></header>
    <${Given} poll=${poll} empty="No schedule has an upcoming run.">
      <table class="plain">${poll.data?.items.map((each) => html`<tr key=${each.id}>
        <td><${Time} at=${each.next_run} /></td>
        <td class="text"><a href=${link("schedules", { schedule: each.id })}>${each.id}</a></td>
        <td class="soft right wide">${dayTime(each.next_run)}</td></tr>`)}</table><//>
  </section>`;
}

function Failed() {
  const poll = usePoll("/v1/dlq/groups?limit=6", 5000);
  return html`<section class="block"><header><h2>Failing</h2></header>
    <${Given} poll=${poll} empty="No job has failed permanently.">
      <table class="plain">${poll.data?.items.map((each) => html`<tr key=${each.group}>
        <td class="right number">${brief(each.count)}</td>
        <td class="text"><div class="short"><a href=${link("failures", { group: each.group })}>${each.name}</a>
          <span class="soft"> ${each.error_type}: ${each.message}</span></div></td>
        <td class="soft right wide"><${Time} at=${each.last_at} /></td></tr>`)}</table><//>
  </section>`;
}

export function Now({ live }) {
  const { counts, rates } = live;
  const apps = useApps(30_000);
  const queues = useWholeList("/v1/queues", 5000).data?.items || [];
  const oldest = queues
    .filter((queue) => queue.oldest_ready_seconds != null)
    .map((queue) => ({ name: queue.name, seconds: queue.oldest_ready_seconds }))
    .sort((a, b) => b.seconds - a.seconds)[0];
  const { isLimited } = live;
  const own = usePoll(isLimited ? "/v1/jobs/count" : "", 3000).data;
  const waits = oldest ? `oldest ${duration(oldest.seconds)}` : "no job is due";
  const waitsAnd = (sleeping) => (sleeping ? `${waits} · ${brief(sleeping)} sleeping` : waits);
  const sum = (name) => queues.reduce((total, queue) => total + queue[name], 0);
  if (isLimited) return html`
    ${own && html`<div class="figures three">
      <${Figure} name="Waiting" value=${brief(sum("scheduled") + sum("ready") + sum("retrying"))}
        href=${link("jobs", { status: "pending" })} note=${waitsAnd(sum("sleeping"))} />
      <${Figure} name="Running" value=${brief(sum("running"))} href=${link("jobs", { status: "running" })} note="in this key's queues" />
      <${Figure} name="Failed" value=${brief(own.failed)} href=${link("failures")} isBad=${own.failed > 0} note="permanently" /></div>`}
    <${Problems} />
    <div class="two"><${Failed} /><${Next} /></div>`;
  if (!counts) return html`<p class="empty">…</p>`;
  const free = Math.max(counts.slots - counts.slots_used, 0);
  return html`
    <div class="figures">
      <${Figure} name="Completed" value=${rate(rates.completed)} unit="/s" href=${link("jobs", { status: "completed" })}
        note=${`${brief(counts.jobs.completed)} so far`} />
      <${Figure} name="Waiting" value=${brief(counts.waiting)}
        href=${link("jobs", { status: "pending" })} note=${waitsAnd(counts.sleeping)} />
      <${Figure} name="Failed" value=${brief(counts.dead_letters)} href=${link("failures")} isBad=${counts.dead_letters > 0}
        note=${rates.failed ? `${rate(rates.failed)}/s now` : "no new failures"} />
      <${Figure} name="Free slots" value=${count(free)} unit=${` of ${count(counts.slots)}`} href=${link("cluster")}
        isBad=${!counts.slots && counts.waiting > 0} note=${`${count(counts.workers)} ${counts.workers === 1 ? "worker" : "workers"}`} />
    </div>
    <${Problems} isNew=${!counts.slots && !counts.jobs.completed} />
    <${History} apps=${apps} />
    <div class="two"><${Failed} /><${Next} /></div>`;
}
