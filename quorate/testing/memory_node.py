"""A real node without network, log or background activity, for `eager` and `submitted`.

Requests pass through the node's HTTP server, handlers, state machine and dispatcher, so validation,
keys, ordering and locks are the real ones. Only consensus is replaced: an entry is applied as soon
as it is proposed. The node lives on a thread of its own, and `call` blocks until it is idle again.

Delays are skipped by making one job or one workflow due, not by moving the clock. Otherwise a
skipped delay would expire the locks, keys and `run_at` times of everything else in the test.
"""

import asyncio
import tempfile
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property
from pathlib import Path
from typing import Any, cast
from urllib.parse import urlencode

from aiohttp import web, web_app
from msgspec.structs import replace
from multidict import CIMultiDict

from cluster.actors.dispatch.assignment_wire_format import AssignedJobs
from cluster.actors.dispatch.budget_periods import BudgetPeriodOpener
from cluster.actors.dispatch.dispatcher import Dispatcher
from cluster.actors.dispatch.result_consumers import ResultConsumers
from cluster.actors.schedules.replanner import Replanner
from cluster.actors.schedules.scheduler import Scheduler
from cluster.actors.workers.connection_types import AttemptError
from cluster.api.app import build_app
from cluster.machine.base.schedule_timing_types import KEY_BUCKET_MS
from cluster.machine.effects import Effects
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.reducers.gates.wait_reasons import limits_of
from cluster.machine.reducers.limits.budgets import exempt_undos
from cluster.machine.reducers.workflows import views as workflow_views
from cluster.machine.state import State
from cluster.machine.stored.cells.tables import HOME
from cluster.machine.stored.durable.commands import AdvanceFunctions, Declare
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import CorrectCost
from cluster.machine.stored.jobs.requirements import (
    AMOUNT_SCALE,
    RESOURCE_PREFIX,
    meets_requirements,
)
from cluster.machine.stored.jobs.rows import JobKey, KeySet
from cluster.machine.stored.limits.rows import Limit
from cluster.machine.stored.shards.commands import StoreShardMap
from cluster.machine.stored.shards.rows import ShardMap
from cluster.machine.stored.time.replicated_timers import DUE
from cluster.machine.stored.workers.capability_labels import REQUIRED, VALUE
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.machine.stored.workflows.rows import RUNNING
from cluster.machine.stored.workflows.tables.workflows import WAIT_TIMER_PREFIX, wait_timer_key
from cluster.machine.views import JobView
from cluster.services.base.errors import ProblemError
from cluster.services.jobs.lookup_and_listing import find_job
from cluster.services.jobs.output_limits import OutputChecker
from cluster.services.jobs.shards_of_stored_jobs import check_move
from cluster.settings import Settings

from ..clients.connection.http1 import Response
from ..wire.contracts import FitCheck
from ..wire.durable import REPLAY_DIVERGED
from ..wire.frames.from_node import Assignment
from ..wire.moves import LinkingMove
from ..wire.shards import BUCKETS
from .dead_letter_journals import DeadLetterJournals
from .hidden_mocks import mocks_hidden, wall_time
from .history_without_file import HistoryWithoutFile
from .node_without_raft import SingleNode
from .simulation.node import RightClock

HOST = "127.0.0.1"
SLOTS = 10_000
WAITS = (lifecycle.SCHEDULED, lifecycle.RETRYING)


SKIPPED_SECONDS_MAX = 600.0  # per call; no request takes that long


class SkippingClock:
    """A clock that shows the test's time plus the time that was skipped."""

    def __init__(self, loop: MemoryLoop) -> None:
        self._loop = loop
        self.skipped_ms = 0
        self.read()

    def read(self) -> None:
        """Samples the current time for `now_ms`. Call this in the test's thread, where a library
        may have frozen the time."""
        self._sampled_ms = round(wall_time() * 1000)

    def now_ms(self) -> int:
        return self._sampled_ms + self.skipped_ms

    def monotonic_ms(self) -> int:
        return round(self._loop.time() * 1000)

    elapsed_ms = monotonic_ms


