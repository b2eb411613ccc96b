"""Parses rates such as `10/s`, for the node and for the SDK's declared limits."""

import re

from .size_limits import COUNT_MAX

RATE_TEXT = "100/s, 6000/m or 3/10s: a count per period, with the unit s, m, h or d"
UNITS_MS = {"s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}
PERIOD_MS_MAX = 30 * UNITS_MS["d"]
_RATE = r"\s*(\d{1,10})\s*/\s*(\d{0,7})\s*([smhd])\s*"


def count_and_period(text: str) -> tuple[int, int]:
    """Returns the count of a rate, and its period in ms. Raises ValueError."""
    found = re.fullmatch(_RATE, text, re.ASCII)
    if found is None:
        raise ValueError(f"{text!r} is not a valid rate: write {RATE_TEXT}")
    count, units, unit = found.groups()
    period_ms = int(units or 1) * UNITS_MS[unit]
    if not int(count) or not period_ms:
        raise ValueError(
            "the count and the period of a rate must be above 0: to start no jobs, pause it instead"
        )
    if int(count) > COUNT_MAX or period_ms > PERIOD_MS_MAX:
        raise ValueError(
            f"a rate may have a count of at most {COUNT_MAX} and a period of at most 30 days"
        )
    return int(count), period_ms
