"""Shows an operator's limits of a task or key beside those that the code declares."""

from typing import Any

from ..wire.limits import UNLIMITED

FIELDS = ("concurrency", "rate", "breaker", "budget")
Row = dict[str, Any]


def fill_limit_cells(row: Row) -> None:
    """Replaces the limits in a row of a list by the texts for a table."""
    for name in FIELDS:
        own = UNLIMITED if name in row["unlimited"] else _value(row, name)
        if in_code := _in_code(row, name):
            own = "; ".join(str(each) for each in (own, *in_code) if each)
        row[name] = own
    opened = (each["breaker_opened_at"] for each in (row, *row["declared_limits"]))
    row["breaker_opened_at"] = next(filter(None, opened), None)


def declared_limits_text(row: Row) -> str:
    """Returns the end of a sentence about an operator's limits, or "" if the code has none."""
    texts = [f"{name} {each}" for name in FIELDS for each in _in_code(row, name)]
    return f"; declared: {', '.join(texts)}" if texts else ""


def budget_text(limit: Row) -> str:
    zone = "" if limit["timezone"] == "UTC" else f" in {limit['timezone']}"
    failing = " that fails further jobs" if limit["when_spent"] == "fail" else ""
    return f"{limit['budget']}{zone}{failing}"


def _in_code(row: Row, name: str) -> list[str]:
    texts = []
    for declared in row["declared_limits"]:
        if value := _value(declared, name):
            if name == "rate" and declared["burst"]:
                value = f"{value} with a burst of {declared['burst']}"
            state = ", overridden" if name in declared["overridden"] else ""
            texts.append(f"{value} ({declared['application'] or 'code'}{state})")
    return texts


def _value(limit: Row, name: str) -> str | int | None:
    """An adaptive limit shows its current value."""
    if name == "budget":
        return budget_text(limit) if limit.get("budget") else None
    value: str | int | None = limit[name]
    if name != "concurrency":
        return value
    if (current := limit["current_concurrency"]) is None:
        return f"up to {value} (adaptive)" if limit["adaptive"] else value
    return f"{current} of {value} (adaptive)" if value else f"{current} (adaptive)"
