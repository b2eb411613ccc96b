"""Converts between dates in the API, such as `2026-12-25`, and stored days since 1970."""

from __future__ import annotations

from datetime import date

from cluster.api.errors import ProblemError
from quorate.wire.calendars import LabelledDay

EPOCH_ORDINAL = 719_163  # of 1970-01-01

Named = dict[int, str]  # days since 1970 with their labels


def named_days(days: list[date | LabelledDay], where: str) -> Named:
    """Maps day numbers to labels. Raises ProblemError for a date before 1970 or a duplicate
    date."""
    named: Named = {}
    for index, day in enumerate(days):
        given = day if isinstance(day, LabelledDay) else LabelledDay(day)
        number = number_of(given.date, f"{where}/{index}")
        if number in named:
            raise ProblemError(
                "validation",
                f"the day {given.date} is given twice: list each day of a calendar once",
                pointer=f"{where}/{index}",
            )
        named[number] = given.label
    return named


def number_of(day: date, where: str) -> int:
    number = day.toordinal() - EPOCH_ORDINAL
    if number < 0:
        raise ProblemError(
            "validation",
            f"the date {day} is before 1970, which is the earliest supported year",
            pointer=where,
        )
    return number


def text_of(number: int) -> str:
    return date.fromordinal(number + EPOCH_ORDINAL).isoformat()


def date_of(number: int) -> date:
    return date.fromordinal(number + EPOCH_ORDINAL)
