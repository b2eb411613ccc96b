"""`World`, through which a test controls a simulation's time and faults, and reads its finished
jobs."""

import asyncio
import tempfile
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager
from datetime import UTC, datetime
from pathlib import Path
from random import Random
from typing import Any

import msgspec

from cluster.machine.stored.jobs import lifecycle
from quorate.wire.parsing.encoded_attributes import key_without_task
lazy from cluster.machine.effects import Effects, Finished

from ...clients.durations import Duration, to_seconds
from ...wire.parsing.encoded_attributes import split_traceparent
from .cluster import AppCluster
from .deterministic_threads import SimulatedLoopThread
from .global_patches import simulated_environment
from .node import LazyStorage, SimulatedNode
from .node_clock import WorldClock
from .patch_running_loop import SimulatedLoop, enter_virtual_time, leave_virtual_time
from .stall_detection import StallDetector
lazy from ...application.app import Scheduler
lazy from ...clients.resources.calendars import Days

EVENTS_SHOWN = 20  # How many lines of the event log a failure shows.
BEGIN_S = END_S = 120.0
NOT_CLOSED = "the block has ended, but the application's client does not close"
PAUSE_S_MAX = 600.0  # The longest interval between two checks in `settle`.
FAULT_DELAYS_S = (
    0.0,
    0.001,
    0.01,
    0.1,
    1.0,
    60.0,
)  # The possible delays of a fault after a job starts.

DAY_S = 86_400.0
SEEN_MAX = 10_000  # Extrapolate after this many scheduled jobs, even before a day has passed.
JOBS_MAX_ADVICE = "simulate a shorter time or fewer jobs, or give simulated() a larger jobs_max"


class PastJob(msgspec.Struct, frozen=True, kw_only=True):
    """A job that has ended."""

    id: str
    name: str
    payload: Any
    status: str
    output: Any = None
    attempt: int
    error_type: str = ""
    error_message: str = ""
    queue: str = "default"
    unique_key: str = ""
    schedule_id: str = ""
    finished_at: datetime


