// The Applications screen: the versions of each application, its pin and its declarations.
import { Action, Dialog } from "./actions.js";
import { count, counted, percent } from "./format.js";
import { html } from "./html.js";
import { ListSearch, Paged, useList } from "./lists.js";
import { usePoll, useWholeList } from "./live.js";
import { Time, link } from "./parts.js";
import { routes } from "./routes.js";

const STATUSES = { current: "completed", live: "running", canary: "running" };

/** Returns the applications, or none if this key may not read them. */
export function useApps(everyMs) {
  const { data, error } = useWholeList("/v1/apps", everyMs);
  return (error?.status !== 403 && data?.items) || [];
}

const problemsOf = (app) => [app.problem, ...app.stranded].filter(Boolean);

/** Returns a mark for a chart at each moment when a version became current. */
export const deployMarks = (apps) => apps.flatMap((app) => app.deploys.map((each) => (
  { ms: Date.parse(each.at), text: `${each.is_rollback ? "Rolled back to" : "Deployed"} ${app.name} ${each.release || each.version}` })));

const Unpin = ({ app }) => html`<${Dialog} title=${`Unpin ${app.name}?`} verb="Unpin">
  <p>The newest version that has a worker becomes current.</p><//>`;

function Pin({ app, version }) {
  return html`<${Dialog} title=${`Pin ${app.name} to ${version.release || version.id}?`} verb="Pin"
      act=${(run) => run.send({ version: version.id })}>
    <p>${version.id === app.current ? "This version stays current" : "This version's schedules, rules and templates take effect now. The version stays current"} until
      you unpin it. Workers of other versions still run the submitted jobs that they can.</p>
    ${!version.workers && html`<p class="warning">This version has no workers. Its scheduled jobs may wait until one starts.</p>`}<//>`;
}

function Version({ app, version, releases }) {
  const release = releases.find((each) => each.name === (version.release ?? version.id));
  // A release can have several versions, of which only one is current.
  const state = release && release.state !== "current" ? release.state : version.state;
  const isPinned = version.id === app.pinned;
  const attempts = version.completed + version.failed;
  return html`<tr>
    <td class="text name" title=${version.id}>${version.release || version.id}${version.release && html` <span class="soft wide">${version.id}</span>`}</td>
    <td><span class=${`status ${STATUSES[state] || ""}`}>${state}</span>${isPinned && html` <b class="warning">pinned</b>`}</td>
    <td class="right">${count(version.workers)}</td>
    <td class="right wide">${count(version.running_jobs)}</td>
    <td class="right wide">${count(version.bound_runs)}</td>
    <td class="right" title=${`${count(version.failed)} of ${counted(attempts, "attempt")} failed`}>${percent(version.failure_rate)}</td>
    <td class="right wide"><${Time} at=${app.deploys.find((each) => each.version === version.id)?.at} /></td>
    <td class="right buttons">${!app.deployed && html`<${Action} given=${{ app, version }}
      to=${(isPinned ? routes.unpinVersion : routes.pinVersion)(app.name)}
      opens=${isPinned ? Unpin : Pin}>${isPinned ? "Unpin…" : "Pin…"}<//>`}</td></tr>`;
}

function Declarations({ items }) {
  return html`<details class="declarations"><summary>${counted(items.length, "declaration")}</summary>
    <table class="plain">${items.map((each) => html`<tr key=${`${each.kind} ${each.stored_as}`}>
      <td class="soft">${each.kind}</td>
      <td class="text">${each.kind === "schedule" ? html`<a href=${link("schedules", { schedule: each.stored_as })}>${each.name}</a>` : each.name}
        ${each.stored_as !== each.name && html` <span class="soft">stored as ${each.stored_as}</span>`}
        ${each.stopped_at && html` <span class="soft">· not in the current version, stopped <${Time} at=${each.stopped_at} /></span>`}</td></tr>`)}</table></details>`;
}

function App({ app }) {
  const path = `/v1/apps/${encodeURIComponent(app.name)}`;
  const releases = usePoll(app.deployed ? path : "", 3000, "leader").data?.releases ?? [];
  return html`<section class="block">
    <header><h2>${app.name}</h2><span class="soft">${counted(app.workers, "worker")}, ${counted(app.unfinished_jobs, "unfinished job")}</span></header>
    ${problemsOf(app).map((text) => html`<p class="trouble">${text}</p>`)}
    <table class="list versions">
      <thead><tr><th>Version</th><th>State</th><th class="right">Workers</th><th class="right wide">Running jobs</th>
        <th class="right wide" title="Workflow runs in progress that this version can continue and the current version cannot">Bound runs</th>
        <th class="right">Failure rate</th><th class="right wide">Last deployed</th><th /></tr></thead>
      <tbody>${app.versions.map((version) => html`<${Version} key=${version.id} app=${app} version=${version}
        releases=${releases} />`)}</tbody></table>
    ${app.declarations.length > 0 && html`<${Declarations} items=${app.declarations} />`}
  </section>`;
}

export function Apps() {
  const poll = useList("application", "/v1/apps", { limit: 50, everyMs: 3000, level: "leader" });
  return html`<div class="toolbar"><${ListSearch} list=${poll} /></div>
    <${Paged} list=${poll} empty='No application has a name yet. Name yours with Scheduler(name="shop").'>
      ${poll.data?.items.map((app) => html`<${App} key=${app.name} app=${app} />`)}<//>`;
}
