"""Chooses the worst outcome of a simulated power cut."""

from collections.abc import Sequence
from random import Random
from typing import TypeVar

T = TypeVar("T")


class Unlucky(Random):
    """Always picks the first choice, so that no unsynced write survives."""

    def choice(self, seq: Sequence[T]) -> T:  # type: ignore[override]
        return seq[0]
