"""Parses a past timestamp that may be given as just a time of day, such as `14:02`."""

import re
from datetime import UTC, datetime, timedelta

from .timestamps import parse_timestamp

OF_DAY = re.compile(r"([01]?\d|2[0-3]):([0-5]\d)(?::([0-5]\d))?")


class MomentError(ValueError):
    """A timestamp cannot be parsed. The message is one line with an example."""


def parse_past_timestamp(text: str, now: datetime | None = None) -> datetime:
    """Parses a timestamp. A time of day means its most recent occurrence in UTC. Raises
    MomentError."""
    if found := OF_DAY.fullmatch(text.strip()):
        now = now or datetime.now(UTC)
        hour, minute, second = (int(part or 0) for part in found.groups())
        timestamp = now.replace(hour=hour, minute=minute, second=second, microsecond=0)
        return timestamp - timedelta(days=timestamp > now)
    try:
        return parse_timestamp(text)
    except ValueError as error:
        raise MomentError(
            f"{error}, or write a UTC time of the last 24 hours, such as 14:02"
        ) from None
