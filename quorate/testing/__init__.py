"""The test kit for applications that use Quorate.

`run_task` runs one task without a cluster. `submitted` and `eager` use a node in memory,
`local_node` starts a real node in this process, and `simulated` runs a whole cluster in virtual
time. The server is imported only when a test needs a node.
"""

import asyncio
import itertools
import os
import random
import socket
import tempfile
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager, suppress
from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from typing import Any

from msgspec import UNSET

from ..application.tasks import Task
from ..clients import payloads
from ..wire.parsing.encoded_attributes import NO_PAYLOAD
from .eager_cluster import FakeCluster, SubmittedJob, SubmittedJobs
from .incident_replay import check_incident
from .mocked_steps import DetailedScript, StepScript
from .other_clients import warning_of_other_clients
from .replay_check import Replay, replay_jobs
from .run_single_attempt import run_attempt
from .shard_checks import check_shards
from .simulation import (
    Stuck,
    bypass_aiohttp_mocks,  # noqa: F401  (it sees aiohttp before a test mocks it)
)
from .stub_context import ContextStub, NotDurable
lazy from ..application.app import Scheduler
lazy from ..clients.durations import Duration
lazy from ..clients.resources.calendars import Days
lazy from .simulation.time_and_fault_control import World

# These names are exported in addition to the functions below.
__all__ = [
    "ContextStub",
    "NotDurable",
    "Replay",
    "Stuck",
    "SubmittedJob",
    "SubmittedJobs",
    "check_incident",
    "eager",
    "local_node",
    "replay_jobs",
    "run_task",
    "simulated",
    "submitted",
    "survives_interruptions",
]

_PORTS = range(16_000, 32_000)  # Below the ephemeral ports of outgoing connections.
_PORTS_PER_PROCESS = 250
_port_counter = itertools.count(random.SystemRandom().randrange(_PORTS_PER_PROCESS))


Given = Mapping[Any, Any]  # Keyed by step name or question. `Name` would reject a dict[str, ...].
Events = Iterable[str | tuple[str, Any]]  # Event names, or pairs of a name and a payload.


async def run_task[R](
    task: Task[R],
    payload: Any = UNSET,
    context: ContextStub | None = None,
    *,
    steps: Given | None = None,
    events: Events = (),
    answers: Given | None = None,
) -> R:
    """Runs a task as a worker would, without a cluster.

    The payload and the result pass through JSON, and a synchronous function runs in a thread.
    Sleeps end at once, and a wait for an event that is not in `events` times out at once.

    Args:
        task: The task to run.
        payload: The job's payload. Pass several arguments as a tuple, or as a dict by their names.
        context: A `ContextStub` that records the task's logs, progress and steps.
        steps: Mocked results by step name. These steps do not run. If a result is an exception,
            the step raises it.
        events: The events that the function receives when it waits for them.
        answers: The answers to `ctx.ask`, by question.

    Returns:
        The task's result. If the task raises an exception, that exception propagates.

    Raises:
        PayloadInvalid: The payload does not match the task's parameters.
        AssertionError: The function did not use an entry of `steps`, `events` or `answers`.
    """
    stub = _stub_for(task, context)
    script = stub.recorder.script = StepScript(steps or {}, answers or {})
    for event in _event_pairs(events):
        stub.store.send(*event)
    try:
        raw = _encode_payload(task, payload)
        check_shards(task, raw, stub)
        value = await run_attempt(task, raw, stub)
    except Exception as error:
        _report_unused(script, stub, error)
        raise
    _report_unused(script, stub)
    return _read(task, value)


