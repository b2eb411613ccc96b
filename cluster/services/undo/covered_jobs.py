"""Describes the jobs that a bulk operation has covered, for the list of undoable operations."""

from collections.abc import Sequence
from typing import Any

from msgspec import Struct, to_builtins

from cluster.machine.stored.undo.commands import COVERED_CHARACTERS_MAX

IDS_SHOWN = 5
# The values of these filters may be personal data, which the undo log neither encrypts nor erases.
UNQUOTED_FILTERS = frozenset(("error", "metadata", "description"))


def describe_ids(job_ids: Sequence[int]) -> str:
    shown = ", ".join(map(str, job_ids[:IDS_SHOWN]))
    if len(job_ids) > IDS_SHOWN:
        return f"jobs {shown} and {len(job_ids) - IDS_SHOWN:,} more"
    return f"job {shown}" if len(job_ids) == 1 else f"jobs {shown}"


def describe_filter(job_filter: Struct | None, excluded: int = 0) -> str:
    """Returns a text such as `status:pending queue:mail, except 2`."""
    fields: dict[str, Any] = to_builtins(job_filter) or {}
    terms = [
        f"{name}:{'…' if name in UNQUOTED_FILTERS else value}" for name, value in fields.items()
    ]
    text = " ".join(terms) or "all"
    suffix = f", except {excluded:,}" if excluded else ""
    return text[: COVERED_CHARACTERS_MAX - len(suffix)] + suffix