class Connection(asyncio.Transport):
    """The server's side of one in-memory HTTP/1.0 exchange. The response is complete when the
    server closes the connection."""

    def __init__(self) -> None:
        super().__init__({"peername": (HOST, 0), "sockname": (HOST, 0)})
        self.written = bytearray()
        self.closed = asyncio.Event()

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self.written += data

    def close(self) -> None:
        self.closed.set()

    abort = close

    def is_closing(self) -> bool:
        return self.closed.is_set()

    def pause_reading(self) -> None:
        """Does nothing, because the whole request has already been delivered."""

    resume_reading = pause_reading

    def response(self) -> Response:
        head, _, body = bytes(self.written).partition(b"\r\n\r\n")
        status, *lines = head.decode().split("\r\n")
        headers = CIMultiDict(line.partition(": ")[::2] for line in lines)
        return Response(int(status.split()[1]), headers, body)


class WorkerInbox:
    """Collects what the node sends to its workers."""

    def __init__(self) -> None:
        self.jobs: list[Assignment] = []
        self.stopped: list[tuple[int, int]] = []

    def send_jobs(self, jobs: AssignedJobs) -> None:
        self.jobs += jobs.rows()

    def send_cancel(self, attempts: list[tuple[int, int]]) -> None:
        self.stopped += attempts

    send_stop = send_cancel

    def _ignore(self, *message: object) -> None:
        """Ignores a message. The in-memory workers have no connection, and their durable functions
        wait in memory."""

    send_woken = send_slots = send_drain = note_activity = close_moved = _ignore


