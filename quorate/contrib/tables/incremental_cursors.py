"""The cursor of a load: the values of the `by` columns in the last row that was loaded.

This module stores cursors as text that keeps their types, and does arithmetic on their values.
"""

import json
import re
from collections.abc import Callable, Sequence
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

from ...clients.durations import to_seconds
from .column_types import INFINITY_LITERALS
from .errors import LoadRefused

_TYPES: dict[str, Callable[[str], Any]] = {
    "int": int,
    "str": str,
    "float": float,
    "Decimal": Decimal,
    "UUID": UUID,
    "datetime": datetime.fromisoformat,
    "date": date.fromisoformat,
    "bytes": bytes.fromhex,
}


def can_encode(values: Sequence[Any]) -> bool:
    return all(type(value).__name__ in _TYPES for value in values)


def encode(values: Sequence[Any]) -> str:
    pairs = []
    for value in values:
        name = type(value).__name__
        if name not in _TYPES:
            raise LoadRefused(
                f"The value {value!r:.100} of type {name} cannot be a cursor. In `by`, name a "
                "column of numbers or timestamps."
            )
        pairs.append([name, value.hex() if isinstance(value, bytes) else str(value)])
    return json.dumps(pairs, ensure_ascii=False)


def decode(text: str) -> tuple[Any, ...]:
    return tuple(_TYPES[name](value) for name, value in json.loads(text))


def is_number(value: Any) -> bool:
    return isinstance(value, int | float | Decimal) and not isinstance(value, bool)


def has_unit(late: Any) -> bool:
    """Return whether `late` is a duration such as "1h", as opposed to a bare number."""
    return isinstance(late, timedelta) or (
        isinstance(late, str) and not re.fullmatch(r"[\d.\s]+", late)
    )


def timestamp_of(value: Any) -> datetime | None:
    """Parse ISO 8601 text. Stores read every date and timestamp as text."""
    if not isinstance(value, str):
        return None
    if value in INFINITY_LITERALS:
        return datetime.max if value == "infinity" else datetime.min
    if not re.match(r"\d{4}-\d\d-\d\d", value):
        return None
    try:
        return datetime.fromisoformat(value)
    except ValueError:
        return None


def is_random_uuid(value: Any) -> bool:
    """Return whether this is a UUID, in any spelling, of a version that is not ordered by time."""
    digits = (value.hex() if isinstance(value, bytes) else str(value)).replace("-", "")
    if is_number(value) or not re.fullmatch(r"[0-9a-fA-F]{32}", digits):
        return False
    return UUID(digits).version in (1, 2, 3, 4, 5)


def subtract_lookback(value: Any, late: Any) -> Any:
    """Return the value that is `late` before this one. A timestamp keeps its textual form."""
    if is_number(value):
        amount = late if is_number(late) else to_seconds(late)
        if isinstance(value, float):
            return value - float(amount)
        return value - (Decimal(str(amount)) if isinstance(value, Decimal) else -int(-amount // 1))
    if value in INFINITY_LITERALS:
        return value
    text = str(value)
    parsed = timestamp_of(text)
    if parsed is None:
        raise LoadRefused(
            f"`late` needs a cursor of numbers or ISO 8601 timestamps, but the cursor is "
            f"{value!r:.100}. Remove `late`, or name another column in `by`."
        )
    parsed -= min(timedelta(seconds=to_seconds(late)), parsed.replace(tzinfo=None) - datetime.min)
    return parsed.isoformat(text[10:11] or " ", "seconds")[: min(len(text), 19)]


def is_future(value: Any, per_second: int = 0) -> bool:
    """Return whether a timestamp is ahead of the clock by more than skew or a zone can explain.

    A number counts as a timestamp only if `per_second` gives its unit since the Unix epoch."""
    now = datetime.now(UTC)
    if per_second and is_number(value):
        return float(value) / per_second > now.timestamp() + 60
    parsed = timestamp_of(value)
    if parsed is None:
        return False
    if parsed.tzinfo:
        return parsed > now + timedelta(minutes=1)
    return parsed > now.replace(tzinfo=None) + timedelta(hours=14, minutes=1)


def epoch_unit(value: Any) -> int:
    """If the number looks like a Unix time between 2001 and now, return its units per second."""
    now = datetime.now(UTC).timestamp()
    units = (1, 1_000, 1_000_000) if is_number(value) else ()
    return next((unit for unit in units if 1e9 <= float(value) / unit <= now + 60), 0)


def progress_fraction(first: Any, now: Any, last: Any) -> float | None:
    """Return the fraction of the load that is done, if the values are numbers or timestamps."""
    try:
        if isinstance(now, str):
            first, now, last = map(datetime.fromisoformat, (first, now, last))
        return float((now - first) / (last - first))
    except TypeError, ValueError, ArithmeticError:
        return None
