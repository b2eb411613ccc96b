"""Checks mutual exclusion against what really runs on workers, which the state does not show.

An attempt holds its locks, limit capacity and resources until its worker has ended it, whatever
happens to the job. A workflow's compensation must not start while one of its steps still runs.
"""

from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

from chaos.sim.checkers import Checker
from chaos.sim.worker import Key, SimWorker
from cluster.machine.base.schedule_timing_types import COUNT_MAX
from cluster.machine.effects import Effects
from cluster.machine.state import State
from cluster.machine.stored.jobs.requirements import offered_amount
from cluster.machine.stored.limits.rows import Limit, LimitSubject
from cluster.machine.stored.workflows.tables.workflows import WORKFLOWS
from cluster.machine.tables import Job
lazy from chaos.sim.snapshot_storage import SimNode
lazy from chaos.sim.world import World
lazy from quorate.wire.frames.from_node import Assignment

STOP_S = (0.02, 0.6)  # How long a job usually takes to stop.
LONG_STOP_S = (2.5, 8.0)  # An occasional slow stop, which the worker reports.
TOLD_S = 2.0
LEAP_S = 1.0  # A larger difference between clocks counts as a jump.


class SlowWorker(SimWorker):
    """A worker whose jobs stop slowly. It enforces timeouts and reports jobs that still run."""

    def __init__(self, world: World, name: str, spec: object) -> None:
        self._over: dict[Key, None] = {}
        super().__init__(world, name, spec)  # type: ignore[arg-type]

    def _begin(self, key: Key, job: Assignment) -> None:
        super()._begin(key, job)
        if job.timeout_ms:
            self._later(job.timeout_ms / 1000, self._end, key, "timeout")

    def _end_early(self, key: Key) -> None:
        self._end(key, "cancelled")

    def _stop(self, key: Key) -> None:
        self._end(key, "")

    def _end(self, key: Key, error_type: str) -> None:
        """Begin to stop an attempt. Its end is reported only if there is an `error_type`."""
        if key not in self.running or key in self.stopping:
            return
        self.stopping.add(key)
        rng = self.world.rng
        self._later(TOLD_S, self._tell_over, key)
        self._later(
            rng.uniform(*(LONG_STOP_S if rng.random() < 0.05 else STOP_S)),
            self._has_ended, key, error_type,
        )  # fmt: skip

    def _has_ended(self, key: Key, error_type: str) -> None:
        if error_type:
            self._say("failed", (*key, error_type, "stopped", True, None))
        self._stopped(key)
        if key in self._over:
            del self._over[key]
            self._say_over()

    def _tell_over(self, key: Key) -> None:
        if key in self.running:
            self._over[key] = None
            self._say_over()

    def _say_over(self) -> None:
        if self.connection is not None and self.registered:
            self.connection.send(("over", list(self._over)))

    def _registered(self, worker_id: int, stale: list[Key]) -> None:
        super()._registered(worker_id, stale)
        self._say_over()


class Held(NamedTuple):
    """What an attempt acquired when it was assigned (`places`), and the limits (`most`)."""

    worker_id: int
    places: Counter[LimitSubject]
    most: dict[LimitSubject, int]
    workflow_id: int
    undoes: bool
    due_ms: int  # When the attempt times out.


class MutualExclusion(Checker):
    """Checks the held locks, limits and resources whenever an attempt starts on a worker."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._held: dict[Key, Held] = {}
        self._lost: set[int] = set()
        self._due_s: dict[Key, float] = {}  # The timeouts by the worker's clock.
        self._now_ms = 0

    def on_entry(self, node: SimNode, effects: Effects, index: int) -> None:
        self._lost.update(effects.workers_left)
        self._now_ms = node.raft.state.now_ms
        for job in effects.jobs_assigned:
            self._held[job.id, job.attempt] = _held(node.raft.state, job)

    def started(self, job: Assignment) -> None:
        """Called when an attempt starts on a worker."""
        key = job.job_id, job.attempt
        self._due_s[key] = self._world.loop.time() + job.timeout_ms / 1000
        new = self._held[key]
        if new.worker_id in self._lost:
            return  # The worker was stalled, and reads an old assignment only now.
        others = [held for other, held in self._others() if other != key]
        taken = sum((held.places for held in others), Counter(new.places))
        for subject in new.places:
            most = max(held.most.get(subject, 0) for held in (new, *others))
            if taken[subject] > most:
                self._world.fail(f"{key} begins: {taken[subject]} of {subject} run, {most} may")
        beside = [each for each in others if each.workflow_id == new.workflow_id]
        if new.undoes and any(not each.undoes for each in beside):
            self._world.fail(f"{key} undoes workflow {new.workflow_id}, of which a step runs")

    def _others(self) -> Iterator[tuple[Key, Held]]:
        """Yield the running attempts, except those that the cluster cannot account for: it has
        declared their worker lost, or its clock has jumped past their timeout."""
        now_s = self._world.loop.time()
        for worker in self._world.workers:
            for key in worker.running if worker.alive else ():
                held = self._held[key]
                left_s = (held.due_ms - self._now_ms) / 1000
                has_leapt = left_s <= 0 and self._due_s[key] - now_s > left_s + LEAP_S
                if held.worker_id not in self._lost and not has_leapt:
                    yield key, held


def _held(state: State, job: Job) -> Held:
    tables, spec = state.tables, job.spec_row.spec
    places: Counter[LimitSubject] = Counter()
    most: dict[LimitSubject, int] = {}
    turn, wants = tables.lock_queues.get(job.id), tables.job_keys.wants(job.id)
    for name, count in (turn.wants if turn is not None else Counter[str]()).items():
        row = tables.locks.by_name[name]
        subject = LimitSubject("key", f"lock {name}")
        places[subject], most[subject] = min(count, row.size), row.size
    for name, amount in wants.resources if wants is not None else ():
        subject = LimitSubject("key", f"{name} of w{job.worker_id}")
        places[subject] = amount
        most[subject] = offered_amount(tables.workers[job.worker_id].spec.labels, name)
    limits = tables.limits
    for subject, limit in (
        (LimitSubject("queue", spec.queue), limits.queues.get(spec.queue)),
        (LimitSubject("task", spec.name), limits.tasks.get(spec.name)),
        *((key.subject, limits.of_key(key.subject)) for key in tables.job_keys.of(job.id)),
    ):
        places[subject], most[subject] = 1, _most(limit)
    due_ms = job.started_ms + spec.timeout_ms
    if job.extra is not None and job.extra.deadline_ms:
        due_ms = min(due_ms, job.extra.deadline_ms)
    watchers = [each for each in tables.watched.of(job.id) if each.kind == WORKFLOWS]
    flow = watchers[0] if watchers else None
    return Held(
        job.worker_id, places, most, flow.id if flow is not None else 0,
        flow is not None and flow.place < 0, due_ms,
    )  # fmt: skip


def _most(limit: Limit | None) -> int:
    return (limit.concurrency if limit is not None else 0) or COUNT_MAX