class World:
    """A simulated cluster with an application's workers. All randomness comes from the seed."""

    def __init__(self, loop: SimulatedLoop, clock: WorldClock, seed: int) -> None:
        self.seed = seed
        self.jobs: list[PastJob] = []  # Finished jobs, in the order in which they ended.
        self.story: deque[str] = deque(maxlen=100_000)  # The event log, one line per event.
        self.cluster: AppCluster
        self.pace: LaunchRateGuard
        self._loop = loop
        self._clock = clock
        self._rng = Random(seed)
        self._pending_faults: list[
            Callable[[], None]
        ] = []  # Faults that wait for the next job to start.

    # -- time ------------------------------------------------------------------------------------

    @property
    def now(self) -> datetime:
        """The simulated time in UTC. `datetime.now` returns the same time."""
        return datetime.fromtimestamp(self._clock.now_ms() / 1000, UTC)

    async def run(self, duration: Duration) -> None:
        """Lets the simulation run for a duration such as "30d"."""
        seconds = to_seconds(duration)
        self.pace.begin(seconds)
        await asyncio.sleep(seconds)

    async def settle(self, timeout: Duration = "365d") -> None:
        """Runs until no job is running or waiting. Raises TimeoutError after `timeout`."""
        deadline, pause_s = self._loop.time() + to_seconds(timeout), 0.1
        while live_count := self._live_job_count():
            if self._loop.time() > deadline:
                raise TimeoutError(
                    f"the simulation timed out: {live_count} jobs have not ended by "
                    f"{self.now:%Y-%m-%d %H:%M}"
                )
            await asyncio.sleep(pause_s)
            pause_s = min(pause_s * 1.5, PAUSE_S_MAX)

    def _live_job_count(self) -> int:
        leader = self.cluster.leader()
        return 1 if leader is None else len(leader.raft.state.tables.jobs)

    # -- faults ----------------------------------------------------------------------------------

    def kill_worker(self) -> None:
        """Kills a worker like kill -9, preferably a busy one. A new worker replaces it."""
        workers = [*self.cluster.workers.values()]
        busy = [worker for worker in workers if worker.running]
        if workers:
            self.cluster.kill_worker(self._rng.choice(busy or workers))

    def kill_leader(self) -> None:
        """Kills the leader like kill -9. The node restarts within half a minute."""
        if (leader := self.cluster.leader()) is not None:
            self.cluster.kill_node(leader)

    def cut_leader(self, duration: Duration = "1m") -> None:
        """Partitions the leader from all other nodes and workers for this duration."""
        leader = self.cluster.leader()
        if leader is not None:
            self.tell(f"{leader.process.name} is cut off")
            self.cluster.ledger.record_fault()
            leader.storage.isolate()
            self.cluster.later(to_seconds(duration), self._heal, leader)

    def _heal(self, node: SimulatedNode[LazyStorage]) -> None:
        self.tell(f"{node.id} is back")
        self.cluster.ledger.record_fault()
        node.storage.heal()

    def plan(self, faults: Mapping[str, Duration]) -> None:
        """Schedules each fault to happen once per period. `faults` maps fault names to periods.
        After a random point in the period, the fault is injected shortly after the next job
        starts."""
        for name, period in faults.items():
            if name not in FAULTS:
                raise ValueError(f"there is no fault {name!r}: choose from {', '.join(FAULTS)}")
            seconds = to_seconds(period)
            if seconds < 1:
                raise ValueError(
                    f"the fault {name} every {period!r} leaves no time to recover: use 1 s or more"
                )
            self._begin_period(name, seconds)

    def _begin_period(self, name: str, seconds: float) -> None:
        fault = getattr(self, name)
        self.cluster.later(self._rng.uniform(0, seconds), self._arm_fault, fault)
        self.cluster.later(seconds, self._begin_period, name, seconds)

    def _arm_fault(self, fault: Callable[[], None]) -> None:
        self._pending_faults.append(fault)
        self.cluster.ledger.faults_expected += 1

    def _inject_fault(self, fault: Callable[[], None]) -> None:
        self.cluster.ledger.faults_expected -= 1
        fault()

    # -- what happens ----------------------------------------------------------------------------

    def tell(self, event: str) -> None:
        """Adds a line to the event log, `story`."""
        at = self.now.isoformat(" ", "milliseconds").removesuffix("+00:00")
        self.story.append(f"{at} {event}")

    def observe(self, effects: Effects) -> None:
        for job in effects.jobs_assigned:
            self.tell(f"{job.spec_row.spec.name} {job.id} begins, attempt {job.attempt}")
        for finished in effects.jobs_finished:
            past_job = _to_past_job(finished)
            self.jobs.append(past_job)
            why = f": {past_job.error_type} {past_job.error_message}" if past_job.error_type else ""
            self.tell(f"{past_job.name} {past_job.id} {past_job.status}{why}")
        if finished_count := len(effects.jobs_finished):
            launched = sum(bool(past_job.schedule_id) for past_job in self.jobs[-finished_count:])
            self.pace.check(self.jobs, launched)
        if effects.jobs_assigned and self._pending_faults:
            for fault in self._pending_faults:
                self.cluster.later(
                    self._rng.uniform(0, self._rng.choice(FAULT_DELAYS_S)),
                    self._inject_fault,
                    fault,
                )
            self._pending_faults.clear()

    def note(self) -> str:
        """Returns the seed and the latest events, with which a failure can be reproduced."""
        lines = "\n  ".join([*self.story][-EVENTS_SHOWN:])
        return f"simulated with seed={self.seed}, at {self.now:%Y-%m-%d %H:%M:%S} UTC:\n  {lines}"


FAULTS = ("kill_worker", "kill_leader", "cut_leader")


def _to_past_job(finished: Finished) -> PastJob:
    job, extra = finished.job, finished.job.extra
    raw, _ = split_traceparent(bytes(job.payload))
    return PastJob(
        id=str(job.id),
        name=job.spec_row.spec.name,
        payload=msgspec.json.decode(raw) if raw else None,
        status=lifecycle.STATUS[job.state],
        output=msgspec.json.decode(finished.output) if finished.output else None,
        attempt=job.attempt,
        error_type=finished.error_type,
        error_message=finished.error_message,
        queue=job.spec_row.spec.queue,
        unique_key=key_without_task(extra.unique_key) if extra is not None else "",
        schedule_id=extra.schedule_id if extra is not None else "",
        finished_at=datetime.fromtimestamp(finished.finished_ms / 1000, UTC),
    )


