"""Converts between the milliseconds of the state and the times and durations that callers use."""

from collections.abc import Callable
from datetime import date, datetime
from functools import lru_cache
from typing import cast

from cluster.machine.stored.jobs import lifecycle

EPOCH_ORDINAL = date(1970, 1, 1).toordinal()
DAY_S = 86_400
# A response may have tens of thousands of timestamps. Building them from these tables is ten times
# faster than `datetime`.
_MINUTES = [f"T{minute // 60:02d}:{minute % 60:02d}:" for minute in range(1440)]
_SECONDS = [f"{second:02d}." for second in range(60)]
_MILLISECONDS = [f"{ms:03d}Z" for ms in range(1000)]


@lru_cache(maxsize=4096)
def _day_text(day: int) -> str:
    return date.fromordinal(EPOCH_ORDINAL + day).isoformat()


def time_text(epoch_ms: int) -> str | None:
    """Formats a time as RFC 3339 in UTC with milliseconds. Returns None for 0 and for the start
    time of a job that waits for other jobs."""
    if not epoch_ms or epoch_ms == lifecycle.BLOCKED_DUE_MS:
        return None
    second, ms = divmod(epoch_ms, 1000)
    day, second = divmod(second, DAY_S)
    return f"{_day_text(day)}{_MINUTES[second // 60]}{_SECONDS[second % 60]}{_MILLISECONDS[ms]}"


# `time_text`, typed for response fields that clients read as `datetime`. The value is really a
# string for the encoder, so do not compute with it.
time_field = cast(Callable[[int], datetime | None], time_text)


def to_ms(seconds: float) -> int:
    """Converts seconds to whole milliseconds. A positive value never becomes 0."""
    return round(seconds * 1000) or (1 if seconds > 0 else 0)
