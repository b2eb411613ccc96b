// Builds the form for a template's parameters from their types, and the equivalent curl command.
import { inLine, pretty } from "./format.js";
import { html } from "./html.js";

const INPUTS = { integer: "number", number: "number", date: "date", time: "datetime-local" };
const isText = (parameter) => parameter.type === "string" && !parameter.choices;
/** A checkbox cannot be left empty. So a switch whose default is null, or hidden from this key, is a list. */
const choicesOf = (parameter) => parameter.choices ?? (parameter.type === "boolean" && parameter.default === null ? [true, false] : null);
const isMissing = (text) => text === "" || text === undefined;

/** Formats a time for a datetime-local input, which uses the browser's time zone. */
function localTime(text) {
  const at = new Date(text);
  return Number.isNaN(+at) ? "" : new Date(at - at.getTimezoneOffset() * 60_000).toISOString().slice(0, 19);
}

/** Returns a field's initial text: the parameter's default, or else its example. */
function textOf(parameter) {
  const value = "default" in parameter ? parameter.default : parameter.example;
  if (parameter.type === "boolean" && !choicesOf(parameter)) return value === true;
  if (value == null) return "";
  if (parameter.choices) return JSON.stringify(value);
  if (parameter.type === "time") return localTime(value);
  return typeof value === "string" && parameter.type !== "any" ? value : pretty(value);
}

export const textsOf = (parameters, typed) =>
  new Map(Object.entries(parameters).map(([name, each]) => [name, typed.get(name) ?? textOf(each)]));

function valueOf(parameter, text) {
  if (typeof text === "boolean" || isText(parameter)) return text;
  if (parameter.choices) return JSON.parse(text);
  if (parameter.type === "date") return text;
  if (parameter.type === "time") return new Date(text).toISOString();
  if (INPUTS[parameter.type]) return Number(text);
  return JSON.parse(text);
}

/** Returns the values to send and the errors, both by parameter name. Empty fields use their default. */
export function valuesOf(parameters, texts) {
  const values = [], wrong = new Map();
  for (const [name, parameter] of Object.entries(parameters)) {
    const text = texts.get(name);
    if (isMissing(text) && ("default" in parameter || !isText(parameter) || parameter.min_length !== 0)) {
      if (!("default" in parameter)) wrong.set(name, "This is required.");
      continue;
    }
    try {
      values.push([name, valueOf(parameter, text)]);
    } catch (error) {
      wrong.set(name, `This is not valid JSON: ${error.message}`);
      values.push([name, text]);
    }
  }
  return { values: Object.fromEntries(values), wrong };
}

const quoted = (text) => `'${text.replaceAll("'", "'\\''")}'`;

/** Builds a curl command for a POSIX shell. It refers to $QUORATE_KEY and never contains the key itself. */
export function curlLine(path, body, hasKey) {
  const key = hasKey ? ` -H "Authorization: Bearer $QUORATE_KEY"` : "";
  return `curl -sS ${quoted(window.location.origin + path)}${key} -H 'Content-Type: application/json' -d ${quoted(JSON.stringify(body))}`;
}

function bounds({ type, minimum, maximum, min_length: least, max_length: most }) {
  const [from, to, what] = least != null || most != null ? [least, most, type === "list" ? " items" : " characters"] : [minimum, maximum, ""];
  if (from == null && to == null) return "";
  return from == null ? `at most ${to}${what}` : to == null ? `at least ${from}${what}` : `${from} to ${to}${what}`;
}

function Input({ name, parameter, text, set, ...more }) {
  const { type } = parameter, choices = choicesOf(parameter);
  const given = { name, ...more, onInput: (event) => set(event.target.value) };
  if (choices) {
    return html`<select ...${given}><option value="" selected=${text === ""}>…</option>
      ${choices.map((each) => JSON.stringify(each)).map((each, at) => html`<option value=${each} selected=${each === text}>${inLine(choices[at])}</option>`)}</select>`;
  }
  if (INPUTS[type]) {
    return html`<input type=${INPUTS[type]} value=${text} min=${parameter.minimum} max=${parameter.maximum}
      step=${{ integer: 1, number: "any", time: 1 }[type]} ...${given} />`;
  }
  const rows = Math.min(Math.max(text.split("\n").length, isText(parameter) ? 1 : 3), 12);
  return html`<textarea rows=${rows} value=${text} spellcheck=${isText(parameter)} ...${given} />`;
}

export function Parameters({ parameters, texts, wrong, set }) {
  return Object.entries(parameters).map(([name, parameter]) => {
    const error = wrong.get(name);
    const isJson = !parameter.choices && ["list", "object", "any"].includes(parameter.type);
    const says = [parameter.description, bounds(parameter), isJson && (parameter.type === "any" ? "JSON" : `JSON, ${parameter.type}`)];
    const about = html`${name} <span class="soft">${says.filter(Boolean).join(" · ")}</span>`;
    const more = { "aria-invalid": error ? "true" : undefined, "aria-describedby": error && `wrong-${name}` };
    const text = texts.get(name);
    return html`<label key=${name}>${typeof text === "boolean"
      ? html`<input type="checkbox" name=${name} checked=${text} ...${more} onChange=${(event) => set(name, event.target.checked)} /> ${about}`
      : html`${about}<${Input} name=${name} parameter=${parameter} text=${text} set=${(value) => set(name, value)} ...${more} />`}
      ${error && html`<span class="trouble" id=${`wrong-${name}`} role="alert">${error}</span>`}</label>`;
  });
}
