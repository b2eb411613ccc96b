// The fields of all forms. A field refuses a text that it cannot read, says so below its input, and
// keeps its form from being sent.
//
// A field is declared as an object:
//   title, hint   its label, and a softer addition to it
//   kind          a key of KINDS
//   initial       its first value. As long as the text is unchanged, this is its exact value.
//   isRequired    refuses an empty text. Otherwise that is "" for the kind "text", or undefined.
//   isOptional    makes an empty text undefined, and lets the user take back a choice
//   options       [value, text] pairs, for the kind "choice"
//   min, max      bounds of a number
//   rows          the least number of rows of a text that may have several lines
//   suggestions   texts that the browser offers
//   pointer       the part of the request that it fills, if that is not "/" and its name
//   attributes    further attributes of the input, such as a placeholder
import { createContext } from "./preact.js";
import { useContext, useId, useLayoutEffect, useRef, useState } from "./hooks.js";
import { html } from "./html.js";
import { changedFields, isObject, parseJson, writeJson } from "./json.js";

const ROWS_MAX = 14;
const UNREADABLE = null; // The text of a date input whose content the browser does not reveal.

/** An error that belongs to the field with this pointer. */
export class FieldError extends Error {
  constructor(pointer, message) {
    super(message);
    this.pointer = pointer;
  }
}

/** The error that a form got for one of its fields, as `{pointer, message}`. */
export const FieldRefusal = createContext(null);

// -- kinds -------------------------------------------------------------------------------------

function readNumber(text, { min = -Infinity, max = Infinity }) {
  if (!/^-?\d+(\.\d+)?(e[-+]?\d+)?$/i.test(text)) throw new Error("Write a number, such as 2.5.");
  if (Number(text) < min) throw new Error(`This must be at least ${min}.`);
  if (Number(text) > max) throw new Error(`This must be at most ${max}.`);
  return parseJson(text.replace(/^(-?)0+(?=\d)/, "$1"));
}

function readInteger(text, spec) {
  if (!/^-?\d+$/.test(text)) throw new Error("Write a whole number.");
  return readNumber(text, spec);
}

function readJson(text) {
  try {
    return parseJson(text);
  } catch (error) {
    throw new Error(`This is not valid JSON: ${error.message}.`, { cause: error });
  }
}

function readObject(text) {
  const value = readJson(text);
  if (!isObject(value)) throw new Error('Write a JSON object, such as {"name": "value"}.');
  return value;
}

/** Formats a time for a datetime-local input, which uses the browser's time zone. */
function localTime(time) {
  const ms = new Date(time).getTime() - new Date(time).getTimezoneOffset() * 60_000;
  return Number.isNaN(ms) ? "" : new Date(ms).toISOString().slice(0, 19);
}

function readMoment(text) {
  const exists = localTime(text).startsWith(text.slice(0, 16));
  if (!exists) throw new Error("This time does not exist in the browser's time zone.");
  return new Date(text).toISOString();
}

/** Returns the text that stands for a value in a list of choices. */
function optionText(value, { options }) {
  return options.every(([each]) => typeof each === "string") ? value : writeJson(value);
}

const findOption = (text, spec) => spec.options.find(([each]) => optionText(each, spec) === text);

const prettyJson = (value) => writeJson(value, 2);

/** `read` turns a text into a value or throws, and `write` does the reverse. Both default to the
 * text itself. `attributes` are those of the input. */
const KINDS = {
  text: { keepsSpaces: true },
  name: { attributes: { autocomplete: "off" } },
  secret: { attributes: { type: "password", autocomplete: "off" } },
  integer: { read: readInteger },
  number: { read: readNumber },
  limit: { read: (text, spec) => (text === "unlimited" ? text : readInteger(text, spec)) },
  json: { read: readJson, write: prettyJson, isJson: true },
  object: { read: readObject, write: prettyJson, isJson: true },
  date: { attributes: { type: "date" }, unreadable: "Enter a complete date that exists." },
  clock: { attributes: { type: "time" }, unreadable: "Enter a complete time." },
  moment: {
    read: readMoment,
    write: localTime,
    attributes: { type: "datetime-local", step: "any" },
    unreadable: "Enter a date that exists, and a time.",
  },
  choice: {
    read: (text, spec) => findOption(text, spec)?.[0],
    write: optionText,
    keepsSpaces: true,
  },
  switch: { read: (text) => text === "true" },
};

