// Turns the edit of one job's payload into a JSON Patch for a group of jobs.
//
// A general JSON diff does not fit. It only has to reproduce the edited example, so it may write
// the example's data into the patch. Here a patch has only values that the user has typed. The node
// compares each job with the example wherever an edit may depend on the example's own data.
import { isObject, isSameJson, writeJson } from "./json.js";

/** An edit that has no single meaning for the other jobs. */
export class AmbiguousEdit extends Error {}

const pointerTo = (path, name) =>
  `${path}/${String(name).replaceAll("~", "~0").replaceAll("/", "~1")}`;

/** Returns a JSON pointer as the user reads it. */
export const placeOf = (path) => path.slice(1).replaceAll("~1", "/").replaceAll("~0", "~");

/** Values that unrelated fields often share, so that they prove neither a rename nor a swap. */
const COMMON_VALUES = [null, true, false, 0, 1, "", [], {}];

const isCommon = (value) => COMMON_VALUES.some((each) => isSameJson(each, value));

const ALTERNATIVES = "To convert or move values, replay the jobs one by one, or let the task " +
  "accept the old payload. To give all jobs the same value, use quorate dlq replay --merge.";

function objectChanges(before, after, path) {
  const removed = new Set(Object.keys(before).filter((name) => !Object.hasOwn(after, name)));
  const added = Object.keys(after).filter((name) => !Object.hasOwn(before, name));
  const additions = added.map((name) => {
    const value = after[name];
    const sources = [...removed].filter((old) => isSameJson(before[old], value));
    if (!sources.length) return { op: "add", path: pointerTo(path, name), value };
    const targets = added.filter((other) => isSameJson(after[other], value));
    if (sources.length > 1 || targets.length > 1) {
      if (isCommon(value)) return { op: "add", path: pointerTo(path, name), value };
      throw new AmbiguousEdit(`It is unclear which field was renamed to ${targets.join(" or ")}, ` +
        "because several have the same value in the example.");
    }
    removed.delete(sources[0]);
    const from = pointerTo(path, sources[0]);
    return { op: "move", from, path: pointerTo(path, name), old: value };
  });
  const removals = [...removed]
    .map((name) => ({ op: "remove", path: pointerTo(path, name), old: before[name] }));
  const edits = Object.keys(before)
    .filter((name) => Object.hasOwn(after, name))
    .flatMap((name) => valueChanges(before[name], after[name], pointerTo(path, name)));
  return [...edits, ...additions, ...removals];
}

/** Returns how many items at the start of two lists are equal. */
function equalItems(first, second) {
  const shorter = Math.min(first.length, second.length);
  let length = 0;
  while (length < shorter && isSameJson(first[length], second[length])) length += 1;
  return length;
}

function resizedList(before, after, path) {
  const start = equalItems(before, after);
  const end = equalItems(before.slice(start).reverse(), after.slice(start).reverse());
  const removed = before.slice(start, before.length - end);
  const added = after.slice(start, after.length - end);
  if (removed.length && added.length) {
    throw new AmbiguousEdit(`It is unclear which items of ${placeOf(path) || "the list"} were ` +
      "changed. Either change items, or add or remove them in one place.");
  }
  const pathAt = (at) => pointerTo(path, start + at);
  const addition = (value, at) =>
    ({ op: "add", path: end ? pathAt(at) : `${path}/-`, value, isItem: true });
  const removal = (old, at) => ({ op: "remove", path: pathAt(at), old });
  return [...added.map(addition), ...removed.map(removal).reverse()];
}

function listChanges(before, after, path) {
  if (before.length !== after.length) return resizedList(before, after, path);
  const changed = [...before.keys()].filter((at) => !isSameJson(before[at], after[at]));
  if (changed.some((to) => changed.some((from) => isSameJson(before[from], after[to])))) {
    throw new AmbiguousEdit(`Items of ${placeOf(path) || "the list"} have changed places. ` +
      "That would give every job the example's items.");
  }
  return changed.flatMap((at) => valueChanges(before[at], after[at], pointerTo(path, at)));
}

function valueChanges(before, after, path) {
  if (isSameJson(before, after)) return [];
  if (isObject(before) && isObject(after)) return objectChanges(before, after, path);
  if (Array.isArray(before) && Array.isArray(after)) return listChanges(before, after, path);
  if (!path) {
    throw new AmbiguousEdit("This would replace the whole payload of every job. " +
      "Edit fields or items, or replay the jobs one by one.");
  }
  return [{ op: "replace", path, value: after, old: before }];
}

