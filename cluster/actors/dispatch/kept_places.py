"""Keeps what is free for a job that has been overtaken at everything that it still lacks.

A job needs a slot and each of its limits at one instant, but they come free at different instants.
So before a job takes the last place of a limit or a pool, the claims ahead of that job are checked.
A claim either keeps the place, or notes that it was overtaken there. In the second case it moves to
a need that it lacks and where it has not been overtaken, because nothing else can change its right.

A limit keeps its place by blocking the later line. A pool keeps a slot by deducting it from a
worker's credit, which each pass returns before it decides again.

One start of a less urgent job counts as overtaking. So do eight starts of equally urgent jobs, or
one after a minute. Each limit and each pool keeps at most one place, for as long as the job has
already waited, and for at most a minute at a time. The cluster keeps at most 16 slots, and reviews
each kept place every second.

Nothing is kept for a job that is paused, has no worker, needs a token that is over a minute away,
or needs a place whose holders all wait for other jobs. A limit keeps no place from another tenant's
job. A kept slot counts as running time of the waiting job's tenant. An equally urgent job may take
the place if its `queue_timeout` or `total_timeout` ends within a minute.
"""

from collections.abc import Iterable
from itertools import islice
from math import inf
from typing import NamedTuple

from cluster.actors.dispatch.queues.claims import IDLE_MAX_MS, Claim, Need, Place, Pool, Rank
from cluster.actors.dispatch.queues.limit_headroom import Headroom
from cluster.actors.dispatch.queues.limit_waitlists import Party
from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.actors.dispatch.queues.share_accounts import Payer
from cluster.actors.dispatch.start_order import Found
from cluster.actors.dispatch.unmet_needs import UnmetNeeds
from cluster.actors.dispatch.worker_resources import WorkerResources
from cluster.actors.workers.connection_types import WorkerSink
from cluster.actors.workers.registry import WorkerRegistry
from cluster.actors.workers.session import Session
from cluster.machine.base.schedule_timing_types import COUNT_MAX
from cluster.machine.effects import Finished
from cluster.machine.reducers.limits.assignment_checks import LimitCheck
from cluster.machine.stored.limits.rows import LimitSubject
from cluster.machine.stored.workers.tables.worker_sets import Workers
from cluster.policy.dispatch.fair_sharing import FairShares
from cluster.raft_state import RaftState

REVIEW_MS = 1_000  # How soon a place is released if its job is cancelled or paused, for example.
EQUAL_PASSES = 8  # How often a job is overtaken before it keeps a place from its equals.
KEPT_SLOTS_MAX = 16  # Each one costs every pass a decision.
OVERTAKEN_AT_ONCE = 8  # Claims of one queue that one start moves.
RUN_TIMES_MAX = 1_000


class Verdict:
    """What the claims mean for a job that is about to start. If a `keeper` is set, the job must
    leave the `place` to it. Otherwise `count` jobs of its line may start."""

    __slots__ = (
        "count",
        "found",
        "idle_max_ms",
        "is_complete",
        "is_start_foreseeable",
        "keeper",
        "overtaken",
        "party",
        "payers",
        "place",
        "session",
        "taken",
        "tolerant",
    )

    def __init__(self, found: Found, party: Party, session: Session) -> None:
        self.found = found
        self.party = party
        self.session = session
        self.count = COUNT_MAX
        self.keeper: Claim | None = None
        self.place: Place | None = None
        self.is_complete = False  # Whether the keeper lacks nothing.
        self.is_start_foreseeable = False  # Whether it lacks at most the tokens of rates.
        self.idle_max_ms = IDLE_MAX_MS
        self.payers: dict[Payer, None] = {}
        self.taken: list[Place] = []
        self.tolerant: list[tuple[Place, Claim]] = []  # See `_lets_pass`.
        self.overtaken: list[tuple[Place, Claim, Need]] = []  # With the need to move to.


class KeptSlot(NamedTuple):
    session: Session
    sink: WorkerSink | None  # Credit belongs to a connection.
    claim: Claim


