/** Saves the values of steps and checkpoints as JSON, with tags for the built-in types that JSON lacks. */
import { PayloadInvalid } from "../errors.ts";
import { builtInClass, decode, encode, isObject } from "../json.ts";
import type { Secrets } from "../secrets.ts";
import type { Schemas } from "../wire.ts";
import { type ErrorClass, restoreError, saveError } from "./saved-errors.ts";

const TAG = "$quorate_js";

/** The type of a value after it was saved. An instance of your own class keeps its fields, but not its methods and getters. */
export type Saved<T> = unknown extends T
  ? T
  : T extends string | number | bigint | boolean | Date | Uint8Array | Error
    ? T
    : T extends (...args: never[]) => unknown
      ? undefined
      : T extends Map<infer Key, infer Value>
        ? Map<Saved<Key>, Saved<Value>>
        : T extends Set<infer Item>
          ? Set<Saved<Item>>
          : T extends { toJSON(): infer Converted }
            ? Converted
            : T extends readonly unknown[]
              ? { [Index in keyof T]: Saved<T[Index]> }
              : T extends object
                ? {
                    [
                      Key in keyof T as unknown extends T[Key]
                        ? Key
                        : T[Key] extends (...args: never[]) => unknown
                          ? never
                          : Key
                    ]: Saved<T[Key]>;
                  }
                : T;

function tagged(type: string, value?: unknown): object {
  return { [TAG]: type, value };
}

/** Returns the value as decoded JSON, exactly as the cluster will return it. Throws PayloadInvalid. */
export function saveValue(value: unknown, secrets: Secrets, parents: unknown[] = []): unknown {
  if (typeof value === "function") throw new PayloadInvalid("A function cannot be saved.");
  return decode(encode(withTags(value, secrets, parents)));
}

function withTags(value: unknown, secrets: Secrets, parents: unknown[]): unknown {
  if (value === undefined || typeof value === "function") return tagged("undefined");
  if (typeof value === "bigint") return tagged("BigInt", String(value));
  if (typeof value === "number" && !(Math.abs(value) <= Number.MAX_SAFE_INTEGER))
    return tagged("Number", String(value));
  if (typeof value === "symbol") throw new PayloadInvalid("A symbol cannot be saved.");
  if (typeof value !== "object" || value === null) return value;
  if (parents.includes(value)) throw new PayloadInvalid("A value that contains itself cannot be saved.");
  const inner = (item: unknown) => withTags(item, secrets, [...parents, value]);
  if (Array.isArray(value)) return Array.from(value, inner);
  if (value instanceof Error) return tagged("Error", saveError(value, secrets, parents));
  if (value instanceof Date) return tagged("Date", value.toJSON());
  if (value instanceof Map) return tagged("Map", Array.from(value, inner));
  if (value instanceof Set) return tagged("Set", Array.from(value, inner));
  if (value instanceof Uint8Array)
    return tagged(Buffer.isBuffer(value) ? "Buffer" : "Uint8Array", Buffer.from(value).toString("base64"));
  if ("toJSON" in value && typeof value.toJSON === "function") return inner(value.toJSON());
  if (builtInClass(value) !== "Object") {
    throw new PayloadInvalid(
      `A value of the type ${builtInClass(value)} cannot be saved. Return the data that you need from it.`,
    );
  }
  const fields = Object.entries(value).filter(([, item]) => typeof item !== "function");
  const hasReservedKey = fields.some(([key]) => key.startsWith("$quorate_"));
  return hasReservedKey
    ? tagged("Object", fields.map(inner))
    : Object.fromEntries(fields.map(([key, item]) => [key, inner(item)]));
}

/** `classes` are the application's error classes. */
export function restoreValue(saved: unknown, classes: ErrorClass[]): unknown {
  const inner = (item: unknown) => restoreValue(item, classes);
  if (Array.isArray(saved)) return saved.map(inner);
  if (!isObject(saved)) return saved;
  if (saved[TAG] === "Error") return restoreError(saved.value as Schemas["SavedError"], classes);
  const value = inner(saved[TAG] === undefined ? undefined : saved.value);
  switch (saved[TAG]) {
    case "undefined":
      return undefined;
    case "BigInt":
      return BigInt(value as string);
    case "Number":
      return Number(value);
    case "Date":
      return new Date((value as string | null) ?? NaN);
    case "Map":
      return new Map(value as [unknown, unknown][]);
    case "Set":
      return new Set(value as unknown[]);
    case "Buffer":
      return Buffer.from(value as string, "base64");
    case "Uint8Array":
      return new Uint8Array(Buffer.from(value as string, "base64"));
    case "Object":
      return Object.fromEntries(value as [string, unknown][]);
    default:
      return Object.fromEntries(Object.entries(saved).map(([key, item]) => [key, inner(item)]));
  }
}
