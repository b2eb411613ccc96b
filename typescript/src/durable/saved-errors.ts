/** Saves the error of a step. The first run and every replay throw the same restored copy. */
import { inspect } from "node:util";
import * as ownErrors from "../errors.ts";
import { encode, isObject } from "../json.ts";
import type { Secrets } from "../secrets.ts";
import type { Schemas } from "../wire.ts";
import { restoreValue, saveValue } from "./saved-values.ts";

export type ErrorClass = abstract new (...args: never[]) => Error;
type SavedError = Schemas["SavedError"];

const BUILT_IN: ErrorClass[] = [
  TypeError,
  RangeError,
  SyntaxError,
  ReferenceError,
  URIError,
  AggregateError,
  ...Object.values(ownErrors),
];
const MESSAGE_LENGTH_MAX = 10_000;
const FIELD_LENGTH_MAX = 16_384;
const DEPTH_MAX = 3;
/** Libraries such as got and zod make these fields non-enumerable. */
const HIDDEN_FIELDS = ["response", "issues"];
/** An HTTP response also has its request, with a socket and credentials. */
const RESPONSE_FIELDS = ["status", "statusCode", "statusText", "ok", "data", "body"];

/** Returns the type and the message of anything that was thrown. Secrets are masked before the message is cut. */
export function describe(error: unknown, mask: (text: string) => string): { type: string; message: string } {
  const isError = error instanceof Error;
  const type = isError && error.name !== "Error" ? error.name : isError ? error.constructor.name : "";
  const text: unknown = isError ? error.message : error;
  const message = mask(typeof text === "string" ? text : inspect(text));
  return { type: String(type || "Error"), message: message.slice(0, MESSAGE_LENGTH_MAX).toWellFormed() };
}

/** Returns the error as JSON with its secrets masked. `parents` are the values that contain the error. */
export function saveError(error: unknown, secrets: Secrets, parents: unknown[] = [], depth = 0): SavedError {
  const saved: SavedError = describe(error, (text) => secrets.mask(text));
  if (typeof error !== "object" || error === null) return saved;
  const path = [...parents, error];
  saved.bases = classNames(error);
  saved.attributes = saveFields(error, [...Object.keys(error), ...HIDDEN_FIELDS], secrets, path);
  if (depth === DEPTH_MAX) return saved;
  if ("cause" in error && error.cause !== undefined) saved.cause = saveError(error.cause, secrets, path, depth + 1);
  if (error instanceof AggregateError)
    saved.errors = error.errors.slice(0, 20).map((each) => saveError(each, secrets, path, depth + 1));
  return saved;
}

/** Leaves out a field that is large or no data, such as a socket. Such a `response` keeps its status and body. */
function saveFields(owner: object, names: string[], secrets: Secrets, parents: unknown[]): Record<string, unknown> {
  const fields = [...new Set(names)]
    .filter((name) => name in owner)
    .flatMap((name): [string, unknown][] => {
      const value: unknown = Reflect.get(owner, name);
      const whole = saveField(name, value, secrets, parents);
      if (whole.length || name !== "response" || !isObject(value)) return whole;
      return [[name, saveFields(value, RESPONSE_FIELDS, secrets, parents)]];
    });
  return Object.fromEntries(fields);
}

function saveField(name: string, value: unknown, secrets: Secrets, parents: unknown[]): [string, unknown][] {
  try {
    const saved = saveValue(value, secrets, parents);
    return encode(saved).length <= FIELD_LENGTH_MAX ? [secrets.maskJson([name, saved])] : [];
  } catch {
    return [];
  }
}

function classNames(error: object): string[] {
  const prototype = Object.getPrototypeOf(error) as object | null;
  return prototype instanceof Error ? [prototype.constructor.name, ...classNames(prototype)] : [];
}

/** The copy has the nearest class that is built in or among `classes`. */
export function restoreError(saved: SavedError, classes: ErrorClass[]): Error {
  const error = new Error(saved.message, saved.cause ? { cause: restoreError(saved.cause, classes) } : {});
  const known = [...classes, ...BUILT_IN];
  const [nearest] = (saved.bases ?? []).flatMap((name) => known.filter((each) => each.name === name));
  const fields = { name: saved.type, ...(restoreValue(saved.attributes ?? {}, classes) as object) };
  Object.defineProperties(error, Object.getOwnPropertyDescriptors(fields));
  if (saved.errors) Object.assign(error, { errors: saved.errors.map((each) => restoreError(each, classes)) });
  return Object.setPrototypeOf(error, nearest?.prototype ?? Error.prototype);
}
