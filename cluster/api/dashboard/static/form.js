// Builds the form for a question's answer from its JSON Schema, and reads the form back as JSON. The inputs are
// uncontrolled, so re-rendering the page keeps what was typed.
import { useRef, useState } from "./hooks.js";
import { ago, dayTime, moment } from "./format.js";
import { html } from "./html.js";

const PLACE_MAX = 200; // A type may contain itself. Deeper parts are entered as JSON.
const INPUT_TYPES = { date: "date", "date-time": "datetime-local" };
const EXAMPLES = { decimal: "12.50", duration: "PT1H", time: "09:30:00", uuid: "UUID" };

const plain = (root, part) => {
  while (part?.$ref) part = part.$ref === "#" ? root : root.$defs?.[part.$ref.split("/").pop()];
  const others = part?.anyOf?.filter((each) => each.type !== "null");
  return others?.length === 1 && others.length < part.anyOf.length
    ? { ...part, anyOf: undefined, ...plain(root, others[0]), isNullable: true } : part || {};
};

const choicesOf = (part) => (part.type === "boolean" ? [true, false] : part.enum || ("const" in part ? [part.const] : null));
const fieldsOf = (part, place) => (place.length < PLACE_MAX && part.type === "object" && part.properties ? Object.entries(part.properties) : null);
const isList = (part, place) => place.length < PLACE_MAX && part.type === "array" && Boolean(part.items) && !part.prefixItems;
const below = (place, name) => `${place}/${name}`;
const shown = (choice) => (typeof choice === "string" ? choice : choice === true ? "yes" : choice === false ? "no" : JSON.stringify(choice));
const defaultOf = (schema, part) => schema.default ?? part.default;
/** A checkbox cannot be left unanswered, so only a boolean with a default gets one. */
const isCheckbox = (schema, part) => part.type === "boolean" && !part.isNullable && typeof defaultOf(schema, part) === "boolean";

/** Formats a time for an input of the type datetime-local. */
const localTime = (time) => new Date(Date.parse(time) - new Date(time).getTimezoneOffset() * 60_000).toISOString().slice(0, 19);

/** Items that people add and remove. Each keeps its key, and with it what was typed. */
function Items({ root, schema, about, place, given, least = 0, most = Infinity, add = "Add" }) {
  const first = Array.from({ length: Math.max(given.length, Math.min(least, 50)) }, (_, key) => key);
  const [keys, set] = useState(first);
  const next = useRef(first.length);
  return html`<fieldset name=${place} data-items=${keys.join(" ")}><legend>${about}</legend>
    ${keys.map((key, position) => html`<div class="item" key=${key}>
      <${Field} root=${root} schema=${schema} name=${most === 1 ? "" : `Item ${position + 1}`} place=${below(place, key)} value=${given[key]} isNeeded />
      ${keys.length > least && html`<button type="button" class="quiet" onClick=${() => set(keys.filter((each) => each !== key))}>Remove</button>`}</div>`)}
    ${keys.length < most && html`<button type="button" onClick=${() => set([...keys, next.current++])}>${add}</button>`}</fieldset>`;
}

