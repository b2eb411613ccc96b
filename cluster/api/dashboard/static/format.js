// Formats numbers, times and durations for display.
import { now } from "./api.js";
import { parseJson, writeJson } from "./json.js";

const whole = new Intl.NumberFormat("en-US", { maximumFractionDigits: 0 });
const short = new Intl.NumberFormat("en-US", { notation: "compact", maximumFractionDigits: 1 });
const exact = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "long" });
const clock = new Intl.DateTimeFormat(undefined, { hour: "2-digit", minute: "2-digit", hour12: false });
const second = new Intl.DateTimeFormat(undefined, {
  hour: "2-digit", minute: "2-digit", second: "2-digit", hour12: false,
});
const zonedClock = new Intl.DateTimeFormat(undefined, {
  hour: "2-digit", minute: "2-digit", hourCycle: "h23", timeZoneName: "short",
});
const day = new Intl.DateTimeFormat(undefined, { weekday: "short", day: "numeric", month: "short" });
const dayAndYear = new Intl.DateTimeFormat(undefined, {
  weekday: "short", day: "numeric", month: "short", year: "numeric",
});

export const count = (value) => (value == null ? "–" : whole.format(value));
export const brief = (value) => (value < 10_000 ? whole.format(value) : short.format(value));
export const rate = (value) => (value >= 10 || value === 0 ? brief(value) : value.toFixed(1));
export const percent = (part) => (part == null ? "–" : `${Number((part * 100).toPrecision(3))} %`);
export const counted = (value, noun) => `${count(value)} ${noun}${value === 1 ? "" : "s"}`;
export const jobs = (value) => counted(value, "job");

/** Formats an amount given in millionths of the currency unit. */
export const money = (micros) => (micros == null ? "–" : (micros / 1e6).toLocaleString("en-US", { maximumSignificantDigits: micros < 1e6 ? 3 : 6 }));

export function duration(seconds) {
  if (seconds == null) return "–";
  if (seconds < 1) return `${Math.round(seconds * 1000)} ms`;
  if (seconds < 10) return `${seconds.toFixed(1)} s`;
  if (seconds < 100) return `${Math.round(seconds)} s`;
  if (seconds < 6000) return `${Math.round(seconds / 60)} min`;
  if (seconds < 172_800) return `${Math.round(seconds / 3600)} h`;
  return `${Math.round(seconds / 86_400)} d`;
}

export function ago(time) {
  const seconds = (now() - Date.parse(time)) / 1000;
  if (Math.abs(seconds) < 1) return "now";
  const rough = Math.abs(seconds) < 60 ? `${Math.round(Math.abs(seconds))} s` : duration(Math.abs(seconds));
  return seconds > 0 ? `${rough} ago` : `in ${rough}`;
}

export const between = (from, to) => (Date.parse(to) - Date.parse(from)) / 1000;
export const moment = (time) => `${exact.format(new Date(time))} · ${time}`;
export const clockTime = (ms) => clock.format(ms);
export const secondTime = (ms) => second.format(ms);
/** Formats a time briefly: with seconds if it is today, and otherwise with its date. */
export const pointTime = (time) =>
  new Date(time).toDateString() === new Date(now()).toDateString() ? second.format(new Date(time)) : dayTime(time);
/** Replaces the ISO timestamps in a sentence with local times. */
export const readable = (text) => text?.replace(/\d{4}-\d\d-\d\dT[\d:.]+Z/g, pointTime);
/** Names the browser's time zone, because a schedule shown next to it may use another one. */
export function dayTime(time) {
  const date = new Date(time);
  const isThisYear = date.getFullYear() === new Date(now()).getFullYear();
  return `${(isThisYear ? day : dayAndYear).format(date)} ${zonedClock.format(date)}`;
}
const inZones = new Map();
/** Formats a time in a schedule's time zone, as in 2026-03-29 02:00. Swedish happens to write times this way. */
export function minuteIn(time, timeZone) {
  if (!inZones.has(timeZone)) {
    const known = (zone) => new Intl.DateTimeFormat("sv-SE", { timeZone: zone, dateStyle: "short", timeStyle: "short" });
    try {
      inZones.set(timeZone, known(timeZone));
    } catch {
      inZones.set(timeZone, known("UTC")); // The browser's zone data is older than the cluster's.
    }
  }
  return inZones.get(timeZone).format(new Date(time));
}
export const dateIn = (time, timeZone) => minuteIn(time, timeZone).slice(0, 10);
/** Formats a local time with an offset, such as 2026-03-29T03:00:00+02:00[Europe/Berlin], without converting it. */
export const zonedTime = (local) =>
  `${day.format(new Date(`${local.slice(0, 10)}T12:00`))} ${local.slice(0, 4)}, ${local.slice(11, 19).replace(/:00$/, "")} UTC${local.match(/[+-]\d\d:\d\d/)[0].replace("+00:00", "")}`;
/** Formats a value on one line. In lists, the API sends a long payload as a shortened string. */
export const inLine = (value) => (value == null ? "" : typeof value === "string" ? value : writeJson(value));

/** Returns the arguments of a Celery task as its sender described them, or "" for any other payload. A shortened payload may have lost them. */
export function celeryArguments(payload) {
  const text = inLine(payload);
  if (!text.startsWith('{"envelope":') && !payload?.envelope) return "";
  const described = (name) => parseJson(new RegExp(`"${name}":("(?:[^"\\\\]|\\\\.)*")`).exec(text)?.[1] ?? '""');
  const headers = payload.envelope?.headers ?? { argsrepr: described("argsrepr"), kwargsrepr: described("kwargsrepr") };
  return [headers.argsrepr, headers.kwargsrepr].filter((each) => each && each !== "{}").join(" ");
}
/** Describes a job's payload on one line. */
export const payloadLine = (payload) => celeryArguments(payload) || inLine(payload);
export const pretty = (value) => writeJson(value, 2);
/** Describes a rate limit, with the number of jobs that it lets start at once. */
export const rateLimit = (limit) => limit.rate && `${limit.rate}${limit.burst ? `, burst ${count(limit.burst)}` : ""}`;
