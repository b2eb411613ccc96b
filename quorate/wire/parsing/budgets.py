"""Parses budgets such as `100000/d`."""

import re
from typing import Literal, cast

Period = Literal["h", "d", "month"]
BUDGET_TEXT = "5000/h, 100000/d or 3000000/month: units per hour, day or calendar month"
_BUDGET = r"\s*(\d{1,15})\s*/\s*(h|d|month)\s*"


def units_and_period(text: str) -> tuple[int, Period]:
    """Raises ValueError if the text is no budget."""
    found = re.fullmatch(_BUDGET, text, re.ASCII)
    if found is None:
        raise ValueError(f"{text!r} is not a valid budget: write {BUDGET_TEXT}")
    if not int(found[1]):
        raise ValueError("a budget must be above 0: to start no jobs, pause the key's value")
    return int(found[1]), cast(Period, found[2])
