// The Alerts screen: alert rules, notification channels and recent incidents.
import { useState } from "./hooks.js";
import { change } from "./api.js";
import { count, duration, jobs, percent } from "./format.js";
import { html } from "./html.js";
import { usePoll } from "./live.js";
import { Choice, Dialog, Given, Line, Time, link } from "./parts.js";

const SCOPES = ["schedule", "task", "queue"];
const clockOf = (seconds) => new Date(Number(seconds) * 1000).toISOString().slice(11, 16);
const secondsOf = (clock) => Date.parse(`1970-01-01T${clock}Z`) / 1000 || 86_400;
// For each kind of alert: its text in the form, its possible scopes, and its text in the list.
const WATCHES = {
  failures: ["failed in a row", SCOPES, (limit) => `${limit} failed in a row`],
  failure_rate: ["of all jobs failed (0.05: 5 %)", ["task", "queue", ""], (limit) => `${percent(limit)} of all jobs failed`],
  slowdown: ["times slower than usual", ["task"], (limit) => `${limit} times slower than usual`],
  failure_spike: ["times more failures than usual", ["task", "queue", ""], (limit) => `${limit} times more failures than usual`],
  workers_lost: ["of the workers were lost (0.3: 30 %)", ["", "queue", "task"], (limit) => `${percent(limit)} of the workers were lost`],
  waiting: ["jobs wait", ["queue", ""], (limit) => `${count(limit)} jobs wait`],
  oldest: ["seconds since the oldest job was due", ["queue", ""], (limit) => `the oldest job has been due for ${duration(limit)}`],
  stranded: ["jobs are stranded: no live version can run them", ["queue", ""], (limit) => `${jobs(limit)} that no live version can run`],
  overdue: ["jobs run far longer than usual", ["task", "queue", ""], (limit) => `${jobs(limit)} running far longer than usual`],
  workers: ["workers are required, and fewer are connected", ["", "queue", "task"], (limit) => `fewer than ${limit} ${limit === 1 ? "worker" : "workers"}`],
  utilisation: ["of all slots are taken (0.9: 90 %)", [""], (limit) => `${percent(limit)} of all slots are taken`],
  problems: ["critical problems need attention", ["", "problem"], (limit) => `${limit} critical ${limit === 1 ? "problem" : "problems"}`],
  undos: ["failed workflows are not completely undone", [""], (limit) => `${limit} failed workflows are not completely undone`],
  checkins: ["check-ins are late or have failed", ["checkin", ""], (limit) => `${limit} late or failed ${limit === 1 ? "check-in" : "check-ins"}`],
  deadline: ["a date is not done by a time of day", ["schedule"], (limit) => `not done by ${clockOf(limit)}`],
  silence: ["seconds without a success", SCOPES, (limit) => `no success for ${duration(limit)}`],
};
const KINDS = { webhook: "Webhook", slack: "Slack", pagerduty: "PagerDuty", email: "E-mail" };

/** Sends a test message and shows the result beside the button. */
function Test({ channel }) {
  const [said, set] = useState(null);
  const send = async () => {
    set({ detail: "…" });
    try {
      set(await change("POST", `/v1/channels/${encodeURIComponent(channel.name)}/test`, {}));
    } catch (error) {
      set({ detail: error.message });
    }
    document.dispatchEvent(new Event("look")); // Refresh the channel's state.
  };
  return html`${said && html`<span class=${said.delivered ? "soft" : "status failed"} role="status">${said.detail}</span> `}
    <button onClick=${send}>Test</button>`;
}

const scopeOf = (alert) => [...SCOPES, "checkin", "problem"].find((name) => alert[name]) || "";

