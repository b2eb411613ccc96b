"""Weighted fair sharing of workers between tenants and queues.

Tenants get shares by weight, regardless of their priorities or their number of queues. A tenant's
queues divide its share by weight if any queue has one. Otherwise they take turns, job by job, on
the workers that ask for it, and are served by due time on the others.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from heapq import heapify, heappop, heapreplace
from itertools import groupby
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from cluster.actors.dispatch.queues.limit_headroom import Headroom
from cluster.machine.effects import Finished
from cluster.machine.jobs.storage.waiting_job_ranges import HeadKey, concat_jobs, ids_of
from cluster.machine.tables import Job
from cluster.policy.dispatch.fair_sharing import FairShares

if TYPE_CHECKING:
    from cluster.actors.dispatch.queues.lane_heaps import LaneHeaps

FairShareGroup = tuple[str, str]  # tenant, and queue if queues have weights


def correct_charges(shares: Iterable[FairShares], finished: Iterable[Finished]) -> None:
    """Correct the fair-share accounts for finished jobs: replace the estimated run times that were
    charged at their start with the actual ones.
    """
    charged = [each for each in shares if each.has_open_charges]
    for ran_ms, same_duration in groupby(finished, key=_ran_ms) if charged else ():
        job_ids = [each.job.id for each in same_duration]
        for each in charged:
            each.ended(job_ids, ran_ms)


def _ran_ms(ended: Finished) -> int:
    """Return the job's run time. The timeout caps it, because it may include a wait for a retry."""
    job = ended.job
    return min(ended.finished_ms - job.started_ms, job.spec_row.spec.timeout_ms)


class FairShare:
    """Decides which tenant and queue is served next."""

    def __init__(self, headroom: Headroom) -> None:
        self._headroom = headroom
        self._tenants, self._queues = FairShares(), FairShares()

    @property
    def has_weights(self) -> bool:
        return self._headroom.has_weights

    def group_of(self, queue: str, *, takes_turns: bool) -> FairShareGroup:
        """Return the queue's fair-share group: its tenant, and the queue itself if queues have
        weights or take turns."""
        return self._headroom.tenant_of(queue), queue if takes_turns or self.has_weights else ""

    def _queue_shares(self, lane_heaps: LaneHeaps) -> FairShares:
        return self._queues if lane_heaps.turns is None else lane_heaps.turns

    def shares(self) -> Iterator[FairShares]:
        """Yield the fair-share accounts of tenants and of queues."""
        yield from (self._tenants, self._queues)

    def take(self, lane_heaps: LaneHeaps, count: int, held_from: int) -> Sequence[Job]:
        """Remove up to `count` jobs like `LaneHeaps.take`, and charge their tenants and queues."""
        headroom, taken = self._headroom, list[Sequence[Job]]()
        heaps, queue_shares = (
            self._build_heaps(lane_heaps, held_from),
            self._queue_shares(lane_heaps),
        )
        while heaps.tenants and count > 0:
            _, (priority, _, _, group), tenant = heaps.tenants[0]
            lane_entry = lane_heaps.first(group)
            if lane_entry is None:
                self._advance(heaps, tenant, None)
                continue
            queue, wanted = lane_entry[2].queue, count
            tenant_weight, weight = headroom.tenant_weight(tenant), headroom.queue_weight(queue)
            if (next_tenant := _second(heaps.tenants)) is not None:
                wanted = min(
                    wanted, self._tenants.burst_size(tenant, next_tenant[0], tenant_weight)
                )
            if (next_queue := _second(heaps.queues[tenant])) is not None and next_queue[
                0
            ] == priority:
                burst = queue_shares.burst_size(queue, next_queue[1], weight)
                if lane_heaps.turns is not None:  # Jobs that start together need not alternate.
                    burst = max(burst, count // len(heaps.queues[tenant]))
                wanted = min(wanted, burst)
            if jobs := lane_heaps.take_first(group, wanted):
                ids = ids_of(jobs)
                if lane_heaps.turns is None or headroom.tenants:
                    self._tenants.charge(tenant, ids, tenant_weight)
                if lane_heaps.turns is None:
                    queue_shares.charge(queue, ids, weight)
                else:
                    queue_shares.advance(queue, len(ids), weight)
                taken.append(jobs)
                count -= len(jobs)
            self._advance(heaps, tenant, self._group_entry(lane_heaps, group, held_from))
        return concat_jobs(*taken)

    def _build_heaps(self, lane_heaps: LaneHeaps, held_from: int) -> _TurnHeaps:
        heaps = _TurnHeaps({}, [])
        for group in lane_heaps.groups():
            tenant, queue = group
            if lane_heaps.first(group) is not None:
                self._tenants.join(tenant)
                if queue:
                    self._queue_shares(lane_heaps).join(queue)
                if (entry := self._group_entry(lane_heaps, group, held_from)) is not None:
                    heaps.queues.setdefault(tenant, []).append(entry)
        for tenant, queues in heaps.queues.items():
            heapify(queues)
            heaps.tenants.append((self._tenants.virtual_time(tenant), queues[0], tenant))
        heapify(heaps.tenants)
        return heaps

    def _group_entry(
        self, lane_heaps: LaneHeaps, group: FairShareGroup, held_from: int
    ) -> GroupEntry | None:
        """Return the group's heap entry, or None if none of its jobs can start now."""
        lane_entry = lane_heaps.first(group)
        if lane_entry is None or lane_entry[0][0] >= held_from:
            return None
        return (
            lane_entry[0][0],
            self._queue_shares(lane_heaps).virtual_time(group[1]) if group[1] else 0,
            lane_entry[0],
            group,
        )

    def _advance(self, heaps: _TurnHeaps, tenant: str, entry: GroupEntry | None) -> None:
        """Reorder the heaps of queues and tenants after jobs were taken from the first fair-share
        group. `entry` is that group's new heap entry, or None if it has no job that can start.
        """
        queues = heaps.queues[tenant]
        _replace_top(queues, entry)
        turn = self._tenants.virtual_time(tenant)
        _replace_top(heaps.tenants, (turn, queues[0], tenant) if queues else None)


GroupEntry = tuple[
    float, int, HeadKey, FairShareGroup
]  # Sorts by priority, then by fair-share turn.
T = TypeVar("T", bound=tuple[Any, ...])


class _TurnHeaps(NamedTuple):
    """The heaps that decide who is served next: one of tenants, and one of queues per tenant."""

    queues: dict[str, list[GroupEntry]]
    tenants: list[tuple[int, GroupEntry, str]]


def _second(heap: list[T]) -> T | None:
    return min(heap[1:3], default=None)


def _replace_top(heap: list[T], entry: T | None) -> None:
    """Replace the top of the heap with `entry`, or just remove it if `entry` is None."""
    if entry is None:
        heappop(heap)
    else:
        heapreplace(heap, entry)