class KeptPlaces:
    def __init__(
        self,
        raft: RaftState,
        registry: WorkerRegistry,
        ready: ReadyQueues,
        headroom: Headroom,
        resources: WorkerResources,
    ) -> None:
        self._raft = raft
        self._pools = registry.capacity
        self._ready = ready
        self._claims = ready.claims
        self._headroom = headroom
        self._resources = resources
        self._needs = UnmetNeeds(raft, registry, ready, headroom, resources)
        self.slots: list[KeptSlot] = []
        self.review_ms = 0  # When the kept slots need another pass, or 0.
        # By lane and priority, a recent run time. See `_awaits_token`.
        self._run_times_ms: dict[tuple[tuple[str, str], float], int] = {}

    # -- deciding --------------------------------------------------------------------------------

    def judge(self, found: Found, session: Session) -> Verdict | None:
        """Check a start against the claims. Then call `note_start`, `keep` or `withdraw`.
        Return None if no claim concerns the job."""
        head, line = found
        claims = self._claims
        if claims.idle_times:
            claims.charge_idle_times()
        if claims.for_pools:
            self._list_at_pools()
        is_pool_claimed = claims.pools and session.bit & self.claimed_workers()
        if not (line.keyed or is_pool_claimed or self._headroom.restricts(line.key)):
            return None
        tenant = self._headroom.tenant_of(line.key[0])
        verdict = Verdict(found, Party(tenant, head[0], line.key[0]), session)
        for check in self._headroom.checks(line.key, head):
            if (place := claims.limits.get(check.subject)) is not None:
                self._judge_limit(verdict, place, check)
                if verdict.keeper is not None:
                    return verdict
        for pool, place in [*claims.pools.items()]:
            if not place.heaps:
                claims.release(place)
                del claims.pools[pool]
            elif pool.workers & session.bit and place not in claims.kept_slots:
                self._judge_slot(verdict, place, session)
                if verdict.keeper is not None:
                    break
        return verdict

    def claimed_workers(self) -> Workers:
        workers = 0
        for pool in self._claims.pools:
            workers |= pool.workers
        return workers

    def _list_at_pools(self) -> None:
        claims = self._claims
        while claims.for_pools:
            claim, _ = claims.for_pools.popitem()
            if (head := claim.head()) is not None:
                claims.list_at(self._needs.pool_of(claim.line), claim, head)

    def _judge_limit(self, verdict: Verdict, place: Place, check: LimitCheck) -> None:
        if not (check.limit.rate.count and check.cost):
            room = self._headroom.room_under(check)[0]
            if room > 1:
                verdict.count = min(verdict.count, room - 1)
                return
        verdict.taken.append(place)
        if place.moved and self._ready.context.now_ms >= place.recalled_ms + REVIEW_MS:
            self._claims.recall(place)
        for claim in self._claims_ahead(verdict, place):
            verdict.count = 1
            if self._ready.blocked.kept_from(claim.line) == place.need:
                continue
            is_saving = False
            if check.limit.rate.count:
                if self._needs.has_room(claim, check.subject, after=check):
                    continue
                is_saving = not self._needs.has_room(claim, check.subject)
            if not is_saving and self._lets_pass(verdict, place, claim):
                continue
            is_same_tenant = claim.party.tenant == verdict.party.tenant
            if self._weigh(verdict, place, claim, may_keep=is_same_tenant):
                is_token = check.limit.concurrency != check.running + 1
                if check.limit.rate.count and is_token and not verdict.is_start_foreseeable:
                    verdict.idle_max_ms = REVIEW_MS  # A kept token closes the whole rate.
                return

    def _judge_slot(self, verdict: Verdict, place: Place, session: Session) -> None:
        can_keep = not session.polls and len(self.slots) < KEPT_SLOTS_MAX
        for claim in self._claims_ahead(verdict, place):
            if self._needs.free_workers(claim) != session.bit:
                continue
            if any(slot.claim is claim for slot in self.slots):
                continue
            verdict.taken.append(place)
            if self._lets_pass(verdict, place, claim):
                continue
            may_keep = can_keep and self._is_within_share(claim, verdict, session)
            if self._weigh(verdict, place, claim, may_keep=may_keep):
                is_equal = claim.party.priority >= verdict.party.priority
                is_open_ended = is_equal and not verdict.is_start_foreseeable
                if is_open_ended and self._needs.has_one_slot(claim):
                    verdict.idle_max_ms = REVIEW_MS  # The kept slot stops the whole pool.
                return

    def _is_within_share(self, claim: Claim, verdict: Verdict, session: Session) -> bool:
        """Return whether it is the turn of the claim's tenant on this worker. If it is not, the
        other tenant competes with the claim, and so has to pay for its start."""
        if claim.party.tenant == verdict.party.tenant:
            return True
        shares = self._tenant_shares(session)
        own_ms = shares.virtual_time((claim.party.tenant, 0))
        if own_ms <= shares.virtual_time((verdict.party.tenant, 0)):
            return True
        tenant = verdict.party.tenant
        verdict.payers[shares, (tenant, 0), self._headroom.tenant_weight(tenant)] = None
        return False

    def _tenant_shares(self, session: Session) -> FairShares:
        assert session.pool is not None
        return self._ready.accounts.of_fleet(session.pool.groups[0].fleet)

    def _claims_ahead(self, verdict: Verdict, place: Place) -> Iterable[Claim]:
        """Yield the first claim of each queue if it is ahead of the job. If the caller unlists that
        claim, yield the next one too."""
        priority_max = inf if self._headroom.tenants else verdict.party.priority
        firsts = self._claims.firsts(place, priority_max)
        if len(firsts) > 1:
            firsts.sort(key=lambda first: (first[0][0], self._turn_of(first[1])))
        for rank, claim in firsts:
            heap = place.heaps[claim.party.priority][claim.party.queue]
            first: tuple[Rank, Claim] | None = rank, claim
            for _ in range(OVERTAKEN_AT_ONCE):
                if first is None or not self._is_ahead(*first, verdict):
                    break
                yield first[1]
                if place.need in first[1].listed:
                    break
                first = self._claims.first_in(place, heap)

    def _is_ahead(self, rank: Rank, claim: Claim, verdict: Verdict) -> bool:
        line = verdict.found[1]
        if claim.line is line:
            return False
        if claim.party == verdict.party:
            return rank < self._ready.rank(verdict.found)
        if claim.party.tenant != verdict.party.tenant:
            return True  # Any other tenant overtakes. The callers decide what may be kept.
        if claim.party.priority != verdict.party.priority:
            return claim.party.priority < verdict.party.priority
        return line.claim is None or self._turn_of(claim) < self._turn_of(line.claim)

    def _turn_of(self, claim: Claim) -> int:
        """Among queues the longer wait goes first, but a kept place uses up a queue's turn."""
        return max(claim.since, self._claims.turns.get(claim.party, 0))

    def _lets_pass(self, verdict: Verdict, place: Place, claim: Claim) -> bool:
        """Keeping a place costs work, so a few jobs that are no less urgent may pass first. All
        may pass while some of them have time limits that a kept place could exceed."""
        if claim.party.priority < verdict.party.priority:
            return False
        now_ms = self._ready.context.now_ms
        if self._expires_soon(verdict):
            claim.yields_until_ms = now_ms + IDLE_MAX_MS
        if self._has_let_enough_pass(claim) and now_ms >= claim.yields_until_ms:
            return False
        verdict.tolerant.append((place, claim))
        return True

    def _expires_soon(self, verdict: Verdict) -> bool:
        head, _ = verdict.found
        job = self._raft.state.tables.jobs.find(head[2])
        if job is None or job.extra is None:
            return False
        now_ms = self._ready.context.now_ms
        limits_ms = job.extra.expires_at_ms, job.extra.deadline_ms
        return any(now_ms <= limit_ms <= now_ms + IDLE_MAX_MS for limit_ms in limits_ms)

    def _has_let_enough_pass(self, claim: Claim) -> bool:
        is_old = self._ready.context.now_ms >= claim.began_ms + IDLE_MAX_MS
        return claim.passes >= (1 if is_old else EQUAL_PASSES)

    def _is_owed_turn(self, verdict: Verdict, place: Place, claim: Claim) -> bool:
        """Return whether a claim that lacks nothing goes first. A worker's own order stands, except
        for its turns, which move on while a limit is full."""
        if claim.has_kept:
            return True
        if isinstance(place.need, Pool) or claim.party == verdict.party:
            return False
        session = verdict.session
        assert session.pool is not None
        if claim.party.tenant != verdict.party.tenant:
            return False
        if claim.party.priority < verdict.party.priority:
            return True
        takes_turns = session.pool.groups[0].takes_turns and not self._ready.has_weights
        return takes_turns or not self._needs.free_workers(claim) & session.bit

    def _weigh(
        self, verdict: Verdict, place: Place, claim: Claim, *, may_keep: bool = True
    ) -> bool:
        """Decide whether a claim that is ahead keeps the place, or is overtaken."""
        has_slot = any(slot.claim is claim for slot in self.slots)
        lacks = self._needs.of(claim, has_slot=has_slot)
        heap = place.heaps[claim.party.priority][claim.party.queue]
        if lacks is None:
            self._claims.unlist_first(place, heap)
            return False
        if not lacks and not self._is_owed_turn(verdict, place, claim):
            return False
        now_ms = self._ready.context.now_ms
        if place.keeper is not None and now_ms >= place.expires_ms:
            self._claims.release(place)
            place.expired = self._claims.tick()
        for need, opens_ms in lacks.items():
            if need == place.need and may_keep:
                continue  # A rate saves up for the claim's cost.
            is_overtaken = claim.overtaken.get(need, 0) > place.expired
            is_due = is_overtaken and opens_ms <= now_ms + IDLE_MAX_MS
            if may_keep and is_due and not self._needs.is_held_by_waiting_jobs(claim, need):
                continue
            if may_keep and opens_ms and self._awaits_token(verdict, place, claim, need, opens_ms):
                continue
            verdict.overtaken.append((place, claim, need))
            if not (opens_ms or is_overtaken):  # Otherwise time alone can change the answer.
                self._claims.unlist_first(place, heap)
            return False
        verdict.keeper = claim
        verdict.place = place
        verdict.is_complete = not lacks
        verdict.is_start_foreseeable = all(lacks.values())
        return True

    def _awaits_token(
        self, verdict: Verdict, place: Place, claim: Claim, rate: Need, opens_ms: int
    ) -> bool:
        """Return whether the claim would foreseeably be overtaken at a rate: a less urgent job
        waits there, and the job that wants the slot would still run when the token comes."""
        priority = claim.party.priority
        rivals = self._claims.limits.get(rate)
        if type(place.need) is not Pool or priority >= verdict.party.priority:
            return False
        if rivals is None or all(rank[0] <= priority for rank, _ in self._claims.firsts(rivals)):
            return False
        line = verdict.found[1]
        run_ms = self._run_times_ms.get((line.key, verdict.party.priority), 0)
        delayed_ms = line.claim.delayed_ms if line.claim is not None else 0
        if not run_ms and (claim.has_kept or not delayed_ms):
            run_ms = IDLE_MAX_MS  # A job of unknown length waits for one token.
        return opens_ms <= (delayed_ms or self._ready.context.now_ms) + min(run_ms, IDLE_MAX_MS)

    def note_finished(self, finished: Iterable[Finished]) -> None:
        """Sample the run time of one of these jobs."""
        if len(self._run_times_ms) >= RUN_TIMES_MAX:
            self._run_times_ms.clear()
        for each in islice(finished, 1):
            level = each.job.spec_row.lane, each.job.spec_row.spec.priority
            if each.job.started_ms:
                self._run_times_ms[level] = max(each.finished_ms - each.job.started_ms, 1)

    # -- acting ----------------------------------------------------------------------------------

    def note_start(self, verdict: Verdict) -> None:
        """Record a start that the verdict allows, before the job leaves its line."""
        claims = self._claims
        tick = claims.tick()
        for place in verdict.taken:
            if place.keeper is not None:
                claims.release(place)
            place.last_start = verdict.party, self._ready.context.now_ms, tick
        for place, claim in verdict.tolerant:
            claim.passes += 1
            claim.overtaken[place.need] = tick if self._has_let_enough_pass(claim) else 0
        for place, claim, need in verdict.overtaken:
            claim.overtaken[place.need] = tick
            if need not in claim.listed:
                self._list_at(need, claim)
        own = verdict.found[1].claim
        if own is not None and own.has_kept:
            claims.end_turn(own)

    def withdraw(self, verdict: Verdict) -> None:
        """Undo `judge` for a job that does not start."""
        for place, claim, _ in verdict.overtaken:
            self._list_at(place.need, claim)

    def _list_at(self, need: Need, claim: Claim) -> None:
        if (head := claim.head()) is not None:
            self._claims.list_at(need, claim, head)

    def keep(self, verdict: Verdict, session: Session, *, has_rival_tenant: bool) -> None:
        """Keep the verdict's place from its job."""
        claim = verdict.keeper
        place = verdict.place
        assert claim is not None and place is not None
        now_ms = self._ready.context.now_ms
        if place.keeper is None:
            place.kept_ms = now_ms
            waited_ms = max(self._needs.waited_ms(claim), REVIEW_MS)
            place.expires_ms = now_ms + min(waited_ms, IDLE_MAX_MS)
        place.expires_ms = min(place.expires_ms, now_ms + verdict.idle_max_ms)
        place.keeper = claim
        claim.has_kept = True
        for need in self._needs.all_of(claim):
            self._list_at(need, claim)
        until_ms = min(now_ms + REVIEW_MS, place.expires_ms)
        place.review_ms = until_ms
        if isinstance(place.need, LimitSubject):
            self._ready.blocked.exempt(claim.line, place.need)
            has_other_tenants = place.need.kind == "task" and self._headroom.tenants
            is_from_all = min(place.heaps) == claim.party.priority and not has_other_tenants
            self._ready.blocked.keep_place_from(
                verdict.found, place.need, until_ms, is_from_all=is_from_all
            )
            return
        if has_rival_tenant:
            tenant = claim.party.tenant
            place.payer = (
                self._tenant_shares(session),
                (tenant, 0),
                self._headroom.tenant_weight(tenant),
            )
        delayed = self._claims.of(verdict.found[1], verdict.party)
        delayed.delayed_ms = delayed.delayed_ms or now_ms
        self._claims.kept_slots[place] = session.bit
        self.slots.append(KeptSlot(session, session.sink, claim))
        self._resources.keep(session, claim.line.wants, 1)
        session.credit -= 1
        self.review_ms = min(until_ms, self.review_ms or until_ms)

    def release_slots(self) -> None:
        self._claims.kept_slots.clear()
        self.review_ms = 0
        while self.slots:
            session, sink, claim = self.slots.pop()
            self._resources.keep(session, claim.line.wants, -1)
            if session.sink is sink:
                session.refund(1)
                self._pools.newly_free[session] = None
