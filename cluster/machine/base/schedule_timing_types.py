"""The data types that describe when a schedule fires.

The API builds a `TimingPlan`, the log carries it, and `policy/timing` computes fire times from it.
This module is in the lowest layer because the state machine stores plans without interpreting them.
`policy.timing.validate_plan` validates a plan once, before it is committed. All types are frozen.
Append new fields with defaults and never reorder fields, because old logs must replay.
"""

from typing import Annotated

from msgspec import Meta, Struct

from quorate.wire.parsing import size_limits as limits

# The decoder enforces these bounds, so that a sum of a few values fits the int64 of the timer wheel
# and of snapshots. A command with a larger number is rejected on its own and changes nothing.
TIME_MS_MAX = 1 << 53  # the year 287,396
COUNT_MAX = limits.COUNT_MAX
Ms = Annotated[int, Meta(ge=0, le=TIME_MS_MAX)]
Count = Annotated[int, Meta(ge=0, le=COUNT_MAX)]
# Restored clusters start at ids far above COUNT_MAX.
Id = Annotated[int, Meta(ge=0, le=TIME_MS_MAX)]

KEY_BUCKET_MS = 1_000  # Keys expire on whole seconds, so that many keys share one timer.


def key_bucket(expires_ms: int) -> int:
    """Round an expiry time up to the next whole second, when the key is removed."""
    return -(-expires_ms // KEY_BUCKET_MS) * KEY_BUCKET_MS


CATCHUP_WINDOW_MS_DEFAULT = 31_536_000_000  # a year
CATCHUP_MAX_DEFAULT = 100


class Trigger(Struct, array_like=True, frozen=True, gc=False):
    """One source of fire times: a cron expression, an interval or a list of timestamps.

    Exactly one of them is set. An interval fires at `anchor_ms`, `anchor_ms + every_ms` and so on,
    and never before its anchor.
    """

    cron: str = ""
    every_ms: Ms = 0
    anchor_ms: Ms = 0
    at_ms: tuple[Ms, ...] = ()


class Window(Struct, array_like=True, frozen=True, gc=False):
    """A daily time window [start, end), in seconds since local midnight.

    An end at or before the start falls on the next day. `weekdays` lists the days on which the
    window opens (0 is Monday; empty means every day).
    """

    start_s: Count
    end_s: Count
    weekdays: tuple[Count, ...] = ()


class TimeSpan(Struct, array_like=True, frozen=True, gc=False):
    """An interval of absolute time, [from, until)."""

    from_ms: Ms
    until_ms: Ms


class TimingPlan(Struct, array_like=True, frozen=True, gc=False, cache_hash=True):
    """Everything that determines when a schedule fires, except the dates in the calendars that it
    names.

    The fire times are the union of `triggers` minus the times in `unless`, evaluated in `timezone`.
    Calendars, windows and blackouts then move or drop times. The result is limited to [start, end)
    and spread by the jitter.
    """

    triggers: tuple[Trigger, ...]
    unless: tuple[Trigger, ...] = ()
    timezone: str = "UTC"
    gap: str = "run"  # or "skip", "shift": for a local time that a DST change skips
    repeat: str = "first"  # or "second", "both": for a local time that a DST change repeats
    # If False, cron expressions with a wildcard follow real time and ignore `gap` and `repeat`.
    dst_explicit: bool = False
    calendars: tuple[str, ...] = ()
    on_holiday: str = "run"  # or "skip", "previous", "next"
    windows: tuple[Window, ...] = ()
    outside: str = "defer"  # or "skip": what happens outside all windows
    blackouts: tuple[TimeSpan, ...] = ()
    blackout_windows: tuple[Window, ...] = ()
    start_ms: Ms = 0
    end_ms: Ms = 0  # 0 means no end.
    jitter_ms: Ms = 0
    catchup: str = "one"  # or "skip", "all": for runs missed while the cluster was down
    catchup_window_ms: Ms = CATCHUP_WINDOW_MS_DEFAULT
    catchup_max: Count = CATCHUP_MAX_DEFAULT


class Gap(Struct, array_like=True, frozen=True, gc=False):
    """Consecutive intervals that have no run, for the ledger. `bounds` has the start of the first
    interval, and the end of each. With `is_range`, each stands for many occurrences."""

    reason: str
    bounds: list[Ms]
    is_range: bool = False


class MissedRange(Struct, array_like=True, frozen=True, gc=False):
    """A run of `count` consecutive occurrences that were not launched, all for the same reason. The
    times are the nominal fire times."""

    reason: str
    first_ms: Ms
    last_ms: Ms
    count: Count = 1
