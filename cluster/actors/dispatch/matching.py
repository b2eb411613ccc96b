"""Pairs ready jobs with free workers.

The order chooses a job, and the job chooses the best worker that it fits. If another job is next
for that worker, that job chooses first. So every worker gets the first job that it fits. If it is
another job's turn at one of the chosen job's limits, the worker of that job is served first.

Invariant: if a free worker fits a job that may start, the worker is `newly_free`, the job's order
is awake, or the `OrderIndex` is behind. A resting worker is the exception: each review of its rest
makes it `newly_free`.
"""

from collections.abc import Iterator, Sequence
from heapq import heappop, heapreplace
from itertools import islice

from cluster.actors.dispatch.available_worker_index import ANY_QUEUE, WorkerShare
from cluster.actors.dispatch.job_runs import RunTaker, Turn
from cluster.actors.dispatch.kept_places import KeptPlaces, Verdict
from cluster.actors.dispatch.order_index import Order, OrderIndex, common_wants
from cluster.actors.dispatch.past_failures import failed_tries_of, failed_workers
from cluster.actors.dispatch.queues.claims import Claim
from cluster.actors.dispatch.queues.lanes import Line
from cluster.actors.dispatch.queues.limit_headroom import Headroom
from cluster.actors.dispatch.queues.limit_waitlists import LimitOrder
from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.actors.dispatch.retry_routing import RetryRouter
from cluster.actors.dispatch.shared_limits import SharedLimits
from cluster.actors.dispatch.start_order import ByTurn, Found, Search, Tenants, Viewpoint
from cluster.actors.dispatch.sticky_routing import StickyRouter
from cluster.actors.dispatch.worker_resources import WorkerResources
from cluster.actors.workers.registry import WorkerRegistry
from cluster.actors.workers.session import Session
from cluster.machine.base.schedule_timing_types import COUNT_MAX
from cluster.machine.reducers.jobs.storage.waiting_job_ranges import (
    BULK_ASSIGN_MIN,
    HeadKey,
    concat_jobs,
    has_started_before,
    ids_of,
)
from cluster.machine.stored.jobs.requirements import Wants
from cluster.machine.stored.workers.tables.worker_sets import Workers
from cluster.machine.tables import Job
from cluster.raft_state import RaftState

# The work of one pass, in units of about 10 microseconds, such as ordering a line or taking a run.
# Unlike a time limit, a count gives the same passes in every run of a simulation.
PASS_BUDGET = 600
CHOICE_COST = 3  # Of choosing a worker.
KEYED_RUN_COST = 4
STICKY_COST = 5  # Of looking for a worker's own job.
PEERS_MAX = 32  # Workers that get their jobs from one choice.
KEYS_SAMPLED = 32
JOBS_PER_UNIT = 4  # Of jobs that are taken or set aside.
# If more lines have changed than this many passes can order, the ordered ones start meanwhile.
CATCH_UP_PASSES_MAX = 50
CHOICES_MAX = 32  # Of jobs that choose a worker, before one of them gets it.
LOOKAHEAD_MAX = 8  # Lines of an order among which a job for backfilling is sought.
RESTING_LOOKAHEAD_MAX = 64  # Lines of an order among which a job for a resting worker is sought.
STARVING_MAX = 4  # Lines of an order among which a starving job is sought.


