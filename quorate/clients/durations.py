"""Durations and instants as people write them, turned into what the wire wants.

Accepts seconds, timedelta or "1h30m" (`parsing` has all spellings); refuses negative values and
naive datetimes, because a silently assumed time zone is a job that runs at the wrong hour.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from ..wire.parsing.durations import parse_duration
from ..wire.parsing.moments import parse_moment
from ..wire.parsing.retry_after import retry_after_seconds

Duration = int | float | str | timedelta


def to_seconds(value: Duration) -> float:
    """Seconds as a float. ValueError for anything negative, infinite or unreadable."""
    seconds = signed_seconds(value)
    if not 0 <= seconds < float("inf"):
        raise ValueError(f"a duration must be finite and not negative, not {value!r}")
    return seconds


def signed_seconds(value: Duration) -> float:
    """The same where a moment that has passed makes sense, too."""
    if isinstance(value, timedelta):
        return value.total_seconds()
    if isinstance(value, str):
        return parse_duration(value)
    if isinstance(value, bool):
        raise ValueError("a duration must be seconds, a timedelta or a string like '5m'")
    return float(value)


def pause_seconds(value: Duration) -> float:
    """From now on; a text may also be what a server has said by `Retry-After`, which is a date at
    times."""
    try:
        return signed_seconds(value)
    except ValueError:
        found = retry_after_seconds(value) if isinstance(value, str) else None
        if found is None:
            raise
        return found


def to_rfc3339(value: datetime | str) -> str:
    """An instant in RFC 3339 UTC with milliseconds. ValueError for a datetime without a zone."""
    if isinstance(value, str):
        value = parse_moment(value)
    if value.tzinfo is None:
        raise ValueError("a time needs a zone, e.g. datetime.now(UTC) or '2030-01-01T09:00:00Z'")
    return value.astimezone(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