function EditAlert({ close, channels, alert }) {
  const [fields, set] = useState(alert
    ? { ...alert, by: alert.watch === "deadline" ? clockOf(alert.limit) : "07:00", scope: scopeOf(alert), subject: alert[scopeOf(alert)] || "", notify: alert.notify[0] || "" }
    : { name: "", watch: "failures", limit: "1", by: "07:00", scope: "schedule", subject: "*", notify: channels[0]?.name || "", note: "" });
  const isDeadline = fields.watch === "deadline";
  const scopes = WATCHES[fields.watch][1];
  const act = () => {
    const [, ...others] = alert?.notify || [];
    // Settings that this form does not show are kept.
    const kept = alert && { for_seconds: alert.for_seconds, quiet_seconds: alert.quiet_seconds, escalation: alert.escalation,
      window_seconds: fields.watch === alert.watch ? alert.window_seconds : null };
    return change("PUT", `/v1/alerts/${encodeURIComponent(fields.name)}`, {
      ...kept, watch: fields.watch, limit: isDeadline ? secondsOf(fields.by) : Number(fields.limit), note: fields.note,
      ...(fields.scope && { [fields.scope]: fields.scope === "problem" ? "*" : fields.subject }),
      notify: [...new Set([fields.notify, ...others].filter(Boolean))],
    });
  };
  const choose = (watch) => set({ ...fields, watch, scope: WATCHES[watch][1].includes(fields.scope) ? fields.scope : WATCHES[watch][1][0] });
  return html`<${Dialog} title=${alert ? `Alert ${alert.name}` : "New alert"} verb=${alert ? "Set" : "Create"} act=${act} close=${close} isReady=${fields.name && (isDeadline ? fields.by : fields.limit)}>
    ${!alert && html`<${Line} title="Name" name="name" fields=${fields} set=${set} />`}
    <${Choice} title="When" name="watch" value=${fields.watch} onChoose=${choose}
      options=${Object.entries(WATCHES).map(([key, [text]]) => [key, `… ${text}`])} />
    ${isDeadline ? html`<${Line} title="Time in the schedule's zone" name="by" type="time" fields=${fields} set=${set} />`
      : html`<${Line} title="Threshold" name="limit" type="number" min="0" step="any" fields=${fields} set=${set} />`}
    <${Choice} title="Scope" name="scope" value=${fields.scope} onChoose=${(scope) => set({ ...fields, scope })}
      options=${scopes.map((each) => [each, each === "problem" ? "each problem" : each || "the cluster"])} />
    ${fields.scope && fields.scope !== "problem" && html`<${Line} title=${`Name of the ${fields.scope}`} name="subject" placeholder="* checks each one separately" fields=${fields} set=${set} />`}
    <${Choice} title="Notify" name="notify" value=${fields.notify} onChoose=${(notify) => set({ ...fields, notify })}
      options=${[...channels.map((each) => [each.name, each.name]), ["", "nobody"]]} />
    <${Line} title="What to do" name="note" maxlength="2000" fields=${fields} set=${set} /><//>`;
}

function NewChannel({ close }) {
  const [fields, set] = useState({ name: "", kind: "slack", url: "", secret: "", sender: "", receivers: "" });
  const isMail = fields.kind === "email";
  const act = () => {
    const given = { kind: fields.kind };
    for (const name of ["url", "secret", "sender"]) if (fields[name]) given[name] = fields[name];
    if (fields.receivers) given.receivers = fields.receivers.split(",").map((each) => each.trim());
    return change("PUT", `/v1/channels/${encodeURIComponent(fields.name)}`, given);
  };
  return html`<${Dialog} title="New channel" verb="Create" act=${act} close=${close} isReady=${Boolean(fields.name)}>
    <p>URLs and keys are not shown again after saving. You can refer to a stored secret as secret://name.</p>
    <${Line} title="Name" name="name" fields=${fields} set=${set} />
    <${Choice} title="Kind" name="kind" value=${fields.kind} options=${Object.entries(KINDS)}
      onChoose=${(kind) => set({ ...fields, kind, url: "", secret: "", sender: "", receivers: "" })} />
    ${fields.kind !== "pagerduty" && html`<${Line} title=${isMail ? "Server" : "URL"} name="url" fields=${fields} set=${set}
      placeholder=${isMail ? "smtp://user:password@host:587" : ""} />`}
    ${["webhook", "pagerduty"].includes(fields.kind) && html`<${Line} title=${fields.kind === "webhook" ? "Signing secret" : "Routing key"}
      name="secret" type="password" autocomplete="off" fields=${fields} set=${set} />`}
    ${isMail && html`<${Line} title="From" name="sender" fields=${fields} set=${set} />
      <${Line} title="To" name="receivers" placeholder="separate addresses with commas" fields=${fields} set=${set} />`}<//>`;
}

function Delete({ noun, name, close }) {
  const act = () => change("DELETE", `/v1/${noun}s/${encodeURIComponent(name)}`);
  return html`<${Dialog} title=${`Delete the ${noun} ${name}?`} verb="Delete" isBad act=${act} close=${close}>
    <p>${noun === "alert" ? "Its open incidents end. Only paging channels are notified of that." : "A channel can be deleted only if no alert uses it."}</p><//>`;
}

