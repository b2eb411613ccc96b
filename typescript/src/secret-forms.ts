/**
 * Lists the texts that reveal a secret: its parts, in common encodings.
 *
 * The rules are those of Python's `secret_masking.py`. Both SDKs run the cases in test/secret-cases.json.
 */
import { unescape } from "node:querystring";
import { inspect } from "node:util";

/** Shorter parts of a secret are not searched for. */
export const PART_LENGTH_MIN = 8;

const PASSWORD_NAME = "(?:pass(?:word|wd|phrase)?|pwd|secret|token|(?:api|private|secret(?:.?access)?).?key)s?";
const PASSWORD_FIELD = new RegExp(`${PASSWORD_NAME}$`, "i");
const PASSWORD_SETTING = new RegExp(String.raw`${PASSWORD_NAME} *[=:] *('[^']*'|"[^"]*"|[^\s;&]+)`, "gi");
const URL_PASSWORD = /:\/\/[^\s/:@"]*:([^\s/@"]+)@/g;
// A key may contain `/` and `@`, but they also delimit a key in a URL. So both splits count.
const SEPARATOR = /:\/\/[^\s/?;,]*\/?|\\n|[\s;&=?,:"']/;
const URL_SEPARATOR = /\\n|[\s;&=?,:"'/@]/;
const HOST = /^[a-z0-9.@-]+\.[a-z]{2,}$/;
const WORD_OR_NUMBER = /^(([A-Z]{0,15}|[a-z]{0,15}([A-Z][a-z]{2,15})*)\d{0,2}|\d{0,12})$/;
const COMMON_VALUE = /^([A-Za-z][a-z]{0,11}|[A-Z]{0,12}|\d{0,12})$/;
const ENTITIES: Record<string, string> = { "&": "&amp;", "<": "&lt;", ">": "&gt;", '"': "&quot;", "'": "&#x27;" };

export function inJson(text: string): string {
  return JSON.stringify(text).slice(1, -1);
}

/** Returns the secret, the strings of a JSON secret, and the lines of each. */
export function fragmentsOf(secret: string): string[] {
  const values = jsonStringsIn(secret).map(([, value]) => value);
  const texts = [secret, ...values.filter((value) => !value.includes("://"))];
  return texts.flatMap((text) => [text, ...text.split(/\r?\n|\\n/)]);
}

/** Returns the passwords of the secret's URLs, and the values that are named as credentials. */
export function passwordsIn(secret: string): string[] {
  const passwords = fieldsOf(secret).flatMap(([name, value]) => [
    ...(PASSWORD_FIELD.test(name) ? [value.trim()] : []),
    ...Array.from(value.matchAll(URL_PASSWORD), (match) => match[1]!),
    ...Array.from(value.matchAll(PASSWORD_SETTING), (match) => match[1]!.replace(/^['"]+|['"]+$/g, "")),
  ]);
  // In postgres://postgres:postgres@db, the password is also a name.
  const isAlsoAName = (password: string) =>
    readsLikeAName(password) &&
    secret.split(password).length - 1 > passwords.filter((each) => each === password).length;
  return passwords.filter((password) => !isAlsoAName(password)).flatMap((password) => [password, unescape(password)]);
}

/** Returns the parts that do not read like a name. They include public ids, so data may contain them. */
export function generatedPartsOf(secret: string): string[] {
  const parts = fieldsOf(secret).flatMap(([, value]) => [...value.split(SEPARATOR), ...value.split(URL_SEPARATOR)]);
  return parts.filter((part) => !readsLikeAName(part)).flatMap((part) => [part, unescape(part)]);
}

/** Whether other data may have this part of a secret by chance: it is one word or a number. */
export function isCommon(part: string): boolean {
  return COMMON_VALUE.test(part);
}

/** Returns the encodings of these texts, longest first. */
export function formsOf(texts: string[]): string[] {
  // Environment variables often hold escaped line breaks.
  const variants = new Set(texts.flatMap((text) => [text, text.replaceAll("\\n", "\n")]));
  const long = variants.values().filter((text) => text.length >= PART_LENGTH_MIN);
  const forms = new Set(long.flatMap((text) => [...escapedForms(text), ...base64Forms(text)]));
  return [...forms].sort((a, b) => b.length - a.length);
}

function readsLikeAName(text: string): boolean {
  return HOST.test(text) || text.split(/[^A-Za-z0-9]+/).every((word) => WORD_OR_NUMBER.test(word));
}

function fieldsOf(secret: string): [name: string, value: string][] {
  const fields = jsonStringsIn(secret);
  return fields.length ? fields : [["", secret]];
}

/** Returns the strings of a JSON secret, each after the name of its field. */
function jsonStringsIn(secret: string): [name: string, value: string][] {
  const stringsOf = (name: string, value: unknown): [string, string][] => {
    if (typeof value === "string") return value.length >= PART_LENGTH_MIN && name !== "type" ? [[name, value]] : [];
    if (typeof value !== "object" || value === null) return [];
    return Object.entries(value).flatMap(([key, item]) => stringsOf(Array.isArray(value) ? name : key, item));
  };
  try {
    return /^\s*[{[]/.test(secret) ? stringsOf("", JSON.parse(secret)) : [];
  } catch {
    return [];
  }
}

function escapedForms(text: string): string[] {
  const escape = (character: string) => `\\u${character.charCodeAt(0).toString(16).padStart(4, "0")}`;
  const plain = inJson(text);
  const spellings = [plain, plain.replace(/[^ -~]/g, escape), plain.replace(/[<>&]/g, escape)];
  const json = spellings.flatMap((each) => [each, each.replaceAll("/", "\\/")]);
  const inUrl = encodeURIComponent(text.toWellFormed());
  const bytes = Buffer.from(text);
  return [
    text,
    ...json,
    ...json.map(inJson),
    inspect(text, { maxStringLength: null, breakLength: Infinity }).slice(1, -1),
    inUrl,
    inUrl.replaceAll("%2F", "/"),
    encodeURI(text.toWellFormed()),
    new URLSearchParams({ "": text }).toString().slice(1),
    text.replace(/[&<>]/g, (character) => ENTITIES[character]!),
    text.replace(/[&<>"']/g, (character) => ENTITIES[character]!),
    bytes.join(), // a Buffer in JSON
    bytes.toString("hex").replace(/..(?!$)/g, "$& "), // a Buffer in a log
  ];
}

/** Covers the three alignments, as in `Basic user:password`. The characters at the edges depend on their neighbours. */
function base64Forms(text: string): string[] {
  const forms = [0, 1, 2].flatMap((alignment) => {
    const bytes = Buffer.from(" ".repeat(alignment) + text);
    const stable = bytes.toString("base64").slice(Math.ceil((alignment * 4) / 3), Math.floor((bytes.length * 4) / 3));
    const lines = alignment ? [] : (stable.match(/.{1,76}/g) ?? []);
    return [stable, stable.replaceAll("+", "-").replaceAll("/", "_"), ...lines];
  });
  return forms.filter((form) => form.length >= PART_LENGTH_MIN);
}
