"""Records where blocked jobs have been overtaken. `KeptPlaces` draws the consequences.

A job *needs* each of its limits and a slot in its pool. A line gets a `Claim` when a limit blocks
it, and loses the claim with its next start. A claim is listed only at the needs where a start could
matter to it, so a start does not visit all the jobs that it overtakes.
"""

from collections.abc import Iterable, Iterator, Sequence
from heapq import heapify, heappop, heappush, heapreplace
from itertools import count, islice
from math import inf
from typing import NamedTuple

from cluster.actors.dispatch.queues.lanes import Line, Ranked
from cluster.actors.dispatch.queues.limit_waitlists import Party
from cluster.actors.dispatch.queues.share_accounts import Payer
from cluster.machine.reducers.jobs.storage.waiting_job_ranges import HeadKey
from cluster.machine.stored.limits.rows import LimitSubject
from cluster.machine.stored.workers.tables.worker_sets import Workers
lazy from cluster.actors.dispatch.queues.ready_queues import ReadyQueues

IDLE_MAX_MS = 60_000  # A place is kept for as long as its job has waited, up to this.
SWEEP_THRESHOLD_MIN = 1_000
SWEPT_AT_ONCE = 8
RECALL_SEARCH_MAX = 256
TURNS_MAX = 10_000
QUEUES_COMPARED_MAX = 8  # Further queues of one priority take turns.


class Pool(NamedTuple):
    """The workers that could run a job, and whether the job needs their resources."""

    workers: Workers
    has_resources: bool


Need = LimitSubject | Pool
Rank = tuple[float, float, HeadKey]
Heap = list[tuple[Rank, "Claim"]]


class Claim(Ranked):
    """The wait of a line's first job. `since` and the values of `overtaken` are `Claims.tick`s."""

    __slots__ = (
        "began_ms",
        "delayed_ms",
        "has_kept",
        "line",
        "listed",
        "overtaken",
        "party",
        "passes",
        "since",
        "yields_until_ms",
    )

    def __init__(self, line: Line, party: Party, since: int, began_ms: int) -> None:
        self.line = line
        self.party = party
        self.since = since
        self.began_ms = began_ms
        self.overtaken: dict[Need, int] = {}
        self.listed: tuple[Need, ...] = ()
        self.passes = 0  # How many jobs that are no less urgent have overtaken it.
        self.yields_until_ms = 0  # Until then, all such jobs may overtake it.
        self.has_kept = False
        self.delayed_ms = 0  # When a slot was first kept from this job.

    def head(self) -> HeadKey | None:
        """Return the job that waits, or None if the claim has ended."""
        head = self.line.head() if self.line.claim is self else None
        return head if head is not None and head[0] == self.party.priority else None


class Place:
    """The last free place at one need, and the claims to it."""

    __slots__ = (
        "expired",
        "expires_ms",
        "heaps",
        "keeper",
        "kept_ms",
        "last_start",
        "moved",
        "need",
        "payer",
        "recalled_ms",
        "review_ms",
    )

    def __init__(self, need: Need) -> None:
        self.need = need
        self.heaps: dict[float, dict[str, Heap]] = {}  # By priority and queue.
        self.moved: dict[Claim, None] = {}  # The claims that have left for another need.
        self.recalled_ms = 0
        self.keeper: Claim | None = None
        self.kept_ms = 0  # Since when the place has been kept, for any keeper.
        self.expires_ms = 0
        self.review_ms = 0  # Until when the last decision to keep the place holds.
        self.payer: Payer | None = None  # The tenant that keeps this slot from other tenants.
        self.expired = 0  # Being overtaken before this tick gives no right to the place.
        self.last_start: tuple[Party, int, int] | None = None  # With its time and its tick.

    @property
    def is_contested(self) -> bool:
        """Whether several priorities or queues have claims."""
        return sum(map(len, self.heaps.values())) > 1

    def drop(self, priority: float, queue: str) -> None:
        del self.heaps[priority][queue]
        if not self.heaps[priority]:
            del self.heaps[priority]


