// Routing and the components that all screens share.
import { useEffect, useRef, useState } from "./hooks.js";
import { change } from "./api.js";
import { ago, moment, pretty } from "./format.js";
import { html } from "./html.js";

// -- the address bar: #screen?field=value ------------------------------------------------------

export function place() {
  const [screen, fields] = window.location.hash.slice(1).split("?", 2);
  return { screen: screen || "now", fields: Object.fromEntries(new URLSearchParams(fields)) };
}

/** The address of a screen; fields that are empty are left out. */
export function link(screen, fields = {}) {
  const given = Object.entries(fields).filter(([, value]) => value);
  return `#${screen}${given.length ? `?${new URLSearchParams(given)}` : ""}`;
}

/** Navigates immediately. The browser's own event would only arrive after pending keystrokes. */
export function visit(target) {
  window.location.hash = target;
  window.dispatchEvent(new Event("hashchange"));
}

/** Changes fields of the URL. With `isNew` false, no history entry is added. */
export function go(changes, isNew = true) {
  const { screen, fields } = place();
  const target = link(screen, { ...fields, ...changes });
  if (!isNew) window.history.replaceState(null, "", target);
  visit(target);
}

// -- small things ------------------------------------------------------------------------------

export const Time = ({ at }) =>
  at ? html`<time datetime=${at} title=${moment(at)}>${ago(at)}</time>` : html`<span class="soft">–</span>`;

const WORDS = {
  scheduled: "scheduled", retrying: "retrying", no_worker: "no worker",
  queue_limit: "queue limit", task_limit: "task limit", tenant_limit: "tenant limit", dependencies: "waits for jobs", waiting: "waiting",
};
const BY_ITSELF = ["ready", "scheduled", "retrying", "queue_limit", "task_limit", "tenant_limit", "dependencies", "waiting"];

export function Status({ job }) {
  const isHeld = job.reason && !BY_ITSELF.includes(job.reason);
  const kind = isHeld ? "held" : job.reason === "retrying" ? "retrying" : job.status;
  const word = job.status === "pending" ? WORDS[job.reason] || job.reason?.replaceAll("_", " ") : "";
  return html`<span class=${`status ${kind}`}>${word || job.status}</span>`;
}

export function Copy({ text, what }) {
  const [isDone, set] = useState(false);
  const copy = async () => {
    try {
      await navigator.clipboard.writeText(text);
    } catch {
      // Without TLS the clipboard API is unavailable, but copying a selection works.
      const area = document.createElement("textarea");
      area.value = text;
      document.body.append(area);
      area.select();
      document.execCommand("copy");
      area.remove();
    }
    set(true);
    setTimeout(() => set(false), 1200);
  };
  return html`<button class="quiet" onClick=${copy} title=${`Copy ${what}`}>${isDone ? "Copied" : "Copy"}</button>`;
}

/** A link that downloads text as a file. The file is created locally, so the browser never renders it as a page. */
export function Download({ text, name }) {
  const save = (event) => {
    const url = URL.createObjectURL(new Blob([text], { type: "text/plain" }));
    event.currentTarget.href = url;
    setTimeout(() => URL.revokeObjectURL(url), 10_000);
  };
  return html`<a class="quiet" href="#" download=${name} onClick=${save}>Download</a>`;
}

/** Shows a JSON value with buttons to copy and download it. */
export function Json({ title, value, file }) {
  const text = pretty(value);
  return html`<section class="block">
    <header><h3>${title}</h3>
      <${Copy} text=${text} what=${title.toLowerCase()} />
      <${Download} text=${text} name=${file} />
    </header>
    <pre tabindex="0">${text}</pre>
  </section>`;
}

export const Empty = ({ children }) => html`<p class="empty">${children}</p>`;

export function Trouble({ error }) {
  if (!error) return null;
  const isOld = error.status === 503 || error.status === 0;
  return html`<p class="trouble" role="alert">${error.message}${isOld && ". The data shown may be out of date."}</p>`;
}

