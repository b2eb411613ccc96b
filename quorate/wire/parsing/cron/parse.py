"""Parses a cron expression into tables of matching seconds, minutes, hours and days.

Results are cached, because parsing costs as much as a hundred lookups. Only an expression with `H`
depends on the schedule's id.
"""

from bisect import bisect_left
from functools import lru_cache

from msgspec import Struct

from quorate.wire.parsing.cron.days import DAY_S, Days, next_matching_day, parse_days
from quorate.wire.parsing.cron.errors import TimingError
from quorate.wire.parsing.cron.fields import (
    HOUR,
    MINUTE,
    SECOND,
    expand_field,
    is_hashed,
    split_fields,
)

CACHE_EXPRESSIONS_MAX = 4096


class CronExpression(Struct, frozen=True):
    """A parsed cron expression. As in Debian's cron, a `wildcard` expression follows elapsed time
    through daylight saving changes."""

    fields: tuple[str, ...]
    seconds: tuple[int, ...]
    minutes: tuple[int, ...]
    hours: tuple[int, ...]
    days: Days
    wildcard: bool

    def next_local(self, after_s: int) -> int | None:
        """Returns the first matching second strictly after `after_s`, both in local time."""
        day, second = divmod(after_s + 1, DAY_S)
        matching_day = next_matching_day(self.days, day)
        if matching_day is None:
            return None
        if matching_day == day:
            at_s = self._next_in_day(second)
            if at_s is not None:
                return day * DAY_S + at_s
            matching_day = next_matching_day(self.days, day + 1)
            if matching_day is None:
                return None
        return matching_day * DAY_S + self.hours[0] * 3600 + self.minutes[0] * 60 + self.seconds[0]

    def _next_in_day(self, from_s: int) -> int | None:
        hour, minute, second = from_s // 3600, from_s // 60 % 60, from_s % 60
        index = bisect_left(self.hours, hour)
        if index == len(self.hours):
            return None
        if self.hours[index] == hour:
            in_hour = self._next_in_hour(minute, second)
            if in_hour is not None:
                return hour * 3600 + in_hour
            index += 1
            if index == len(self.hours):
                return None
        return self.hours[index] * 3600 + self.minutes[0] * 60 + self.seconds[0]

    def _next_in_hour(self, minute: int, second: int) -> int | None:
        index = bisect_left(self.minutes, minute)
        if index == len(self.minutes):
            return None
        if self.minutes[index] == minute:
            in_minute = bisect_left(self.seconds, second)
            if in_minute < len(self.seconds):
                return minute * 60 + self.seconds[in_minute]
            index += 1
            if index == len(self.minutes):
                return None
        return self.minutes[index] * 60 + self.seconds[0]


def parse_cron(text: str, schedule_id: str) -> CronExpression:
    """Parses a cron expression. `schedule_id` seeds `H`. Raises TimingError."""
    fields = _fields(text)
    return _parsed(fields, schedule_id if any(map(is_hashed, fields)) else "")


def depends_on_schedule_id(text: str) -> bool:
    return any(map(is_hashed, _fields(text)))


@lru_cache(maxsize=CACHE_EXPRESSIONS_MAX)
def _fields(text: str) -> tuple[str, ...]:
    return split_fields(text)


@lru_cache(maxsize=CACHE_EXPRESSIONS_MAX)
def _parsed(fields: tuple[str, ...], hash_id: str) -> CronExpression:
    parsed = CronExpression(
        fields=fields,
        seconds=expand_field(SECOND, fields[SECOND], hash_id),
        minutes=expand_field(MINUTE, fields[MINUTE], hash_id),
        hours=expand_field(HOUR, fields[HOUR], hash_id),
        days=parse_days(fields, hash_id),
        wildcard=any(
            fields[position].startswith(("*", "h/")) for position in (SECOND, MINUTE, HOUR)
        ),
    )
    if next_matching_day(parsed.days, 0) is None:
        *_, day, month, weekday, year = fields
        of_year = "" if year == "*" else f" of {year}"
        raise TimingError(
            f"cron {' '.join(fields).removesuffix(' *')!r} never fires: day {day} with weekday "
            f"{weekday} does not exist in month {month}{of_year}, write a day that does"
        )
    return parsed
