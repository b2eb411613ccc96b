"""The rows of one band in the order of a listing, read no further than somebody looks.

A band has one chunk or thousands, which may overlap, and a job that finished twice has a row in two
of them: only the later one counts. So the chunks are swept from the highest id down: each is read
when the listing comes to its last id, and a chunk that cannot match only where it might hold the
later row of a job that does.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from cluster.history.chunks.chunk import Chunk
from cluster.history.record import Query


class Outline(NamedTuple):
    """What is known of a chunk without reading it. `fits`: rows of it may match the question."""

    chunk_id: int
    first_id: int
    last_id: int
    last_index: int
    fits: bool


def newest(
    outlines: Sequence[Outline], read: Callable[[int], Chunk], query: Query, before_id: int
) -> Iterator[tuple[Chunk, int]]:
    """Where the matching rows with smaller ids are, highest id first.

    `outlines` are all chunks of the band, highest last id first."""
    reaching: list[Outline] = []  # those that may hold the job at hand
    heads: list[tuple[int, int, int, Chunk, Iterator[int]]] = []  # the next row of each that fits
    # Those that were read stay for as long as they reach: together they may be larger than any
    # cache, and each is asked about every job.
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
    """Whether the job finished again later than by the log entry `index`."""
    for outline in reaching:
        if outline.last_index > index:
            rows = read(outline.chunk_id)
            position = rows.find(job_id)
            if position is not None and rows.indexes[position] > index:
                return True
    return False
