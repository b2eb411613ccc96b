// Builds the fields for a question's answer from its JSON Schema, and reads them back as JSON.
import { useRef, useState } from "./hooks.js";
import { LoneField, valuesIn } from "./fields.js";
import { ago, dayTime, moment } from "./format.js";
import { html } from "./html.js";
import { writeJson } from "./json.js";

const PLACE_MAX = 200; // A type may contain itself. Deeper parts are entered as JSON.
const FORMAT_KINDS = { date: "date", "date-time": "moment" };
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
const shown = (choice) => (typeof choice === "string" ? choice : choice === true ? "yes" : choice === false ? "no" : writeJson(choice));
const defaultOf = (schema, part) => schema.default ?? part.default;
/** A checkbox cannot be left unanswered, so only a boolean with a default gets one. */
const isCheckbox = (schema, part) => part.type === "boolean" && !part.isNullable && typeof defaultOf(schema, part) === "boolean";

/** Items that people add and remove. Each keeps its key, and with it what was typed. */
function Items({ root, schema, about, place, given, least = 0, most = Infinity, add = "Add" }) {
  const first = Array.from({ length: Math.max(given.length, Math.min(least, 50)) }, (_, key) => key);
  const [keys, set] = useState(first);
  const next = useRef(first.length);
  return html`<fieldset name=${place} data-items=${keys.join(" ")}><legend>${about}</legend>
    ${keys.map((key, position) => html`<div class="item" key=${key}>
      <${Field} root=${root} schema=${schema} name=${most === 1 ? "" : `Item ${position + 1}`} place=${below(place, key)} value=${given[key]} isNeeded />
      ${keys.length > least && html`<button class="quiet" onClick=${() => set(keys.filter((each) => each !== key))}>Remove</button>`}</div>`)}
    ${keys.length < most && html`<button onClick=${() => set([...keys, next.current++])}>${add}</button>`}</fieldset>`;
}

/** Returns what distinguishes the field for a value that is neither a list nor has fields. */
function kindOf(schema, part, place) {
  if (isCheckbox(schema, part)) return { kind: "switch" };
  const options = choicesOf(part)?.map((each) => [each, shown(each)]);
  if (options) return { kind: "choice", options, isOptional: true };
  if (part.type === "integer" || part.type === "number") {
    return { kind: part.type, min: part.minimum, max: part.maximum };
  }
  if (part.type !== "string") return { kind: "json", note: "JSON" };
  if (!part.format) {
    return { kind: "text", rows: place ? 1 : 3, attributes: { maxlength: part.maxLength } };
  }
  return {
    kind: FORMAT_KINDS[part.format] || "name",
    note: part.format === "date-time" && Intl.DateTimeFormat().resolvedOptions().timeZone,
    attributes: { placeholder: EXAMPLES[part.format] },
  };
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
  const { note, ...spec } = kindOf(schema, part, place);
  // Left empty, a field with a default would silently get that default.
  const needsValue = isRequired || (given !== undefined && !part.isNullable);
  const mayBeEmpty = spec.kind === "text" && !part.minLength;
  return html`<${LoneField} name=${place} pointer=${`/value${place}`} title=${name || "Answer"}
    hint=${[part.description, note].filter(Boolean).join(" · ")} initial=${given}
    isRequired=${needsValue && !mayBeEmpty} isOptional=${!needsValue} ...${spec} />`;
}

export const AnswerFields = ({ schema }) =>
  html`<${Field} root=${schema} schema=${schema} place="" isNeeded />`;

/** Reads the answer from the fields in `box`. Empty optional fields are left out. */
export function answerIn(box, schema) {
  const values = valuesIn(box);
  const lists = new Map([...box.querySelectorAll("fieldset")].map((each) => [each.name, each]));
  const itemsAt = (place, item) => lists.get(place).dataset.items.split(" ").filter(Boolean)
    .map((key) => read(item, below(place, key), true));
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
    return values.get(place) === undefined ? nothing : values.get(place);
  };
  const value = read(schema, "", true);
  if (value === undefined) throw new Error("Fill in an answer first.");
  return value;
}

/** Shows the deadline for answering a question. */
export const Deadline = ({ at }) => at && html`<p class="soft">Answer by <time datetime=${at} title=${moment(at)}>${dayTime(at)}</time> (${ago(at)}).</p>`;
