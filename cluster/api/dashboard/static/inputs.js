// What the dialogs with forms share: inputs, JSON fields, live previews, and requests that take effect only once.
import { useEffect, useRef, useState } from "./hooks.js";
import { ask, change, isTransient } from "./api.js";
import { html } from "./html.js";
import { Refusal } from "./parts.js";

const TYPING_MS = 250;
const TRIES = 8;

/** Parses the JSON of a field, or returns undefined if the field is empty. Numbers keep their digits where the browser
 * allows it, so a 64-bit id is not rounded. `name` is the field that an error refers to. */
export function jsonOf(text, name) {
  if (!text.trim()) return undefined;
  const exact = (_, value, context) =>
    typeof value === "number" && context && String(value) !== context.source ? JSON.rawJSON(context.source) : value;
  try {
    return JSON.parse(text, exact);
  } catch (error) {
    throw Object.assign(new Error(`This is not valid JSON: ${error.message}`), { pointer: `/${name}` });
  }
}

/** Parses the field `options`, which holds further fields of the request. */
export function optionsOf(text) {
  const options = jsonOf(text, "options") ?? {};
  if (options.constructor === Object) return options;
  throw Object.assign(new Error('Write a JSON object, such as {"max_retries": 5}.'), { pointer: "/options" });
}

export const numberOf = (text) => (text === "" ? undefined : Number(text));

export const Check = ({ name, fields, set, children }) => html`<label><input type="checkbox" name=${name} checked=${fields[name]}
  onChange=${(event) => set({ ...fields, [name]: event.target.checked })} /> ${children}</label>`;

export const Select = ({ title, name, fields, set, options }) => html`<label class="line">${title}
  <select name=${name} value=${fields[name]} onChange=${(event) => set({ ...fields, [name]: event.target.value })}>
    ${options.map(([value, text]) => html`<option key=${value} value=${value}>${text}</option>`)}</select></label>`;

export const JsonArea = ({ title, hint = "JSON", name, fields, set, ...more }) => html`<label>${title} <span class="soft">${hint}</span>
  <textarea name=${name} spellcheck="false" rows=${Math.min(12, Math.max(2, fields[name].split("\n").length))} value=${fields[name]}
    onInput=${(event) => set({ ...fields, [name]: event.target.value })} ...${more} /></label>`;

export const Suggestions = ({ id, values }) => html`<datalist id=${id}>${[...new Set(values)].map((each) => html`<option value=${each} />`)}</datalist>`;

/** Posts a dry run whenever its body changes, and returns `{data, error, isCurrent}`. Until `isCurrent` is true, the
 * result belongs to an earlier body. With a null body, nothing is sent. */
export function usePreview(path, body) {
  const wanted = body && JSON.stringify([path, body]);
  const [found, set] = useState({});
  useEffect(() => {
    if (!wanted) return undefined;
    let isGone = false;
    const load = async () => {
      const result = await ask(path, body).then((data) => ({ data }), (error) => ({ error }));
      if (isGone) return;
      set({ wanted, ...result });
      if (isTransient(result.error)) timer = setTimeout(load, 1000);
    };
    let timer = setTimeout(load, found.wanted ? TYPING_MS : 0);
    return () => {
      isGone = true;
      clearTimeout(timer);
    };
  }, [wanted]);
  return wanted ? { data: found.data, error: found.error, isCurrent: found.wanted === wanted } : {};
}

/** Shows the result of `usePreview`. `children` is a function of its data, and `hint` is shown while there is none. */
export const Preview = ({ title, preview, hint = "…", labels, children }) => html`<section class="preview" aria-label=${title}
    aria-live="polite" aria-busy=${preview.isCurrent === false}><h3>${title}</h3>
  ${preview.error ? html`<${Refusal} error=${preview.error} labels=${labels} />`
    : preview.data ? children(preview.data) : html`<p class="soft">${hint}</p>`}</section>`;

const randomKey = () => crypto.getRandomValues(new Uint32Array(4)).join("-");

/** Returns `post(path, body, report)`, which repeats a POST while the cluster has no leader. The request keeps its
 * idempotency key until it has been refused, so it takes effect once even if the user submits the form again. */
export function usePostOnce() {
  const last = useRef({});
  return async (path, body, report) => {
    const request = JSON.stringify([path, body]);
    if (last.current.request !== request) last.current = { request, key: randomKey() };
    for (let tries = 1; ; tries += 1) {
      try {
        return await change("POST", path, body, { "Idempotency-Key": last.current.key });
      } catch (error) {
        if (error.code === "already_applied")
          throw new Error("The cluster has processed this request, but the response was lost. Close this form and check the result.");
        if (!isTransient(error)) last.current = {};
        if (!isTransient(error) || tries === TRIES) throw error;
        report("The cluster is not available. Trying again…");
        await new Promise((resolve) => setTimeout(resolve, 500 * tries));
      }
    }
  };
}
