"""Finds the days that a cron expression matches. croniter handles only the plain fields.

croniter lacks `L-3`, `LW` and `5L`, refuses `W` in lists, and joins `W` and `#` with a weekday by
"and" where cron says "or". So a day field with any of these goes through `days_of_month`. As in
Debian's cron, day and weekday are joined by "or" unless one of them starts with a star.
"""

import re
from calendar import monthrange
from datetime import date
from functools import lru_cache

from msgspec import Struct
lazy from croniter import croniter

from quorate.wire.parsing.cron.fields import (
    DAY,
    MONTH,
    WEEKDAY,
    YEAR,
    expand_field,
    expand_years,
    invalid_field_error,
)

YEARS_MAX = 50  # 29 February falls on a Sunday every 28 years, or after 40 years across 2100.
EPOCH_DAY = date(1970, 1, 1).toordinal()
DAY_MAX = date(9990, 1, 1).toordinal() - EPOCH_DAY
DAY_S = 86_400
CACHE_DAYS_MAX = 16_384
SATURDAY = 5  # as date.weekday()

_FROM_END = re.compile(r"l(?:-(\d+))?")
_NEAREST = re.compile(r"(?:(\d+)w|w(\d+))")
_NTH = re.compile(r"([^#]+)#([1-5l])")
_LAST = re.compile(r"(?:(\w+)l|l(\d))")


class Days(Struct, frozen=True):
    """The day part of an expression. Numbers of weekdays are cron's: 0 is Sunday."""

    months: tuple[int, ...]
    days: tuple[int, ...] = ()
    weekdays: tuple[int, ...] = ()
    both: bool = True  # day and weekday must both match; else one of them is enough
    from_end: tuple[int, ...] = ()  # 0 is the last day of the month
    nearest: tuple[int, ...] = ()  # the working day nearest to this day
    last_working: bool = False
    nth: tuple[tuple[int, int], ...] = ()  # weekday and which one; 0 is the last
    years: tuple[int, ...] = ()  # Empty means every year.

    @property
    def plain(self) -> bool:
        return not (self.from_end or self.nearest or self.last_working or self.nth)

    @property
    def every(self) -> bool:
        full = len(self.days) == 31, len(self.weekdays) == 7
        return len(self.months) == 12 and (all(full) if self.both else any(full))


def parse_days(fields: tuple[str, ...], hash_id: str) -> Days:
    """Parses the day, month, weekday and year fields. Raises TimingError."""
    both = fields[DAY].startswith("*") or fields[WEEKDAY].startswith(("*", "+"))
    days: list[int] = []
    from_end: list[int] = []
    nearest: list[int] = []
    last_working = False
    for term in fields[DAY].split(","):
        if term == "lw":
            last_working = True
        elif end := _FROM_END.fullmatch(term):
            from_end.append(_check_range(int(end[1] or 0), 0, 30, DAY, term))
        elif near := _NEAREST.fullmatch(term):
            nearest.append(_check_range(int(near[1] or near[2]), 1, 31, DAY, term))
        else:
            days.extend(expand_field(DAY, term, hash_id))
    weekdays: list[int] = []
    nth: list[tuple[int, int]] = []
    for term in fields[WEEKDAY].removeprefix("+").split(","):
        if ordinal := _NTH.fullmatch(term):
            which = 0 if ordinal[2] == "l" else int(ordinal[2])
            nth.extend((day, which) for day in expand_field(WEEKDAY, ordinal[1], hash_id))
        elif last := _LAST.fullmatch(term):
            nth.append((_single_weekday(last[1] or last[2], term, hash_id), 0))
        else:
            weekdays.extend(expand_field(WEEKDAY, term, hash_id))
    return Days(
        months=expand_field(MONTH, fields[MONTH], hash_id),
        days=tuple(sorted(set(days))),
        weekdays=tuple(sorted(set(weekdays))),
        both=both,
        from_end=tuple(sorted(set(from_end))),
        nearest=tuple(sorted(set(nearest))),
        last_working=last_working,
        nth=tuple(sorted(set(nth))),
        years=expand_years(fields[YEAR]),
    )


def weekday(day: int) -> int:
    """Returns the weekday of a day since 1970-01-01, with 0 for Monday."""
    return (day + 3) % 7


