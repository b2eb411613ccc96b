"""Simulates batch tasks, which handle many jobs in one call, and checks each job's result.

The worker runs the real batch executor in virtual time.
"""

import asyncio
import contextvars
from collections import Counter
from types import SimpleNamespace
from typing import Any

from msgspec.structs import replace

from chaos.sim.checkers import Checker
from chaos.sim.client import RETRY, SimClient
from chaos.sim.worker import MAX_RUN_S, MIN_RUN_S, Key, SimWorker
from cluster.machine.commands import JobGroup
from cluster.machine.effects import Effects
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.workers.rows import WorkerSpec
from quorate import Batch, Scheduler
from quorate.clients.current_job import CURRENT
from quorate.executors import Executor
from quorate.executors.base import NeverStarted, Tools
from quorate.executors.batched import Batched
lazy from chaos.sim.snapshot_storage import SimNode
lazy from chaos.sim.world import World
lazy from quorate.wire.frames.from_node import Assignment

QUEUE, ALL, LATEST = "batches", "index_all", "index_latest"
ATTEMPTS_MAX = 50  # More than a job can use up through lost workers.


class BatchWorker(SimWorker):
    """A worker that runs batch tasks in addition to the ordinary tasks."""

    def __init__(self, world: World, name: str, spec: WorkerSpec) -> None:
        assert world.batches is not None
        self._batches = world.batches
        self._tools = Tools(spec.slots)
        self._tools.release_slots = self._lend
        self._lent_slots = 0
        self._executors = self._make_executors()
        self._tasks: dict[Key, asyncio.Task[None]] = {}
        self._ends: dict[Key, str] = {}  # The report to send for each stopped attempt.
        spec = replace(spec, queues=(*spec.queues, QUEUE), tasks=(*spec.tasks, *self._executors))
        super().__init__(world, name, spec)

    def _make_executors(self) -> dict[str, Executor]:
        app = Scheduler(name="batches")
        batches = self._call

        @app.task(ALL, batch=Batch(size=6, wait=0.7))
        async def index_all(items: list[str]) -> list[str]:
            return await batches(items)

        @app.task(LATEST, batch=Batch(size=6, wait=0.7, key=_owner, coalesce="latest"))
        async def index_latest(items: list[str]) -> list[str]:
            return await batches(items)

        return {task.name: Batched(task, self._tools) for task in app.tasks.values()}

    async def _call(self, items: list[str]) -> list[str]:
        await asyncio.sleep(self.world.rng.uniform(MIN_RUN_S, MAX_RUN_S))
        self.world.trace(f"  {self.name} has done {items}")
        self._batches.done.update(items)
        return items

    def _lend(self, count: int) -> None:
        self._lent_slots += count
        if not self.draining:
            self.results.credit += count
            self._flush_soon()

    @property
    def free_slots(self) -> int:
        return 0 if self.draining else self.spec.slots + self._lent_slots - len(self.running)

    @property
    def is_full(self) -> bool:
        """Never full: a call takes a slot that the leader may have just given to another job."""
        return False

    # -- working ---------------------------------------------------------------------------------

    def _begin(self, key: Key, job: Assignment) -> None:
        if job.name not in self._executors:
            super()._begin(key, job)
            return
        self.world.started(self, job)
        self.running[key] = None
        self._tasks[key] = self.world.loop.create_task(
            self._run(key, job), context=contextvars.Context()
        )

    async def _run(self, key: Key, job: Assignment) -> None:
        executor = self._executors[job.name]
        about = SimpleNamespace(job_number=job.job_id, key=key, admit=lambda: self._admit(key))
        about.queue = job.queue
        about.processes = None
        about._thread_calls = None
        about._progress_timer = None
        CURRENT.set(lambda: about)  # type: ignore[arg-type,return-value]
        kind = "done"
        try:
            result = await executor.start(job.payload, lambda: about)  # type: ignore[arg-type,return-value]
            self._compare(job, result)
        except asyncio.CancelledError:
            if not self.alive:
                raise
            kind = self._ends.get(key, "")
        except Exception as error:
            # The loop reports a task's error only when the task is freed, and `_tasks` holds it.
            self.world.fail(f"the batch executor raised {error!r} for job {job.job_id}")
            raise
        del self.running[key], self._tasks[key]
        self._ends.pop(key, None)
        self.stopping.discard(key)
        if kind == "done":
            self.world.produced(key, kind)
            self._say(kind, (*key, b"%d.%d" % key))
        elif kind == "released":
            self._say(kind, key)
        elif kind == "failed":
            self._say(kind, (*key, "cancelled", "as the cluster asked", False, None))
        self._freed()

    def _admit(self, key: Key) -> None:
        """Models `Context.admit`: a draining worker hands back a job that has not started."""
        if self.draining and key not in self.stopping:
            self._ends[key] = "released"
            self.stopping.add(key)
        if key in self.stopping:
            raise NeverStarted

    def _compare(self, job: Assignment, result: Any) -> None:
        """Check that a job got its own result or, when coalesced, a result for the same key."""
        own = job.payload.decode().strip('"')
        if job.name == ALL and result != own:
            self.world.fail(f"job {job.job_id} asked for {own} and got {result}")
        if _owner(result) != _owner(own) and job.name == LATEST:
            self.world.fail(f"job {job.job_id} of {own} was merged with {result}")
        self._batches.told[job.job_id] = result

    def _end(self, key: Key, kind: str) -> None:
        self._ends[key] = kind
        self.stopping.add(key)
        self._tasks[key].cancel()

    def _stop(self, key: Key) -> None:
        if key not in self._tasks:
            super()._stop(key)
        elif key not in self.stopping:
            self._end(key, "")

    def _end_early(self, key: Key) -> None:
        if key not in self._tasks:
            super()._end_early(key)
        elif key not in self.stopping:
            self._end(key, "failed")

    def hand_back(self) -> None:
        for key in self._tasks:
            if key not in self.stopping:
                self._end(key, "released")
        super().hand_back()

    def drain(self) -> None:
        super().drain()
        self._tools.notify_shutdown()

    def crash(self) -> None:
        super().crash()
        for key, task in self._tasks.items():
            del self.running[key]
            task.cancel()


