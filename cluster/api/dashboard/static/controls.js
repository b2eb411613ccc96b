// Inputs that choose what the page shows. What is sent to the cluster comes from fields.js instead.
import { useId, useLayoutEffect, useState } from "./hooks.js";
import { html } from "./html.js";

/** A search that is applied with each keystroke. */
export const QuickSearch = ({ label, text, search, ...attributes }) => html`<input type="search"
  aria-label=${label} value=${text} onInput=${({ target }) => search(target.value)}
  ...${attributes} />`;

/** A search that is applied with Enter, or when the focus leaves it. `apply(text, isEnter)` gets
 * the text, and `suggestions` complete its last word. */
export function SearchBox({ label, text = "", apply, placeholder, suggestions = [], error }) {
  const listId = useId();
  const [typed, setTyped] = useState(text);
  // This must run before the next keystroke. A later effect would erase what was typed in between.
  useLayoutEffect(() => setTyped(text), [text]);
  const submit = (event) => {
    event.preventDefault();
    apply(typed.trim(), event.type === "submit");
  };
  const begun = typed.slice(0, typed.lastIndexOf(" ") + 1);
  return html`<form class="filter" role="search" onSubmit=${submit}>
    <${QuickSearch} data-filter label=${label} text=${typed} search=${setTyped} onChange=${submit}
      placeholder=${placeholder} aria-invalid=${Boolean(error)} autocomplete="off"
      spellcheck=${false} list=${suggestions.length ? listId : undefined} />
    <datalist id=${listId}>
      ${suggestions.map((each) => html`<option value=${begun + each} />`)}</datalist>
    ${error && html`<p class="trouble" role="alert">${error}</p>`}</form>`;
}

export const DateFilter = ({ label, name, date = "", choose }) => html`<label>${label} <input
  type="date" name=${name} value=${date} onChange=${({ target }) => choose(target.value)} /></label>`;

/** `options` are [value, text] pairs. */
export const Picker = ({ label, value, options, choose }) => html`<select aria-label=${label}
    value=${value} onChange=${({ target }) => choose(target.value)}>
  ${options.map(([key, text]) => html`<option key=${key} value=${key}>${text}</option>`)}</select>`;

/** Selects a row. */
export const Tick = ({ label, isTicked, toggle }) =>
  html`<input type="checkbox" aria-label=${label} checked=${isTicked} onChange=${toggle} />`;