/** Shows who has acknowledged an incident, or a button to do so while it is firing. */
function Acknowledge({ incident }) {
  const [error, setError] = useState("");
  const send = async () => {
    try {
      await change("POST", `/v1/incidents/${incident.id}/acknowledge`, {});
    } catch (failure) {
      setError(failure.message);
    }
    document.dispatchEvent(new Event("look")); // Refresh the incidents.
  };
  if (incident.acknowledged_by) return html`<span class="soft">acknowledged by ${incident.acknowledged_by}</span>`;
  if (!incident.fired_at || incident.over_at) return null;
  return html`${error && html`<span class="status failed" role="status">${error}</span> `}<button onClick=${send}>Acknowledge</button>`;
}

function Incidents() {
  const poll = usePoll("/v1/incidents?limit=20", 5000);
  return html`<section class="block"><header><h2>Recent incidents</h2></header>
    <${Given} poll=${poll} empty="No alert has fired yet.">
      <table class="plain">${poll.data?.items.map((each) => html`<tr key=${each.id}>
        <td><${Time} at=${each.began_at} /></td>
        <td class="text">${each.alert}${each.subject && html` <b>${each.subject}</b>`} <span class="soft">${each.text}</span>
          ${each.escalated_at && html` <span class=${each.over_at ? "soft" : "status failed"}>escalated</span>`}</td>
        <td class="text right"><${Acknowledge} incident=${each} /></td>
        <td class="soft right">${each.over_at ? `resolved after ${duration((Date.parse(each.over_at) - Date.parse(each.began_at)) / 1000)}`
          : each.job_ids.length > 0 && html`<a href=${link("jobs", { job: each.job_ids.at(-1) })}>last notification</a>`}</td></tr>`)}</table><//>
  </section>`;
}

export function Alerts() {
  const [dialog, open] = useState(null);
  const poll = usePoll("/v1/alerts", 5000);
  const channels = usePoll("/v1/channels", 10_000);
  const known = channels.data?.items || [];
  return html`
    <${Given} poll=${poll} empty="No alerts yet. Create a channel, and then an alert that notifies it.">
      <table class="list">
        <thead><tr><th>Alert</th><th>When</th><th class="wide">Notifies</th><th /></tr></thead>
        <tbody>${poll.data?.items.map((each) => {
          const scope = scopeOf(each);
          return html`<tr key=${each.name}>
            <td class="text name">${each.name} ${each.open > 0 && html`<span class="status failed">${each.open > 1 ? `${each.open} firing` : "firing"}</span>`}</td>
            <td class="text name">${WATCHES[each.watch]?.[2](each.limit) || `${each.watch} ${each.limit}`}
              <span class="soft"> ${scope ? `${each[scope] === "*" ? "each" : ""} ${scope} ${each[scope] === "*" ? "" : each[scope]}` : ""}</span></td>
            <td class="text wide">${each.notify.join(", ") || html`<span class="soft">nobody</span>`}
              ${each.escalation && html` <span class="soft">then ${each.escalation.notify.join(", ")} after ${duration(each.escalation.after_seconds)}</span>`}</td>
            <td class="right buttons"><button class="wide" onClick=${() => open({ what: EditAlert, channels: known, alert: each })}>Edit…</button>
              <button onClick=${() => open({ what: Delete, noun: "alert", name: each.name })}>Delete…</button></td></tr>`;
        })}</tbody>
      </table><//>
    <div class="pages"><button onClick=${() => open({ what: EditAlert, channels: known })}>New alert…</button></div>
    <section class="block"><header><h2>Channels</h2></header>
      <${Given} poll=${channels} empty="No channels yet.">
        <table class="plain">${known.map((each) => html`<tr key=${each.name}>
          <td class="text">${each.name} <span class="soft">${KINDS[each.kind] || each.kind} ${each.server} ${each.receivers.join(", ")}</span>
            ${each.state === "broken" && html` <span class="status failed">broken since <${Time} at=${each.broken_at} /></span> <span class="soft">${each.error}</span>`}
            ${each.state === "untried" && html` <span class="soft">not tried yet</span>`}</td>
          <td class="right buttons"><${Test} channel=${each} />
            <button onClick=${() => open({ what: Delete, noun: "channel", name: each.name })}>Delete…</button></td></tr>`)}</table><//>
      <div class="pages"><button onClick=${() => open({ what: NewChannel })}>New channel…</button></div>
    </section>
    <${Incidents} />
    ${dialog && html`<${dialog.what} ...${dialog} close=${() => open(null)} />`}`;
}
