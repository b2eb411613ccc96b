"""Helpers for times that programs written for Celery import."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta


def maybe_timedelta(value: float | timedelta | None) -> timedelta | None:
    """Returns a number of seconds as a timedelta."""
    return timedelta(seconds=value) if isinstance(value, (int, float)) else value


def remaining(
    start: datetime, ends_in: timedelta, now: datetime | None = None, relative: bool = False
) -> timedelta:
    """Returns the time from now until `start + ends_in`. With `relative`, that end is rounded down
    to a whole day, hour or minute, whichever is the largest unit that fits into `ends_in`."""
    end = start + ends_in
    if relative:
        end = end.replace(microsecond=0)
        for field, seconds in (("second", 60), ("minute", 3600), ("hour", 86_400)):
            if ends_in.total_seconds() >= seconds:
                end = end.replace(**{field: 0})  # type: ignore[arg-type]
    return end.astimezone(UTC) - (now or datetime.now(UTC)).astimezone(UTC)
