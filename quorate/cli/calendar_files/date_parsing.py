"""Dates as people and spreadsheets write them. An ambiguous date such as 03/04/2026 is never
guessed: another row of the file or the user must decide its order.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from datetime import date, time
from typing import Literal

from msgspec import Struct

from . import CalendarRefused

Order = Literal["dmy", "mdy", ""]

# The prefixes that identify month names in English and German.
MONTHS = {
    "jan": 1, "jän": 1, "feb": 2, "mar": 3, "mär": 3, "mrz": 3, "apr": 4, "may": 5, "mai": 5,
    "jun": 6, "jul": 7, "aug": 8, "sep": 9, "oct": 10, "okt": 10, "nov": 11, "dec": 12, "dez": 12,
}  # fmt: skip
_WEEKDAY = r"(?:[^\W\d]+\.?,?\s+)?"  # Fri, or Freitag
_TIME = r"(?:[T\s]\s*(?P<time>\d{1,2}:\d\d.*))?"
_YEAR_FIRST = re.compile(rf"{_WEEKDAY}(\d{{4}})([-/.]?)(\d{{1,2}})\2(\d{{1,2}}){_TIME}")
_NUMBERS = re.compile(rf"{_WEEKDAY}(\d{{1,2}})([-/.])\s?(\d{{1,2}})\2\s?(\d{{4}}|\d\d){_TIME}")
_DAY_MONTH = re.compile(
    rf"{_WEEKDAY}(\d{{1,2}})(?:st|nd|rd|th)?[.\s-]+([^\W\d]{{3,}})\.?,?[\s-]+(\d{{4}}|\d\d){_TIME}"
)
_MONTH_DAY = re.compile(
    rf"(?:[^\W\d]+,?\s+)??([^\W\d]{{3,}})\.?\s+(\d{{1,2}})(?:st|nd|rd|th)?,?\s+(\d{{4}}){_TIME}"
)
_CLOCK = re.compile(
    r"(\d{1,2}):(\d\d)(?::\d\d(?:\.\d+)?)?\s*(am|pm|a\.m\.|p\.m\.|uhr)?\s*(Z|UTC|[+-]\d\d:?\d\d)?",
    re.IGNORECASE,
)


class Written(Struct, frozen=True):
    """A date as written in a cell. `order` says whether `first` is the day or the month, and is
    empty if that is unknown. `clock` is the time after the date."""

    text: str
    year: int
    first: int
    second: int
    order: Order
    clock: time | None = None

    def is_open(self) -> bool:
        """Returns whether the date is ambiguous: day first and month first give two different valid
        dates."""
        return not self.order and self.first != self.second and max(self.first, self.second) <= 12

    def hint(self) -> Order:
        """Returns the order that this date implies for the other dates in its file."""
        if self.order or max(self.first, self.second) <= 12:
            return ""
        return "dmy" if self.first > 12 else "mdy"

    def date(self, order: Order) -> date:
        """Returns the date in the given order. Raises ValueError for a day that does not exist."""
        is_day_first = (self.order or order or self.hint()) == "dmy"
        day, month = (self.first, self.second) if is_day_first else (self.second, self.first)
        return date(self.year, month, day)


def read_date(text: str) -> Written | None:
    """Parses a cell as a date. Returns None if the text is not a date."""
    text = text.strip()
    if found := _YEAR_FIRST.fullmatch(text):
        if not found[2] and len(found[3] + found[4]) < 4:
            return None  # Digits that are not a date.
        year, first, second, order = int(found[1]), int(found[3]), int(found[4]), "mdy"
    elif found := _NUMBERS.fullmatch(text):
        first, second, year = int(found[1]), int(found[3]), _year(found[4])
        order = "dmy" if found[2] == "." else ""
    elif (found := _DAY_MONTH.fullmatch(text)) and (month := _month(found[2])):
        first, second, year, order = int(found[1]), month, _year(found[3]), "dmy"
    elif (found := _MONTH_DAY.fullmatch(text)) and (month := _month(found[1])):
        first, second, year, order = month, int(found[2]), _year(found[3]), "mdy"
    else:
        return None
    clock = read_clock(found["time"]) if found["time"] else None
    return Written(text, year, first, second, order, clock)  # type: ignore[arg-type]


def _year(text: str) -> int:
    return int(text) + (2000 if len(text) == 2 else 0)


def _month(name: str) -> int:
    return MONTHS.get(name[:3].lower(), 0)


def read_clock(text: str) -> time | None:
    """Parses a time of day. Raises CalendarRefused for a UTC time whose date depends on the time
    zone."""
    found = _CLOCK.fullmatch(text.strip())
    if found is None:
        return None
    hour, minute, half = int(found[1]), int(found[2]), (found[3] or "").lower()
    if half[:1] in ("a", "p"):
        hour = hour % 12 + 12 * (half[0] == "p")
    if (found[4] or "").upper() in ("Z", "UTC") and (hour or minute):
        raise CalendarRefused(
            f"{text!r} is a time in UTC, so its date depends on the time zone: export the "
            "calendar again with local dates"
        )
    return time(hour, minute) if hour < 24 and minute < 60 else None


def order_of(dates: Iterable[tuple[int, Written]], asked: Order) -> Order:
    """Returns whether a file writes the day or the month first, given its dates with their lines.
    Raises CalendarRefused if no row decides, or if rows contradict each other."""
    hints: dict[Order, tuple[int, Written]] = {}
    doubtful: tuple[int, Written] | None = None
    for line, written in dates:
        if hint := written.hint():
            hints.setdefault(hint, (line, written))
        elif written.is_open() and doubtful is None:
            doubtful = line, written
    if asked:
        other: Order = "mdy" if asked == "dmy" else "dmy"
        if other in hints:
            line, written = hints[other]
            raise CalendarRefused(f"line {line}: {written.text!r} does not fit --dates {asked}")
        return asked
    if len(hints) > 1:
        (line, one), (line_2, other_one) = hints["dmy"], hints["mdy"]
        raise CalendarRefused(
            f"line {line} writes the day first ({one.text}), line {line_2} the month "
            f"({other_one.text}): write all dates as 2026-12-25"
        )
    if not hints and doubtful is not None:
        line, written = doubtful
        day_first, month_first = written.date("dmy"), written.date("mdy")
        raise CalendarRefused(
            f"line {line}: {written.text!r} is {day_first:%d %B} or {month_first:%d %B}, and no "
            "other row decides: pass --dates dmy (day first) or --dates mdy (month first)"
        )
    return next(iter(hints), "")
