"""Chunks as sums are made of them: neighbours that are alike are one row.

Jobs that end together mostly differ in nothing that is summed up. Their columns say so, and a
thousand of them cost little more than one.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from itertools import chain
from operator import sub
from typing import Any

from cluster.history.chunks.chunk import Chunk
from cluster.machine.effects import UNDONE

SAID = ("status", "queue", "name", "tags")
SUMMED = (*SAID, "finished_ms", "run_at_ms", "started_ms", "error_type")
RARE = ("attempts", "paid", "uses", "repeats")  # who has any of them is looked at alone

Ends = Sequence[tuple[int, int]]


class Summed:
    """Several chunks, read as one. `times`: for how many jobs each row stands; less than none if it
    takes back an end that was counted. `earlier_ends` finds when jobs that came back had ended
    before, by id and log entry."""

    def __init__(
        self,
        chunks: Sequence[Chunk],
        earlier_ends: Callable[[Ends], Mapping[tuple[int, int], int]] = lambda ends: {},
    ) -> None:
        self.earlier_ends = earlier_ends
        self._parts = [(each, _ends(each)) for each in chunks]
        self.times = [*chain.from_iterable(map(sub, e, (0, *e)) for _, e in self._parts)]
        self._columns: dict[str, Sequence[Any]] = {}
        if self.has("error_type"):
            ended = zip(self.times, self.column("error_type"), self.column("status"), strict=True)
            self.times = [
                -times if error == UNDONE and status != "failed" else times  # users name failures
                for times, error, status in ended
            ]

    def column(self, name: str) -> Sequence[Any]:
        """A field of all rows, which is kept for the next question."""
        found = self._columns.get(name)
        if found is None:
            parts = (chunk.of_each(ends, name) for chunk, ends in self._parts)
            found = self._columns[name] = [*chain.from_iterable(parts)]
        return found

    def has(self, name: str) -> bool:
        """Whether any row has more than the field's default."""
        return any(chunk.has(name) for chunk, _ in self._parts)


def _ends(rows: Chunk) -> Sequence[int]:
    return rows.stretches(("job_id",) if any(map(rows.has, RARE)) else SUMMED)