@asynccontextmanager
async def simulate(
    app: Scheduler,
    seed: int,
    faults: Mapping[str, Duration],
    start: datetime,
    counts: tuple[int, int, int],
    jobs_max: int,
    calendars: Mapping[str, Days] | None = None,
) -> AsyncIterator[World]:
    """Sets up a simulation and yields its `World`. This implements `quorate.testing.simulated`.
    `counts` holds the numbers of nodes, workers and slots."""
    task = asyncio.current_task()
    assert task is not None
    loop = enter_virtual_time(asyncio.get_running_loop())
    with ExitStack() as stack:
        stack.callback(leave_virtual_time, loop)
        clock = WorldClock(loop, round(start.timestamp() * 1000))
        world = World(loop, clock, seed)
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="quorate-simulated-"))
        cluster = world.cluster = AppCluster(
            app=app,
            loop=loop,
            clock=clock,
            rng=world._rng,
            folder=Path(folder),
            counts=counts,
            tell=world.tell,
            observe=world.observe,
        )
        stalls = StallDetector(loop, cluster.turns, task)
        world.pace = LaunchRateGuard(loop, jobs_max, stalls.stop)
        stalls.begin()
        stack.callback(stalls.end)
        stack.enter_context(simulated_environment(clock, cluster.turns, seed))
        stack.callback(cluster.close)
        stack.callback(app.use_nodes, app.nodes)
        app.use_nodes(cluster.urls)
        inline_loop: Any = SimulatedLoopThread(loop)
        app.sync_parts = lambda: (app.client, inline_loop)  # type: ignore[method-assign]
        stack.callback(delattr, app, "sync_parts")
        client = app.client
        try:
            with stalls.raising(world.note):
                cluster.start_nodes()
                async with asyncio.timeout(BEGIN_S):
                    for name, days in (calendars or {}).items():
                        await client.calendars.put(name, days)
                    cluster.start_workers()
                    while not cluster.is_up():
                        _raise_refusal(cluster)
                        await asyncio.sleep(0.05)
                world.plan(faults)
                yield world
        finally:
            cluster.stop()  # Stop first, or schedules would keep firing while the client is closed.
            stack.callback(loop.call_later(END_S, stalls.insist, NOT_CLOSED).cancel)
            with stalls.raising(world.note):
                await client.close()
                if app.client is not client:  # `app.close()` has created a new client.
                    await app.client.close()


def _raise_refusal(cluster: AppCluster) -> None:
    for worker in cluster.workers.values():
        if worker.refusal is None:
            continue
        if cluster.app.schedules:
            worker.refusal.add_note(
                "A simulation starts without calendars. If a schedule names one, pass its days: "
                'simulated(app, calendars={"NAME": ["2026-12-25"]})'
            )
        raise worker.refusal


class LaunchRateGuard:
    """Stops a simulation early if it would take hours of real time. It extrapolates how many
    jobs schedules will launch, and enforces `jobs_max`."""

    def __init__(self, loop: SimulatedLoop, jobs_max: int, stop: Callable[[str], None]) -> None:
        self._loop = loop
        self._jobs_max = jobs_max
        self._stop = stop
        self._launched_count = 0
        self._started_s = self._run_duration_s = 0.0

    def begin(self, seconds: float) -> None:
        """Starts measuring a run of this many simulated seconds."""
        self._launched_count, self._started_s, self._run_duration_s = 0, self._loop.time(), seconds

    def check(self, jobs: Sequence[PastJob], launched: int) -> None:
        """Stops the simulation if the number of jobs exceeds `jobs_max` or is predicted to. `jobs`
        are all finished jobs, and `launched` counts the scheduled jobs that have just finished."""
        if len(jobs) > self._jobs_max:
            (top_source, count), *_ = Counter(map(_source, jobs)).most_common(1)
            problem = (
                f"more than {self._jobs_max:,} jobs have ended, {count:,} of them {top_source}"
            )
            self._stop(f"{problem}: {JOBS_MAX_ADVICE}")
        if not self._run_duration_s:
            return
        clock = self._loop.clock
        elapsed_s = clock.awake_s + clock.leapt_s - self._started_s
        self._launched_count += launched
        if elapsed_s < DAY_S and self._launched_count < SEEN_MAX:
            return
        expected = round((self._launched_count - 1) * self._run_duration_s / max(elapsed_s, 1.0))
        if expected > self._jobs_max:
            days = round(self._run_duration_s / DAY_S)
            self._stop(
                f"schedules would launch about {expected:,} jobs within these {days} days, and "
                f"jobs_max is {self._jobs_max:,}: {JOBS_MAX_ADVICE}"
            )
        self._run_duration_s = 0.0  # Extrapolate only once per run.


def _source(job: PastJob) -> str:
    if job.schedule_id:
        return f"{job.name} of schedule {job.schedule_id}"
    return f"{job.name}, which never ends if it submits itself"
