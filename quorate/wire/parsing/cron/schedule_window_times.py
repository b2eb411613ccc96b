"""Parses the times of day in schedule windows."""

import re

DAY_S = 86_400

_TIME_OF_DAY = re.compile(r"(\d{1,2}):(\d{2})(?::(\d{2}))?")


def is_time_of_day(text: str) -> bool:
    """Returns whether `text` has the form HH:MM or HH:MM:SS, without checking the ranges."""
    return _TIME_OF_DAY.fullmatch(text.strip()) is not None


def parse_time_of_day(text: str) -> int:
    """Parses a time of day to seconds since midnight. Raises ValueError."""
    match = _TIME_OF_DAY.fullmatch(text.strip()) if text.isascii() else None
    hour, minute, second = (int(part or 0) for part in match.groups()) if match else (99, 0, 0)
    total_s = hour * 3600 + minute * 60 + second
    if minute > 59 or second > 59 or total_s > DAY_S:
        raise ValueError(f"{text!r:.40} is not a time of day: write one like 22:00, up to 24:00")
    return total_s
