// Reads and writes all JSON. A number that JavaScript would round or respell is a LosslessNumber,
// which keeps its text.
import { LosslessNumber, isLosslessNumber, isSafeNumber } from "./lossless-json.js";
import { parse, stringify } from "./lossless-json.js";

/** The fields of responses that hold users' values. In them, 1.0 must not become 1. */
const USER_DATA = new Set([
  ...["payload", "output", "result", "value", "before", "after"],
  ...["parameters", "workflow", "definition", "schema"],
]);

const exactNumber = (text) => (`${Number(text)}` === text ? Number(text) : new LosslessNumber(text));

export const parseJson = (text) => parse(text, null, exactNumber);

export const writeJson = (value, indent = 0) => stringify(value, null, indent);

export const isSameJson = (first, second) => writeJson(first) === writeJson(second);

export const isObject = (value) =>
  value !== null && typeof value === "object" && !Array.isArray(value) && !isLosslessNumber(value);

function withPlainNumbers(value) {
  if (isLosslessNumber(value)) return isSafeNumber(value.value) ? Number(value.value) : value;
  if (Array.isArray(value)) return value.map(withPlainNumbers);
  if (!isObject(value)) return value;
  const convert = ([name, inner]) => [name, USER_DATA.has(name) ? inner : withPlainNumbers(inner)];
  return Object.fromEntries(Object.entries(value).map(convert));
}

/** A stored payload may repeat a key. Its task then reads the last value. */
const lastValue = ({ newValue }) => newValue;

/** Like `parseJson`, but the API's own numbers, such as 30.0 seconds, can be calculated with. */
export const parseResponse = (text) =>
  withPlainNumbers(parse(text, null, { parseNumber: exactNumber, onDuplicateKey: lastValue }));

/** Returns the body of a PATCH: the fields that differ, with null for those that are gone. */
export function changedFields(before, after) {
  const changes = Object.keys({ ...before, ...after })
    .filter((name) => !isSameJson(before[name] ?? null, after[name] ?? null))
    .map((name) => [name, after[name] ?? null]);
  return Object.fromEntries(changes);
}
