"""A view of chunks for aggregation, in which each run of equal rows collapses into one weighted
row.

Jobs that finish together rarely differ in an aggregated field. The column encodings reveal that, so
a thousand such jobs cost little more than one.
"""

from collections.abc import Callable, Mapping, Sequence
from itertools import chain
from operator import sub
from typing import Any

from cluster.history.chunks.chunk_codec import Chunk
from cluster.machine.effects import UNDONE_ERROR_TYPE

GROUPING_FIELDS = ("status", "queue", "name", "tags")
AGGREGATED_FIELDS = (
    *GROUPING_FIELDS,
    "finished_ms",
    "run_at_ms",
    "started_ms",
    "error_type",
    "attempt",
)
RARE_FIELDS = ("attempts", "paid", "uses", "repeats")  # chunks with these fields are not collapsed

OutcomeKeys = Sequence[tuple[int, int]]


class WeightedRows:
    """Several chunks, read as one table of weighted rows. `weights` is the number of jobs that each
    row stands for, and is negative for an undo. `previous_finish_times` returns the previous finish
    times of revived jobs, by id and log index."""

    def __init__(
        self,
        chunks: Sequence[Chunk],
        previous_finish_times: Callable[
            [OutcomeKeys], Mapping[tuple[int, int], int]
        ] = lambda ends: {},
    ) -> None:
        self.previous_finish_times = previous_finish_times
        self._chunk_runs = [(each, _run_ends(each)) for each in chunks]
        self.weights = [*chain.from_iterable(map(sub, e, (0, *e)) for _, e in self._chunk_runs)]
        self._columns: dict[str, Sequence[Any]] = {}
        if self.has("error_type"):
            outcomes = zip(
                self.weights, self.column("error_type"), self.column("status"), strict=True
            )
            self.weights = [
                # a failed job's error type is user-defined
                -weight if error == UNDONE_ERROR_TYPE and status != "failed" else weight
                for weight, error, status in outcomes
            ]

    def column(self, name: str) -> Sequence[Any]:
        """Returns one field of all rows, and caches it."""
        found = self._columns.get(name)
        if found is None:
            parts = (chunk.value_per_run(ends, name) for chunk, ends in self._chunk_runs)
            found = self._columns[name] = [*chain.from_iterable(parts)]
        return found

    def has(self, name: str) -> bool:
        """Returns whether any row has a non-default value in this field."""
        return any(chunk.has(name) for chunk, _ in self._chunk_runs)


def _run_ends(chunk: Chunk) -> Sequence[int]:
    return chunk.run_ends(("job_id",) if any(map(chunk.has, RARE_FIELDS)) else AGGREGATED_FIELDS)
