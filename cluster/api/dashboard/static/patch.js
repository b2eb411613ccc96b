// Turns the edit of one job's payload into a JSON Patch for a group of jobs.
//
// A general JSON diff does not fit. It only has to reproduce the edited example, so it may write
// the example's data into the patch. Here a patch has only values that the user has typed, and an
// edit that needs more is refused.
import { isObject, isSameJson, writeJson } from "./json.js";

/** An edit that has no single meaning for the other jobs. */
export class AmbiguousEdit extends Error {}

const pointerTo = (path, name) =>
  `${path}/${String(name).replaceAll("~", "~0").replaceAll("/", "~1")}`;

/** Returns a JSON pointer as the user reads it. */
export const placeOf = (path) => path.slice(1).replaceAll("~1", "/").replaceAll("~0", "~");

/** Returns the texts and numbers in a value. 5 and "5" give the same text. */
function dataIn(value) {
  if (Array.isArray(value) || isObject(value)) return Object.values(value).flatMap(dataIn);
  return value === null || typeof value === "boolean" ? [] : [`${value}`];
}

function sharesData(first, second) {
  const known = new Set(dataIn(first));
  return dataIn(second).some((text) => known.has(text));
}

function objectChanges(before, after, path) {
  const removed = new Set(Object.keys(before).filter((name) => !Object.hasOwn(after, name)));
  const added = Object.keys(after).filter((name) => !Object.hasOwn(before, name));
  const additions = added.map((name) => {
    const value = after[name];
    const sources = [...removed].filter((old) => isSameJson(before[old], value));
    if (!sources.length) return { op: "add", path: pointerTo(path, name), value };
    const targets = added.filter((other) => isSameJson(after[other], value));
    if (sources.length > 1 || targets.length > 1) {
      throw new AmbiguousEdit(`It is unclear which field was renamed to ${targets.join(" or ")}, ` +
        "because several have the same value in the example.");
    }
    removed.delete(sources[0]);
    return { op: "move", from: pointerTo(path, sources[0]), path: pointerTo(path, name) };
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
  const addition = (value, at) => ({ op: "add", path: end ? pathAt(at) : `${path}/-`, value });
  const removal = (old, at) => ({ op: "remove", path: pathAt(at), old, isItem: true });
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

/** Whether `change` writes data of the example that `other` takes away. */
function carriesOver(change, other) {
  if (!("value" in change && "old" in other)) return false;
  const isWhole = [change.value, other.old].some((each) => Array.isArray(each) || isObject(each));
  const areOwnEdits = change !== other && change.op === "replace" && other.op === "replace";
  return (isWhole || !areOwnEdits) && sharesData(change.value, other.old);
}

/** Returns the changes that turn `before` into `after`. Each is an operation of a JSON Patch, with
 * the `old` value that it takes away. Throws AmbiguousEdit. */
export function changesBetween(before, after) {
  const changes = valueChanges(before, after, "");
  for (const change of changes) {
    const source = changes.find((other) => carriesOver(change, other));
    if (!source) continue;
    throw new AmbiguousEdit(`The new value of ${placeOf(change.path)} has data from the ` +
      `example's ${placeOf(source.path)}, which every job would get. Fields can be set, added, ` +
      "removed or renamed for a group, but their values cannot be converted or moved.");
  }
  return changes;
}

/** Whether a change may be meant only for the value that the example has. */
export const dependsOnOldValue = (change) => change.op === "replace" || Boolean(change.isItem);

/** Returns the JSON Patch. Unless it `overwrites`, it fits only jobs that have the example's old
 * values. */
export function patchOf(changes, overwrites) {
  return changes.flatMap((change) => {
    const { op, from, path, value, old } = change;
    const isGuarded = dependsOnOldValue(change) && !overwrites;
    return [...(isGuarded ? [{ op: "test", path, value: old }] : []), { op, from, path, value }];
  });
}

export function changeText({ op, from, path, value }) {
  if (op === "move") return `${placeOf(from)} is renamed to ${placeOf(path)}`;
  if (op === "remove") return `${placeOf(path)} is removed`;
  if (path.endsWith("/-")) return `${placeOf(path.slice(0, -2))} gets the item ${writeJson(value)}`;
  return `${placeOf(path)}: ${writeJson(value)}`;
}
