"""A view of chunks for aggregation, in which each run of equal rows collapses into one weighted
row.

Jobs that finish together rarely differ in an aggregated field. The column encodings reveal that, so
a thousand such jobs cost little more than one.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from itertools import chain
from operator import sub
from typing import Any

from cluster.history.chunks.chunk_codec import Chunk
from cluster.machine.effects import UNDONE

GROUPING_FIELDS = ("status", "queue", "name", "tags")
SUMMED = (*GROUPING_FIELDS, "finished_ms", "run_at_ms", "started_ms", "error_type")
RARE = ("attempts", "paid", "uses", "repeats")  # chunks with these fields are not collapsed

Ends = Sequence[tuple[int, int]]


class WeightedRows:
    """Several chunks, read as one table of weighted rows. `times` is the number of jobs that each
    row stands for, and is negative for an undo. `earlier_ends` returns the previous finish times of
    revived jobs, by id and log index."""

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
                # a failed job's error type is user-defined
                -times if error == UNDONE and status != "failed" else times
                for times, error, status in ended
            ]

    def column(self, name: str) -> Sequence[Any]:
        """Returns one field of all rows, and caches it."""
        found = self._columns.get(name)
        if found is None:
            parts = (chunk.of_each(ends, name) for chunk, ends in self._parts)
            found = self._columns[name] = [*chain.from_iterable(parts)]
        return found

    def has(self, name: str) -> bool:
        """Returns whether any row has a non-default value in this field."""
        return any(chunk.has(name) for chunk, _ in self._parts)


def _ends(rows: Chunk) -> Sequence[int]:
    return rows.run_ends(("job_id",) if any(map(rows.has, RARE)) else SUMMED)
