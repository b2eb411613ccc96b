/** References to the cluster's secrets in requests, and the values that one attempt has received. */
import { AsyncLocalStorage } from "node:async_hooks";
import { randomUUID } from "node:crypto";
import { PayloadInvalid } from "./errors.ts";
import { decode, isObject } from "./json.ts";
import {
  formsOf,
  fragmentsOf,
  generatedPartsOf,
  inJson,
  isCommon,
  PART_LENGTH_MIN,
  passwordsIn,
} from "./secret-forms.ts";

// The authors of a payload's data do not know the marker, so they cannot forge a reference.
const MARKER = randomUUID();
const PLACEHOLDER = new RegExp(String.raw`\{secret:([\w-]+):${MARKER}\}([\w-]?)`, "g");
const REFERENCE = /secret:(?:\\?\/){2}([\w-]{1,100})/g;
const ELLIPSIS = /(\.{3,}|…)/;
const HIDDEN = "(hidden)";
const TRUNCATED_LENGTH_MIN = 16; // Data may contain a shorter start or end of a credential.

/** It has a value inside the code of a task, so that a client can refuse to send the job's secrets. */
export const currentSecrets = new AsyncLocalStorage<Secrets | undefined>();

/** Stands for a secret in a payload, also inside a longer string. The task receives the secret's value. */
export function secret(name: string): string {
  if (!/^[\w-]{1,100}$/.test(name)) throw new TypeError("The name of a secret has up to 100 letters, digits, - and _.");
  return `{secret:${name}:${MARKER}}`;
}

/** Gives the placeholders in a request the spelling that the cluster expands. */
export function spellReferences(body: string): string {
  return body.replace(PLACEHOLDER, (_, name: string, next: string) => {
    const escaped = next && `\\u${next.charCodeAt(0).toString(16).padStart(4, "0")}`;
    return `secret:\\//${name}${escaped}`;
  });
}

/** A string that refers to secrets. Only its JSON source tells a reference from quoted text. */
class Unresolved {
  readonly source: string;

  constructor(source: string) {
    this.source = source;
  }
}

export function hasReference(source: string): boolean {
  return source.search(REFERENCE) >= 0;
}

/** Decodes JSON, and leaves the strings that refer to secrets for `Secrets.resolve`. */
export function decodeUnresolved(text: string): unknown {
  return decode(text, (source) => (hasReference(source) ? new Unresolved(source) : JSON.parse(source)));
}

export function isUnresolved(value: unknown): boolean {
  if (value instanceof Unresolved) return true;
  return typeof value === "object" && value !== null && Object.values(value).some(isUnresolved);
}

function mapStrings(value: unknown, change: (text: string | Unresolved) => string): unknown {
  if (typeof value === "string" || value instanceof Unresolved) return change(value);
  if (Array.isArray(value)) return value.map((item) => mapStrings(item, change));
  if (!isObject(value)) return value;
  return Object.fromEntries(Object.entries(value).map(([key, item]) => [change(key), mapStrings(item, change)]));
}

/** Hides the start of `form` at the end of a truncated text, and the end of `form` at its start. */
function hideTruncated(text: string, form: string, lengthMin: number): string {
  if (form.length <= lengthMin) return text;
  const head = text.lastIndexOf(form.slice(0, lengthMin));
  if (head >= 0 && form.startsWith(text.slice(head))) return text.slice(0, head) + HIDDEN;
  const tail = text.indexOf(form.slice(-lengthMin));
  if (tail >= 0 && form.endsWith(text.slice(0, tail + lengthMin))) return HIDDEN + text.slice(tail + lengthMin);
  return text;
}

/** The secrets of one attempt. Text for people is masked. Data that code will read again is refused instead. */
export class Secrets {
  readonly #values: Map<string, string>;
  /** Hosts, ids and other parts of a secret are masked, but they are ordinary data. */
  readonly #masked: string[];
  readonly #refused: string[];
  readonly #refusedInResults: string[];
  readonly #credentials: string[];

  constructor(values: Record<string, string> = {}) {
    this.#values = new Map(Object.entries(values));
    const secrets = Object.values(values);
    const whole = secrets.map((value) => value.trim());
    const passwords = secrets.flatMap(passwordsIn);
    const sensitive = [...whole, ...passwords];
    // A secret that is a single key counts even if it is truncated. The start of a URL does not.
    const keys = whole.filter((value) => generatedPartsOf(value).includes(value));
    this.#masked = formsOf([...sensitive, ...secrets.flatMap(fragmentsOf), ...secrets.flatMap(generatedPartsOf)]);
    this.#refused = formsOf(sensitive.filter((part) => !isCommon(part)));
    this.#refusedInResults = formsOf(sensitive);
    this.#credentials = [...keys, ...passwords].filter((part) => !isCommon(part));
  }

  resolve(payload: unknown): unknown {
    const fill = (reference: string, name: string) => {
      const value = this.#values.get(name);
      return value === undefined ? reference : inJson(value);
    };
    return mapStrings(payload, (text) =>
      typeof text === "string" ? text : JSON.parse(text.source.replace(REFERENCE, fill)),
    );
  }

  /** Turns the secrets in decoded JSON back into references, for the payload of a called job. */
  unresolve(payload: unknown): unknown {
    for (const [name, value] of this.#values) {
      payload = mapStrings(payload, (text) => (text as string).replaceAll(value, secret(name)));
    }
    return payload;
  }

  mask(text: string): string {
    for (const form of this.#masked) text = text.replaceAll(form, HIDDEN);
    const hideAtEnds = (piece: string) =>
      this.#masked.reduce((shown, form) => hideTruncated(shown, form, PART_LENGTH_MIN), piece);
    return text.split(ELLIPSIS).map(hideAtEnds).join("");
  }

  /** Masks the strings of decoded JSON. */
  maskJson<T>(value: T): T {
    return this.#values.size ? (mapStrings(value, (text) => this.mask(text as string)) as T) : value;
  }

  /** Throws if the JSON of a request or a step has a secret. Both are full of names, so a common word does not count. */
  requireNone(json: string, subject: string): void {
    this.#refuse(json, subject, this.#refused);
  }

  /** Throws if the JSON of an output, a checkpoint or a reply has a secret. */
  requireNoneInResult(json: string, subject: string): void {
    this.#refuse(json, subject, this.#refusedInResults);
  }

  #refuse(json: string, subject: string, forms: string[]): void {
    if (!this.#values.size) return;
    const strings = new Set<string>();
    mapStrings(JSON.parse(json), (text) => (strings.add(text as string), ""));
    const all = [json, ...strings].join("\0");
    const isTruncated = (text: string) =>
      this.#credentials.some((credential) => hideTruncated(text, credential, TRUNCATED_LENGTH_MIN) !== text);
    const hasSecret =
      forms.some((form) => all.includes(form)) ||
      this.#values.values().some((value) => strings.has(value.trim())) ||
      strings.values().some(isTruncated);
    if (hasSecret) {
      throw new PayloadInvalid(
        `${subject} contains a secret, so it was not saved. Leave out the secret and its parts, and pass secret(name) to each job that needs it.`,
      );
    }
  }
}

export const NO_SECRETS = new Secrets();
