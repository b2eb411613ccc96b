// Dry runs that follow a form while the user fills it in.
import { useEffect, useState } from "./hooks.js";
import { ask, isTransient } from "./api.js";
import { html } from "./html.js";
import { writeJson } from "./json.js";

const TYPING_MS = 250;

/** Posts a dry run to a target of routes.js whenever the body changes, and returns `{data, error,
 * isCurrent, again}`. Until `isCurrent` is true, the result belongs to an earlier body. Without a
 * body, nothing is sent. */
export function usePreview(to, body, query = "") {
  const [round, setRound] = useState(0);
  const wanted = body && writeJson([to.path, body, round]);
  const [found, set] = useState({});
  useEffect(() => {
    if (!wanted) return undefined;
    let isGone = false;
    const path = query ? `${to.path}?${query}` : to.path;
    const load = async () => {
      const result = await ask(path, to.isReadOnly ? body : { ...body, dry_run: true })
        .then((data) => ({ data, error: null }), (error) => ({ error }));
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
  if (!wanted) return {};
  const again = () => setRound(round + 1);
  return { data: found.data, error: found.error, isCurrent: found.wanted === wanted, again };
}

/** Returns the refusal of the payload that a check is asked about, if there is one. Any other error
 * is left to the request that follows the check. */
export const misfitOf = (to, body) =>
  ask(to.path, body).then(() => null, (error) => (error.pointer?.startsWith("/payload") ? error : null));

/** Shows an error after the title of the field that it refers to. */
function Refusal({ error, form }) {
  const [, name, ...inner] = error.pointer?.split("/") || [];
  const place = [form?.fields.get(name)?.spec.title ?? name, inner.join("/")].join(" ").trim();
  return html`<p class="trouble" role="alert">
    ${place && html`<b>${place}: </b>`}${error.message}</p>`;
}

/** Shows the result of `usePreview`. `children` is a function of its data, and `hint` is shown
 * while there is none. */
export function Preview({ title, preview, hint = "…", form, children }) {
  const result = preview.data ? children(preview.data) : html`<p class="soft">${hint}</p>`;
  return html`<section class="preview" aria-label=${title} aria-live="polite"
      aria-busy=${preview.isCurrent === false}><h3>${title}</h3>
    ${preview.error ? html`<${Refusal} error=${preview.error} form=${form} />` : result}</section>`;
}
