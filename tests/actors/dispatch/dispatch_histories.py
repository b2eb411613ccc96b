"""Seeded histories that mix all options of the order. The reference judges each start."""

import asyncio
import random
from collections import Counter

import pytest
from actor_rig import Rig
from msgspec.structs import replace
from reference_dispatcher import RESERVE_AFTER_MS, Job, ReferenceDispatcher, Worker

from cluster.actors.dispatch import matching, order_index, start_order
from cluster.actors.dispatch.queues import blocked_lines, keyed_lane
from cluster.machine.commands import CancelJobs, JobGroup, SetLimit, SubmitJobs
from cluster.machine.reducers.jobs.storage.waiting_job_ranges import ids_of
from cluster.machine.stored.access.commands import AddKey, OpenAccess
from cluster.machine.stored.access.rows import Key
from cluster.machine.stored.jobs.commands import KeyJobs
from cluster.machine.stored.jobs.requirements import AMOUNT_SCALE, Wants
from cluster.machine.stored.jobs.rows import JobKey, JobSpec, KeySet
from cluster.machine.stored.limits.rows import LimitSubject
from cluster.machine.stored.limits.tables.limits import rate_of
from cluster.machine.stored.queues.commands import SetControl
from cluster.machine.stored.workers.rows import WorkerSpec
from quorate.testing.simulation.virtual_time_loop import run_virtual
from quorate.wire.parsing.app_release_label import RELEASE_LABEL

STEPS = 120  # They take less than the minute after which a worker is reserved for a large job.
TASKS = ("mail", "report", "train")
TENANTS = ("red", "blue")
CUSTOMERS = ("c1", "c2", "c3", "c4")
LABELS = {"zone": ("eu", "us"), RELEASE_LABEL: ("v1", "v2")}
QUEUE_OPTIONS = {
    "weight": (0, 1, 3, 10),
    "aging_ms": (0, 300, 1_000),
    "by_deadline": (False, True, True),
    "fair_by": ("", "customer", "customer"),
    "sticky_by": ("", "customer"),
    "concurrency": (0, 1, 3),
}
FEATURES = (*QUEUE_OPTIONS, "tenants", "paused", "requires", "avoids", "prefers", "gpus")
# Small histories reach the code for large clusters with these values.
SMALL_SIZES = (
    (matching, "PASS_BUDGET", 9),
    (order_index, "EXACT_ORDERS_MAX", 1),
    (order_index, "SWEEP_THRESHOLD_MIN", 1),
    (start_order, "SWEEP_THRESHOLD_MIN", 1),
    (blocked_lines, "FEW_LINES", 0),
    (blocked_lines, "SWEEP_THRESHOLD_MIN", 1),
    (keyed_lane, "SHORT_LINE_MAX", 1),
)


def run_history(
    seed: int, *, has_fast_paths: bool, kind: type[History] | None = None
) -> Counter[str]:
    """Return how many starts each rule has allowed."""
    rng = random.Random(seed)

    async def run() -> Counter[str]:
        return await (kind or History)(rng, has_fast_paths).run()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(matching, "CATCH_UP_PASSES_MAX", 10_000)
        for size in SMALL_SIZES:
            if rng.random() < 0.3:
                patch.setattr(*size)
        return run_virtual(run())