function initialText(spec) {
  const { write = String, isJson } = KINDS[spec.kind];
  if (spec.kind === "switch") return String(spec.initial === true);
  if (spec.initial === undefined) return "";
  if (spec.kind === "choice") {
    const text = write(spec.initial, spec);
    if (findOption(text, spec)) return text;
    return spec.isOptional || !spec.options.length ? "" : write(spec.options[0][0], spec);
  }
  return spec.initial === null && !isJson ? "" : write(spec.initial);
}

/** Returns the value of a field with this text, or throws an error with a sentence for the user. */
function valueOf(spec, typedText) {
  const { read = (text) => text, keepsSpaces, unreadable } = KINDS[spec.kind];
  if (typedText === UNREADABLE) throw new Error(unreadable);
  const text = keepsSpaces ? typedText : typedText.trim();
  if (spec.kind === "choice" && findOption(text, spec)) return read(text, spec);
  if (text === "") {
    if (spec.isRequired) throw new Error("This is required.");
    return spec.kind === "text" && !spec.isOptional ? "" : undefined;
  }
  const isUnchanged = spec.initial != null && typedText === initialText(spec);
  return isUnchanged ? spec.initial : read(text, spec);
}

// -- forms -------------------------------------------------------------------------------------

function stateOf(spec, typedText) {
  const isGone = spec.kind === "choice" && typedText !== "" && !findOption(typedText, spec);
  const hasBlank = spec.initial === undefined || spec.isOptional;
  const isBlankGone = spec.kind === "choice" && !hasBlank && !findOption(typedText, spec);
  const text = typedText === undefined || isGone || isBlankGone ? initialText(spec) : typedText;
  const state = { spec, text, hasBlank, isEdited: typedText !== undefined };
  try {
    return { ...state, value: valueOf(spec, text), fault: "" };
  } catch (error) {
    return { ...state, value: undefined, fault: error.message };
  }
}

/** Keeps the texts of the fields that `declared` has by name. Instead of a field, it may have a
 * false value, or a function from the values of the earlier fields to either.
 *
 * Returns the `values` by name, the `changes` among them (with null for an emptied field), and
 * whether the form `isValid`. `Fields` shows the form. */
export function useForm(declared) {
  const [typed, setTyped] = useState(new Map());
  const fields = new Map();
  const values = Object.create(null);
  const initials = Object.create(null);
  for (const [name, declaration] of Object.entries(declared)) {
    const spec = typeof declaration === "function" ? declaration(values) : declaration;
    if (!spec) continue;
    fields.set(name, stateOf(spec, typed.get(name)));
    values[name] = fields.get(name).value;
    initials[name] = stateOf(spec, undefined).value;
  }
  return {
    fields,
    values,
    changes: changedFields(initials, values),
    isValid: [...fields.values()].every((field) => !field.fault),
    type: (name, text) => setTyped((before) => new Map(before).set(name, text)),
    reset: () => setTyped(new Map()),
  };
}

function textIn(input) {
  if (input.type === "checkbox") return String(input.checked);
  return input.validity.badInput ? UNREADABLE : input.value;
}

function Input({ field: { spec, text, hasBlank }, attributes }) {
  const kind = KINDS[spec.kind];
  if (spec.kind === "switch") {
    return html`<input type="checkbox" checked=${text === "true"} ...${attributes} />`;
  }
  if (spec.kind === "choice") {
    const option = ([value, label]) =>
      html`<option value=${optionText(value, spec)}>${label}</option>`;
    return html`<select value=${text} ...${attributes}>
      ${hasBlank && html`<option value="">…</option>`}${spec.options.map(option)}</select>`;
  }
  if (kind.isJson || spec.rows) {
    const rows = Math.min(Math.max(text.split("\n").length, spec.rows || 3), ROWS_MAX);
    return html`<textarea rows=${rows} spellcheck=${!kind.isJson} value=${text} ...${attributes} />`;
  }
  return html`<input value=${text ?? ""} ...${kind.attributes} ...${attributes} />`;
}