def _owner(item: str) -> str:
    return item.partition("-")[0]


class BatchClient(SimClient):
    """A client that submits jobs of batch tasks."""

    async def _work(self) -> None:
        while not self.stopped:
            await asyncio.sleep(self.world.rng.expovariate(self.world.load))
            await self._submit()

    def _group(self, key: str, count: int) -> JobGroup:
        spec = JobSpec(self.world.rng.choice((ALL, LATEST)), QUEUE, 5, ATTEMPTS_MAX, RETRY, 0)
        return JobGroup(spec, [f'"{key}/{place}"'.encode() for place in range(count)])


class Batches(Checker):
    """Checks that every job completes with its own result, or with a later job's if coalesced, and
    that a job is processed again only after an attempt was lost or released."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.done = Counter[str]()  # How many completed calls included each item.
        self.told: dict[int, str] = {}  # the newest result of each job
        self._items: dict[str, dict[int, str]] = {ALL: {}, LATEST: {}}

    def on_entry(self, node: SimNode, effects: Effects, index: int) -> None:
        for finished in effects.jobs_finished:
            job, name = finished.job, finished.job.spec_row.spec.name
            if name not in self._items or finished.error_type == "worker_lost":
                continue
            item = self._items[name][job.id] = bytes(job.payload).decode().strip('"')
            if job.state != lifecycle.COMPLETED:
                self._world.fail(f"job {job.id} of a batch ended as {lifecycle.STATUS[job.state]}")
            if self.done[item] > job.attempt:
                self._world.fail(f"{item} was done {self.done[item]} times")

    def at_end(self) -> None:
        for name, items in self._items.items():
            numbers = {item: job_id for job_id, item in items.items()}
            for job_id, item in items.items():
                told = self.told[job_id]
                if not self.done[told] or numbers.get(told, job_id) < job_id:
                    self._world.fail(f"job {job_id} of {name} was lost: {item} became {told}")
