"""Divides waiting jobs among the workers that have credit."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from heapq import heapify, heappop, heappush
from operator import attrgetter

from cluster.actors.dispatch.available_worker_index import (
    DispatchPool,
    DispatchPools,
    Recipient,
    WorkerShare,
)
from cluster.actors.dispatch.queues.lane_heaps import AnyLane
from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.actors.dispatch.spot_worker_rebalancing import PreemptibleRebalancer
from cluster.actors.workers.session import Session
from cluster.machine.jobs.storage.waiting_job_ranges import BULK_ASSIGN_MIN
from cluster.machine.tables import Job

TAKEN_AT_ONCE = 10_000  # Jobs per pass.
LIMITED_AT_ONCE = 1_000  # Jobs per pass while limits must be checked for each.


class _WorkerPass:
    """Hands out ready jobs in one pass over the workers with credit. Each worker gets at most one
    batch of jobs (a `WorkerShare`).
    """

    def __init__(
        self, capacity: DispatchPools, ready: ReadyQueues, shares_max: int, *, is_last: bool = False
    ) -> None:
        self._capacity = capacity
        self._ready = ready
        self._is_deprioritised = is_last
        if capacity.pool_index is not None:
            candidates = capacity.pool_index.candidate_pools(ready, shares_max, is_last=is_last)
        else:
            candidates = [
                (each, each.served_lanes(ready)) for each in capacity.pools(is_last=is_last)
            ]
        self._pools = [
            (pool, lane_heaps) for pool, lane_heaps in candidates if lane_heaps.begin_round()
        ]
        self._workers_left: dict[
            AnyLane, int
        ] = {}  # By lane, the workers that still get a share of it.
        self._served_workers: list[tuple[Session, DispatchPool]] = []
        self._jobs_taken = 0  # jobs
        self._shares_max = shares_max
        self._taken_max = TAKEN_AT_ONCE if ready.headroom is None else LIMITED_AT_ONCE

    def shares(self, jobs_max: int) -> list[WorkerShare]:
        if not self._pools:
            return []
        heads = [  # Most credit first, and then the longest wait.
            (-first.credit, first.turn, pool_position)
            for pool_position, (pool, _) in enumerate(self._pools)
            if (first := pool.best_worker()) is not None
        ]
        heapify(heads)
        shares: list[WorkerShare] = []
        try:
            while heads and len(shares) < self._shares_max and self._jobs_taken < self._taken_max:
                _, _, pool_position = heappop(heads)
                other_pools_credit = -heads[0][0] if heads else 0
                recipients = self._next_recipients(
                    pool_position, other_pools_credit, jobs_max, self._shares_max - len(shares)
                )
                if not recipients:
                    continue
                pool, lane_heaps = self._pools[pool_position]
                wanted = sum([recipient.share for recipient in recipients])
                jobs = lane_heaps.take(wanted)
                if len(jobs) < wanted:  # Some jobs cannot start yet.
                    shares += _distribute(_reduce_evenly(recipients, len(jobs)), jobs)
                    continue
                shares += _distribute(recipients, jobs)
                if len(lane_heaps) and (next_worker := pool.best_worker()) is not None:
                    heappush(heads, (-next_worker.credit, next_worker.turn, pool_position))
        finally:
            for session, pool in self._served_workers:
                session.set_pool(pool)
        return shares

    def _next_recipients(
        self, pool_position: int, other_pools_credit: int, jobs_max: int, recipients_max: int
    ) -> list[Recipient]:
        """Choose the next workers of a pool that get jobs, and how many each gets. Stop when their
        credit falls under `other_pools_credit`, the highest credit in the other pools.

        If a worker's share spans several lanes, stop after that worker, because each lane's
        remainder is known only after it has taken its jobs.
        """
        pool, lane_heaps = self._pools[pool_position]
        known_jobs = len(lane_heaps)  # Each of these lanes has at least one job.
        ready_counts: list[tuple[AnyLane, int]] = []
        recipients: list[Recipient] = []
        while len(recipients) < recipients_max and self._jobs_taken < self._taken_max:
            session = pool.best_worker()
            if session is None or (recipients and session.credit < other_pools_credit):
                break
            share = session.credit
            if share > known_jobs:
                if recipients and not ready_counts:
                    break
                ready_counts = ready_counts or [
                    (lane, self._ready.startable_count(lane)) for lane in lane_heaps.lanes()
                ]
                share = sum(self._share(lane, n) for lane, n in ready_counts if n > 0)
                if not share:
                    break
            session.set_pool(None)
            self._served_workers.append((session, pool))
            recipients.append(Recipient(session, min(session.credit, share, jobs_max)))
            self._jobs_taken += recipients[-1].share
            known_jobs -= recipients[-1].share
            if ready_counts:
                lane, left = ready_counts[0][0], ready_counts[0][1] - recipients[-1].share
                if len(ready_counts) > 1 or left <= 0:
                    break
                ready_counts = [(lane, left)]
        return recipients

    def _share(self, lane: AnyLane, ready_count: int) -> int:
        """Return how many of a lane's `ready_count` ready jobs the next worker gets in an even
        split."""
        free_workers = self._workers_left.get(lane)
        free_workers = free_workers or self._capacity.count_free(
            lane, is_last=self._is_deprioritised
        )
        self._workers_left[lane] = free_workers - 1
        return -(-ready_count // free_workers)


def _distribute(recipients: list[Recipient], jobs: Sequence[Job]) -> Iterator[WorkerShare]:
    """Split `jobs` among the workers in order, and deduct their credit."""
    offset = 0
    if len(jobs) < BULK_ASSIGN_MIN * len(recipients):
        jobs = [*jobs]
    for session, share in recipients:
        worker_jobs = jobs[offset : offset + share]
        offset += share
        if worker_jobs:
            session.credit -= len(worker_jobs)
            yield WorkerShare(session, worker_jobs)


def _reduce_evenly(recipients: list[Recipient], count: int) -> list[Recipient]:
    """Reduce the workers' shares to `count` jobs in total, as evenly as possible."""
    reduced: list[Recipient] = []
    for position, (session, share) in enumerate(sorted(recipients, key=attrgetter("share"))):
        reduced.append(Recipient(session, min(share, -(-count // (len(recipients) - position)))))
        count -= reduced[-1].share
    return reduced


def divide_jobs(
    capacity: DispatchPools, ready: ReadyQueues, jobs_max: int, shares_max: int
) -> list[WorkerShare]:
    """Divide ready jobs among the workers, most credit first, and return each worker's share. A
    share has at most `jobs_max` jobs. An empty result means that no worker can take any waiting
    job.
    """
    shares = _WorkerPass(capacity, ready, shares_max).shares(jobs_max)
    if not shares and capacity.has_deprioritised:
        shares = _WorkerPass(capacity, ready, shares_max, is_last=True).shares(jobs_max)
    if shares and capacity.is_mixed:
        capacity.preemption_costs.reload_if_due()
        jobs_by_worker = PreemptibleRebalancer(capacity, ready.sticky).rebalance(shares)
        return (
            shares
            if jobs_by_worker is None
            else [WorkerShare(*each) for each in jobs_by_worker.items()]
        )
    return shares
