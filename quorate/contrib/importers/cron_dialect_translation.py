"""Translates cron fields of other schedulers into Quorate's cron expressions.

Cron dialects share a syntax but differ in meaning, above all in how day of month and day of week
combine. Each reader therefore expands its fields by the rules of its own source, and
`build_cron_expression` writes an expression that selects exactly those values.
"""

import re
from collections.abc import Collection, Iterable
from datetime import datetime
from itertools import groupby
from typing import Any, NamedTuple

from ...wire.parsing.cron.errors import TimingError
from ...wire.parsing.cron.fields import (
    CRON_MACROS,
    DAY,
    FIELD_DESCRIPTIONS,
    FIELD_RANGES,
    MONTH,
    WEEKDAY,
    expand_field,
)
from ...wire.parsing.durations import parse_duration
from .import_plan import UnsupportedEntry, interval_timing, zoned_cron_timing

_NAMES = {
    MONTH: (
        *("january", "february", "march", "april", "may", "june", "july", "august", "september"),
        *("october", "november", "december"),
    ),
    WEEKDAY: ("sunday", "monday", "tuesday", "wednesday", "thursday", "friday", "saturday"),
}
_TERM = re.compile(r"(?:\*|(\w+)(?:-(\w+))?)(?:/(\d+))?", re.ASCII)


class SourceCronField(NamedTuple):
    """One cron field of another scheduler.

    `text` is the field as written, and `selected` has the values that it matches in that scheduler.
    """

    text: str
    selected: Collection[int]


class BackwardRange(UnsupportedEntry):
    """A range such as `22-2`, in a dialect whose ranges do not wrap around."""


def field_name(place: int) -> str:
    return FIELD_DESCRIPTIONS[place].partition(" (")[0]


def expand_cron_field(
    place: int, text: str, *, wraps: bool = False, has_day_7: bool = False
) -> set[int]:
    """Returns the values that a list of `*`, `a`, `a-b` and `/step` terms selects. `wraps`: a range
    may run past the end of the field. `has_day_7`: Sunday is also 7. Raises UnsupportedEntry."""
    low, high = FIELD_RANGES[place]
    if place == WEEKDAY and has_day_7:
        high = 7
    selected: set[int] = set()
    for term in text.split(","):
        match = _TERM.fullmatch(term)
        if match is None or (match[3] and not int(match[3])):
            raise UnsupportedEntry(f"{text!r} is not a valid {field_name(place)}")
        first = _number(place, match[1], high) if match[1] else low
        is_open = not match[1] or match[3]
        last = _number(place, match[2], high) if match[2] else high if is_open else first
        if first > last and not wraps:
            raise BackwardRange(
                f"the {field_name(place)} range {term!r} runs backwards, and the scheduler that "
                f"you import from does not wrap it around: write {first}-{high},{low}-{last}"
            )
        cycle = range(first, last + 1)
        span = [*cycle] if cycle else [*range(first, high + 1), *range(low, last + 1)]
        selected.update(span[:: int(match[3] or 1)])
    return {each % 7 for each in selected} if place == WEEKDAY else selected


def _number(field_index: int, word: str, high: int) -> int:
    low = FIELD_RANGES[field_index][0]
    for number, name in enumerate(_NAMES.get(field_index, ()), low):
        if len(word) >= 3 and name.startswith(word.lower()):
            return number
    if word.isdecimal() and low <= int(word) <= high:
        return int(word)
    raise UnsupportedEntry(
        f"{word!r} is not a valid {field_name(field_index)}: use {low} to {high}"
    )


def build_cron_expression(fields: Iterable[SourceCronField], *, both_days: bool) -> str:
    """Returns the expression for five fields, or six with the second first. `both_days`: day of
    month and day of week must both match; otherwise one of them is enough."""
    all_fields = [*fields]
    by_index = dict(enumerate(all_fields, 6 - len(all_fields)))
    texts = {
        field_index: format_cron_field(field_index, field)
        for field_index, field in by_index.items()
    }
    # Quorate requires both days if one of them starts with a star, or the weekday with a plus.
    starred = [field_index for field_index in (DAY, WEEKDAY) if texts[field_index].startswith("*")]
    if both_days and not starred:
        texts[WEEKDAY] = f"+{texts[WEEKDAY]}"
    for field_index in () if both_days else starred:
        low, high = FIELD_RANGES[field_index]
        texts[field_index] = texts[field_index].replace("*", f"{low}-{high}")
    return " ".join(texts.values())