async def survives_interruptions[R](
    task: Task[R],
    payload: Any = UNSET,
    context: ContextStub | None = None,
    *,
    steps: Given | None = None,
    events: Events = (),
    answers: Given | None = None,
) -> R:
    """Checks that a durable function gives the same result wherever it is interrupted.

    The task first runs as in `run_task`, whose arguments and result this function shares. It is
    then resumed from the state after each saved step, as if its worker had died there. Finally it
    is suspended at every wait. The replays use recorded results, so no step runs twice.

    Raises:
        NotDurable: A replay differs, because code between steps depends on the clock, on
            randomness or on other state. Or a wait prevents the function from being suspended.
            The message names the line.
    """
    from .durable_interruption_check import InterruptionCheck

    stub = _stub_for(task, context)
    script = DetailedScript(steps or {}, answers or {})
    outcome = await InterruptionCheck(task, _encode_payload(task, payload), stub, script).survive(
        _event_pairs(events)
    )
    _report_unused(script, stub, outcome.error)
    if outcome.error is not None:
        raise outcome.error
    return _read(task, outcome.value)


def _stub_for(task: Task[Any], context: object) -> ContextStub:
    if context is None:
        return ContextStub(name=task.name)
    if not isinstance(context, ContextStub):
        arguments = ", ".join(f'"{name}": ...' for name in task.signature().names)
        raise TypeError(
            f"the argument after the payload must be a ContextStub, not {type(context).__name__}. "
            f"Pass the arguments of {task.name} as one dict: {{{arguments}}}"
        )
    return context


def _encode_payload(task: Task[Any], payload: Any) -> bytes:
    payload = task.signature().written_payload(payload, task.name)
    if payload is UNSET:
        return NO_PAYLOAD
    if payload is None:
        payload = task.signature().payload_for_none(task.name)
    return task._encode_payload(payload)


def _event_pairs(events: Events) -> list[tuple[str, Any]]:
    return [(event, None) if isinstance(event, str) else event for event in events]


def _read[R](task: Task[R], value: Any) -> R:
    decode = payloads.decoder_for(task.signature().returns, f"the result of {task.name}")
    context = ContextStub(name=task.name)
    got = decode(task._encode_result(value, context))
    result: R = task.signature().result.restore(got, context._output_types.encode())
    return result


def _report_unused(script: StepScript, stub: ContextStub, error: Exception | None = None) -> None:
    """Fails the test for unused mocks, because a mistyped name would let the real step run. If the
    task raised an error, adds a note to that error instead."""
    for unused in filter(None, (script.unused(), stub.unused_events())):
        if error is None:
            raise AssertionError(unused)
        error.add_note(unused)


@contextmanager
def submitted(app: Scheduler, results: Mapping[str, Any] | None = None) -> Iterator[SubmittedJobs]:
    """Records the jobs that the application submits, without running them, and yields their list.

    The jobs go to an in-memory node that has no worker. A workflow is listed before the jobs of its
    first steps. `results` maps task names to mocked results. The jobs of those tasks complete with
    that result, and no other job completes.
    """
    with faked(app, FakeCluster(app, results or {}, runs=False)) as jobs:
        yield jobs


@contextmanager
def eager(
    app: Scheduler, results: Mapping[str, Any] | None = None, *, raises: bool = False
) -> Iterator[SubmittedJobs]:
    """Runs each job that the application submits before `submit` returns, and yields the list of
    jobs.

    The jobs go to an in-memory node. A job's retries and the jobs that follow from it also run at
    once, because delays and pauses are skipped. On the yielded list, `held` keeps jobs pending and
    `advance` moves the node's clock.

    `submit_sync` runs the job in its caller's thread, inside the test's database transaction.

    With `raises`, the exception of a job that has failed for good propagates from the call that ran
    the job, such as `submit`.
    """
    with faked(app, FakeCluster(app, results or {}, runs=True)) as jobs:
        jobs.raises = raises
        yield jobs


@contextmanager
def faked(app: Scheduler, cluster: FakeCluster) -> Iterator[SubmittedJobs]:
    """Connects the application to this cluster, and closes the cluster afterwards."""
    patches = {
        "client": cluster.client,
        "sync_parts": lambda: (cluster.client, cluster.jobs._loop),
        # `app.close()` must not reconnect to the real cluster.
        "_new_client": lambda: cluster.client,
    }
    originals = {name: vars(app)[name] for name in patches if name in vars(app)}
    vars(app).update(patches)
    try:
        with warning_of_other_clients():
            yield cluster.jobs
    finally:
        for name in patches:
            del vars(app)[name]
        vars(app).update(originals)
        cluster.close()