function Field({ name, field, type }) {
  const { spec, text, value, fault, isEdited } = field;
  const id = useId();
  const input = useRef(null);
  const [wasRefused, setRefused] = useState(false);
  const refusal = useContext(FieldRefusal);
  const pointer = spec.pointer ?? `/${name}`;
  useLayoutEffect(() => {
    input.current.setCustomValidity(fault);
    input.current.fieldValue = value;
  });
  // While a date is incomplete, its input sends no input events.
  const noteUnreadable = ({ target }) => {
    if (target.validity.badInput !== (text === UNREADABLE)) type(textIn(target));
  };
  const ownFault = wasRefused || (isEdited && text !== "") ? fault : "";
  const message = ownFault || (refusal?.pointer === pointer && refusal.message);
  const attributes = {
    ...spec.attributes,
    name,
    ref: input,
    list: spec.suggestions && `${id}-list`,
    "data-pointer": pointer,
    "aria-invalid": message ? "true" : undefined,
    "aria-describedby": message ? id : undefined,
    onInput: ({ target }) => type(textIn(target)),
    onKeyUp: noteUnreadable,
    onInvalid: (event) => {
      noteUnreadable(event);
      setRefused(true);
    },
  };
  const control = html`<${Input} field=${field} attributes=${attributes} />`;
  const title = html`<span>${spec.title} <span class="soft">${spec.hint}</span></span>`;
  const isLine = !(KINDS[spec.kind].isJson || spec.rows || spec.hint);
  const suggestion = (each) => html`<option value=${each} />`;
  return html`<div class="field">
    ${spec.kind === "switch"
      ? html`<label>${control} ${title}</label>`
      : html`<label class=${isLine ? "line" : ""}>${title}${control}</label>`}
    ${spec.suggestions && html`<datalist id=${attributes.list}>
      ${[...new Set(spec.suggestions)].map(suggestion)}</datalist>`}
    ${message && html`<p class="trouble" role="alert" id=${id}>
      <span class="hidden">${spec.title}: </span>${message}</p>`}</div>`;
}

/** Shows the fields of a form, or only those with these `names`. */
export function Fields({ form, names = [...form.fields.keys()] }) {
  return names.filter((name) => form.fields.has(name)).map((name) => html`<${Field} key=${name}
    name=${name} field=${form.fields.get(name)} type=${(text) => form.type(name, text)} />`);
}

/** A field that keeps its own text, for forms whose shape changes. `valuesIn` reads it. */
export function LoneField({ name, ...spec }) {
  return html`<${Fields} form=${useForm({ [name]: spec })} />`;
}

const inputsIn = (element) => [...element.querySelectorAll("[data-pointer]")];

/** Returns a map from the name of each field inside `element` to its value. */
export const valuesIn = (element) =>
  new Map(inputsIn(element).map((input) => [input.name, input.fieldValue]));

function reveal(input) {
  input.closest("details")?.setAttribute("open", "");
  input.focus();
}

/** Returns whether all fields inside `element` can be read. If not, they show why. */
export function checkFields(element) {
  const [first] = inputsIn(element).filter((input) => !input.checkValidity());
  if (first) reveal(first);
  return !first;
}

/** Moves the focus to the field that an error refers to, and returns the `FieldRefusal`. Returns
 * null if `element` has no such field. */
export function refuseField(element, error) {
  const input = inputsIn(element)
    .find((each) => `${error.pointer}/`.startsWith(`${each.dataset.pointer}/`));
  if (!input) return null;
  reveal(input);
  const { pointer } = input.dataset;
  const inner = error.pointer.slice(pointer.length + 1);
  return { pointer, message: inner ? `${inner}: ${error.message}` : error.message };
}
