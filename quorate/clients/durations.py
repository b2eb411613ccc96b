"""Converts the durations and timestamps that users pass into the API's formats.

A duration is seconds, a timedelta or a string such as "1h30m". Naive datetimes are rejected,
because guessing a time zone would run a job at the wrong hour.
"""

from datetime import UTC, date, datetime, timedelta

from ..wire.parsing.durations import parse_duration
from ..wire.parsing.retry_after import retry_after_seconds
from ..wire.parsing.timestamps import parse_timestamp

Duration = int | float | str | timedelta


def to_seconds(value: Duration) -> float:
    """Converts a duration to seconds. Raises ValueError if it is negative, infinite or invalid."""
    seconds = signed_seconds(value)
    if not 0 <= seconds < float("inf"):
        raise ValueError(f"a duration must be finite and not negative, not {value!r}")
    return seconds


def signed_seconds(value: Duration) -> float:
    """Converts a duration to seconds, and allows negative values."""
    if isinstance(value, timedelta):
        return value.total_seconds()
    if isinstance(value, str):
        return parse_duration(value)
    if isinstance(value, bool):
        raise ValueError("a duration must be seconds, a timedelta or a string like '5m'")
    return float(value)


def retry_delay_seconds(value: Duration) -> float:
    """Converts a duration, or a `Retry-After` header value such as a date, to seconds from now."""
    try:
        return signed_seconds(value)
    except ValueError:
        seconds = retry_after_seconds(value) if isinstance(value, str) else None
        if seconds is None:
            raise
        return seconds


def to_rfc3339(value: datetime | str) -> str:
    """Formats a timestamp as RFC 3339 in UTC. Raises ValueError for a naive datetime."""
    if isinstance(value, str):
        value = parse_timestamp(value)
    if not hasattr(value, "astimezone"):
        raise TypeError(
            f"{value!r} is not a point in time: pass a datetime with a zone, such as "
            "datetime.now(UTC) + timedelta(minutes=5)"
        )
    if value.tzinfo is None:
        raise ValueError("a time needs a zone, e.g. datetime.now(UTC) or '2030-01-01T09:00:00Z'")
    return value.astimezone(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def to_date_or_time(value: date | str) -> str:
    """Formats a plain date as 2026-03-01, and a timestamp like `to_rfc3339`. Raises ValueError."""
    if isinstance(value, str) and len(value) == len("2026-03-01") and value.count("-") == 2:
        value = date.fromisoformat(value)
    return to_rfc3339(value) if isinstance(value, datetime | str) else value.isoformat()
