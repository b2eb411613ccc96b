// Pauses, limits, budgets and circuit breakers of tasks and keys.
import { Action, Dialog } from "./actions.js";
import { useSave } from "./edits.js";
import { Fields, useForm } from "./fields.js";
import { write } from "./filter.js";
import { brief, rateLimit } from "./format.js";
import { html } from "./html.js";
import { ListSearch, Paged, useList } from "./lists.js";
import { Time, link } from "./parts.js";
import { PauseOrResume } from "./pause.js";
import { routes } from "./routes.js";
import { may } from "./session.js";

const EVERY_MS = 5000;
const KINDS = [["task", "a task"], ["key", "a key"]];
const UNLIMITED = "unlimited";

/** Returns the targets of the actions on a task, a key, or one value of a key. */
function targetsOf({ name, key, value }) {
  if (key == null) {
    return {
      change: routes.changeTask(name),
      pause: routes.pauseTask(name),
      resume: routes.resumeTask(name),
      closeBreaker: routes.closeTaskBreaker(name),
    };
  }
  if (value == null) return { change: routes.changeKey(key) };
  return {
    change: routes.changeKeyValue(key, value),
    pause: routes.pauseKeyValue(key, value),
    resume: routes.resumeKeyValue(key, value),
    closeBreaker: routes.closeKeyBreaker(key, value),
  };
}

const nameOf = (each) => (each.key ? `${each.key}: ${each.value ?? "each"}` : each.name);

function limitFields(row) {
  const field = (name, title, kind, hint) => {
    const inCode = row.declared_limits?.map((each) => each[name]).filter(Boolean).join(", ");
    return {
      title,
      kind,
      initial: row.unlimited?.includes(name) ? UNLIMITED : row[name],
      attributes: { placeholder: inCode ? `${inCode} in the code; or unlimited` : hint },
    };
  };
  return {
    concurrency: field("concurrency", "Concurrent jobs", "limit", "no limit"),
    rate: field("rate", "Rate limit", "name", "no limit; 100/s, 6000/m"),
    breaker: {
      ...field("breaker", "Circuit breaker", "limit", "failures in a row that open it"),
      min: 1,
    },
    budget: row.key != null && field("budget", "Budget", "name", "no budget; 100000/d, 9000/month"),
  };
}

function Edit({ to, row }) {
  const save = useSave(to.path, row);
  const form = useForm(limitFields(row));
  return html`<${Dialog} title=${`Limits of ${nameOf(row)}`} verb="Set"
      act=${(run) => save(run, form.changes)} isReady=${Object.keys(form.changes).length > 0}>
    <${Fields} form=${form} /><//>`;
}

function NewLimit() {
  const kinds = KINDS.filter(([kind]) => kind === "task" || may(routes.changeKey()));
  const subject = useForm({
    kind: { title: "Applies to", kind: "choice", options: kinds, initial: "task" },
    name: ({ kind }) => ({
      title: "Name",
      kind: "name",
      isRequired: true,
      attributes: { placeholder: kind === "key" ? "customer" : "send-mail" },
    }),
    value: ({ kind }) => kind === "key" && {
      title: "Value",
      kind: "name",
      attributes: { placeholder: "empty: each value separately" },
    },
  });
  const { kind, name = "", value } = subject.values;
  const limits = useForm(limitFields(kind === "key" ? { key: name } : {}));
  return html`<${Dialog} title="New limit" verb="Set"
      to=${targetsOf(kind === "key" ? { key: name, value } : { name }).change}
      act=${(run) => run.send(limits.changes, { creates: "/name" })}
      isReady=${Object.keys(limits.changes).length > 0}>
    <${Fields} form=${subject} /><${Fields} form=${limits} /><//>`;
}

function budgetText({ budget, timezone, when_spent: whenSpent }) {
  const zone = timezone === "UTC" ? "" : ` in ${timezone}`;
  const failing = whenSpent === "fail" ? " that fails further jobs" : "";
  return `budget ${budget}${zone}${failing}`;
}