@cache
def _claim_port_range(pid: int) -> int:
    """Returns the first port of a range that no other process has claimed, unless all are taken.

    The claim is a UDP socket on that port, which stays open until the process ends. A forked child
    has another `pid`, and so claims its own range."""
    starts = _PORTS[::_PORTS_PER_PROCESS]
    preferred = pid % len(starts)
    for first in itertools.chain(starts[preferred:], starts[:preferred]):
        with suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as claim:
            claim.bind(("127.0.0.1", first))
            claim.detach()
            return first
    return starts[preferred]


def free_port() -> int:
    """Returns a loopback port that is free now. No outgoing connection can take the port before it
    is used, and up to 64 processes that call this function get different ports."""
    first = _claim_port_range(os.getpid())
    for _ in range(_PORTS_PER_PROCESS):
        port = first + next(_port_counter) % _PORTS_PER_PROCESS
        with socket.socket() as probe, suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return port
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


@asynccontextmanager
async def local_node(data: Path | None = None, **settings: Any) -> AsyncIterator[str]:
    """Runs a real single node in this event loop, and yields its URL.

    Args:
        data: The data folder, which is kept afterwards. By default a temporary folder is used.
        settings: Fields of `quorate.node.Settings`. `fsync` is off by default.
    """
    from ..node import Node, Settings

    with tempfile.TemporaryDirectory(prefix="quorate-test-") as folder:
        http = f"127.0.0.1:{free_port()}"
        raft = http
        while raft == http:
            raft = f"127.0.0.1:{free_port()}"
        values = {"http": http, "listen": raft, "data": data or Path(folder), "fsync": False}
        async with Node(Settings(**{**values, **settings})) as node:
            async with asyncio.timeout(30):
                await node.ready()
            yield f"http://{node.settings.http}"


@asynccontextmanager
async def simulated(
    app: Scheduler,
    *,
    seed: int = 0,
    faults: Mapping[str, Duration] | None = None,
    start: datetime = datetime(2026, 1, 1, tzinfo=UTC),
    nodes: int = 3,
    workers: int = 2,
    slots: int = 16,
    jobs_max: int = 300_000,
    calendars: Mapping[str, Days] | None = None,
) -> AsyncIterator[World]:
    """Runs a whole cluster with the application's workers in virtual time, and yields its `World`.

    An idle year passes in a moment, also for `asyncio.sleep` in the test. The same seed gives the
    same run. Clocks, `sleep` and random numbers are simulated, also in threads that start inside
    the simulation. Synchronous functions run one at a time, until they sleep or wait. Only servers
    that listen inside the simulation can be reached.

    Args:
        faults: How often each fault happens, such as {"kill_worker": "1d", "kill_leader": "7d",
            "cut_leader": "30d"}. A fault preferably happens while a job runs.
        jobs_max: The most jobs that the simulation may run. A million jobs take half an hour.
        calendars: The days of the calendars that the application's schedules name, such as
            {"holidays": ["2026-12-25"]}.

    Raises:
        WorkerRefused: The cluster has refused the application's declarations.
        Stuck: The test would wait forever, or the jobs exceed `jobs_max` or are predicted to.
    """
    from .. import node as _server  # noqa: F401  (a project's `cluster` may hide it)
    from .simulation.time_and_fault_control import simulate

    if min(nodes, workers, slots) < 1:
        raise ValueError("a simulation needs at least one node, one worker and one slot")
    if start.tzinfo is None:
        raise ValueError(
            "the simulation's start needs a time zone, e.g. datetime(2026, 1, 1, tzinfo=UTC)"
        )
    counts = nodes, workers, slots
    async with simulate(app, seed, faults or {}, start, counts, jobs_max, calendars) as world:
        yield world
