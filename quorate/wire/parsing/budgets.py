"""Parses budgets such as `100000/d`, and finds their calendar periods."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from typing import Literal, cast

from .cron.zones import load_zone

Period = Literal["h", "d", "month"]
BUDGET_TEXT = "5000/h, 100000/d or 3000000/month: units per hour, day or calendar month"
HOUR_S = 3_600
_BUDGET = r"\s*(\d{1,15})\s*/\s*(h|d|month)\s*"


def units_and_period(text: str) -> tuple[int, Period]:
    """Raises ValueError if the text is no budget."""
    found = re.fullmatch(_BUDGET, text, re.ASCII)
    if found is None:
        raise ValueError(f"{text!r} is not a valid budget: write {BUDGET_TEXT}")
    if not int(found[1]):
        raise ValueError("a budget must be above 0: to start no jobs, pause the key's value")
    return int(found[1]), cast(Period, found[2])


def period_around(at_ms: int, period: Period, timezone: str) -> tuple[int, int]:
    """Returns the start and the end of the local hour, day or month that contains a time. An hour
    that a clock change repeats is a period of its own."""
    zone = load_zone(timezone)
    at_s = at_ms // 1000
    local_s = zone.local_s(at_s)
    if period == "h":
        start_s = at_s - local_s % HOUR_S
        return start_s * 1000, (start_s + HOUR_S) * 1000
    first = datetime.fromtimestamp(local_s, UTC).replace(hour=0, minute=0, second=0)
    following = first + timedelta(days=1)
    if period == "month":
        first = first.replace(day=1)
        following = (first + timedelta(days=31)).replace(day=1)
    start_s = zone.instant_s(int(first.timestamp()))
    end_s = zone.instant_s(int(following.timestamp()))
    return start_s * 1000, end_s * 1000
