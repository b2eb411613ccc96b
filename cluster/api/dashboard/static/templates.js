// The Templates screen: a form to submit each template, and its versions with diff and rollback.
import { useState } from "./hooks.js";
import { Action, Dialog, Form, done } from "./actions.js";
import { query, storedKey } from "./api.js";
import { keyTaken } from "./editors.js";
import { Fields, useForm } from "./fields.js";
import { count, inLine, jobs } from "./format.js";
import { html } from "./html.js";
import { ListSearch, Paged, useList } from "./lists.js";
import { usePoll } from "./live.js";
import { curlLine, useParameters } from "./parameters.js";
import { Copy, Drawer, Given, Json, Time, Trouble, go, link, onRowKey } from "./parts.js";
import { repair } from "./repairs.js";
import { routes } from "./routes.js";

const pathOf = (name) => `/v1/templates/${encodeURIComponent(name)}`;
const KEYS = { job: "Unique key", schedule: "Id", workflow: "Key" };
const VERBS = { job: "Submit", schedule: "Create the schedule", workflow: "Start" };

const linkTo = (kind, made) => {
  if (kind === "schedule") return link("schedules", { schedule: made.schedule_id });
  return kind === "job" ? link("jobs", { job: made.id }) : link("workflows", { workflow: made.id });
};

/** The form that submits a template, with the equivalent curl command. */
function Use({ template }) {
  const { name, kind } = template;
  const to = routes.submitTemplate(name);
  const parameters = useParameters(template.parameters);
  const form = useForm({
    // A parameter may be named "key" too.
    "/key": { title: KEYS[kind], hint: "optional", kind: "name", pointer: "/key" },
  });
  const body = { parameters: parameters.values, key: form.values["/key"] };
  const act = async (run) => {
    const made = await run.send(body);
    const id = kind === "schedule" ? made.schedule_id : made.id;
    if (!made.isCreated) return keyTaken(kind, id, linkTo(kind, made));
    return done(html`Created <a href=${linkTo(kind, made)}>${kind} ${id}</a>`);
  };
  const line = curlLine(to.path, body, Boolean(storedKey()));
  return html`<div class="answer block">
    <${Form} to=${to} act=${act} verb=${VERBS[kind]}>
      <${Fields} form=${parameters} /><${Fields} form=${form} /><//>
    <section class="block"><header><h3>curl command</h3>
        ${parameters.isValid && html`<${Copy} text=${line} what="the command" />`}</header>
      ${parameters.isValid
        ? html`<pre tabindex="0">${line}</pre>`
        : html`<p class="soft">The command appears when the form is complete.</p>`}</section></div>`;
}

/** The dialog that activates another version. */
function Activate({ template, version, onDone }) {
  const hasJobs = template.kind !== "workflow";
  const form = useForm({
    reason: { title: "Reason", kind: "text", attributes: { maxlength: 1000 } },
    pending: hasJobs && { title: "Also update waiting jobs and schedules", kind: "switch" },
    replay_failed: hasJobs && {
      title: "Replay jobs that failed while another version was active",
      kind: "switch",
    },
  });
  const act = async (run) => {
    let more = true;
    const sums = { jobs_changed: 0, jobs_replayed: 0, schedules_changed: 0 };
    let part;
    for (let active = template.active_version; more; active = version) {
      part = await repair(run, { ...form.values, version, if_version: active || null });
      for (const name of Object.keys(sums)) sums[name] += part[name];
      run.report(`${count(sums.jobs_changed)} jobs changed`);
      more = part.more;
    }
    const again = `quorate templates rollback ${template.name} ${version} --replay-failed`;
    onDone(form.values.pending || form.values.replay_failed ? { ...part, ...sums, again } : null);
  };
  return html`<${Dialog} title=${`Activate version ${version} of ${template.name}?`} verb="Activate this version" act=${act}>
    <p>New submissions will use this version. Running jobs keep their version.</p>
    <${Fields} form=${form} /><//>`;
}

const Followed = ({ done }) => html`<div class="why" role="status">
  <p>Updated ${jobs(done.jobs_changed)} and ${count(done.schedules_changed)} schedules. Replayed ${jobs(done.jobs_replayed)}.</p>
  ${done.jobs_running > 0 && html`<p>Still running with other versions: ${jobs(done.jobs_running)}. When they have finished, <code>${done.again}</code> replays those that failed.</p>`}
  ${done.left_count > 0 && html`<p>${count(done.left_count)} could not be updated:</p>
    <ul class="again">${done.left.map((each) => html`<li>${each.kind} <a href=${linkTo(each.kind, { ...each, schedule_id: each.id })}>${each.id}</a> <span class="soft">${each.reason}</span></li>`)}</ul>`}</div>`;