function Spending({ each }) {
  if (each.spent == null) return null;
  return html`${each.left === 0 && html`<span class="status held">budget spent</span> `}
    ${`${each.spent} spent, ${each.left} left, resets `}<${Time} at=${each.resets_at} />${" · "}`;
}

function phrasesOf(each) {
  return [
    each.concurrency && `${brief(each.concurrency)} at a time`,
    each.current_concurrency ? `adaptive, now ${brief(each.current_concurrency)}` : each.adaptive && "adaptive", rateLimit(each),
    each.breaker && `circuit breaker after ${each.breaker} ${each.breaker === 1 ? "failure" : "failures"}`, each.weight && `weight ${each.weight}`,
    each.budget && budgetText(each),
  ].filter(Boolean);
}

function declaredText(each) {
  const overridden = each.overridden.length ? ` (overridden: ${each.overridden.join(", ")})` : "";
  return `in the code${each.application ? ` of ${each.application}` : ""}: ${phrasesOf(each).join(", ")}${overridden}`;
}

const openedAt = (each) => [each, ...(each.declared_limits || [])].map((limit) => limit.breaker_opened_at).find(Boolean);

function sharedText({ paused, ...limits }) {
  return `for all tenants: ${[paused && "paused", ...phrasesOf(limits)].filter(Boolean).join(", ")}`;
}

function Said({ each }) {
  const shared = each.for_all_tenants;
  const unlimited = (each.unlimited || []).map((name) => `no ${name} limit`);
  const said = [...phrasesOf(each), ...unlimited, ...(each.declared_limits || []).map(declaredText)];
  return html`${(each.paused || shared?.paused) && html`<span class="status held">paused</span> `}
    ${shared && html`<b>${sharedText(shared)}</b>${" "}`}
    ${openedAt(each) && html`<span class="status failed">breaker open</span> <${Time} at=${openedAt(each)} />${" · "}`}
    <${Spending} each=${each} />
    <span class="soft">${[openedAt(each) && "probing with one job at a time", each.note, ...said].filter(Boolean).join(" · ")}</span>`;
}

function Row({ each }) {
  const { change, pause, resume, closeBreaker } = targetsOf(each);
  return html`<tr>
    <td class="text name">${each.key ? nameOf(each) : html`<a href=${link("jobs", { filter: write({ name: each.task || each.name }) })}>${each.name}</a>`}</td>
    <td class="text main wraps"><${Said} each=${each} /></td>
    <td class="right buttons">
      ${closeBreaker && openedAt(each) && html`<${Action} to=${closeBreaker}
        act=${(run) => run.send({ open: false })}>Close breaker<//>`}
      ${pause && html`<${PauseOrResume} name=${nameOf(each)} isPaused=${each.paused}
        pause=${pause} resume=${resume} />`}
      <${Action} to=${change} opens=${Edit} given=${{ row: each }}>Limits…<//></td></tr>`;
}

const Section = ({ title, list, empty }) => html`<section class="block">
  <header><h2>${title}</h2><${ListSearch} list=${list} /></header>
  <${Paged} list=${list} empty=${empty}>
    <table class="list"><tbody>${list.data?.items.map((each) => html`<${Row} key=${targetsOf(each).change.path} each=${each} />`)}</tbody></table><//>
</section>`;

/** Lists the tasks and keys that have a pause, a limit or a circuit breaker. */
export function Limits() {
  const options = { everyMs: EVERY_MS, isSecondary: true };
  const tasks = useList("task", "/v1/tasks", { ...options, filters: { limited: true } });
  const keys = useList("key", "/v1/limits", options);
  // Task limits apply to all tenants together, so a tenant's admin may only read the limits of keys.
  return html`${tasks.error?.status !== 403 && html`<${Section} title="Tasks" list=${tasks} empty="No task is paused or limited." />`}
    <${Section} title="Keys" list=${keys} empty="No key is paused or limited." />
    <div class="pages"><${Action} to=${routes.changeTask()} opens=${NewLimit}>New limit…<//></div>`;
}