function Field({ root, schema, name, place, value, isNeeded }) {
  const part = plain(root, schema);
  const given = value ?? defaultOf(schema, part) ?? undefined;
  const isRequired = Boolean(isNeeded) && !part.isNullable;
  const about = html`${name || "Answer"}${part.description && html` <span class="soft">${part.description}</span>`}`;
  const fields = fieldsOf(part, place);
  if (fields && !isRequired) {
    return html`<${Items} root=${root} schema=${{ ...part, isNullable: false, default: undefined }} about=${about} place=${place}
      given=${given ? [given] : []} most=${1} add="Fill in" />`;
  }
  if (fields) {
    return html`${name && html`<h3>${name}</h3>`}${fields.map(([each, inner]) => html`<${Field} root=${root} schema=${inner}
      name=${inner.title || each} place=${below(place, each)} value=${given?.[each]} isNeeded=${part.required?.includes(each)} />`)}`;
  }
  if (isList(part, place)) {
    return html`<${Items} root=${root} schema=${part.items} about=${about} place=${place} given=${given || []}
      least=${isRequired ? part.minItems : 0} most=${part.maxItems} />`;
  }
  if (isCheckbox(schema, part)) {
    return html`<label><input type="checkbox" name=${place} defaultChecked=${given} /> ${about}</label>`;
  }
  const choices = choicesOf(part);
  if (choices) {
    return html`<label>${about}<select name=${place} required=${isRequired}>
      <option value="">…</option>
      ${choices.map((each) => html`<option value=${JSON.stringify(each)} selected=${each === given}>${shown(each)}</option>`)}</select></label>`;
  }
  if (part.type === "integer" || part.type === "number") {
    return html`<label>${about}<input type="number" name=${place} required=${isRequired} defaultValue=${given}
      step=${part.type === "integer" ? 1 : "any"} min=${part.minimum} max=${part.maximum} /></label>`;
  }
  if (part.type === "string" && part.format) {
    const isMoment = part.format === "date-time";
    return html`<label>${about}${isMoment && html` <span class="soft">${Intl.DateTimeFormat().resolvedOptions().timeZone}</span>`}<input
      type=${INPUT_TYPES[part.format] || "text"} name=${place} required=${isRequired} step="any" placeholder=${EXAMPLES[part.format]}
      defaultValue=${isMoment && given ? localTime(given) : given} /></label>`;
  }
  if (part.type === "string") {
    return html`<label>${about}<textarea name=${place} rows=${place ? 1 : 3} required=${isRequired && part.minLength > 0}
      maxlength=${part.maxLength} defaultValue=${given} /></label>`;
  }
  return html`<label>${about} <span class="soft">JSON</span><textarea name=${place} rows="4" required=${isRequired}
    defaultValue=${given === undefined ? "" : JSON.stringify(given)} /></label>`;
}

export const Form = ({ schema }) => html`<${Field} root=${schema} schema=${schema} place="" isNeeded />`;

/** Reads the answer from the form in `box`. Empty optional fields are left out. */
export function answerIn(box, schema) {
  const inputs = Object.fromEntries([...box.querySelectorAll("input, select, textarea, fieldset")].map((each) => [each.name, each]));
  const itemsAt = (place, item) => inputs[place].dataset.items.split(" ").filter(Boolean).map((key) => read(item, below(place, key), true));
  const read = (from, place, isNeeded) => {
    const part = plain(schema, from);
    // An empty field means null if the default is something else, because that was removed.
    const nothing = part.isNullable && (isNeeded || defaultOf(from, part) != null) ? null : undefined;
    const fields = fieldsOf(part, place);
    if (fields && (!isNeeded || part.isNullable)) return itemsAt(place, { ...part, isNullable: false })[0] ?? nothing;
    if (fields) {
      const said = fields.map(([name, inner]) => [name, read(inner, below(place, name), part.required?.includes(name))]);
      return Object.fromEntries(said.filter(([, value]) => value !== undefined));
    }
    if (isList(part, place)) {
      const items = itemsAt(place, part.items);
      return items.length || (!part.isNullable && (isNeeded || defaultOf(from, part))) ? items : nothing;
    }
    const input = inputs[place];
    if (input.type === "checkbox") return input.checked;
    const text = input.value;
    const isText = part.type === "string" && !choicesOf(part);
    if (!text) return isText && isNeeded && !part.isNullable ? text : nothing;
    if (input.type === "datetime-local") return new Date(text).toISOString();
    if (input.type === "number") return Number(text);
    try {
      return isText ? text : JSON.parse(text);
    } catch {
      throw new Error(`${place.slice(1) || "the answer"}: this is not valid JSON`);
    }
  };
  const value = read(schema, "", true);
  if (value === undefined) throw new Error("Fill in an answer first.");
  return value;
}

/** Shows the deadline for answering a question. */
export const Deadline = ({ at }) => at && html`<p class="soft">Answer by <time datetime=${at} title=${moment(at)}>${dayTime(at)}</time> (${ago(at)}).</p>`;

/** Prefixes an API error with the field that it refers to. */
export function placed(problem) {
  const field = problem.pointer?.replace(/^\/value\/?/, "");
  return field ? new Error(`${field}: ${problem.message}`) : problem;
}
