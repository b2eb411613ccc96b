"""Parses a worker's `price` label, such as "0.12/h" for the whole worker.

Money is counted in integer millionths of a currency unit, so sums are the same on every node.
"""

import re

PRICE_LABEL = "price"
REGULAR_PRICE = "price.regular"  # The price without a discount.
PREEMPTIBLE_LABEL = "preemptible"  # "true" if the provider may reclaim the machine at any time.
PRICE_MAX = 10_000  # Per hour.

_PRICE = re.compile(r"(\d{1,5})(?:\.(\d{1,6}))?/h", re.ASCII)


def parse_price_micros(text: str) -> int | None:
    """Parses an hourly price to millionths. Returns None if it is invalid."""
    match = _PRICE.fullmatch(text)
    if match is None:
        return None
    micros = int(match[1]) * 1_000_000 + int((match[2] or "").ljust(6, "0"))
    return micros if micros <= PRICE_MAX * 1_000_000 else None


def format_price(micros: int) -> str:
    """Formats an hourly price in millionths as a label value."""
    return f"{micros // 1_000_000}.{micros % 1_000_000:06d}".rstrip("0").rstrip(".") + "/h"


def require_price(text: str) -> int:
    """Parses an hourly price to millionths. Raises ValueError if it is invalid."""
    micros = parse_price_micros(text)
    if micros is None:
        raise ValueError(
            f"price {text!r}: write what an hour of the worker costs, as 0.12/h: up to six decimal"
            f" places, and at most {PRICE_MAX}"
        )
    return micros
