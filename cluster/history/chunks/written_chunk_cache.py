"""Caches recently written chunks, so that totals and signatures need not read them from the file.

Only the needed columns of homogeneous chunks are kept, which takes little memory.
"""

from __future__ import annotations

from collections.abc import Mapping

from cluster.history.chunks.chunk_codec import FIELDS, Chunk
from cluster.history.chunks.column_encodings import Column
from cluster.history.chunks.weighted_rows_for_aggregation import RARE, SUMMED

CHUNKS_MAX = 2_048
STRETCHES_MAX = 64

_RARE = [FIELDS.index(name) for name in RARE]


def of_sums(packed: list[Column | None], count: int) -> Chunk | None:
    """Returns a chunk with only the columns that totals need; None if its rows vary too much or use
    rare fields."""
    packed = [*packed, *[None] * (len(FIELDS) - len(packed))]
    if any(packed[place] is not None for place in _RARE):
        return None
    needed = [each if name in SUMMED else None for name, each in zip(FIELDS, packed, strict=True)]
    found = Chunk(count, needed)
    return found if len(found.stretches(SUMMED)) <= STRETCHES_MAX else None


class RecentChunks:
    """Recently written chunks by id. The writer thread adds them; the maintenance thread takes
    them."""

    def __init__(self) -> None:
        self._chunks: dict[int, Chunk] = {}

    def __len__(self) -> int:
        return len(self._chunks)

    def add(self, written: Mapping[int, Chunk]) -> None:
        """Adds chunks after their transaction has committed, evicting the oldest beyond the
        limit."""
        self._chunks |= written
        for oldest in [*self._chunks][:-CHUNKS_MAX]:
            self._chunks.pop(oldest, None)

    def take(self, chunk_id: int) -> Chunk | None:
        return self._chunks.pop(chunk_id, None)

    def clear(self) -> None:
        """Empties the cache, for use when the file has been replaced."""
        self._chunks.clear()
