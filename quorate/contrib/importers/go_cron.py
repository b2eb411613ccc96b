"""Schedules as robfig/cron reads them. Kubernetes and Dkron both use that Go library."""

from __future__ import annotations

import re
from datetime import datetime
from typing import Any

from ...wire.parsing.cron.fields import DAY, LIMITS, NAMES, WEEKDAY
from ...wire.parsing.durations import parse_duration
from .cron_dialect_translation import Field, cron_line, expand
from .import_plan import UnsupportedEntry, in_zone, interval

_ZONE = re.compile(r"(?:CRON_)?TZ=(\S+)\s+")
_HAS_STAR = re.compile(r"(?:^|,)\*(?:/0*1)?(?:,|$)")
BOUNDS = LIMITS  # of each field, starting with the second


def timing(text: str, timezone: str, *, fired_at: datetime | None = None) -> dict[str, Any]:
    """Reads five fields, six with the second first, a descriptor, or `@every 1h30m`. `fired_at` is
    any past or future fire time, from which an interval counts. Raises UnsupportedEntry."""
    text = text.strip()
    if zone := _ZONE.match(text):
        text, timezone = text[zone.end() :], zone[1]
    word, _, rest = text.partition(" ")
    if word == "@every":
        try:
            seconds = max(1.0, parse_duration(rest.strip()) // 1)  # The library drops fractions.
        except ValueError as error:
            raise UnsupportedEntry(f"the interval after @every is invalid: {error}") from None
        return {**interval(seconds, fired_at), "timezone": timezone}
    line = "* * * * *" if text == "@minutely" else text if text in NAMES else _line(text)
    # The library skips a local time that does not exist, and fires twice for one that repeats.
    return in_zone(line, timezone, gap="skip", overlap="both")


def field_count(text: str) -> int:
    """Returns the number of cron fields, without a time zone prefix. A descriptor has none."""
    fields = _ZONE.sub("", text).split()
    return 0 if fields and fields[0].startswith("@") else len(fields)


def _line(text: str) -> str:
    """Returns the cron expression. Day of month and day of week must both match only if one of them
    has a bare star, in any position. A star with a step above 1 does not count, unlike in
    Quorate."""
    texts = [",".join(filter(None, each.split(","))) for each in text.replace("?", "*").split()]
    if len(texts) not in (5, 6):
        raise UnsupportedEntry(
            f"{text!r} is neither a cron expression nor a descriptor such as @daily"
        )
    by_place = dict(enumerate(texts, 6 - len(texts)))
    both_days = any(_HAS_STAR.search(by_place[place]) for place in (DAY, WEEKDAY))
    fields = (Field(each, expand(place, each)) for place, each in by_place.items())
    return cron_line(fields, both_days=both_days)
