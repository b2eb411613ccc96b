"""Lists the dead letters that match a filter, newest first.

There may be a million, of which a tenant owns a hundred. A filter on queues uses the index by
queue, unless it covers a large part of the table. The filter is evaluated once per spec.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import TYPE_CHECKING

from msgspec import Struct

from cluster.machine.shared_value_types import JobSpec

if TYPE_CHECKING:
    from cluster.machine.jobs.storage.rows import SpecRow
    from cluster.machine.state import State
    from cluster.machine.views import JobFilter

PORTION = 500
INDEX_SELECTIVITY_MIN = 8  # use the queue index if it selects at most one in 8 dead letters
KINDS_KEPT = 1_000


class Failure(Struct, frozen=True, gc=False):
    """The few fields of a dead letter that are needed to group failures."""

    id: int
    spec: JobSpec
    error_type: str
    error_message: str
    finished_ms: int


def failures(state: State, wanted: JobFilter, before_id: int = 0) -> Iterator[list[Failure]]:
    """Yield the matching dead letters with ids below `before_id` (0: no bound), newest first, in
    chunks that may be empty. The caller may yield to the event loop between chunks."""
    # keeps the spec row alive, so its id() is not reused
    matches: dict[int, tuple[SpecRow, bool]] = {}
    for ids in _portions(state, wanted, before_id):
        dead, found = state.tables.dead, list[Failure]()
        for letter in filter(None, map(dead.get, ids)):
            kind = letter.job.kind
            known = matches.get(id(kind))
            if known is None:
                if len(matches) >= KINDS_KEPT:
                    matches.clear()
                known = matches[id(kind)] = kind, wanted.wants(kind.spec)
            if known[1]:
                found.append(
                    Failure(
                        letter.job.id, kind.spec, letter.error_type, letter.error_message,
                        letter.finished_ms,
                    )
                )  # fmt: skip
        yield found


def _portions(state: State, wanted: JobFilter, before_id: int) -> Iterator[list[int]]:
    """Yield chunks of candidate ids in descending order. They include every match."""
    dead = state.tables.dead
    if wanted.notes is not None:
        yield from state.tables.job_notes.fitting(wanted.notes, before_id or state.next_job_id)
        return
    if wanted.queue or wanted.queues is not None:
        queues = [ids for name, ids in dead.by_queue.items() if wanted.is_of(name)]
        if sum(map(len, queues)) * INDEX_SELECTIVITY_MIN <= len(dead):
            ids = sorted([i for each in queues for i in each if i < before_id or not before_id])
            for end in range(len(ids), 0, -PORTION):
                yield ids[max(end - PORTION, 0) : end][::-1]
            return
    while ids := _next(state, before_id):
        yield ids
        before_id = ids[-1]


def _next(state: State, before_id: int) -> list[int]:
    """Return the next chunk of ids from the current table, which may have changed or been
    replaced."""
    newest = state.tables.dead.irange(
        maximum=before_id or None, inclusive=(True, False), reverse=True
    )
    return list(islice(newest, PORTION))
