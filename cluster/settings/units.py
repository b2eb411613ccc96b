"""Converts values such as `5min` or `2GiB` to the unit at the end of a setting's name."""

from __future__ import annotations

import math
from collections.abc import Callable

from quorate.wire.parsing.durations import parse_duration
from quorate.wire.parsing.sizes import parse_size

# Maps a name's suffix to its parser and to the size of its unit, in seconds or bytes.
_UNITS: dict[str, tuple[Callable[[str], float], float]] = {
    "seconds": (parse_duration, 1.0),
    "ms": (parse_duration, 0.001),
    "days": (parse_duration, 86_400.0),
    "bytes": (parse_size, 1.0),
    "mb": (parse_size, 1024.0**2),
}


def in_unit_of(key: str, text: str) -> str | float | int:
    """Convert text with a unit to a number; return other text unchanged. Raises ValueError."""
    unit = _UNITS.get(key.rpartition("_")[2])
    if unit is None or not text[-1:].isalpha() or text.lower().endswith(("nan", "inf", "infinity")):
        return text
    read, one = unit
    if read is parse_size:  # Round up, so that a small size does not become 0 MiB.
        return math.ceil(read(text) / one)
    number = round(read(text) / one, 6)  # Remove floating-point error, so that 75ms gives 75.
    return int(number) if number.is_integer() else number
