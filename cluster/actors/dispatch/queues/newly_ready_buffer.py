"""Buffers newly ready jobs and adds them to their lanes in batches.

A lost worker can make 100,000 jobs ready at once. One batch per pass keeps the event loop
responsive.
"""

from collections import deque
from collections.abc import Sequence
from itertools import accumulate, islice, takewhile
from operator import attrgetter, is_not

from cluster.machine.reducers.jobs.storage.waiting_job_ranges import (
    QueueEntry,
    sub_span,
    surely_none_in,
    to_queue_entry,
)
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.tables.limit_keys import JobKeys
from cluster.machine.tables import JobEntry

MIXED_AT_ONCE = 1_000  # The batch size for jobs with keys or with many different specs.
PLAIN_AT_ONCE = 10_000  # The batch size for all other jobs.
JOBS_PER_ROW_COST = 10  # Without requirements, this many jobs of one entry cost as much as one row.

PLACED_AT_ONCE = 300  # The batch size for jobs with requirements, which may each need a lane.

spec_row_of, _live_of = attrgetter("spec_row"), attrgetter("live")


NewlyReadyEntry = JobEntry | QueueEntry


class NewlyReadyBuffer:
    def __init__(self) -> None:
        self._waiting: deque[NewlyReadyEntry] = deque()

    def __bool__(self) -> bool:
        return bool(self._waiting)

    def clear(self) -> None:
        self._waiting.clear()

    def pass_on(self, entries: Sequence[JobEntry], keys: JobKeys) -> Sequence[NewlyReadyEntry]:
        """Return the entries to add to lanes now, and buffer the rest. Arrival order is
        preserved."""
        is_small_batch = not self._waiting and len(entries) <= PLAIN_AT_ONCE
        if keys.sets_with_requirements and any(_needs_split(entry, keys) for entry in entries):
            is_small_batch = False
        if is_small_batch and len(entries) <= _batch_size(entries, keys):
            return entries
        self._waiting += entries
        return self.next_batch(keys)

    def next_batch(self, keys: JobKeys) -> list[NewlyReadyEntry]:
        """Return the next batch, without jobs that are no longer ready."""
        waiting = self._waiting
        if waiting and _needs_split(waiting[0], keys):
            first, *rest = _split(waiting.popleft())
            waiting.extendleft(rest)
            return [first]
        batch = [
            *takewhile(lambda entry: not _needs_split(entry, keys), islice(waiting, PLAIN_AT_ONCE))
        ]
        count = min(_batch_size(batch, keys), len(batch))
        batch = [waiting.popleft() for _ in range(count)]
        return [entry for entry in batch if entry.state == lifecycle.READY]


def _needs_split(entry: NewlyReadyEntry, keys: JobKeys) -> bool:
    if not keys.sets_with_requirements or entry.live <= PLACED_AT_ONCE:
        return False
    return not keys.jobs.keys().isdisjoint(entry.ids())


def _split(entry: NewlyReadyEntry) -> list[QueueEntry]:
    """Split an entry into the next batch and the remainder."""
    whole, ids = to_queue_entry(entry), [*entry.ids()]
    parts = [ids[:PLACED_AT_ONCE], ids[PLACED_AT_ONCE:]]
    return [sub_span(whole, part[0], part[-1] + 1) for part in parts if part]


def _batch_size(entries: Sequence[NewlyReadyEntry], keys: JobKeys) -> int:
    """Return how many of the entries fit into one batch."""
    if keys.jobs and max(len(entries), sum(map(_live_of, entries))) <= MIXED_AT_ONCE // 2:
        return MIXED_AT_ONCE
    if keys.jobs and not surely_none_in(keys.jobs, entries):
        checks = 1 if keys.sets_with_requirements else JOBS_PER_ROW_COST
        weights = accumulate(1 if e.live == 1 else 1 + e.live // checks for e in entries)
        return max(sum(1 for _ in takewhile(MIXED_AT_ONCE.__ge__, weights)), 1)
    if len(entries) <= MIXED_AT_ONCE:
        return MIXED_AT_ONCE
    spec_rows = [*map(spec_row_of, entries)]
    changes = sum(map(is_not, spec_rows, islice(spec_rows, 1, None)))
    return MIXED_AT_ONCE if changes > MIXED_AT_ONCE else PLAIN_AT_ONCE
