// Builds the form for a template's parameters from their types, and the equivalent curl command.
import { useForm } from "./fields.js";
import { inLine } from "./format.js";
import { writeJson } from "./json.js";
import { hidesPayloads } from "./session.js";

const KINDS = {
  string: "text",
  integer: "integer",
  number: "number",
  boolean: "switch",
  date: "date",
  time: "moment",
};
/** A checkbox cannot be left empty. So a switch whose default is null, or hidden from this key, is a list. */
const choicesOf = (parameter) => parameter.choices ?? (parameter.type === "boolean" && parameter.default === null ? [true, false] : null);

const quoted = (text) => `'${text.replaceAll("'", "'\\''")}'`;

/** Builds a curl command for a POSIX shell. It refers to $QUORATE_KEY and never contains the key itself. */
export function curlLine(path, body, hasKey) {
  const key = hasKey ? ` -H "Authorization: Bearer $QUORATE_KEY"` : "";
  return `curl -sS ${quoted(window.location.origin + path)}${key} -H 'Content-Type: application/json' -d ${quoted(writeJson(body))}`;
}

function bounds({ type, minimum, maximum, min_length: least, max_length: most }) {
  const [from, to, what] = least != null || most != null ? [least, most, type === "list" ? " items" : " characters"] : [minimum, maximum, ""];
  if (from == null && to == null) return "";
  return from == null ? `at most ${to}${what}` : to == null ? `at least ${from}${what}` : `${from} to ${to}${what}`;
}

function fieldOf(name, parameter) {
  const options = choicesOf(parameter)?.map((each) => [each, inLine(each) || writeJson(each)]);
  const kind = options ? "choice" : KINDS[parameter.type] || "json";
  const format = kind === "json" && (parameter.type === "any" ? "JSON" : `JSON, ${parameter.type}`);
  const hasDefault = "default" in parameter;
  // An empty field is left out of the request. That is true to the screen only if the default is
  // null or hidden from this key, because any other default would be used without being shown.
  const isOptional = parameter.default === null;
  const mayBeEmpty = kind === "text" && (hasDefault || parameter.min_length === 0);
  const emptyMeans = hidesPayloads() ? "the default, which is hidden" : "null";
  const isMarked = !hasDefault && kind !== "switch";
  return {
    title: name,
    hint: [isMarked && "required", parameter.description, bounds(parameter), format].filter(Boolean).join(" · "),
    kind,
    options,
    initial: (hasDefault ? parameter.default : parameter.example) ?? undefined,
    isOptional,
    isRequired: !isOptional && !mayBeEmpty,
    rows: kind === "text" ? 1 : undefined,
    pointer: `/parameters/${name}`,
    attributes: { placeholder: isOptional ? emptyMeans : undefined },
  };
}

export function useParameters(parameters) {
  const fields = Object.entries(parameters).map(([name, each]) => [name, fieldOf(name, each)]);
  return useForm(Object.fromEntries(fields));
}