def next_matching_day(days: Days, from_day: int) -> int | None:
    """Returns the first day at or after `from_day` that matches the cron fields `days`, or None if
    there is none within 50 years. Days are counted from 1970-01-01."""
    if not days.years:
        return _next_in_any_year(days, from_day)
    for year in days.years:
        first, end = (date(each, 1, 1).toordinal() - EPOCH_DAY for each in (year, year + 1))
        if end > from_day:
            found = _next_in_any_year(days, max(first, from_day))
            if found is None or found < end:
                return found
    return None


def _next_in_any_year(days: Days, from_day: int) -> int | None:
    if from_day > DAY_MAX:
        return None
    if days.every:
        return from_day
    return _next_plain(days, from_day) if days.plain else _next_extended(days, from_day)


def days_of_month(days: Days, year: int, month: int) -> list[int]:
    """Returns the matching days of one month. This supports all field syntaxes."""
    if month not in days.months:
        return []
    first_weekday, length = monthrange(year, month)
    by_day = {day for day in days.days if day <= length}
    by_day |= {length - back for back in days.from_end if back < length}
    by_day |= {
        _nearest_working_day(day, first_weekday, length) for day in days.nearest if day <= length
    }
    if days.last_working:
        by_day.add(_nearest_working_day(length, first_weekday, length))
    by_weekday = set()
    for weekday in days.weekdays:
        by_weekday |= set(_weekdays(weekday, first_weekday, length))
    for weekday, which in days.nth:
        occurrences = _weekdays(weekday, first_weekday, length)
        by_weekday |= set(occurrences[which - 1 : which] if which else occurrences[-1:])
    return sorted(by_day & by_weekday if days.both else by_day | by_weekday)


@lru_cache(maxsize=CACHE_DAYS_MAX)
def _next_plain(days: Days, from_day: int) -> int | None:
    try:
        at_s: float = _day_iterator(days).get_next(float, start_time=float(from_day * DAY_S - 1))
    except ValueError, OverflowError, OSError:  # No match in range, or after the year 9999.
        return None
    return int(at_s) // DAY_S


@lru_cache(maxsize=CACHE_DAYS_MAX)
def _day_iterator(days: Days) -> croniter:
    """Returns a cached croniter that iterates over the matching days. Sharing it is safe because
    each caller passes its start time."""
    from croniter import croniter  # Imported late, because most nodes never need it.

    day_field, weekday_field = _format_field(days.days, 31), _format_field(days.weekdays, 7)
    if not days.both and "*" in (day_field, weekday_field):
        day_field, weekday_field = "*", "*"  # one of them always matches, and one of them is enough
    text = f"0 0 {day_field} {_format_field(days.months, 12)} {weekday_field}"
    return croniter(text, 0.0, day_or=not days.both, max_years_between_matches=YEARS_MAX)


@lru_cache(maxsize=CACHE_DAYS_MAX)
def _next_extended(days: Days, from_day: int) -> int | None:
    start = date.fromordinal(EPOCH_DAY + from_day)
    year, month = start.year, start.month
    for _ in range(YEARS_MAX * 12 + 1):
        for day in days_of_month(days, year, month):
            number = date(year, month, day).toordinal() - EPOCH_DAY
            if number >= from_day:
                return number
        year, month = (year, month + 1) if month < 12 else (year + 1, 1)
    return None


def _format_field(numbers: tuple[int, ...], count: int) -> str:
    return "*" if len(numbers) == count else ",".join(map(str, numbers))


def _weekdays(weekday: int, first_weekday: int, length: int) -> list[int]:
    """Returns the days of the month that are this weekday; `first_weekday` is the weekday of the
    1st."""
    return list(range((weekday - 1 - first_weekday) % 7 + 1, length + 1, 7))


def _nearest_working_day(day: int, first_weekday: int, length: int) -> int:
    """Implements cron's `W`: returns the Monday to Friday nearest to `day` within the month.
    `first_weekday` is the weekday of the 1st, and `length` is the number of days in the month."""
    days_past_saturday = (first_weekday + day - 1) % 7 - SATURDAY
    if days_past_saturday < 0:
        return day
    if days_past_saturday == 0:
        return day - 1 if day > 1 else day + 2
    return day + 1 if day < length else day - 2


def _single_weekday(text: str, term: str, hash_id: str) -> int:
    found = expand_field(WEEKDAY, text, hash_id)
    if len(found) != 1:
        raise invalid_field_error(WEEKDAY, term)
    return found[0]


def _check_range(number: int, low: int, high: int, position: int, term: str) -> int:
    if not low <= number <= high:
        raise invalid_field_error(position, term)
    return number