class MemoryNode(SingleNode):
    """The in-memory node. Run each of its coroutine methods through `call`."""

    start_level = HIGHEST_LEVEL
    # No worker is ever lost, and `_fire_due_timers` fires the timers.
    duties = (Dispatcher, Scheduler, Replanner, BudgetPeriodOpener)
    open_history = HistoryWithoutFile  # type: ignore[assignment]

    def __init__(self, **settings: Any) -> None:
        self._folder = tempfile.TemporaryDirectory(prefix="quorate-test-")
        self._loop = MemoryLoop()
        self._thread = ThreadPoolExecutor(1, "quorate-memory-node")
        self._time = SkippingClock(self._loop)
        data = Path(self._folder.name)
        super().__init__(Settings(data=data, fsync=False, **settings), self._time)
        self.clock = RightClock(cast(Any, self._time))
        self.inbox = WorkerInbox()
        self.ended_ids: list[int] = []  # Jobs that have ended. The reader clears the list.
        self._estimates: dict[int, tuple[JobKey, ...]] = {}  # of suspended functions
        self._workers: dict[int, WorkerSpec] = {}
        self._tasks: tuple[str, ...] = ()
        self.call(self._open())

    def call[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Runs `work` on the node, from any thread, with or without an event loop."""
        self._time.read()
        return self._thread.submit(self._loop.run, work).result()

    @property
    def state(self) -> State:
        return self.raft.state

    # -- construction ----------------------------------------------------------------------------

    async def _open(self) -> None:
        self.assemble(seed=0)
        self.raft.on_effects(self._on_jobs_finished, "jobs_finished")
        await self.raft.consensus.start()
        await self.raft.joined()
        self._runner = web.AppRunner(build_app(self.parts), access_log=None)
        await self._runner.setup()

    def _on_jobs_finished(self, effects: Effects, index: int) -> None:
        self.ended_ids += [each.job.id for each in effects.jobs_finished]

    def close(self) -> None:
        self.call(self._shutdown())
        self._thread.shutdown()
        self._loop.close()
        self._folder.cleanup()
        # This cache of aiohttp would keep the nodes of the last several hundred tests in memory.
        if (cache := getattr(web_app, "_cached_build_middleware", None)) is not None:
            cache.cache_clear()

    async def _shutdown(self) -> None:
        await self._runner.cleanup()
        await self.leader_duties.stopped()
        await self.history.close()
        others = asyncio.all_tasks() - {asyncio.current_task()}
        for task in others:
            task.cancel()
        await asyncio.gather(*others, return_exceptions=True)

    # -- clients ---------------------------------------------------------------------------------

    async def request(
        self, method: str, path: str, query: Mapping[str, Any], head: Mapping[str, str], body: bytes
    ) -> Response:
        await self._fire_due_timers()
        target = f"{path}?{urlencode(query, doseq=True)}" if query else path
        headers = {**head, "Host": HOST, "Content-Length": str(len(body))}
        lines = [f"{method} {target} HTTP/1.0", *map(": ".join, headers.items()), "", ""]
        assert self._runner.server is not None
        protocol, connection = self._runner.server(), Connection()
        protocol.connection_made(connection)
        protocol.data_received("\r\n".join(lines).encode() + body)
        await connection.closed.wait()
        protocol.connection_lost(None)
        return connection.response()

    async def views(self, job_ids: Iterable[int]) -> list[JobView]:
        """Returns the jobs with these ids, and skips ids that belong to no job."""
        found = []
        for job_id in job_ids:
            try:
                found.append(await find_job(self.parts, job_id))
            except ProblemError:
                continue
        return found

    def workflow(self, workflow_id: int) -> tuple[str, str] | None:
        """Returns the name and status of a workflow."""
        return workflow_views.name_and_status(self.state, workflow_id)

    # -- shards ----------------------------------------------------------------------------------

    async def store_shard_map(self, key: str) -> None:
        """Makes the node refuse what would cross a shard, like a cluster with several cells."""
        await self.proposer.propose(StoreShardMap(ShardMap(1, key, (HOME,), bytes(BUCKETS))))

    async def shard_fault(self, job_id: int, move: LinkingMove) -> str:
        """Returns why the node would refuse a function's call, wait or restart, or ""."""
        try:
            return check_move(self.parts, job_id, move)
        except ProblemError as problem:
            return problem.detail

    # -- workers ---------------------------------------------------------------------------------

    async def offer(self, tasks: tuple[str, ...]) -> None:
        """Lets the workers take jobs of these tasks from every queue."""
        self._tasks = tasks
        for worker_id, spec in [*self._workers.items()]:
            await self._register(spec.labels, worker_id)
        if tasks and not self._workers:
            await self._register({})

    async def _register(self, labels: dict[str, str], known_id: int = 0) -> None:
        spec = WorkerSpec(
            "eager", SLOTS, ("*",), self._tasks, labels | dict.fromkeys(REQUIRED, VALUE)
        )
        running = [*self.registry.held_attempts(known_id).items()]
        worker_id, _ = await self.registry.register(spec, known_id, running, self.inbox)
        self._workers[worker_id] = spec

    async def _meet_requirements(self, job_ids: Iterable[int]) -> None:
        """Adds a worker for each set of labels and resources that these jobs require."""
        keys = self.state.tables.job_keys
        for requirements in dict.fromkeys(map(keys.wants, job_ids)):
            if requirements is None or any(
                meets_requirements(spec.labels, requirements) for spec in self._workers.values()
            ):
                continue
            resource_labels = {
                RESOURCE_PREFIX + name: str(-(-n // AMOUNT_SCALE) * 100)
                for name, n in requirements.resources
            }
            labels = {**resource_labels, **dict(requirements.requires)}
            if meets_requirements(labels, requirements):
                await self._register(labels)

    def take(self, pending: Iterable[int]) -> Assignment | None:
        """Offers one slot, and returns the job that the dispatcher assigns to it."""
        if not self.inbox.jobs and self._tasks:
            if self.state.tables.job_keys.sets_with_requirements:
                self.call(self._meet_requirements(pending))
            for worker_id in [*self._workers]:
                self.call(self._offer_slot(worker_id))
                self.call(self._withdraw_slot(worker_id))
                if self.inbox.jobs:
                    break
        return self.inbox.jobs.pop(0) if self.inbox.jobs else None

    @cached_property
    def journals(self) -> DeadLetterJournals:
        return DeadLetterJournals(self.state)

    def mark_undo(self, job_id: int) -> None:
        """Exempts a job from budgets, because the kit submits undos as ordinary jobs."""
        exempt_undos(self.state, [job_id])

    def result_check(self, job_id: int) -> FitCheck | None:
        """Returns the check of this job's result, if other work depends on it."""
        use = ResultConsumers().uses(self.state, [job_id]).get(job_id)
        return None if use is None else use.added_to(None)

    async def _offer_slot(self, worker_id: int) -> None:
        await self._fire_due_timers()
        self.registry.grant(worker_id, 1)

    async def _withdraw_slot(self, worker_id: int) -> None:
        self.registry.grant(worker_id, -1)

    def _holder(self, job: Assignment) -> int:
        """Returns the id of the worker that holds this attempt, even if the job was cancelled."""
        return next(
            (each for each in self._workers if job.job_id in self.registry.held_attempts(each)), 0
        )

    async def charge(self, job: Assignment, used: Mapping[str, int], *, has_replayed: bool) -> None:
        """Reports an attempt's costs just before its end. This node has no journals, so it must be
        told that the totals also cover earlier attempts."""
        job_keys = self.state.tables.job_keys
        row = self.state.tables.jobs.row(job.job_id)
        if row is None:
            return
        if has_replayed:
            job_keys.charges.continue_budgets(row)
        else:
            job_keys.charges.forget_totals(row)
        further = [(key, key.cost if has_replayed else 0) for key in job_keys.of(row.id)]
        job_keys.charges.add(row, further)
        for name, amount in used.items():
            await self.proposer.propose(CorrectCost(0, job.job_id, job.attempt, name, amount))

    def set_next_costs(self, job_id: int, *, is_suspended: bool) -> None:
        """This node takes a resumption for a start, which stands for the function's next step. That
        step is free under a key with `costs`."""
        job_keys = self.state.tables.job_keys
        estimates = self._estimates.pop(job_id, None)
        if job_id not in job_keys.jobs or not (is_suspended or estimates):
            return
        keys = estimates or job_keys.of(job_id)
        if is_suspended:
            self._estimates[job_id] = keys
            keys = tuple(replace(key, cost=0) if key.has_cost else key for key in keys)
        job_keys.change(job_id, KeySet(keys, job_keys.wants(job_id)))

    async def complete(self, job: Assignment, output: bytes, log: str | None, types: str) -> None:
        """Completes the job, or fails it if the node refuses its output."""
        fault = OutputChecker(self.raft, self.settings.output_max_bytes).fault_of(
            job.job_id, output
        )
        if fault is not None:
            await self.fail(job, fault.code, fault.message, False, log)
            return
        await self.registry.complete(
            self._holder(job),
            [job.job_id],
            [job.attempt],
            [output],
            [log],
            [types] if types else None,
        )

    async def fail(self, job: Assignment, *error: Any) -> None:
        """Fails the attempt. `error` holds the fields of `AttemptError` from `error_type` on."""
        failure = AttemptError(job.job_id, job.attempt, *error)
        if failure.error_type == REPLAY_DIVERGED:  # Only a declared function can stop.
            declaration = Declare(job.job_id, job.attempt, 0, cleans_up=False, release="")
            await self.proposer.propose(AdvanceFunctions(0, [declaration]))
        await self.registry.fail(self._holder(job), [failure])

    async def release(self, job: Assignment) -> None:
        """Reports that an attempt has stopped without a result."""
        await self.registry.release(self._holder(job), [job.job_id], [job.attempt])

    # -- time ------------------------------------------------------------------------------------

    async def _fire_due_timers(self) -> None:
        """Fires the timers that are due."""
        due_ms = self.state.timers.wheel.next_due_ms()
        if due_ms is not None and due_ms <= self.raft.now_ms:
            await self._tick()

    async def _tick(self) -> None:
        applied = asyncio.Event()
        self.raft.propose_raw([], lambda *_: applied.set())
        await applied.wait()

    async def move_clock(self, to_ms: int) -> None:
        self._time.skipped_ms += max(to_ms - self._time.now_ms(), 0)
        await self._tick()

    def next_timer_ms(self) -> int | None:
        """Returns the earliest time at which a replicated timer is due or a rate limit lets a job
        start, or None."""
        due_times = (self.state.timers.wheel.next_due_ms(), self.ready_queues.opens_ms)
        return min(filter(None, due_times), default=None)

    def delayed(self, job_ids: Iterable[int]) -> list[int]:
        """Returns the ids in `job_ids` of the jobs whose delay or retry backoff ends first."""
        due: dict[int, list[int]] = {}
        for job_id in job_ids:
            job = self.state.tables.jobs.get(job_id)
            if job is not None and job.state in WAITS and job.run_at_ms != lifecycle.BLOCKED_DUE_MS:
                due.setdefault(job.run_at_ms, []).append(job_id)
        return due[min(due)] if due else []

    async def make_due(self, job_ids: Collection[int]) -> None:
        """Makes the jobs due now. Changing the state directly is safe, because there is no log and
        no replica."""
        state = self.state
        for job in filter(None, state.mutable_jobs(sorted(job_ids))):
            state.timers.release(job)
            job.run_at_ms = state.now_ms
            job.timer = state.timers.add(job.run_at_ms, DUE, [job.id])
        await self._tick()

    async def skip_rates(self, job_id: int) -> bool:
        """Resets the rate limiters of a job that is ready. Returns whether any had a debt."""
        starts = self.state.tables.starts
        view = await find_job(self.parts, job_id)
        checks = limits_of(self.state, view) if view.state == lifecycle.READY else []
        in_debt = [
            check
            for check in checks
            if check.subject.kind != "breaker" and starts.free_ns(check.subject, check.limit.rate)
        ]
        for check in in_debt:
            starts.forget(check.subject)
            self.ready_queues.blocked.note_limit(Limit(*check.subject))
        return bool(in_debt)

    async def skip_sleep(self, workflow_ids: Iterable[int]) -> bool:
        """Skips a sleep in the first of these workflows that has a sleeping step.

        All timers of that workflow are moved earlier by the same amount, so that its next timer is
        due now. Returns whether any time was skipped.
        """
        state = self.state
        for workflow in filter(None, map(state.tables.workflows.by_id.get, workflow_ids)):
            timed_steps = {
                n: s for n, s in enumerate(workflow.steps) if s.due_ms and s.state == RUNNING
            }
            waits = [workflow.plans[index].wait for index in timed_steps]
            if workflow.state != RUNNING or all(wait is None or wait.event for wait in waits):
                continue
            second_ms = self.raft.now_ms // KEY_BUCKET_MS * KEY_BUCKET_MS
            skipped_ms = max(min(step.due_ms for step in timed_steps.values()) - second_ms, 0)
            if workflow.deadline_ms:
                workflow.deadline_ms -= skipped_ms
            for index, step in timed_steps.items():
                step.due_ms -= skipped_ms
                state.timers.expire_key(
                    WAIT_TIMER_PREFIX + wait_timer_key(workflow.id, index), step.due_ms
                )
            await self._tick()
            return skipped_ms > 0
        return False


class MemoryLoop(asyncio.BaseEventLoop):
    """The event loop of the in-memory node. It opens no socket and never waits.

    The loop runs only during a call to `run`, and stops when it has nothing left to do. The node's
    state therefore changes only while a test calls it. While a call is unfinished, the clock jumps
    to the next timer instead of waiting for it.
    """

    def __init__(self) -> None:
        super().__init__()
        self._selector = self  # the base class calls `select` where a real loop would wait
        self._now = self._give_up_at = 0.0
        self._call: asyncio.Task[Any] | None = None

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Runs `work`, keeps the loop running until no callback is ready, and returns the
        result."""
        self._give_up_at = self._now + SKIPPED_SECONDS_MAX
        call = self.create_task(work)
        self._call = call
        with mocks_hidden():
            self.run_forever()
        if not call.done():
            call.cancel()
            raise RuntimeError("the in-memory node did not answer; please report this as a bug")
        return call.result()

    def time(self) -> float:
        return self._now

    def select(self, timeout: float | None) -> list[Any]:
        assert self._call is not None
        if timeout is None or (timeout and (self._call.done() or self._now > self._give_up_at)):
            self.stop()
        else:
            self._now += timeout
        return []

    def run_in_executor[T](  # type: ignore[override]
        self, executor: Any, func: Callable[..., T], *args: Any
    ) -> asyncio.Future[T]:
        """Runs the function at once, because the loop would not wait for a thread."""
        future: asyncio.Future[T] = self.create_future()
        try:
            future.set_result(func(*args))
        except Exception as error:
            future.set_exception(error)
        return future

    def _process_events(self, events: list[Any]) -> None:
        """Does nothing, because there is no I/O."""

    def _write_to_self(self) -> None:
        """Does nothing, because the loop never sleeps and needs no waking."""