/** Renders a poll's loading, error or empty state, and otherwise its children. */
export function Given({ poll, empty, children }) {
  const { data, error } = poll;
  if (!data) return error ? html`<${Trouble} error=${error} />` : html`<p class="empty">…</p>`;
  const isEmpty = empty && Array.isArray(data.items) && !data.items.length;
  return html`<${Trouble} error=${error} />
    ${data.isIncomplete && html`<p class="soft">Some finished jobs are missing here: this node is still fetching them from the other nodes.</p>`}${isEmpty ? html`<${Empty}>${empty}<//>` : children}`;
}

/** Arrow keys walk along the rows of a table, Enter opens one. */
export function onRowKey(event) {
  const row = event.target.closest("tr[tabindex]");
  if (!row || event.target !== row) return;
  const next = { ArrowDown: "nextElementSibling", ArrowUp: "previousElementSibling" }[event.key];
  if (next) {
    row[next]?.focus();
    event.preventDefault();
  } else if (event.key === "Enter") row.click();
}

// -- dialogs -----------------------------------------------------------------------------------

/** A confirmation dialog. `act(report)` performs the action, and its errors are shown in the dialog. If it returns
 * true, the dialog stays open. */
export function Dialog({ title, verb, isBad, act, close, isReady = true, children }) {
  const dialog = useRef(null);
  const [state, set] = useState({ isBusy: false, error: null, told: "" });
  useEffect(() => dialog.current.showModal(), []);
  const submit = async (event) => {
    event.preventDefault();
    set({ isBusy: true, error: null, told: "Working…" });
    try {
      const hasToTell = await act((told) => set({ isBusy: true, error: null, told }));
      document.dispatchEvent(new Event("look"));
      if (hasToTell === true) set({ isBusy: false, error: null, told: "" });
      else close();
    } catch (error) {
      set({ isBusy: false, error, told: "" });
    }
  };
  return html`<dialog ref=${dialog} onClose=${close} onClick=${(e) => e.target === dialog.current && close()}>
    <form method="dialog" onSubmit=${submit}>
      <h2>${title}</h2>
      ${children}
      ${state.error && html`<p class="trouble" role="alert">${state.error.message}</p>`}
      <footer>
        <span class="soft" role="status">${state.told}</span>
        <button type="button" onClick=${close}>Back</button>
        <button class=${isBad ? "bad" : "main"} disabled=${state.isBusy || !isReady}>${verb}</button>
      </footer>
    </form>
  </dialog>`;
}

/** A labelled input that is bound to `fields[name]`. */
export const Line = ({ title, name, fields, set, ...more }) => html`<label class="line">${title}
  <input name=${name} value=${fields[name]} onInput=${(event) => set({ ...fields, [name]: event.target.value })} ...${more} /></label>`;

export const Choice = ({ title, name, value, options, onChoose }) => html`<label class="line">${title}
  <select name=${name} value=${value} onChange=${(event) => onChoose(event.target.value)}>
    ${options.map(([key, text]) => html`<option value=${key}>${text}</option>`)}</select></label>`;

export function Pause({ name, path, close, children }) {
  const [fields, set] = useState({ note: "" });
  const act = () => change("POST", `${path}/pause`, fields.note ? fields : {});
  return html`<${Dialog} title=${`Pause ${name}?`} verb="Pause" act=${act} close=${close}>
    <p>${children || "New jobs are still accepted, but do not start. Running jobs continue."}</p>
    <${Line} title="Reason" name="note" maxlength="500" fields=${fields} set=${set} /><//>`;
}

/** A panel beside the list; Escape closes it. */
export function Drawer({ title, close, children }) {
  const panel = useRef(null);
  useEffect(() => {
    const before = document.activeElement;
    panel.current.focus({ preventScroll: true });
    return () => before?.focus?.({ preventScroll: true });
  }, []);
  useEffect(() => {
    const onKey = (event) =>
      event.key === "Escape" && !document.querySelector("dialog[open]") && close();
    window.addEventListener("keydown", onKey);
    return () => window.removeEventListener("keydown", onKey);
  });
  return html`<aside class="drawer" ref=${panel} tabindex="-1" aria-label=${title}>
    <button class="quiet shut" onClick=${close} title="Close (Esc)" aria-label="Close">✕</button>
    ${children}
  </aside>`;
}
