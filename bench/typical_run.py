"""Picks the typical run of a variant. Variants take turns, because the machine's speed varies."""

from collections.abc import Callable, Sequence


def middle[Run](runs: Sequence[Run], rate: Callable[[Run], float]) -> Run:
    """Return the run with the median rate, or the faster of the two middle runs."""
    return sorted(runs, key=rate)[len(runs) // 2]
