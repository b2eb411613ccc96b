// The Failures screen: dead letters grouped by cause, so that a cause can be fixed and its jobs replayed.
import { Action } from "./actions.js";
import { query } from "./api.js";
import { Purge } from "./bulk.js";
import { count, jobs, payloadLine } from "./format.js";
import { html } from "./html.js";
import { ListSearch, Paged, useList } from "./lists.js";
import { usePoll } from "./live.js";
import { Time, go, link, onRowKey } from "./parts.js";
import { Replay } from "./replay.js";
import { routes } from "./routes.js";

const whose = (group) => group.tenant && html`<span class="soft">${group.tenant}</span> `;

function Opened({ group }) {
  const poll = usePoll(`/v1/dlq?${query({ group: group.group, limit: 8, preview: 500 })}`, 4000);
  const common = { filter: { group: group.group } };
  return html`<tr class="opened"><td colspan="5">
    <pre tabindex="0">${group.error_type}${group.example && `: ${group.example}`}</pre>
    <div class="buttons">
      <${Action} class="main" to=${routes.replayJobs()} opens=${Replay}
        given=${{ ...common, exampleId: group.newest_job_id }}>
        Fix and replay ${jobs(group.count)}…<//>
      <${Action} to=${routes.purgeJobs()} opens=${Purge} given=${common}>Purge these jobs<//>
      <a href=${link("jobs", { status: "failed", filter: `group:${group.group}` })}>Show all</a>
    </div>
    <table class="plain">${poll.data?.items.map((job) => html`<tr key=${job.id}>
      <td><button class="link" onClick=${() => go({ job: job.id })}>${job.id}</button></td>
      <td class="text soft">${payloadLine(job.payload)}</td>
      <td class="right soft"><${Time} at=${job.finished_at} /></td></tr>`)}</table>
  </td></tr>`;
}

export function Failures({ fields }) {
  const poll = useList("failure", "/v1/dlq/groups", { everyMs: 3000 });
  const { items = [], count: total, groups } = poll.data || {};
  const toggle = (group) => go({ group: fields.group === group.group ? "" : group.group }, false);
  return html`
    <div class="toolbar"><${ListSearch} list=${poll} /></div>
    ${total > 0 && html`<p class="lead">${jobs(total)} failed permanently, from ${count(groups)} ${groups === 1 ? "cause" : "causes"}.</p>`}
    <${Paged} list=${poll} empty="No job has failed permanently. Jobs that use up their retries (dead letters) appear here, grouped by error.">
      <table class="list" onKeyDown=${onRowKey}>
        <thead><tr><th class="right">Jobs</th><th class="wide">Task</th><th>Error</th><th class="right wide">First</th><th class="right">Last</th></tr></thead>
        <tbody>${items.map((group) => html`
          <tr key=${group.group} tabindex="0" aria-expanded=${fields.group === group.group} onClick=${() => toggle(group)}>
            <td class="right number"><b>${count(group.count)}</b></td>
            <td class="text wide">${whose(group)}${group.name}</td>
            <td class="text main whole"><div class="narrow">${whose(group)}${group.name}</div><b>${group.error_type}</b> ${group.message}</td>
            <td class="right wide"><${Time} at=${group.first_at} /></td>
            <td class="right"><${Time} at=${group.last_at} /></td></tr>
          ${fields.group === group.group && html`<${Opened} key=${`${group.group}+`} group=${group} />`}`)}</tbody>
      </table><//>`;
}