def format_cron_field(place: int, field: SourceCronField) -> str:
    """Returns the source's spelling if it means the same in Quorate, and otherwise a list of the
    values."""
    if not field.selected:
        raise UnsupportedEntry(
            f"the cron field for the {field_name(place)} selects no value, so the schedule never "
            "fires"
        )
    text = re.sub(r"[A-Za-z]{4,}", lambda name: name[0][:3].lower(), field.text)
    try:
        if text and set(expand_field(place, text.lower(), "")) == set(field.selected):
            return text
    except TimingError:
        pass
    return format_ranges(place, field.selected)


def format_ranges(place: int, selected: Collection[int]) -> str:
    """Returns the values as a list with ranges, such as `1-5,9`."""
    low, high = FIELD_RANGES[place]
    ordered = sorted(set(selected))
    if ordered == [*range(low, high + 1)]:
        return "*"
    runs = (
        [value for _, value in run]
        for _, run in groupby(enumerate(ordered), lambda pair: pair[1] - pair[0])
    )
    return ",".join(f"{run[0]}-{run[-1]}" if run[1:] else str(run[0]) for run in runs)


# -- robfig/cron -----------------------------------------------------------------------------------
# Schedules as robfig/cron reads them. Kubernetes and Dkron both use that Go library.

_ZONE = re.compile(r"(?:CRON_)?TZ=(\S+)\s+")
_HAS_STAR = re.compile(r"(?:^|,)\*(?:/0*1)?(?:,|$)")


def timing_from_go_cron(
    text: str, timezone: str, *, fired_at: datetime | None = None
) -> dict[str, Any]:
    """Converts a schedule in the syntax of Go's cron library to Quorate's timing fields.

    `text` has five fields, six fields with the seconds first, a descriptor such as `@daily`, or
    `@every 1h30m`. `fired_at` is any past or future fire time, from which an interval counts.
    Raises UnsupportedEntry.
    """
    text = text.strip()
    if zone := _ZONE.match(text):
        text, timezone = text[zone.end() :], zone[1]
    word, _, rest = text.partition(" ")
    if word == "@every":
        try:
            seconds = max(1.0, parse_duration(rest.strip()) // 1)  # The library drops fractions.
        except ValueError as error:
            raise UnsupportedEntry(f"the interval after @every is invalid: {error}") from None
        return {**interval_timing(seconds, fired_at), "timezone": timezone}
    line = (
        "* * * * *"
        if text == "@minutely"
        else text
        if text in CRON_MACROS
        else _go_cron_expression(text)
    )
    # The library skips a local time that does not exist, and fires twice for one that repeats.
    return zoned_cron_timing(line, timezone, gap="skip", overlap="both")


def field_count(text: str) -> int:
    """Returns the number of cron fields, without a time zone prefix. A descriptor has none."""
    fields = _ZONE.sub("", text).split()
    return 0 if fields and fields[0].startswith("@") else len(fields)


def _go_cron_expression(text: str) -> str:
    """Returns the cron expression. Day of month and day of week must both match only if one of them
    has a bare star, in any position. A star with a step above 1 does not count, unlike in
    Quorate."""
    texts = [",".join(filter(None, each.split(","))) for each in text.replace("?", "*").split()]
    if len(texts) not in (5, 6):
        raise UnsupportedEntry(
            f"{text!r} is neither a cron expression nor a descriptor such as @daily"
        )
    by_index = dict(enumerate(texts, 6 - len(texts)))
    both_days = any(_HAS_STAR.search(by_index[field_index]) for field_index in (DAY, WEEKDAY))
    fields = (
        SourceCronField(each, expand_cron_field(field_index, each))
        for field_index, each in by_index.items()
    )
    return build_cron_expression(fields, both_days=both_days)
