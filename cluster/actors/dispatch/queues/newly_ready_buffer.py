"""Buffers newly ready jobs and adds them to their lanes in batches.

A lost worker can make 100,000 jobs ready at once. One batch per round keeps the event loop
responsive.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from itertools import accumulate, islice, takewhile
from operator import attrgetter, is_not
from typing import TypeGuard

from cluster.machine.durable.table import Functions
from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.keys.limit_key_table import JobKeys, KeyRow
from cluster.machine.jobs.storage.waiting_job_ranges import Span
from cluster.machine.tables import Job, JobEntry

KINDS_AT_ONCE = 1_000  # The batch size for jobs with keys or with many different specs.
PLAIN_AT_ONCE = 10_000  # The batch size for all other jobs.
CHECKS = 10  # Without requirements, this many jobs of one entry cost as much as one row.

PLACED_AT_ONCE = 300  # The batch size for jobs with requirements, which may each need a lane.

kind_of, _id_of = attrgetter("kind"), attrgetter("id")


Arrival = JobEntry | Span


def has_left(entry: Arrival, functions: Functions) -> TypeGuard[Job]:
    """Return whether the entry is a suspended durable function that is now resuming."""
    return isinstance(entry, Job) and functions.is_away(entry.id, entry.attempt)


class Arrivals:
    def __init__(self) -> None:
        self._waiting: deque[Arrival] = deque()

    def __bool__(self) -> bool:
        return bool(self._waiting)

    def clear(self) -> None:
        self._waiting.clear()

    def pass_on(self, entries: Sequence[JobEntry], keys: JobKeys) -> Sequence[Arrival]:
        """Return the entries to add to lanes now, and buffer the rest. Arrival order is
        preserved."""
        is_short = not self._waiting and len(entries) <= PLAIN_AT_ONCE
        if keys.placed and any(_is_long(entry, keys) for entry in entries):
            is_short = False
        if is_short and len(entries) <= _at_once(entries, keys):
            return entries
        self._waiting += entries
        return self.next(keys)

    def next(self, keys: JobKeys) -> list[Arrival]:
        """Return the next batch, without jobs that are no longer ready."""
        waiting = self._waiting
        if waiting and _is_long(waiting[0], keys):
            first, *rest = _cut(waiting.popleft())
            waiting.extendleft(rest)
            return [first]
        some = [*takewhile(lambda entry: not _is_long(entry, keys), islice(waiting, PLAIN_AT_ONCE))]
        count = min(_at_once(some, keys), len(some))
        some = [waiting.popleft() for _ in range(count)]
        return [entry for entry in some if entry.state == lifecycle.READY]


def _is_long(entry: Arrival, keys: JobKeys) -> bool:
    if not keys.placed or entry.live <= PLACED_AT_ONCE:
        return False
    return not keys.jobs.keys().isdisjoint(entry.ids())


def _cut(entry: Arrival) -> list[Span]:
    """Split an entry into the next batch and the remainder."""
    assert not isinstance(entry, Job)
    span, ids = Span.of(entry), [*entry.ids()]
    parts = [ids[:PLACED_AT_ONCE], ids[PLACED_AT_ONCE:]]
    return [span.part(range(part[0], part[-1] + 1), len(part)) for part in parts if part]


def have_none(keyed: Mapping[int, KeyRow], entries: Sequence[Arrival]) -> bool:
    """Return whether all entries are single jobs without keys."""
    return set(map(type, entries)) == {Job} and keyed.keys().isdisjoint(map(_id_of, entries))


def _at_once(entries: Sequence[Arrival], keys: JobKeys) -> int:
    """Return how many of the entries fit into one batch."""
    if keys.jobs and not have_none(keys.jobs, entries):
        checks = 1 if keys.placed else CHECKS
        weights = accumulate(1 if isinstance(e, Job) else 1 + e.live // checks for e in entries)
        return max(sum(1 for _ in takewhile(KINDS_AT_ONCE.__ge__, weights)), 1)
    if len(entries) <= KINDS_AT_ONCE:
        return KINDS_AT_ONCE
    kinds = [*map(kind_of, entries)]
    changes = sum(map(is_not, kinds, islice(kinds, 1, None)))
    return KINDS_AT_ONCE if changes > KINDS_AT_ONCE else PLAIN_AT_ONCE