class Referee(ReferenceDispatcher):
    """Judges the starts, with the exceptions that the manual makes to the order."""

    def __init__(self) -> None:
        super().__init__()
        self.verdicts = Counter[str]()
        self.may_be_swapped = False
        self.is_set_aside = lambda job: False  # Whether the leader keeps a key's place from it.
        self.begin_step()

    def may_start(self, job: Job) -> bool:
        return super().may_start(job) and not self.is_set_aside(job)

    def judge_kept_place(self, job: Job, keeper: Job, subject: tuple[str, str] | None) -> None:
        """Judge that a limit's place, or a slot, is kept from `job`."""
        assert self.is_served(keeper), f"{keeper} has no worker"
        assert not any(self.options[each]["paused"] for each in keeper.subjects())
        if keeper.tenant == job.tenant:
            assert self.priority(keeper) <= self.priority(job), f"{job} is ahead of {keeper}"
        if subject is not None:
            assert keeper.tenant == job.tenant
            assert subject in self.last_places(job, None, keeper), f"{job} leaves a place"
        self.overtaken.clear()
        self.verdicts["kept slot" if subject is None else "kept"] += 1

    def judge_start_out_of_turn(self, job: Job, worker: Worker) -> None:
        """Judge a job for which places were kept, or for which a worker was reserved."""
        assert worker.fits(job), f"{job} does not fit {worker}"
        assert not self.blockers(job), f"{job} exceeds a limit"
        self.owed.clear()
        self.last_turns.clear()
        self.may_be_swapped = True
        self.verdicts["out of turn"] += 1

    def _shares_turn(self, job: Job, worker: Worker, others: list[Job]) -> bool:
        """Return whether a limit's turns decide between this job and one of another queue."""
        limits = {
            each
            for each in job.subjects()
            if self.options[each]["concurrency"] or self.options[each]["token_ms"]
        }
        if self.has_weights or not limits:
            return False
        queues = self.rival_queues(job, worker)
        return any(each.queue in queues and limits & {*each.subjects()} for each in others)

    def begin_step(self) -> None:
        self.granted = {worker: worker.credit for worker in self.workers}
        self.turn = None, 0  # The worker and queue whose turn it is, and its remaining jobs.

    def judge(self, job: Job, worker: Worker) -> None:
        assert job in self.candidates(worker), f"{job} cannot start on {worker}"
        assert worker in self.best_workers(job), f"{job} prefers another worker to {worker}"
        broken = {*self.broken_limit_rules(job), *self.broken_overtaking_rules(job, worker)}
        if self._overtakes(job, [each for each in self.next_jobs(worker) if each is not job]):
            broken.discard("customers by weight")
        assert not broken, f"{sorted(broken)}: {job} takes the place of another job"
        owner, left = self.turn
        if (
            owner == (worker, job.queue) and left > 0
        ):  # Jobs that start together need not alternate.
            self.owed[worker.pool, job.tenant, self.priority(job)].pop(job.queue, None)
        else:
            left = self.granted[worker] // (1 + len(self.rival_queues(job, worker)))
        self.turn = (worker, job.queue), left - 1
        allowed = [*self.next_jobs(worker)]
        if job in allowed:
            verdict = "in order"
        elif self._shares_turn(job, worker, allowed) and job in self.heads(job, worker):
            verdict = "turn at a limit"
        elif self._overtakes(job, allowed):
            verdict = "sticky"
        else:
            elsewhere = [each for other in self.workers for each in self.next_jobs(other)]
            assert job in elsewhere or self._overtakes(job, elsewhere), f"{job} before {allowed}"
            assert any(self._goes_elsewhere(each, worker) for each in allowed), (job, allowed)
            verdict = "swapped"
        self.verdicts[verdict] += 1
        self.may_be_swapped = any(
            self._goes_elsewhere(each, worker) for each in allowed if each is not job
        )

    def start(self, job: Job, worker: Worker) -> None:
        shares_turn = self._shares_turn(job, worker, self.candidates(worker))
        super().start(job, worker)
        if self.may_be_swapped:  # Then the job has used a turn of the other worker.
            del self.owed[worker.pool, job.tenant, self.priority(job)][job.queue]
            for owed in self.owed.values():
                for queues in owed.values():
                    queues.discard(job.queue)
        if shares_turn:
            self.owed[worker.pool, job.tenant, self.priority(job)].clear()

    def _is_sticky(self, job: Job) -> bool:
        return self.options["queue", job.queue]["sticky_by"] in job.keys

    def _overtakes(self, job: Job, others: list[Job]) -> bool:
        lanes = [(e.queue, e.task, self.priority(e)) for e in others if self._is_sticky(e)]
        return self._is_sticky(job) and (job.queue, job.task, self.priority(job)) in lanes

    def _goes_elsewhere(self, job: Job, worker: Worker) -> bool:
        best = self.best_workers(job)
        return worker not in best or (self._is_sticky(job) and len(best) > 1)

    def charge(self, job: Job, worker: Worker, accounts) -> None:
        """Competitors must pay. Without a rival a charge is optional, and a swapped job pays in the
        other worker's fleet. In those cases, the leader's `accounts` decide."""
        has_rival_tenant = any(each.tenant != job.tenant for each in self.candidates(worker))
        has_rival_queue = self.has_weights and self.rival_queues(job, worker)
        is_bound = not self.may_be_swapped
        for fleet in [worker.fleet] if is_bound else [*accounts.fleets]:
            if (is_bound and has_rival_tenant) or job.id in accounts.of_fleet(fleet)._charges:
                self._charge(fleet, ("tenant", job.tenant), job)
            is_charged = job.id in accounts.of_fleet(fleet, job.tenant)._charges
            if (is_bound and has_rival_queue) or is_charged:
                self._charge((fleet, job.tenant), ("queue", job.queue), job)
        if key := self.options["queue", job.queue]["fair_by"]:
            rivals = [each for each in self.candidates(worker) if each.queue == job.queue]
            values = {e.keys.get(key) for e in rivals if self.priority(e) == self.priority(job)}
            is_charged = job.id in accounts.of_key_values(job.queue)._charges
            if (is_bound and len(values) > 1) or is_charged:
                self._charge(("queue", job.queue), (key, job.keys.get(key, "")), job)
            else:
                customer = job.keys.get(key, ""), self.priority(job)
                self.used["queue", job.queue].note_free_starts(customer, 1)

    def _charge(self, shared, subject: tuple[str, str], job: Job) -> None:
        participant = subject[1], 0 if subject[0] == "tenant" else self.priority(job)
        self.used[shared].charge(participant, [job.id], self.options[subject]["weight"] or 1)


