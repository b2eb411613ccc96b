"""Divides waiting jobs among the workers that have credit."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from heapq import heapify, heappop, heappush
from operator import attrgetter

from cluster.actors.dispatch.available_worker_index import Capacity, Pool, Recipient, Share
from cluster.actors.dispatch.queues.lane_heaps import AnyLane
from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.actors.dispatch.spot_worker_rebalancing import PreemptibleRebalancer
from cluster.actors.workers.session import Session
from cluster.machine.jobs.storage.waiting_job_ranges import TOGETHER_MIN
from cluster.machine.tables import Job

TAKEN_AT_ONCE = 10_000  # Jobs per pass.
LIMITED_AT_ONCE = 1_000  # Jobs per pass while limits must be checked for each.


class _WorkerPass:
    """Hands out ready jobs in one pass over the workers with credit. Each worker gets at most one
    batch of jobs (a `Share`).
    """

    def __init__(
        self, capacity: Capacity, ready: ReadyQueues, shares_max: int, *, is_last: bool = False
    ) -> None:
        self._capacity = capacity
        self._ready = ready
        self._is_last = is_last
        if capacity.many is not None:
            kept = capacity.many.candidate_pools(ready, shares_max, is_last=is_last)
        else:
            kept = [(each, each.served(ready)) for each in capacity.pools(is_last=is_last)]
        self._pools = [(pool, served) for pool, served in kept if served.begin_round()]
        self._sharers: dict[AnyLane, int] = {}  # By lane, the workers that still get a share of it.
        self._served: list[tuple[Session, Pool]] = []
        self._taken = 0  # jobs
        self._shares_max = shares_max
        self._taken_max = TAKEN_AT_ONCE if ready.headroom is None else LIMITED_AT_ONCE

    def shares(self, jobs_max: int) -> list[Share]:
        if not self._pools:
            return []
        heads = [  # Most credit first. The pool's index breaks ties.
            (-first.credit, place)
            for place, (pool, _) in enumerate(self._pools)
            if (first := pool.first()) is not None
        ]
        heapify(heads)
        shares: list[Share] = []
        try:
            while heads and len(shares) < self._shares_max and self._taken < self._taken_max:
                _, place = heappop(heads)
                below = -heads[0][0] if heads else 0
                takers = self._takers(place, below, jobs_max, self._shares_max - len(shares))
                if not takers:
                    continue
                pool, served = self._pools[place]
                wanted = sum([taker.share for taker in takers])
                jobs = served.take(wanted)
                if len(jobs) < wanted:  # Some jobs cannot start yet.
                    shares += _distribute(_reduce_evenly(takers, len(jobs)), jobs)
                    continue
                shares += _distribute(takers, jobs)
                if len(served) and (following := pool.first()) is not None:
                    heappush(heads, (-following.credit, place))
        finally:
            for session, pool in self._served:
                session.enter(pool)
        return shares

    def _takers(self, place: int, below: int, jobs_max: int, takers_max: int) -> list[Recipient]:
        """Choose the next workers of a pool that get jobs, and how many each gets. Stop when their
        credit falls under `below`, the highest credit in the other pools.

        If a worker's share spans several lanes, stop after that worker, because each lane's
        remainder is known only after it has taken its jobs.
        """
        pool, served = self._pools[place]
        many = len(served)  # Each of these lanes has at least one job.
        waits: list[tuple[AnyLane, int]] = []
        takers: list[Recipient] = []
        while len(takers) < takers_max and self._taken < self._taken_max:
            session = pool.first()
            if session is None or (takers and session.credit < below):
                break
            share = session.credit
            if share > many:
                if takers and not waits:
                    break
                waits = waits or [(lane, self._ready.waits(lane)) for lane in served.lanes()]
                share = sum(self._share(lane, n) for lane, n in waits if n > 0)
                if not share:
                    break
            session.enter(None)
            self._served.append((session, pool))
            takers.append(Recipient(session, min(session.credit, share, jobs_max)))
            self._taken += takers[-1].share
            many -= takers[-1].share
            if waits:
                lane, left = waits[0][0], waits[0][1] - takers[-1].share
                if len(waits) > 1 or left <= 0:
                    break
                waits = [(lane, left)]
        return takers

    def _share(self, lane: AnyLane, waits: int) -> int:
        """Return how many of a lane's `waits` ready jobs the next worker gets in an even split."""
        free = self._sharers.get(lane)
        free = free or self._capacity.free_among(lane, is_last=self._is_last)
        self._sharers[lane] = free - 1
        return -(-waits // free)


def _distribute(takers: list[Recipient], jobs: Sequence[Job]) -> Iterator[Share]:
    """Split `jobs` among the workers in order, and deduct their credit."""
    at = 0
    if len(jobs) < TOGETHER_MIN * len(takers):
        jobs = [*jobs]
    for session, share in takers:
        own = jobs[at : at + share]
        at += share
        if own:
            session.credit -= len(own)
            yield Share(session, own)


def _reduce_evenly(takers: list[Recipient], count: int) -> list[Recipient]:
    """Reduce the workers' shares to `count` jobs in total, as evenly as possible."""
    found: list[Recipient] = []
    for place, (session, share) in enumerate(sorted(takers, key=attrgetter("share"))):
        found.append(Recipient(session, min(share, -(-count // (len(takers) - place)))))
        count -= found[-1].share
    return found


def divide_jobs(
    capacity: Capacity, ready: ReadyQueues, jobs_max: int, shares_max: int
) -> list[Share]:
    """Divide ready jobs among the workers, most credit first, and return each worker's share. A
    share has at most `jobs_max` jobs. An empty result means that no worker can take any waiting
    job.
    """
    shares = _WorkerPass(capacity, ready, shares_max).shares(jobs_max)
    if not shares and capacity.has_last:
        shares = _WorkerPass(capacity, ready, shares_max, is_last=True).shares(jobs_max)
    if shares and capacity.is_mixed:
        capacity.preemption_costs.reload_if_due()
        dealt = PreemptibleRebalancer(capacity, ready.sticky).rebalance(shares)
        return shares if dealt is None else [Share(*each) for each in dealt.items()]
    return shares
