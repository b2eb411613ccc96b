"""Parses the minimum size of a worker pool by time of day, such as "mon-fri 08:00-18:00=5"."""

import re
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta, tzinfo
from typing import NamedTuple

DAYS = ("mon", "tue", "wed", "thu", "fri", "sat", "sun")
WORKERS_MAX = 1_000_000
PERIODS_MAX = 50

_DAYS = "(?:{0})(?:-(?:{0}))?".format("|".join(DAYS))
_TIME = r"(?:[01]?\d|2[0-3]):[0-5]\d"
_PERIOD = re.compile(
    rf"(?:({_DAYS}(?:,{_DAYS})*) )?({_TIME})-({_TIME}|24:00) ?= ?(\d{{1,7}})", re.ASCII
)
# For the OpenAPI document. It matches every valid text, whatever its case and spaces.
_ANY_PERIOD = rf"\s*(?:[A-Za-z,-]+\s+)?{_TIME}-(?:{_TIME}|24:00)\s*=\s*\d{{1,7}}\s*"
MINIMUMS_PATTERN = f"^{_ANY_PERIOD}(?:;{_ANY_PERIOD})*$"


class PoolMinimumPeriod(NamedTuple):
    """A daily period in minutes since local midnight. If `end` is before `start`, the period runs
    into the next day. `days` are the weekdays on which it starts, with Monday as 0."""

    days: frozenset[int]
    start: int
    end: int
    workers: int

    def covers(self, local: datetime) -> bool:
        minute, day = local.hour * 60 + local.minute, local.weekday()
        if minute >= self.start:
            return day in self.days and (minute < self.end or self.end < self.start)
        return minute < self.end < self.start and (day - 1) % 7 in self.days


class PoolMinimums(NamedTuple):
    """The periods in which a pool has a minimum size, and their time zone."""

    periods: tuple[PoolMinimumPeriod, ...] = ()
    zone: tzinfo = UTC

    def at(self, now: datetime, lead_seconds: float = 0) -> int:
        """Returns the minimum at this time. A period applies `lead_seconds` early, so that its
        workers are ready when it starts. Where periods overlap, the largest minimum applies."""
        offsets = (*range(0, round(lead_seconds), 60), lead_seconds)
        times = [(now + timedelta(seconds=each)).astimezone(self.zone) for each in offsets]
        return max((p.workers for p in self.periods if any(map(p.covers, times))), default=0)


def parse_pool_minimums(texts: Iterable[str], timezone: str | None = None) -> PoolMinimums:
    """Parses periods. One text may hold several, separated by semicolons. Raises ValueError."""
    parts = [part for text in texts for part in text.split(";")]
    if len(parts) > PERIODS_MAX:
        raise ValueError(f"a pool can have at most {PERIODS_MAX} minimums, not {len(parts)}")
    if timezone is not None and not parts:
        raise ValueError(
            "a time zone applies only to minimums by time of day: add such a minimum, or leave "
            "out the time zone"
        )
    return PoolMinimums(tuple(map(_period, parts)), UTC if timezone is None else _zone(timezone))


def _period(text: str) -> PoolMinimumPeriod:
    match = _PERIOD.fullmatch(" ".join(text.lower().split()))
    if match is None:
        raise ValueError(
            f"cannot read the minimum {text!r:.100}: write optional days, a period and a number of "
            "workers, such as 'mon-fri 08:00-18:00=5' or '22:00-06:00=2'"
        )
    start, end, workers = _minute(match[2]), _minute(match[3]), int(match[4])
    if start == end:
        raise ValueError(f"the period in {text!r:.100} is empty: write 00:00-24:00 for a whole day")
    if workers > WORKERS_MAX:
        raise ValueError(f"the minimum {text!r:.100} is above the limit of {WORKERS_MAX} workers")
    return PoolMinimumPeriod(_days(match[1] or "mon-sun"), start, end, workers)


def _minute(text: str) -> int:
    hour, minute = text.split(":")
    return int(hour) * 60 + int(minute)


def _days(text: str) -> frozenset[int]:
    """Parses a list such as "mon,wed-fri". A range may wrap around, as "sat-mon" does."""
    days = set[int]()
    for part in text.split(","):
        first, last = DAYS.index(part[:3]), DAYS.index(part[-3:])
        days.update((first + step) % 7 for step in range((last - first) % 7 + 1))
    return frozenset(days)


def _zone(name: str) -> tzinfo:
    from zoneinfo import ZoneInfo

    try:
        return ZoneInfo(name)
    except KeyError, ValueError, OSError:  # An unknown name is a KeyError, a folder an OSError.
        raise ValueError(
            f"there is no time zone {name!r:.100}: use a name such as Europe/Berlin"
        ) from None
