"""Lazily merges the chunks of one band (4096 job ids) into a listing, highest id first.

A band can have thousands of overlapping chunks. A job that finished twice has a row in two of them,
and only the later row counts. A chunk is read when the merge reaches its highest id. A chunk that
cannot match the query is read only if it might supersede a matching row.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from cluster.history.chunks.chunk import Chunk
from cluster.history.record import Query


class Outline(NamedTuple):
    """A chunk's metadata, available without decoding it. `fits` means that it may match the
    query."""

    chunk_id: int
    first_id: int
    last_id: int
    last_index: int
    fits: bool


def newest(
    outlines: Sequence[Outline], read: Callable[[int], Chunk], query: Query, before_id: int
) -> Iterator[tuple[Chunk, int]]:
    """Yields (chunk, position) for matching rows with ids below `before_id`, highest id first.
    `outlines` must list all chunks of the band by descending last id."""
    reaching: list[Outline] = []  # chunks that may hold the current job
    # heap of each candidate chunk's next row
    heads: list[tuple[int, int, int, Chunk, Iterator[int]]] = []
    # Pin decoded chunks while their id range covers the current job. Each is checked for every job,
    # and together they may exceed the cache.
    held: dict[int, Chunk] = {}

    def once(chunk_id: int) -> Chunk:
        if chunk_id not in held:
            held[chunk_id] = read(chunk_id)
        return held[chunk_id]

    place = 0
    while True:
        while place < len(outlines) and not (heads and outlines[place].last_id < -heads[0][0]):
            outline = outlines[place]
            place += 1
            reaching.append(outline)
            if outline.fits:
                rows = once(outline.chunk_id)
                _push(heads, place, rows, iter(reversed(rows.matching(query, before_id))))
        if not heads:
            return
        job_id, index, number, rows, left = heapq.heappop(heads)
        position = rows.find(-job_id)
        _push(heads, number, rows, left)
        if passed := [each for each in reaching if each.first_id > -job_id]:
            reaching = [each for each in reaching if each.first_id <= -job_id]
            for each in passed:
                held.pop(each.chunk_id, None)
        if position is not None and not _is_replaced(-job_id, -index, reaching, once):
            yield rows, position


def _push(
    heads: list[tuple[int, int, int, Chunk, Iterator[int]]],
    number: int,
    rows: Chunk,
    positions: Iterator[int],
) -> None:
    position = next(positions, None)
    if position is not None:
        row = (-rows.ids[position], -rows.indexes[position], number, rows, positions)
        heapq.heappush(heads, row)


def _is_replaced(
    job_id: int, index: int, reaching: Sequence[Outline], read: Callable[[int], Chunk]
) -> bool:
    """Whether the job finished again after log entry `index`."""
    for outline in reaching:
        if outline.last_index > index:
            rows = read(outline.chunk_id)
            position = rows.find(job_id)
            if position is not None and rows.indexes[position] > index:
                return True
    return False