class Matcher:
    def __init__(
        self, raft: RaftState, registry: WorkerRegistry, ready: ReadyQueues, headroom: Headroom
    ) -> None:
        self._raft = raft
        self._registry = registry
        self._pools = registry.capacity
        self._ready = ready
        self._headroom = headroom
        self._index = OrderIndex(ready, self._pools, headroom)
        self._limits = SharedLimits(ready, self._pools, headroom, self._index)
        self._runs = RunTaker(ready, headroom)
        self._sticky = StickyRouter(self._pools, ready)
        self.retries = RetryRouter(raft, registry, ready)
        self.resources = WorkerResources(raft, registry, ready)
        self.kept = KeptPlaces(raft, registry, ready, headroom, self.resources)
        self._claims = ready.claims
        self._passes_behind = 0
        # The following describe the current pass.
        self._budget = 0
        self._jobs_max = 0
        self._tried: set[Claim] = set()  # The keepers that were tried since the last start.
        self._starting: list[Claim] = []  # The nested calls of `_start_keeper`.
        self._served: Workers = 0  # The workers that have had their even share.
        self._runs_by_worker: dict[Session, list[Sequence[Job]]] = {}
        self._job_counts: dict[Session, int] = {}

    def stop(self) -> None:
        """Stop following the lines and workers. The next pass starts from scratch."""
        self.retries.return_all()
        self._index.clear()
        self._starting.clear()
        self.kept.release_slots()
        self.resources.stop()
        self._raft.state.tables.run_times_ms = None

    @property
    def has_more_work(self) -> bool:
        """Whether another pass may find a job for a worker."""
        return bool(self._index.awake or self._pools.newly_free or self._index.is_behind)

    def run_pass(self, jobs_max: int) -> list[WorkerShare]:
        """Take jobs for the free workers, for a few milliseconds. A worker gets at most `jobs_max`
        jobs."""
        index, newly_free = self._index, self._pools.newly_free
        self._settle_attempts()
        index.follow_groups()
        self.resources.begin_pass()
        self._budget = PASS_BUDGET
        while newly_free and self._budget > 0:
            self._notice(newly_free.popitem()[0])
        if newly_free:
            return []
        self._budget = index.catch_up(PASS_BUDGET)
        self._passes_behind = self._passes_behind + 1 if self._budget <= 0 else 0
        waits_for_index = self._passes_behind <= CATCH_UP_PASSES_MAX
        if not index.awake or (self._passes_behind and waits_for_index):
            return []
        self._budget = PASS_BUDGET
        self._jobs_max = jobs_max
        self._served = 0
        if self._tried:
            self._tried.clear()
        if self.resources.reserved:
            self._start_large_jobs()
        while index.awake and self._budget > 0:
            self._step()
            if changed := len(self._ready.context.changed):
                allowance = self._budget if waits_for_index else min(changed, self._budget)
                self._budget -= allowance - index.catch_up(allowance)
        runs, self._runs_by_worker = self._runs_by_worker, {}
        self._job_counts.clear()
        self._settle_attempts()
        return [WorkerShare(session, concat_jobs(*jobs)) for session, jobs in runs.items()]

    def _settle_attempts(self) -> None:
        """Correct the charges of attempts whose jobs have not finished, such as retried ones."""
        tables, accounts = self._raft.state.tables, self._ready.accounts
        for job_id, ran_ms in tables.run_times_ms or ():
            accounts.settle([job_id], max(ran_ms, 1))
        tables.run_times_ms = [] if accounts.charged else None

    def _start_large_jobs(self) -> None:
        """Start the jobs whose reserved workers have room now, so that no resources stay idle."""
        for session, (line, _) in list(self.resources.reserved.items()):
            head = line.head() if self._pools.fitting(line.wants, session.bit) else None
            if head is None or not self._without_resting((head, line), session.bit):
                continue
            if self._room((head, line)):
                jobs = self._runs.take((head, line), self._orders_for(session), Viewpoint(), 1, {})
                if self._hand_over(session, line, jobs):
                    self._job_counts[session] = 1
                    session.credit -= 1

    def _notice(self, session: Session) -> None:
        """Wake the orders that a worker with new capacity may serve."""
        self._budget -= 1
        if session.pool is not None:
            if session.pool.resources:
                self.resources.refresh(session)
            if session.bit & self._pools.free:
                for order in self._index.orders_of(session.pool):
                    self._index.wake(order)

    def _step(self) -> None:
        """Serve the awake order with the most urgent job, or put it to sleep."""
        awake = self._index.awake
        rank, order = awake[0]
        if not self._pools.free:
            self._index.sleep_all()
            return
        self._budget -= 1
        while not rank and len(awake) > 1 and (earliest := order.earliest()):
            heapreplace(awake, ((earliest[0], 0, earliest), order))
            rank, order = awake[0]
            self._budget -= 1
            if self._budget <= 0:
                return
        is_open = order.gate is None or order.gate.is_open
        workers = self._pools.fitting(order.wants, order.group.members) if is_open else 0
        found = self._first([order], order.group.viewpoint, workers) if workers else None
        if found is None:
            heappop(awake)
            order.is_awake = False
            return
        if len(awake) > 1 and (true_rank := self._ready.rank(found)) > rank:
            heapreplace(awake, (true_rank, order))
        if awake[0][1] is order and self._room(found):
            self._place(found, [order], order.group.viewpoint)

    def _room(self, found: Found) -> int:
        blocked = self._ready.blocked
        room = blocked.room(found[1], found[0])
        if not room:
            self._budget -= blocked.moved_jobs // JOBS_PER_UNIT
            blocked.moved_jobs = 0
        return room

    # -- which job -------------------------------------------------------------------------------

    def _first(self, orders: list[Order], viewpoint: Viewpoint, workers: Workers) -> Found | None:
        """Return the first job of these orders that one of these workers fits. Resting workers
        are asked last."""
        if resting := workers & self._pools.rests.workers:
            others = workers ^ resting
            found = self._first(orders, viewpoint, others) if others else None
            return found or self._search_for_resting(orders, viewpoint, resting)
        for order in orders:
            if order.is_mixed or self.resources.reserved:
                return self._search(orders, viewpoint, workers)
        return self._index.first(orders, viewpoint)

    def _search(self, orders: list[Order], viewpoint: Viewpoint, workers: Workers) -> Found | None:
        """Do what `_first` does, where the workers may fit only some lines of an order."""
        refused: list[Wants] = []
        unreserved = workers & ~self.resources.reserved_workers
        if unreserved not in (0, workers):
            found = self._search(orders, viewpoint, unreserved)
            return found or self._search(orders, viewpoint, workers ^ unreserved)

        def fits(line: Line, head: HeadKey) -> Workers:
            self._budget -= 1
            refused.append(line.wants or Wants())
            fitting = self._pools.fitting(line.wants, workers)
            return fitting if unreserved else self.resources.allowed(line, head, fitting)

        largest: dict[str, int] = {}

        def is_too_large(line: Line) -> bool:
            assert line.wants is not None
            for name, amount in line.wants.resources:
                if name not in largest:
                    largest[name] = self._pools.unused.largest(name, workers)
                if amount > largest[name]:
                    self._budget -= 1
                    refused.append(line.wants)
                    return True
            return False

        def search_of(order: Order) -> Search | None:
            if not self._pools.fitting(order.wants, workers):
                return Search(fits, 0)
            if not unreserved:
                return Search(fits, LOOKAHEAD_MAX)
            return Search(fits, COUNT_MAX, is_too_large) if order.is_mixed else None

        found = self._index.first(orders, viewpoint, search_of)
        if found is None and unreserved and len(orders) == 1 and orders[0].is_mixed and refused:
            orders[0].wants = common_wants(refused)  # This spares the next search.
        return found

    def _search_for_resting(
        self, orders: list[Order], viewpoint: Viewpoint, workers: Workers
    ) -> Found | None:
        """Do what `_first` does, for workers that rest from some tasks."""

        def fits(line: Line, head: HeadKey) -> Workers:
            self._budget -= 1
            fitting = self._pools.fitting(line.wants, workers)
            return self.resources.allowed(line, head, self._without_resting((head, line), fitting))

        return self._index.first(orders, viewpoint, lambda _: Search(fits, RESTING_LOOKAHEAD_MAX))

    def _without_resting(self, found: Found, workers: Workers) -> Workers:
        """Return the workers, without those that a rest keeps from the job."""
        head, line = found
        resting = workers & self._pools.resting(line.key, line.wants)
        if not resting:
            return workers
        probing = resting & self._pools.rests.probing(line.key)
        if probing and (failed := self._failed_workers(head[2])):
            # A worker that the retry avoids may take it from the line, because that sets it aside.
            probing &= ~failed | self.retries.avoided_by(head[2])
        return (workers ^ resting) | probing

    def _failed_workers(self, job_id: int) -> Workers:
        tables = self._raft.state.tables
        job = tables.jobs.find(job_id)
        tries = failed_tries_of(tables, job) if job is not None and job.attempt else None
        return 0 if tries is None else failed_workers(tries, self._registry.sessions)

    def _is_first_for_all(self, orders: list[Order]) -> bool:
        """Return whether every worker that has these orders finds the same job in them."""
        if len(orders) > 1 or orders[0].is_mixed or self.resources.reserved or self._pools.rests:
            return False
        root = orders[0].root
        if isinstance(root, ByTurn):
            return len(root.children) == 1
        return not orders[0].group.takes_turns

    def _orders_for(self, session: Session) -> list[Order]:
        assert session.pool is not None
        orders, fitting = self._index.orders_of(session.pool), self._pools.fitting
        self._budget -= len(orders) // JOBS_PER_UNIT
        return [each for each in orders if each.wants is None or fitting(each.wants, session.bit)]

    # -- which worker ----------------------------------------------------------------------------

    def _best_workers(self, found: Found) -> Workers:
        """Return the free workers that fit the job, and that it prefers most."""
        head, line = found
        pools, wants = self._pools, line.wants
        workers = pools.fitting(wants, pools.serving(line.key, line.wants))
        if self.resources.reserved:
            workers = self.resources.allowed(line, head, workers)
        if pools.rests:
            workers = self._without_resting(found, workers)
        if not workers & (workers - 1):
            return workers
        if failed := self._failed_workers(head[2]):
            workers = workers & ~self.retries.avoided_by(head[2]) or workers
        last = self._last_choice(head[2]) if workers & pools.superseded else None
        if self._ready.sticky and (value := self._sticky.value_of(line, head[2])):
            return pools.homes.choose(value, pools.preferred(workers, wants, last=last))
        is_preemptible = None
        if pools.is_mixed and (job := self._raft.state.tables.jobs.get(head[2])) is not None:
            is_preemptible = pools.preemption_costs.prefer_waiting(job, wants)
        return pools.preferred(workers, wants, is_preemptible, last=last, failed=failed)

    def _last_choice(self, job_id: int) -> Workers:
        """Return the workers that a job avoids while several releases run. After a failure on the
        current release, that is only the worker of the failed attempt."""
        worker_id = self._pools.failed_releases.failed_current_worker(self._raft.state, job_id)
        if not worker_id:
            return self._pools.superseded
        session = self._registry.sessions.get(worker_id)
        return 0 if session is None else session.bit

    def _choose_worker(self, line: Line, workers: Workers) -> tuple[Session, list[Order], Workers]:
        """Return one of these workers, its orders, and the workers that are as good. Workers that
        other waiting jobs require come last."""
        pools, among = self._pools, self._turn_set(line)
        while True:
            self._budget -= CHOICE_COST
            if not workers & ~self._served:
                self._served ^= workers
            session = pools.most_credit(workers & ~self._served, among)
            orders = self._orders_for(session)
            for order in orders if len(orders) > 1 and workers != session.bit else ():
                if order.wants not in (None, line.wants) and order.root.first(
                    order.group.viewpoint
                ):
                    needed = pools.preferred(pools.fitting(order.wants, workers), order.wants)
                    workers = workers ^ needed or workers
            if workers & session.bit:
                return session, orders, workers

    def _turn_set(self, line: Line) -> Workers:
        """Return the workers that take turns for the line's jobs."""
        pools, wants = self._pools, line.wants
        workers = pools.serving(line.key, line.wants)
        return workers if wants is None else pools.preferred(pools.suitable(wants, workers), wants)

    def _place(
        self,
        found: Found,
        orders: list[Order],
        viewpoint: Viewpoint,
        offered: tuple[Line, ...] = (),
    ) -> None:
        """Start this job, or a job that comes before it on its worker or at a limit. The lines
        `offered` have the turn at a limit, and their workers have been asked."""
        asked: set[Session] = set()
        best = self._best_workers(found)
        while True:
            session, own_orders, workers = self._choose_worker(found[1], best)
            assert session.pool is not None
            own_viewpoint = self._index.viewpoint_of(session.pool)
            own: Found | None = found
            if own_orders != orders or not self._is_first_for_all(orders):
                own = self._first(own_orders, own_viewpoint, session.bit)
            if own is None or own[1] is found[1]:
                break
            if not self._room(own):
                return
            own_best = self._best_workers(own)
            if own_best == best and len(own_orders) == 1:
                break  # That job would choose the same worker.
            if session in asked and not own_best & session.bit:
                own = None  # Each worker's next job prefers another worker, so they swap.
                break
            if session in asked or len(asked) >= CHOICES_MAX:
                workers = own_best | session.bit
                break
            asked.add(session)
            found, best = own, own_best
            orders, viewpoint = own_orders, own_viewpoint
        if own is not None:
            found = own
            orders = own_orders
            viewpoint = own_viewpoint
        if self._ready.blocked.limit_orders.by_subject and self._limits.contested(found):
            self._place_contested(session, found, orders, viewpoint, offered)
        elif own is None:
            self._fill(session, found, orders, viewpoint, 1)
        else:
            share = self._even_share(session, found, workers)
            self._fill(session, found, orders, viewpoint, share, workers)

    # -- whose turn at a limit -------------------------------------------------------------------

    def _place_contested(
        self,
        session: Session,
        found: Found,
        orders: list[Order],
        viewpoint: Viewpoint,
        offered: tuple[Line, ...],
    ) -> None:
        """Start at most one job, because the turn at a limit moves on with each start."""
        self._budget -= CHOICE_COST
        limits = self._limits.contested(found)
        ahead: list[tuple[LimitOrder, Found]] = []
        for limit in limits:
            if (rival := self._rival_at(limit, found)) is None:
                continue
            if rival[1] not in offered and len(offered) < CHOICES_MAX:
                self._offer_turn(rival, limit, offered)
                return
            ahead.append((limit, rival))
        own = self._limits.party_of(found)
        substitute = None
        if ahead and orders[0].group.takes_turns and not self._ready.has_weights:
            substitute = self._substitute(session, found, orders, *ahead[0])
        if substitute is not None:
            if not self._room(substitute):
                return
            found = substitute
            limits = self._limits.contested(substitute)
        if not self._fill(session, found, orders, viewpoint, 1):
            return
        if substitute is not None:  # It has used the other queue's turn on the worker.
            viewpoint.next_turns[own.tenant, own.priority] = self._index.number_of(own.queue) + 1
        else:
            for limit, rival in ahead:  # Its worker has used its turn for another job.
                limit.waiting.end_turn(rival[1])
        for limit in limits:
            limit.waiting.end_turn(found[1])

    def _rival_at(self, limit: LimitOrder, found: Found) -> Found | None:
        """Return the job that is ahead at the limit. Pass over jobs that are plainly unable to
        start, without choosing a worker for `found` again after each one."""
        while (rival := self._limits.ahead_of(found, limit)) is not None and self._budget > 0:
            if self._limits.may_use_turn(rival[1]):
                break
            self._budget -= 1
            self._limits.pass_over(rival, limit)
        return rival

    def _offer_turn(self, rival: Found, limit: LimitOrder, offered: tuple[Line, ...]) -> None:
        """Serve a worker of the job whose turn it is at the limit, or pass over that job."""
        workers = self._best_workers(rival)
        if workers and self._limits.may_start(rival):
            session, orders, _ = self._choose_worker(rival[1], workers)
            assert session.pool is not None
            viewpoint = self._index.viewpoint_of(session.pool)
            if (found := self._first(orders, viewpoint, session.bit)) is not None:
                if not self._room(found):
                    return
                if self._best_workers(found) & session.bit:
                    self._place_contested(session, found, orders, viewpoint, (*offered, rival[1]))
                else:
                    self._place(found, orders, viewpoint, (*offered, rival[1]))
                return
        self._limits.pass_over(rival, limit)

    def _substitute(
        self, session: Session, found: Found, orders: list[Order], limit: LimitOrder, rival: Found
    ) -> Found | None:
        """Return the job of the rival's queue that starts instead of `found`. The worker's turns
        move on while a limit is full, so they cannot decide between two queues under that limit."""
        party = self._limits.party_of(rival)
        if party._replace(queue=found[1].queue) != self._limits.party_of(found):
            return None
        viewpoint = Viewpoint(self._index.number_of(party.queue))
        viewpoint.delay_ms = orders[0].group.viewpoint.delay_ms
        job = self._first(orders, viewpoint, session.bit)
        if job is None or limit.waiting.parties.get(job[1]) != party:
            return None
        return job if self._best_workers(job) & session.bit else None

    # -- kept places -----------------------------------------------------------------------------

    def _yield_place(self, verdict: Verdict, session: Session, orders: list[Order]) -> None:
        """Leave a place to the verdict's keeper, and start that job if it lacks nothing more."""
        assert verdict.keeper is not None
        self._budget -= CHOICE_COST
        self.kept.withdraw(verdict)
        if verdict.is_complete and self._start_keeper(verdict.keeper):
            return
        tenants = {
            name for each in orders if isinstance(each.root, Tenants) for name in each.root.children
        }
        tenants.discard(verdict.keeper.party.tenant)
        self.kept.keep(verdict, session, has_rival_tenant=bool(tenants))

    def _start_keeper(self, keeper: Claim) -> bool:
        """Start the job out of turn, or a more urgent job of its worker. Return False if no worker
        can be asked now."""
        head = keeper.head()
        if head is None or len(self._starting) >= CHOICES_MAX:
            return False
        if keeper in self._tried:
            return False  # Trying again could loop, whereas keeping the place always ends a step.
        self._tried.add(keeper)
        found = head, keeper.line
        if not self._room(found):
            return True
        if not (workers := self._best_workers(found)):
            return False
        session, orders, _ = self._choose_worker(keeper.line, workers)
        assert session.pool is not None
        viewpoint = self._index.viewpoint_of(session.pool)
        own = self._first(orders, viewpoint, session.bit)
        self._starting.append(keeper)
        if (
            own is not None
            and own[0][0] < head[0]
            and self._limits.party_of(own).tenant == keeper.party.tenant
        ):
            if self._room(own):
                self._place(own, orders, viewpoint)
        elif orders:
            limits = self._limits.contested(found)
            if self._fill(session, found, orders, Viewpoint(), 1):
                for limit in limits:
                    limit.waiting.end_turn(keeper.line)
        self._starting.pop()
        return bool(orders)

    # -- how many jobs ---------------------------------------------------------------------------

    def _even_share(self, session: Session, found: Found, workers: Workers) -> int:
        """Return how many jobs the worker gets before the other `workers` get theirs."""
        head, line = found
        if workers == session.bit or session.credit == 1:
            return session.credit
        known, limits = min(len(line), self._room(found)), self._ready.headroom
        row_of = self._ready.context.keys_by_job.get
        if known > 1 and limits is not None and line.keyed is not None:
            rows = {*filter(None, map(row_of, range(head[2], head[2] + min(known, KEYS_SAMPLED))))}
            if len(rows) < KEYS_SAMPLED // 2:  # The limits of so few keys bound what can start.
                known = min(known, sum([limits.for_row(line.key, row)[0] for row in rows]) or 1)
        share = -(-known // (workers & ~self._served | session.bit).bit_count())
        # How many jobs the other lines have is unknown, so shares grow while jobs remain.
        return min(max(share, self._job_counts.get(session, 0) // 2), session.credit)

    def _fill(
        self,
        session: Session,
        found: Found,
        orders: list[Order],
        viewpoint: Viewpoint,
        share: int,
        equals: Workers = 0,
    ) -> bool:
        """Give the worker up to `share` jobs: this one, and the next ones that would choose the
        same worker. Some of the workers `equals` may get as many. Return whether the job starts."""
        first_line, wants = found[1], found[1].wants
        if wants is not None and wants.resources and self._yields_to_large_job(session, viewpoint):
            return False
        verdict = None
        if self._claims.limits or self._claims.pools:
            verdict = self.kept.judge(found, session)
            if verdict is not None and verdict.keeper is not None:
                self._yield_place(verdict, session, orders)
                return False
            if self._claims.pools:
                equals &= ~self.kept.claimed_workers()
        equals &= ~self._pools.rests.workers
        if self._pools.rests and self._is_resting(session, first_line):
            share = 1
            equals = 0
        elif first_line.key[0] in self._ready.sticky and not self._has_rest(session):
            found, verdict = self._prefer_own_job(session, found, orders, viewpoint, verdict)
        among, similar = self._turn_set(first_line), self._similar_jobs(session, found)
        shares = {session: min(share, similar, self._jobs_max - self._job_counts.get(session, 0))}
        if share < BULK_ASSIGN_MIN and similar == COUNT_MAX and equals & (equals - 1):
            shares |= self._peers(session, found, orders, share, equals)
        recipients, left, counts = iter(shares.items()), 0, dict[Session, int]()
        for line, run in self._take_runs(found, orders, viewpoint, shares, verdict):
            jobs = run if len(shares) == 1 else [*run]
            while jobs:
                if not left:
                    session, left = next(recipients)
                own, jobs = (jobs, ()) if len(jobs) <= left else (jobs[:left], jobs[left:])
                if count := self._hand_over(session, line, own):
                    counts[session] = counts.get(session, 0) + count
                left -= len(own)
        self._deduct_credit(counts)
        self._pools.end_turn(session, among)
        if self._ready.blocked.gates:
            self._drain_gates(orders, first_line)
        return True

    def _deduct_credit(self, counts: dict[Session, int]) -> None:
        for session, count in counts.items():
            session.credit -= count
            self._served |= session.bit
            self._job_counts[session] = self._job_counts.get(session, 0) + count
            if self._job_counts[session] >= self._jobs_max:
                self._budget = 0

    def _has_rest(self, session: Session) -> bool:
        """Return whether the worker rests from any task."""
        return bool(session.bit & self._pools.rests.workers)

    def _is_resting(self, session: Session, line: Line) -> bool:
        """Return whether the worker gets the line's jobs only as probes."""
        if not self._has_rest(session):
            return False
        return bool(session.bit & self._pools.resting(line.key, line.wants))

    def _prefer_own_job(
        self,
        session: Session,
        found: Found,
        orders: list[Order],
        viewpoint: Viewpoint,
        verdict: Verdict | None,
    ) -> tuple[Found, Verdict | None]:
        """Exchange a job that may start for one whose home is this worker. A start must follow,
        because the search takes the line from its gate, and would otherwise repeat for ever."""
        if (claim := found[1].claim) is not None and claim.has_kept:
            return found, verdict
        self._budget -= STICKY_COST
        own = self._sticky.overtaker(found, session, orders, viewpoint)
        if own is found or verdict is None:
            return own, verdict
        self.kept.withdraw(verdict)
        own_verdict = self.kept.judge(own, session)
        if own_verdict is None or own_verdict.keeper is None:
            return own, own_verdict
        self.kept.withdraw(own_verdict)
        return found, verdict

    def _peers(
        self, session: Session, found: Found, orders: list[Order], share: int, equals: Workers
    ) -> dict[Session, int]:
        """Return the shares of further workers that have the same credit and the same next jobs. In
        a large fleet, choosing each of them would cost more than its few jobs."""
        pools, peers = self._pools, dict[Session, int]()
        equals &= pools.with_credit(session.credit) & ~self._served & -(session.bit << 1)
        count = min(len(found[1]) // share - 1, PEERS_MAX)
        if len(orders) > 1 or orders[0].is_mixed or share > self._jobs_max:
            return peers
        if 1 < share < session.credit:
            return peers  # The later workers' even shares may be smaller.
        if count > 0 and found[1].gate is not None:
            count = min(count, self._room(found) - 1)
        group = orders[0].group
        has_turns = group.takes_turns and (len(group.queues) > 1 or ANY_QUEUE in group.queues)
        for peer in islice(pools.sessions(equals), max(count, 0)):
            is_alike = peer.pool is session.pool or not has_turns
            if peer in self._job_counts or not is_alike or self._orders_for(peer) != orders:
                break
            peers[peer] = share
        return peers

    def _take_runs(
        self,
        found: Found,
        orders: list[Order],
        viewpoint: Viewpoint,
        shares: dict[Session, int],
        verdict: Verdict | None,
    ) -> Iterator[tuple[Line, Sequence[Job]]]:
        """Take the jobs for these workers, beginning with `found`."""
        session, first_line, left = next(iter(shares)), found[1], sum(shares.values())
        turn = None
        if orders[0].group.takes_turns and not self._ready.has_weights:
            together = left if len(shares) == 1 else 1
            turn = Turn(self._index, self._headroom, orders, viewpoint, together)
        has_choice = self._pools.free != session.bit or self._has_rest(session)
        is_first = True
        while room := min(left, self._room(found)):
            if has_choice and (room > 1 or not is_first):
                room = self._count_before_retry(session, found, room)
                if not (room or is_first):
                    break
                room = max(room, 1)
            is_first = False
            if verdict is None and (self._claims.limits or self._claims.pools):
                verdict = self.kept.judge(found, session)
                if verdict is not None and verdict.keeper is not None:
                    self.kept.withdraw(verdict)
                    break
            payers = {}
            if verdict is not None:
                self.kept.note_start(verdict)
                room = min(room, verdict.count)
                payers = verdict.payers
                verdict = None
            count = room if turn is None else turn.begin(found, room, is_limited=room < left)
            jobs = self._runs.take(found, orders, viewpoint, count, payers)
            assert jobs, "the line that is next gave no job"
            yield found[1], jobs
            left -= len(jobs)
            if turn is not None:
                turn.count(len(jobs))
            if not left or self._budget <= 0 or self._ready.context.changed:
                break
            following = self._first(orders, viewpoint, session.bit)
            if following is None or not self._chooses_alike(session, first_line, following[1]):
                break
            if self._ready.blocked.limit_orders.by_subject and self._limits.contested(following):
                break
            found = following
        if turn is not None:
            turn.end()

    def _count_before_retry(self, session: Session, found: Found, count: int) -> int:
        """Return how many of `count` jobs come before a retry that may prefer another worker."""
        head, line = found
        before = line.count_before_retry(head[0], count)
        if before == count:
            return count
        pools = self._pools
        others = pools.fitting(line.wants, pools.serving(line.key, line.wants)) & ~session.bit
        return before if others or self._has_rest(session) else count

    def _similar_jobs(self, session: Session, found: Found) -> int:
        """Return for how many jobs, from this one on, the choice of the worker holds."""
        head, line = found
        count, wants = COUNT_MAX, line.wants
        if line.keyed is not None and line.key[0] in self._ready.sticky:
            return 1
        if wants is not None and wants.resources:
            count = self.resources.jobs_that_fit(session, wants)
        if self._pools.has_choice_of_release(line.key, wants) or (
            self._pools.is_mixed
            and self._pools.serving(line.key, line.wants) & self._pools.free != session.bit
        ):
            entry = self._raft.state.tables.jobs.find(head[2])
            count = min(count, entry.end - head[2] if entry is not None else 1)
        return count

    def _chooses_alike(self, session: Session, line: Line, other: Line) -> bool:
        """Return whether the jobs of `other` may follow those of `line` to their worker."""
        pools = self._pools
        if other.key[0] in self._ready.sticky:
            return False
        if pools.rests and self._is_resting(session, other):
            return False  # A probe starts alone.
        if other.keyed is not line.keyed and other.wants != line.wants:
            return False
        if pools.has_choice_of_release(other.key, other.wants):
            return False  # A retry may choose another release than a new job.
        if not pools.is_mixed and pools.groups_serving(
            other.key, other.wants
        ) == pools.groups_serving(line.key, line.wants):
            return True
        return pools.serving(other.key, other.wants) & pools.free == session.bit

    def _hand_over(self, session: Session, line: Line, jobs: Sequence[Job]) -> int:
        """Plan the jobs for the worker, except those that avoid it. Return how many it gets."""
        self._budget -= 1 if line.keyed is None else KEYED_RUN_COST
        self._budget -= len(jobs) // JOBS_PER_UNIT
        if self._tried:
            self._tried.clear()
        if has_started_before(jobs):
            jobs = self.retries.set_aside(session, jobs)
            if not jobs:
                return 0
        self._runs_by_worker.setdefault(session, []).append(jobs)
        if self._pools.rests and self._is_resting(session, line):
            self._registry.rests.note_probe(session, line.key, ids_of(jobs)[0])
        if line.keyed is not None and (wants := line.wants) is not None and wants.resources:
            self.resources.take(session, wants, ids_of(jobs))
        return len(jobs)

    def _drain_gates(self, orders: list[Order], served: Line) -> None:
        """Move a line from each open gate that has lost to the ordinary orders. So the gates that
        stay open disappear, and a worker has few orders to compare."""
        for order in orders:
            gate = order.gate
            if gate is not None and gate is not served.gate and gate.is_open:
                self._ready.context.changed.append(next(reversed(gate.lines)))

    def _yields_to_large_job(self, session: Session, viewpoint: Viewpoint) -> bool:
        """Reserve a worker for a job that starves because this worker's resources are in use.
        Return whether there was such a job."""
        pools = self._pools
        if session in self.resources.reserved or session.pool is None:
            return False
        if not self.resources.may_search(session.pool):
            return False

        def is_starving(line: Line, head: HeadKey) -> bool:
            is_old = self.resources.is_starving(line, head)
            return is_old and bool(pools.suitable(line.wants, session.bit))

        orders = [
            order
            for order in self._index.orders_of(session.pool)
            if order.is_mixed or not pools.fitting(order.wants, session.bit)
            if pools.suitable(order.wants, session.bit)
        ]
        found = self._index.first(orders, viewpoint, lambda _: Search(is_starving, STARVING_MAX))
        if found is not None and (self._room(found) or self.resources.awaits_turn(found[1])):
            self.resources.reserve_for(found[1], session)
        return found is not None
