const UNIT_MS = { ms: 1, s: 1_000, m: 60_000, h: 3_600_000, d: 86_400_000, w: 604_800_000 };
const WORD_MS = {
  millisecond: 1,
  second: UNIT_MS.s,
  minute: UNIT_MS.m,
  hour: UNIT_MS.h,
  day: UNIT_MS.d,
  week: UNIT_MS.w,
};

type Unit = keyof typeof UNIT_MS | keyof typeof WORD_MS;

/** `setTimeout` fires at once for a longer delay. */
export const TIMER_MS_MAX = 2 ** 31 - 1;

/** A text such as `"30s"` or `"2 weeks"`, or a number of milliseconds. */
export type Duration = number | `${number}${keyof typeof UNIT_MS}` | `${number} ${keyof typeof WORD_MS}${"" | "s"}`;

export class InvalidDuration extends TypeError {}

/** Converts a duration to milliseconds. A negative duration counts as 0. */
export function toMs(duration: Duration): number {
  const [, count, word, letter] = /^(.+?)(?: ([a-z]{3,}?)s?|(ms|[smhdw]))$/.exec(String(duration)) ?? [];
  const unitMs = { ...UNIT_MS, ...WORD_MS }[(word ?? letter) as Unit];
  const ms = typeof duration === "number" ? duration : Number(count) * unitMs;
  if (!Number.isFinite(ms)) {
    throw new InvalidDuration(
      `${duration} is not a duration. Write "30s", "5m", "2h", "14d" or a number of milliseconds.`,
    );
  }
  return Math.max(ms, 0);
}

export function toSeconds(duration: Duration): number {
  return toMs(duration) / 1000;
}