class Claims:
    def __init__(self, ready: ReadyQueues) -> None:
        self._ready = ready
        self.tick = count(1).__next__  # Orders the events within a millisecond too.
        self.limits: dict[Need, Place] = {}
        self.pools: dict[Pool, Place] = {}
        self.for_pools: dict[Claim, None] = {}  # `KeptPlaces` lists these at their pools.
        self.turns: dict[Party, int] = {}  # The tick at which each last used a kept place.
        self._to_sweep: list[Place] = []
        self.idle_times: list[tuple[Payer, int]] = []
        self.kept_slots: dict[Place, Workers] = {}
        self._adds_until_sweep = SWEEP_THRESHOLD_MIN

    def clear(self) -> None:
        if self.limits or self.pools:
            for line in self._ready.lines():
                line.claim = None
        self._to_sweep.clear()
        self.limits.clear()
        self.pools.clear()
        self.for_pools.clear()

    def of(self, line: Line, party: Party) -> Claim:
        """Return the line's claim, which begins now if the line has none."""
        if line.claim is None or line.claim.party != party:
            line.claim = Claim(line, party, self.tick(), self._ready.context.now_ms)
        return line.claim

    def note_blocked(self, subject: LimitSubject, line: Line, head: HeadKey, party: Party) -> None:
        if self._adds_until_sweep <= 0 or self._to_sweep:
            self._sweep()
        claim = self.of(line, party)
        known = self.limits.get(subject)
        is_new_party = known is not None and party.queue not in known.heaps.get(head[0], ())
        place = self.list_at(subject, claim, head)
        if place.last_start is not None:  # The line is not checked while its workers are busy.
            taker, started_ms, tick = place.last_start
            if taker.priority > party.priority and started_ms > head[1]:
                claim.overtaken[subject] = tick
        is_contested = place.is_contested
        if is_contested or claim.overtaken:
            self.for_pools[claim] = None
        if is_contested and is_new_party:
            for _, other in self.firsts(place, party.priority):
                self.for_pools[other] = None

    def list_at(self, need: Need, claim: Claim, head: HeadKey) -> Place:
        _, priority, queue = claim.party
        if isinstance(need, Pool):
            place = self.pools.get(need) or self.pools.setdefault(need, Place(need))
        else:
            place = self.limits.get(need) or self.limits.setdefault(need, Place(need))
        if need not in claim.listed:
            claim.listed += (need,)
            self._adds_until_sweep -= 1
            heap = place.heaps.setdefault(priority, {}).setdefault(queue, [])
            heappush(heap, (self._ready.rank((head, claim.line)), claim))
        return place

    def firsts(self, place: Place, priority_max: float = inf) -> list[tuple[Rank, Claim]]:
        """Return the first claim of each queue, for the priorities up to `priority_max`."""
        found = []
        for priority, queues in [*place.heaps.items()]:
            if priority > priority_max:
                continue
            for queue, heap in [*islice(queues.items(), QUEUES_COMPARED_MAX)]:
                if first := self.first_in(place, heap):
                    found.append(first)
                    queues[queue] = queues.pop(queue)
                else:
                    place.drop(priority, queue)
        return found

    def first_in(self, place: Place, heap: Heap) -> tuple[Rank, Claim] | None:
        """In a fair queue, each start changes the ranks of many claims. A call corrects only one
        of them, which is enough to bring a starving claim to the front."""
        may_correct = True
        while heap:
            rank, claim = heap[0]
            if (head := claim.head()) is None:
                self.unlist_first(place, heap)
                continue
            true_rank = self._ready.rank((head, claim.line))
            if true_rank == rank or not may_correct:
                return true_rank, claim
            heapreplace(heap, (true_rank, claim))
            may_correct = False
        return None

    def unlist_first(self, place: Place, heap: Heap) -> None:
        _, claim = heappop(heap)
        if claim.line.claim is claim:
            claim.listed = tuple([need for need in claim.listed if need != place.need])
            place.moved[claim] = None

    def recall(self, place: Place) -> None:
        """List one claim here again. The need to which it has moved may have come free without a
        start, which nothing notices."""
        place.recalled_ms = self._ready.context.now_ms
        for claim in [*islice(place.moved, RECALL_SEARCH_MAX)]:
            del place.moved[claim]
            if (head := claim.head()) is not None:
                self.list_at(place.need, claim, head)
                return

    def release(self, place: Place) -> None:
        """Stop keeping the place."""
        if place.payer is not None:
            idle_ms = min(self._ready.context.now_ms, place.review_ms) - place.kept_ms
            self.idle_times.append((place.payer, idle_ms))
        place.payer = None
        place.keeper = None

    def charge_idle_times(self) -> None:
        """Count idle slots as running time. Before the keeper's start, the charge would advance the
        clock of the shares, and the other tenants would lose their claim to that time."""
        while self.idle_times:
            (shares, tenant, weight), idle_ms = self.idle_times.pop()
            shares.charge_idle(tenant, idle_ms, weight)

    def end_turn(self, claim: Claim) -> None:
        """Note that a job starts in the places that were kept for it."""
        if len(self.turns) >= TURNS_MAX:
            self.turns.clear()
        self.turns[claim.party] = self.tick()
        for need in claim.listed:
            place = self.pools.get(need) if isinstance(need, Pool) else self.limits.get(need)
            if place is not None and place.keeper is claim:
                self.release(place)

    def unclaimed_count(self, lane: tuple[str, str], job_ids: Sequence[int]) -> int:
        """Return how many of these jobs come before the first one with a claimed key."""
        rows = self._ready.context.keys_by_job
        headroom = self._ready.headroom
        assert headroom is not None
        for index, job_id in enumerate(job_ids):
            for subject, _ in headroom.with_scoped(
                lane, rows[job_id].asks if job_id in rows else ()
            ):
                place = self.limits.get(subject)
                if place is not None and place.heaps:
                    return index
        return len(job_ids)

    def has_any(self, subjects: Iterable[LimitSubject]) -> bool:
        """Return whether a job claims one of the limits."""
        for subject in subjects:
            place = self.limits.get(subject)
            if place is not None and place.heaps and self.firsts(place):
                return True
        return False

    def kept_among(
        self, subjects: Iterable[LimitSubject], workers: Workers
    ) -> Iterator[tuple[Need, str, int]]:
        """Yield the places that these limits and workers keep, with their jobs' queues and ids."""
        places = [self.limits.get(subject) for subject in subjects]
        places += [place for place, worker in self.kept_slots.items() if worker & workers]
        for place in places:
            if place is None or place.keeper is None:
                continue
            if place.review_ms > self._ready.context.now_ms and (head := place.keeper.head()):
                yield place.need, place.keeper.line.queue, head[2]

    def _sweep(self) -> None:
        """Forget the claims that have ended, and the places without claims, a few places a call."""
        if not self._to_sweep:
            self._adds_until_sweep = SWEEP_THRESHOLD_MIN
            self._to_sweep = [*self.limits.values(), *self.pools.values()]
            self.for_pools = {claim: None for claim in self.for_pools if claim.line.claim is claim}
        for _ in range(min(len(self._to_sweep), SWEPT_AT_ONCE)):
            place = self._to_sweep.pop()
            self._sweep_place(place)
            if not (place.heaps or place.moved):
                self.limits.pop(place.need, None)  # `KeptPlaces` drops the empty pools.

    def _sweep_place(self, place: Place) -> None:
        place.moved = {each: None for each in place.moved if each.head() is not None}
        self._adds_until_sweep += len(place.moved)
        for priority, queues in [*place.heaps.items()]:
            for queue, heap in [*queues.items()]:
                for _, claim in heap:
                    if claim.line.claim is claim and not claim.line:
                        claim.line.claim = None
                heap[:] = [entry for entry in heap if entry[1].line.claim is entry[1]]
                heapify(heap)
                self._adds_until_sweep += len(heap)
                if not heap:
                    place.drop(priority, queue)