class History:
    """Each step tells the referee of a change, makes the change, and lets the leader settle."""

    def __init__(self, rng: random.Random, has_fast_paths: bool) -> None:
        self.rng = rng
        self.features = [each for each in FEATURES if rng.random() < 0.55]
        prefixes = ["", *[f"{each}." for each in TENANTS if "tenants" in self.features]]
        self.queues = [rng.choice(prefixes) + f"q{n}" for n in range(rng.randint(1, 6))]
        self.rig = rig = Rig(fast_paths=has_fast_paths)
        self.twin_share = rng.choice((0.1, 0.3, 0.9))
        self.referee = Referee()
        self.jobs: dict[int, Job] = {}
        self.workers: dict[int, Worker] = {}
        self.sinks = {}
        self.started: dict[int, list[int]] = {}
        self.failures: list[AssertionError] = []
        matcher = rig.dispatcher._matcher
        hand_over = matcher._hand_over

        def observed(session, line, jobs) -> int:
            for job_id in ids_of(jobs):
                self.on_start(job_id, session.worker_id)
            return hand_over(session, line, jobs)

        matcher._hand_over = observed  # The log has the jobs by worker, and not in their order.
        rig.raft.on_effects(self.on_effects)
        self.referee.is_set_aside = self.is_set_aside
        self.follow_kept_places(matcher.kept)

    def follow_kept_places(self, kept) -> None:
        keep = kept.keep
        release_slots = kept.release_slots
        holders = []

        def judged(verdict, session, *, has_rival_tenant) -> None:
            job = self.jobs[verdict.found[0][2]]
            keeper = self.jobs[verdict.keeper.head()[2]]
            need = verdict.place.need
            subject = None
            if isinstance(need, LimitSubject):
                subject = need[1:] if need.kind == "key" else need[:2]
            self.follow_clock()
            self.referee.judge_kept_place(job, keeper, subject)
            if subject is None:
                holders.append(self.workers[session.worker_id])
                holders[-1].credit -= 1
                holders[-1].kept_gpus += keeper.gpus
            keep(verdict, session, has_rival_tenant=False)  # The reference charges no idle time.

        def released() -> None:
            release_slots()
            while holders:
                holders[-1].kept_gpus = 0
                holders.pop().credit += 1

        kept.keep = judged
        kept.release_slots = released

    def follow_clock(self) -> None:
        self.referee.now_ms = self.rig.raft.now_ms

    async def let_timers_pass(self) -> None:
        """No pass may run while the referee knows of a change that is not yet committed."""
        loop = asyncio.get_running_loop()
        while timer := self.rig.dispatcher._wake_timer:
            if timer.when() > loop.time() + 0.015:
                break
            await asyncio.sleep(0.02)
        await asyncio.sleep(0.005)
        self.follow_clock()

    def is_out_of_turn(self, job: Job, worker: Worker) -> bool:
        starting = self.rig.dispatcher._matcher._starting
        is_keeper = bool(starting) and starting[-1].line.claim is not starting[-1]
        return is_keeper or (worker.reservation is not None and worker.reservation[0] == job.wants)

    def is_set_aside(self, job: Job) -> bool:
        return bool(self.rig.ready.blocked._kept) and self._is_behind_gate(job, blocked_lines.KEPT)

    def _is_behind_gate(self, job: Job, kind: str) -> bool:
        row = self.rig.raft.state.tables.job_keys.jobs.get(job.id)
        return any(
            line.key == (job.queue, job.task) and self._holds(line, row)
            for gate in self.rig.ready.blocked.gates.values()
            if gate.closed_by[:1] == (kind,)
            for line in gate.lines
        )

    def _holds(self, line, row) -> bool:
        if isinstance(line, keyed_lane.KeyLine):
            return line.row is row
        if line.keyed is None or row is None:
            return line.keyed is None and row is None
        return line.wants == row.wants

    def on_effects(self, effects, index: int) -> None:
        for ended in effects.jobs_finished:
            for shares in self.referee.used.values():
                shares.ended([ended.job.id], ended.finished_ms - ended.job.started_ms)
        rows = self.rig.raft.state.tables.workers.values()
        for job_id, worker_id in sorted((each, row.id) for row in rows for each in row.running):
            if job_id not in self.started[worker_id]:
                self.referee.verdicts["at submission"] += 1
                self.on_start(job_id, worker_id)
            self.jobs[job_id].started_ms = self.rig.raft.state.tables.jobs.get(job_id).started_ms

    def on_start(self, job_id: int, worker_id: int) -> None:
        referee, job, worker = self.referee, self.jobs[job_id], self.workers[worker_id]
        self.follow_clock()
        try:
            if self.is_out_of_turn(job, worker):
                referee.judge_start_out_of_turn(job, worker)
            else:
                referee.judge(job, worker)
        except AssertionError as error:  # The dispatcher's supervisor would swallow it.
            self.failures.append(error)
        referee.charge(job, worker, self.rig.ready.accounts)
        referee.start(job, worker)
        self.started[worker_id].append(job_id)

    async def run(self) -> Counter[str]:
        rig, referee = self.rig, self.referee
        await rig.lead([rig.dispatcher])
        if "tenants" in self.features:
            await rig.proposer.propose(OpenAccess(Key("first", b"1" * 32, "admin"), b"node"))
            for name in TENANTS:
                await rig.proposer.propose(AddKey(Key(name, b"2" * 32, "submitter", tenant=name)))
        weights = {
            self.submit: self.rng.choice((6, 20)), self.complete: 10, self.grant: 14,
            self.configure: 4, self.join: 2, self.drain: 0.5, self.cancel: 1, self.restore: 0.3,
        }  # fmt: skip
        steps = self.rng.choices([*weights], [*weights.values()], k=STEPS)
        for step in [*[self.configure] * 8, self.join, self.join, *steps]:
            referee.begin_step()
            await step()
            await asyncio.sleep(self.rng.choice((0.03, 0.03, 0.4)))
            await self.let_timers_pass()
            if self.failures:
                raise self.failures[0]
            assert not rig.duties.restarts_total
            for worker_id, worker in self.workers.items():
                assert not referee.candidates(worker), f"a job waits although it fits {worker}"
                assert sorted(self.sinks[worker_id].ids()) == sorted(self.started[worker_id])
            referee.note_waiting()
        await rig.resign()
        return referee.verdicts

    def some_labels(self, feature: str) -> frozenset:
        names = [name for name in LABELS if feature in self.features and self.rng.random() < 0.2]
        return frozenset((name, self.rng.choice(LABELS[name])) for name in names)

    def key_names(self, queue: str) -> tuple[str, ...]:
        return self.rng.choice(((), ("customer",), ("api", "customer")))

    async def submit(self) -> None:
        rng, raft = self.rng, self.rig.raft
        spec = JobSpec(rng.choice(TASKS), rng.choice(self.queues), rng.choice((2, 5, 5, 5, 5, 8)))
        cost = rng.randint(1, 4) if "costs" in self.features else 1
        if "timeouts" in self.features:  # Only the first job of a task is tried for backfilling.
            spec = replace(spec, timeout_ms=1_000 if spec.name == "mail" else 3_600_000)
        deadline_ms = rng.choice((0, raft.now_ms + rng.randint(100, 110) * 60_000))
        gpus = rng.choice((0, 0, 0, 0, 1, 2, 3)) if "gpus" in self.features else 0
        labels = [self.some_labels(each) for each in ("requires", "avoids", "prefers")]
        resources = (("gpu", gpus * AMOUNT_SCALE),) if gpus else ()
        wants = Wants(resources, *[tuple(sorted(each)) for each in labels])
        names = self.key_names(spec.queue)
        values = {"api": ["shared"], "customer": rng.sample(CUSTOMERS, rng.choice((1, 3)))}
        count, sets = rng.choice((1, 1, 1, 2, 3, 10)), []
        for job_id in range(raft.state.next_job_id, raft.state.next_job_id + count):
            keys = {name: rng.choice(values[name]) for name in names}
            job = self.jobs[job_id] = Job(
                job_id, spec.queue.rpartition(".")[0], spec.queue, spec.name, spec.priority,
                raft.now_ms, deadline_ms, keys, gpus, *labels, cost, spec.timeout_ms,
            )  # fmt: skip
            self.referee.waiting.append(job)
            job_keys = tuple(JobKey(*each, job.cost_at(each)) for each in keys.items())
            sets.append(KeySet(job_keys, wants if wants != Wants() else None))
        keyed = KeyJobs(sets, [*range(1, count + 1)]) if names or wants != Wants() else None
        group = JobGroup(spec, [b"null"] * count, deadline_ms=deadline_ms)
        await self.rig.submissions.submit_command(SubmitJobs([group]), keyed)

    async def join(self) -> None:
        rng = self.rng
        queues = rng.sample(self.queues, rng.randint(1, len(self.queues)))
        worker = Worker(
            rng.choice((("*",), tuple(self.queues), tuple(queues))),
            rng.choice((TASKS, TASKS, TASKS[:2], TASKS[1:])),
            frozenset((name, rng.choice(values)) for name, values in LABELS.items()),
            rng.choice((0, 2, 5)),
        )
        rng.random()  # The seeds that tests name depend on the number of draws.
        if self.workers and rng.random() < self.twin_share:
            worker = Worker(*rng.choice(self.referee.workers).pool)
        labels = {**dict(sorted(worker.labels)), "resource.gpu": str(worker.gpus)}
        spec = WorkerSpec("w", 100, worker.queues, worker.tasks, labels)
        worker_id, self.sinks[worker_id] = await self.rig.worker(0, spec)
        self.workers[worker_id], self.started[worker_id] = worker, []
        worker.fleet = self.rig.registry.sessions[worker_id].pool.groups[0].fleet
        if worker.fleet not in self.rig.ready.accounts.fleets:  # It may have been forgotten.
            for shared in [worker.fleet, *[(worker.fleet, each) for each in ("", *TENANTS)]]:
                self.referee.used.pop(shared, None)
        self.referee.workers.append(worker)

    async def drain(self) -> None:
        worker_id = self.rng.choice([*self.workers])
        self.workers[worker_id].tasks = ()
        self.referee.owed.clear()
        await self.rig.registry.drain(worker_id)

    async def grant(self) -> None:
        for worker_id in self.rng.choices([*self.workers], k=self.rng.choice((1, 1, 4))):
            credit = self.rng.choice((1, 1, 1, 1, 2, 3, 9))
            self.workers[worker_id].credit += credit
            self.rig.registry.grant(worker_id, credit)
        self.referee.begin_step()

    async def complete(self) -> None:
        worker_id = self.rng.choice([*self.workers])
        running = self.workers[worker_id].running
        job_ids = [job.id for job in running if self.rng.random() < 0.7]
        running[:] = [job for job in running if job.id not in job_ids]
        if job_ids:
            await self.rig.registry.complete(worker_id, job_ids, [1] * len(job_ids), None, None)

    async def cancel(self) -> None:
        waiting = self.referee.waiting
        job_ids = [job.id for job in waiting if self.rng.random() < 0.2]
        waiting[:] = [job for job in waiting if job.id not in job_ids]
        await self.rig.proposer.propose(CancelJobs(job_ids))

    async def restore(self) -> None:
        """Rebuild the queues from the state, as a node does after loading a snapshot."""
        self.referee.used.clear()
        self.referee.overtaken.clear()
        self.referee.waited.clear()
        self.referee.last_turns.clear()
        self.rig.ready.rebuild(self.rig.raft.state)
        self.rig.dispatcher.wake()

    async def configure(self) -> None:
        rng, referee = self.rng, self.referee
        options = [each for each in self.features if each in (*QUEUE_OPTIONS, "paused")]
        option = rng.choice([*options, "weight"])
        subjects = [("queue", rng.choice(self.queues))] * (option in self.features)
        if option in ("paused", "concurrency"):
            subjects.append(("task", rng.choice(TASKS)))
        if option in ("weight", "concurrency"):
            subjects += [("customer", rng.choice(CUSTOMERS)), ("api", "shared")]
            subjects += [("tenant", rng.choice(TENANTS))] * ("tenants" in self.features)
        kind, name = subject = rng.choice(subjects)
        value = rng.choice(QUEUE_OPTIONS.get(option, (False, False, True)))
        referee.options[subject][option] = value
        if option == "weight":
            referee.owed.clear()
        if option in ("weight", "aging_ms", "by_deadline"):  # These may rebuild the lines' order.
            referee.overtaken.clear()
            referee.waited.clear()
            referee.last_turns.clear()
        if option == "fair_by" and not value:
            referee.used.pop(subject, None)
        if option == "paused":
            command = SetControl(kind, name, value)
        elif kind in ("customer", "api"):
            command = SetLimit("key", kind, name, **{option: value})
        else:
            command = SetLimit(kind, name, **{option: value})
        await self.rig.proposer.propose(command)