function refuseSwap(changes) {
  const edits = changes.filter((change) => change.op === "replace");
  const sourceOf = (edit) => edits.find((other) => isSameJson(other.old, edit.value));
  for (const edit of edits) {
    const source = sourceOf(edit);
    if (isCommon(edit.value) || !source || !sourceOf(source)) continue;
    throw new AmbiguousEdit(`The values of ${placeOf(edit.path)} and ${placeOf(source.path)} ` +
      `have changed places. That would give every job the example's values. ${ALTERNATIVES}`);
  }
}

/** Returns the changes that turn `before` into `after`. Each is an operation of a JSON Patch, with
 * the `old` value that it takes away. Throws AmbiguousEdit. */
export function changesBetween(before, after) {
  const changes = valueChanges(before, after, "");
  refuseSwap(changes);
  return changes;
}

/** Whether a rename may as well be the removal of one field and the addition of another. */
export const isDoubtful = (change) => change.op === "move" && isCommon(change.old);

export const withoutRename = ({ from, path, old }) =>
  [{ op: "add", path, value: old }, { op: "remove", path: from, old }];

/** Returns the tests that fail for a job which would lose a value of its own. */
function guardsOf(changes) {
  return changes.flatMap(({ op, path, value, old, isItem }) => {
    if (op === "move" || isItem) return [];
    if (op === "add") return [{ op: "test_if_present", path, value }];
    return [{ op: "test", path, value: old }];
  });
}

/** Returns the texts, numbers and booleans in a value, each with its path. */
function leavesOf(value, path = "") {
  if (!Array.isArray(value) && !isObject(value)) return value === null ? [] : [{ path, value }];
  return Object.entries(value).flatMap(([name, inner]) => leavesOf(inner, pointerTo(path, name)));
}

/** The node compares at most 1,000 paths, and the guards need their share. */
const SOURCES_MAX = 500;

/** Returns the new values that may be copies of other values, as texts. 5 may be a copy of "5". */
function writtenTexts(changes) {
  const written = changes.flatMap((change) => leavesOf(change.value ?? null));
  return new Set(written.filter((leaf) => !isCommon(leaf.value)).map((leaf) => `${leaf.value}`));
}

/** Returns the tests with which the node compares each job with the example: the `guards`, and the
 * `sources` from which the user may have copied a new value. */
export function comparisonOf(changes, example) {
  const guards = guardsOf(changes);
  const texts = writtenTexts(changes);
  const sources = leavesOf(example)
    .filter((leaf) => texts.has(`${leaf.value}`))
    .filter((leaf) => !guards.some((guard) => guard.path === leaf.path))
    .slice(0, SOURCES_MAX)
    .map((leaf) => ({ op: "test", ...leaf }));
  return { guards, sources };
}

function kindOf(value) {
  if (Array.isArray(value)) return "list";
  if (isObject(value)) return "object";
  return typeof value === "object" ? "number" : typeof value; // A LosslessNumber is an object.
}

const changesKind = ({ op, old, value }) =>
  op === "replace" && old !== null && value !== null && kindOf(old) !== kindOf(value);

/** Returns what makes one of the changes look like a conversion, or undefined. */
function signOfConversion(change, changes) {
  const otherWrites = changes.filter((other) => other !== change && "value" in other);
  if (change.op === "remove" && otherWrites.length) return "removes it and sets another value";
  if (changesKind(change)) return "changes its type";
  const texts = writtenTexts(otherWrites);
  const isMoved = change.op === "replace" && texts.has(`${change.old}`);
  return isMoved ? "moves its value to another field" : undefined;
}

/** Returns why the changes cannot be told from a conversion, or undefined. `differingPaths` are the
 * paths at which other jobs have other values than the example. */
export function conversionProblem(changes, differingPaths) {
  const suspect = changes
    .filter((change) => differingPaths.includes(change.path))
    .find((change) => signOfConversion(change, changes));
  if (!suspect) return undefined;
  const sign = signOfConversion(suspect, changes);
  return `The jobs differ in ${placeOf(suspect.path)}, and this edit ${sign}. That may be a ` +
    "conversion, which would give every job the example's result. To rename a field, leave its " +
    `value unchanged, and confirm the rename below if the dialog asks. ${ALTERNATIVES}`;
}

/** Returns the JSON Patch. Unless it `overwrites`, it fits only jobs that lose no value of their
 * own. */
export function patchOf(changes, overwrites) {
  const operations = changes.map(({ op, from, path, value }) => ({ op, from, path, value }));
  return overwrites ? operations : [...guardsOf(changes), ...operations];
}

export function changeText({ op, from, path, value }) {
  if (op === "move") return `${placeOf(from)} is renamed to ${placeOf(path)}`;
  if (op === "remove") return `${placeOf(path)} is removed`;
  if (path.endsWith("/-")) return `${placeOf(path.slice(0, -2))} gets the item ${writeJson(value)}`;
  return `${placeOf(path)}: ${writeJson(value)}`;
}
