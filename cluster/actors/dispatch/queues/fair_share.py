"""Weighted fair sharing of workers between tenants and queues.

Tenants get shares by weight, regardless of their priorities or their number of queues. A tenant's
queues divide its share by weight if any queue has one, and otherwise by due time.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from heapq import heapify, heappop, heapreplace
from itertools import groupby
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from cluster.actors.dispatch.queues.limit_headroom import Headroom
from cluster.machine.effects import Finished
from cluster.machine.jobs.storage.waiting_job_ranges import HeadKey, ids_of, joined
from cluster.machine.tables import Job
from cluster.policy.dispatch.fair_sharing import Shares

if TYPE_CHECKING:
    from cluster.actors.dispatch.queues.lane_heaps import LaneHeaps

Group = tuple[str, str]  # tenant, and queue if queues have weights


def correct(shares: Iterable[Shares], finished: Iterable[Finished]) -> None:
    """Correct the fair-share accounts for finished jobs: replace the estimated run times that were
    charged at their start with the actual ones.
    """
    charged = [each for each in shares if each.awaits_ends]
    for ran_ms, some in groupby(finished, key=_ran_ms) if charged else ():
        job_ids = [each.job.id for each in some]
        for each in charged:
            each.ended(job_ids, ran_ms)


def _ran_ms(ended: Finished) -> int:
    """Return the job's run time. The timeout caps it, because it may include a wait for a retry."""
    job = ended.job
    return min(ended.finished_ms - job.started_ms, job.spec_row.spec.timeout_ms)


class FairShare:
    """Decides which tenant and queue is served next. Exists only with tenants or queue weights."""

    def __init__(self, headroom: Headroom) -> None:
        self._headroom = headroom
        self._tenants, self._queues = Shares(), Shares()

    def group_of(self, queue: str) -> Group:
        """Return the queue's fair-share group: its tenant, and the queue itself if queues have
        weights."""
        return self._headroom.tenant_of(queue), queue if self._headroom.has_weights else ""

    def shares(self) -> Iterator[Shares]:
        """Yield the fair-share accounts of tenants and of queues."""
        yield from (self._tenants, self._queues)

    def take(self, served: LaneHeaps, count: int, held_from: int) -> Sequence[Job]:
        """Remove up to `count` jobs like `LaneHeaps.take`, and charge their tenants and queues."""
        headroom, taken = self._headroom, list[Sequence[Job]]()
        first = self._first_jobs(served, held_from)
        while first.tenants and count > 0:
            _, (priority, _, _, group), tenant = first.tenants[0]
            place = served.first(group)
            if place is None:
                self._advance(first, tenant, None)
                continue
            queue, wanted = place[2].queue, count
            tenant_weight, weight = headroom.tenant_weight(tenant), headroom.queue_weight(queue)
            if (other := _second(first.tenants)) is not None:
                wanted = min(wanted, self._tenants.until(tenant, other[0], tenant_weight))
            if (next_queue := _second(first.queues[tenant])) is not None and next_queue[
                0
            ] == priority:
                wanted = min(wanted, self._queues.until(queue, next_queue[1], weight))
            if some := served.take_first(group, wanted):
                ids = ids_of(some)
                self._tenants.charge(tenant, ids, tenant_weight)
                self._queues.charge(queue, ids, weight)
                taken.append(some)
                count -= len(some)
            self._advance(first, tenant, self._of_group(served, group, held_from))
        return joined(*taken)

    def _first_jobs(self, served: LaneHeaps, held_from: int) -> _First:
        first = _First({}, [])
        for group in served.groups():
            tenant, queue = group
            if served.first(group) is not None:
                self._tenants.join(tenant)
                if queue:
                    self._queues.join(queue)
                if (entry := self._of_group(served, group, held_from)) is not None:
                    first.queues.setdefault(tenant, []).append(entry)
        for tenant, queues in first.queues.items():
            heapify(queues)
            first.tenants.append((self._tenants.turn(tenant), queues[0], tenant))
        heapify(first.tenants)
        return first

    def _of_group(self, served: LaneHeaps, group: Group, held_from: int) -> OfQueue | None:
        """Return the group's heap entry, or None if none of its jobs can start now."""
        place = served.first(group)
        if place is None or place[0][0] >= held_from:
            return None
        return place[0][0], self._queues.turn(group[1]) if group[1] else 0, place[0], group

    def _advance(self, first: _First, tenant: str, entry: OfQueue | None) -> None:
        """Reorder the heaps of queues and tenants after jobs were taken from the first fair-share
        group. `entry` is that group's new heap entry, or None if it has no job that can start.
        """
        queues = first.queues[tenant]
        _put_first(queues, entry)
        turn = self._tenants.turn(tenant)
        _put_first(first.tenants, (turn, queues[0], tenant) if queues else None)


OfQueue = tuple[float, int, HeadKey, Group]  # Sorts by priority, then by fair-share turn.
T = TypeVar("T", bound=tuple[Any, ...])


class _First(NamedTuple):
    """The heaps that decide who is served next: one of tenants, and one of queues per tenant."""

    queues: dict[str, list[OfQueue]]
    tenants: list[tuple[int, OfQueue, str]]


def _second(heap: list[T]) -> T | None:
    return min(heap[1:3], default=None)


def _put_first(heap: list[T], entry: T | None) -> None:
    """Replace the top of the heap with `entry`, or just remove it if `entry` is None."""
    if entry is None:
        heappop(heap)
    else:
        heapreplace(heap, entry)