class LimitedHistory(History):
    """Every kind of limit is tight from the start, so that kept places meet the other options."""

    def __init__(self, rng: random.Random, has_fast_paths: bool) -> None:
        super().__init__(rng, has_fast_paths)
        self.is_limited = False

    async def configure(self) -> None:
        if not self.is_limited:
            self.is_limited = True
            features = self.features
            self.features = ["concurrency"] * 9 + ["tenants"] * ("tenants" in features)
            for _ in range(10):
                await super().configure()
            self.features = features
        await super().configure()


class ContendedHistory(History):
    """Most jobs wait for one key. The queue `busy` has other jobs, and other limits never fill."""

    def __init__(self, rng: random.Random, has_fast_paths: bool) -> None:
        super().__init__(rng, has_fast_paths)
        self.features = ["requires"]
        self.queues = rng.choice((["a"], ["a", "b", "busy"], ["a", "b", "busy"]))

    def key_names(self, queue: str) -> tuple[str, ...]:
        return () if queue == "busy" else ("api", "customer")

    async def configure(self) -> None:
        options = self.referee.options
        if options["api", "shared"]["concurrency"]:
            self.withdraw_credit()
            return
        options["api", "shared"]["concurrency"] = 1
        options["queue", "a"].update(concurrency=50, fair_by="customer")
        options["customer", "c1"]["weight"] = 3
        await self.rig.proposer.propose_all([
            SetLimit("key", "api", "shared", concurrency=1),
            SetLimit("queue", "a", concurrency=50, fair_by="customer"),
            SetLimit("key", "customer", "c1", weight=3),
        ])  # fmt: skip

    def withdraw_credit(self) -> None:
        """Make some workers busy."""
        for worker_id, worker in self.workers.items():
            if self.rng.random() < 0.5:
                self.rig.registry.grant(worker_id, -worker.credit)
                worker.credit = 0

    async def complete(self) -> None:
        for worker_id, worker in self.workers.items():
            if job_ids := [job.id for job in worker.running if job.keys]:
                worker.running[:] = [job for job in worker.running if not job.keys]
                await self.rig.registry.complete(worker_id, job_ids, [1], None, None)
                return