function Differences({ name, before, after }) {
  const poll = usePoll(`${pathOf(name)}/diff?${query({ before, after })}`, 0);
  return html`<${Given} poll=${poll}><ul>${poll.data?.changes.map((each) => html`<li key=${each.field}>${each.field.slice(1).replaceAll("/", " / ")}${" "}
      <del class="change">${inLine(each.before) || "–"}</del><ins class="change">${inLine(each.after) || "–"}</ins></li>`)}</ul>
    ${poll.data?.isHidden && html`<p class="soft">The values of payloads are hidden.</p>`}
    ${poll.data && !poll.data.changes.length && html`<p class="empty">The versions are identical.</p>`}<//>`;
}

/** Lists the versions with who activated them, when and why. A draft has never been activated. */
function Versions({ template }) {
  const { name, active_version: active } = template;
  const [chosen, choose] = useState(0);
  const [followed, tell] = useState(null);
  const { data, error } = usePoll(`${pathOf(name)}/history`, 5000);
  const used = new Map((data?.activations || []).toReversed().map((each) => [each.version, each]));
  return html`<section class="block"><header><h3>Versions</h3></header>
    <${Trouble} error=${error} />
    ${followed && html`<${Followed} done=${followed} />`}
    <table class="plain">${data?.versions.map((each) => {
      const last = used.get(each.version);
      return html`<tr key=${each.version}>
        <td><b>${each.version}</b> ${each.is_active && html`<span class="status completed">active</span>`}${!last && html`<span class="soft">draft</span>`}</td>
        <td class="text"><${Time} at=${last?.at || each.created_at} /> ${last?.by || each.created_by} <span class="soft">${last?.reason}</span> ${each.tags.map((tag) => html`<span class="tag">${tag}</span>`)}</td>
        <td class="right buttons">${!each.is_active && html`
          ${active > 0 && html`<button aria-expanded=${chosen === each.version} onClick=${() => choose(chosen === each.version ? 0 : each.version)}>Compare</button>`}
          <${Action} to=${routes.activateTemplate(name)} opens=${Activate}
            given=${{ template, version: each.version, onDone: tell }}>Activate…<//>`}</td></tr>
        ${chosen === each.version && !each.is_active && html`<tr class="opened" key=${`${chosen} open`}><td colspan="3"><h3>Changes from the active version ${active} to version ${chosen}</h3>
          <${Differences} key=${`${active} ${chosen}`} name=${name} before=${active} after=${chosen} /></td></tr>`}`;
    })}</table></section>`;
}

const owner = (name) => (name === "default" ? "the operators" : name);

function Template({ name, close }) {
  const poll = usePoll(pathOf(name), 5000);
  const template = poll.data;
  if (!template) return html`<${Drawer} title="Template" close=${close}><h2>${name}</h2><${Trouble} error=${poll.error} /><//>`;
  return html`<${Drawer} title=${name} close=${close}>
    <h2>${name}</h2>
    <p class="under">${template.description}</p>
    <p class="soft">${template.kind} · version ${template.version}${template.shared_by && ` · shared by ${owner(template.shared_by)}`}
      ${template.shared_with.length > 0 && ` · shared with ${template.shared_with.map((each) => (each === "*" ? "all tenants" : each)).join(", ")}`}</p>
    <${Trouble} error=${poll.error} />
    ${template.active_version ? html`<${Use} template=${template} />` : html`<p class="why">This template has only drafts. Activate one of them first.</p>`}
    ${!template.shared_by && html`<${Versions} template=${template} />`}
    <${Json} title="Definition" isDefinition value=${template.definition} file=${`${name}.json`} />
  <//>`;
}

export function Templates({ fields }) {
  const poll = useList("template", "/v1/templates", { everyMs: 5000 });
  return html`
    <div class="toolbar"><${ListSearch} list=${poll} /></div>
    <${Paged} list=${poll} empty="No template yet. Make one with quorate templates, or PUT /v1/templates/NAME.">
      <table class="list" onKeyDown=${onRowKey}>
        <thead><tr><th>Template</th><th class="wide">Description</th><th class="wide">Parameters</th><th>Creates</th><th class="right">Version</th></tr></thead>
        <tbody>${poll.data?.items.map((each) => html`<tr key=${each.name} tabindex="0" onClick=${() => go({ template: each.name })}>
          <td class="text name">${each.name} ${each.shared_by && html`<span class="soft">shared by ${owner(each.shared_by)}</span>`}</td>
          <td class="text wide">${each.description}</td>
          <td class="text wide soft">${Object.keys(each.parameters).join(", ")}</td>
          <td>a ${each.kind}</td>
          <td class="right">${each.active_version || "draft"}</td></tr>`)}</tbody>
      </table><//>
    ${fields.template && !fields.job && html`<${Template} key=${fields.template} name=${fields.template} close=${() => go({ template: "" })} />`}`;
}
