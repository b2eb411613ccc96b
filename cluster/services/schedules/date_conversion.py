"""Converts between dates in the API, such as `2026-12-25`, and stored days since 1970."""

from datetime import date

from cluster.services.base.errors import ProblemError
from quorate.wire.calendars import LabelledDay

EPOCH_ORDINAL = 719_163  # of 1970-01-01

LabelsByDay = dict[int, str]  # days since 1970 with their labels


def labels_by_day_of(days: list[date | LabelledDay], pointer: str) -> LabelsByDay:
    """Maps day numbers to labels. Raises ProblemError for a date before 1970 or a duplicate
    date."""
    labels: LabelsByDay = {}
    for index, day in enumerate(days):
        labelled = day if isinstance(day, LabelledDay) else LabelledDay(day)
        number = day_number(labelled.date, f"{pointer}/{index}")
        if number in labels:
            raise ProblemError(
                "validation",
                f"the day {labelled.date} is given twice: list each day of a calendar once",
                pointer=f"{pointer}/{index}",
            )
        labels[number] = labelled.label
    return labels


def day_number(day: date, pointer: str) -> int:
    number = day.toordinal() - EPOCH_ORDINAL
    if number < 0:
        raise ProblemError(
            "validation",
            f"the date {day} is before 1970, which is the earliest supported year",
            pointer=pointer,
        )
    return number


def day_text(number: int) -> str:
    return date.fromordinal(number + EPOCH_ORDINAL).isoformat()


def date_of(number: int) -> date:
    return date.fromordinal(number + EPOCH_ORDINAL)
