// Pauses, limits and circuit breakers of tasks and keys.
import { useState } from "./hooks.js";
import { change, query } from "./api.js";
import { write } from "./filter.js";
import { brief } from "./format.js";
import { html } from "./html.js";
import { usePoll } from "./live.js";
import { Choice, Dialog, Given, Line, Pause, Time, link } from "./parts.js";

const EVERY_MS = 5000;
const KINDS = [["task", "a task"], ["key", "a key"]];
const UNLIMITED = "unlimited";
// The node checks text that is no number, so that a typing error does not remove an override.
const countOf = (given) => (Number.isNaN(Number(given)) ? given.trim() : Number(given) || null);
const isSet = (value) => Boolean(value) && value !== UNLIMITED;
const part = encodeURIComponent;
const pathOf = (each) => {
  if (!each.key) return `/v1/tasks/${part(each.name)}`;
  return `/v1/limits/${part(each.key)}${each.value == null ? "" : `/${part(each.value)}`}`;
};
const nameOf = (each) => (each.key ? `${each.key}: ${each.value ?? "each"}` : each.name);

/** Polls the tasks and keys that have a pause, a limit or a circuit breaker. */
function useLimits() {
  const tasks = usePoll(`/v1/tasks?${query({ limit: 500, limited: true })}`, EVERY_MS);
  const keys = usePoll(`/v1/limits?${query({ limit: 500 })}`, EVERY_MS);
  const data = (tasks.data || keys.data) && { items: [...(tasks.data?.items || []), ...(keys.data?.items || [])] };
  const look = () => [tasks, keys].map((poll) => poll.look());
  // Task limits apply to all tenants together, so a tenant's admin may only read the limits of keys.
  const error = keys.error || (tasks.error?.status === 403 ? null : tasks.error);
  return { data, error, look };
}

function Edit({ row, close }) {
  const [given, set] = useState({
    kind: row?.key ? "key" : "task", name: row?.key || row?.name || "", value: row?.value || "",
    concurrency: row?.concurrency ?? "", rate: row?.rate || "", breaker: row?.breaker ?? "",
    ...Object.fromEntries((row?.unlimited || []).map((name) => [name, UNLIMITED])),
  });
  const inCode = (name) => row?.declared_limits?.map((each) => each[name]).filter(Boolean).join(", ");
  const hint = (name, otherwise) => (inCode(name) ? `${inCode(name)} in the code; or unlimited` : otherwise);
  const typeOf = (name) => (inCode(name) || row?.unlimited?.includes(name) ? "text" : "number");
  const isKey = given.kind === "key";
  const act = () => {
    const path = pathOf(isKey ? { key: given.name, value: given.value || null } : { name: given.name });
    const said = { concurrency: countOf(given.concurrency), rate: given.rate.trim() || null, breaker: countOf(given.breaker) };
    if (!isKey) return change("PATCH", path, said);
    // PUT replaces a key's whole limit, so send the settings that this form does not show again.
    const kept = { weight: row?.weight ?? null, burst: isSet(said.rate) ? row?.burst ?? null : null, probe_seconds: isSet(said.breaker) ? row?.probe_seconds ?? null : null };
    const isNothing = Object.values({ ...said, weight: kept.weight }).every((each) => each == null);
    return isNothing ? change("DELETE", path) : change("PUT", path, { ...said, ...kept, ...(isSet(said.concurrency) && row?.adaptive ? { adaptive: true } : {}) });
  };
  const common = { fields: given, set };
  return html`<${Dialog} title=${row ? `Limits of ${nameOf(row)}` : "New limit"} verb="Set" act=${act} close=${close} isReady=${Boolean(given.name)}>
    ${!row && html`<${Choice} title="Applies to" name="kind" value=${given.kind} options=${KINDS} onChoose=${(kind) => set({ ...given, kind })} />
      <${Line} title="Name" name="name" placeholder=${isKey ? "customer" : "send-mail"} ...${common} />
      ${isKey && html`<${Line} title="Value" name="value" placeholder="empty: each value separately" ...${common} />`}`}
    <${Line} title="Concurrent jobs" name="concurrency" type=${typeOf("concurrency")} min="1" placeholder=${hint("concurrency", "no limit")} ...${common} />
    <${Line} title="Rate limit" name="rate" placeholder=${hint("rate", "no limit; 100/s, 6000/m")} ...${common} />
    <${Line} title="Circuit breaker" name="breaker" type=${typeOf("breaker")} min="1" placeholder=${hint("breaker", "failures in a row that open it")} ...${common} /><//>`;
}

function phrasesOf(each) {
  return [
    each.concurrency && `${brief(each.concurrency)} at a time`,
    each.current_concurrency ? `adaptive, now ${brief(each.current_concurrency)}` : each.adaptive && "adaptive", each.rate,
    each.breaker && `circuit breaker after ${each.breaker} ${each.breaker === 1 ? "failure" : "failures"}`, each.weight && `weight ${each.weight}`,
  ].filter(Boolean);
}

function declaredText(each) {
  const overridden = each.overridden.length ? ` (overridden: ${each.overridden.join(", ")})` : "";
  return `in the code${each.application ? ` of ${each.application}` : ""}: ${phrasesOf(each).join(", ")}${overridden}`;
}

const openedAt = (each) => [each, ...(each.declared_limits || [])].map((limit) => limit.breaker_opened_at).find(Boolean);

function Said({ each }) {
  const unlimited = (each.unlimited || []).map((name) => `no ${name} limit`);
  const said = [...phrasesOf(each), ...unlimited, ...(each.declared_limits || []).map(declaredText)];
  return html`${each.paused && html`<span class="status held">paused</span> `}
    ${openedAt(each) && html`<span class="status failed">breaker open</span> <${Time} at=${openedAt(each)} />${" · "}`}
    <span class="soft">${[openedAt(each) && "probing with one job at a time", each.note, ...said].filter(Boolean).join(" · ")}</span>`;
}

function Row({ each, open, look }) {
  const post = (verb, body = {}) => () => change("POST", `${pathOf(each)}/${verb}`, body).then(look, look);
  const isOne = !each.key || each.value != null; // all values of a key cannot be paused together
  return html`<tr>
    <td class="text name">${each.key ? nameOf(each) : html`<a href=${link("jobs", { filter: write({ name: each.name }) })}>${each.name}</a>`}</td>
    <td class="text main"><${Said} each=${each} /></td>
    <td class="right buttons">
      ${openedAt(each) && html`<button onClick=${post("breaker", { open: false })}>Close breaker</button>`}
      ${isOne && (each.paused ? html`<button onClick=${post("resume")}>Resume</button>` : html`<button onClick=${() => open({ what: Pause, name: nameOf(each), path: pathOf(each) })}>Pause…</button>`)}
      <button class="wide" onClick=${() => open({ what: Edit, row: each })}>Limits…</button></td></tr>`;
}

export function Limits() {
  const [dialog, open] = useState(null);
  const poll = useLimits();
  return html`<section class="block"><header><h2>Tasks and keys</h2></header>
    <${Given} poll=${poll} empty="No task or key is paused or limited.">
      <table class="list"><tbody>${poll.data?.items.map((each) => html`<${Row} key=${pathOf(each)} each=${each} open=${open} look=${poll.look} />`)}</tbody></table><//>
    <div class="pages"><button onClick=${() => open({ what: Edit })}>New limit…</button></div>
    ${dialog && html`<${dialog.what} ...${dialog} close=${() => open(null)} />`}
  </section>`;
}
