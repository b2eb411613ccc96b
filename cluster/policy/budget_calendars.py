"""Finds the calendar periods of budgets, which the state machine only stores."""

from datetime import UTC, datetime, timedelta

from quorate.wire.parsing.budgets import Period
from quorate.wire.parsing.cron.zones import load_zone

HOUR_S = 3_600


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
