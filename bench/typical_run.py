"""Picks the typical run of a variant. Variants take turns, because the machine's speed varies."""

from collections.abc import Callable, Sequence
from typing import TypeVar

Run = TypeVar("Run")


def middle(runs: Sequence[Run], rate: Callable[[Run], float]) -> Run:
    """Return the run with the median rate, or the faster of the two middle runs."""
    return sorted(runs, key=rate)[len(runs) // 2]