class RatedHistory(ContendedHistory):
    """The key has a rate instead of a concurrency, and its jobs have different costs."""

    def __init__(self, rng: random.Random, has_fast_paths: bool) -> None:
        super().__init__(rng, has_fast_paths)
        self.features = ["requires", "costs"]

    async def configure(self) -> None:
        options = self.referee.options["api", "shared"]
        if options["token_ms"]:
            self.withdraw_credit()
            return
        options.update(token_ms=200, burst=4)
        await self.rig.proposer.propose(SetLimit("key", "api", "shared", rate=rate_of(5, 1_000, 4)))

    complete = History.complete

    def is_set_aside(self, job: Job) -> bool:
        """A rate may stay closed for cheap jobs while the cost of another job does not fit."""
        if super().is_set_aside(job):
            return True
        cost_max = max(each.cost for each in self.jobs.values())
        is_saving = not self.referee.has_tokens(("api", "shared"), cost_max)
        return is_saving and self._is_behind_gate(job, "key")


class ReservingHistory(History):
    """Jobs with resources wait for minutes, so that workers are reserved and backfilled."""

    def __init__(self, rng: random.Random, has_fast_paths: bool) -> None:
        super().__init__(rng, has_fast_paths)
        self.features = ["gpus", "timeouts"]
        self.queues = ["a"]
        self.reservations = {}  # By session, the wants of the large job.
        resources = self.rig.dispatcher._resources
        reserve_for = resources.reserve_for

        def judged(line, session) -> None:
            job = self.jobs[line.head()[2]]
            assert self.rig.raft.now_ms >= job.due_ms + RESERVE_AFTER_MS
            reserve_for(line, session)
            chosen = next(reversed(resources.reserved))
            worker = self.workers[chosen.worker_id]
            assert worker.gpus >= job.gpus
            ends_ms = [each.started_ms + each.timeout_ms for each in worker.running if each.gpus]
            assert resources.reserved[chosen].free_ms <= max([*ends_ms, self.rig.raft.now_ms])
            self.reservations[chosen] = job.wants
            self.referee.verdicts["reserved"] += 1

        resources.reserve_for = judged

    def follow_clock(self) -> None:
        super().follow_clock()
        for worker in self.workers.values():
            worker.reservation = None
        for session, (_, free_ms) in self.rig.dispatcher._resources.reserved.items():
            left_ms = free_ms - self.referee.now_ms
            self.workers[session.worker_id].reservation = self.reservations[session], left_ms

    async def configure(self) -> None:
        await asyncio.sleep(RESERVE_AFTER_MS / 1_000)

    restore = configure
