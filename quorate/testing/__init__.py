"""Test kit: run a task as a worker would, without a cluster, or with a real node in this process.

The only module that may import the server, and only when a test needs a node.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import random
import socket
import tempfile
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from msgspec import UNSET

from ..application.tasks import Task
from ..clients import payloads
from ..wire.parsing.payload_flags import ABSENT, given
from .attempt import run_attempt
from .fake_cluster import FakeCluster, InlineLoop, SubmittedJob, SubmittedJobs
from .incidents import check_incident
from .mocked_steps import Script
from .simulation import Stuck, aiohttp_mocks  # noqa: F401  (it sees aiohttp before a test mocks it)
from .stub_context import ContextStub, NotDurable

if TYPE_CHECKING:
    from ..application.app import Scheduler
    from ..clients.durations import Duration
    from .simulation.world import World

# Beside what is defined here.
__all__ = ["ContextStub", "NotDurable", "Stuck", "SubmittedJob", "SubmittedJobs", "check_incident"]

R = TypeVar("R")
_PORTS = range(16_000, 32_000)  # below those that systems give to outgoing connections
_PORTS_EACH = 250  # of a process; those that run side by side mostly have different ones
_turns = itertools.count(random.SystemRandom().randrange(_PORTS_EACH))


Given = Mapping[Any, Any]  # by the name of a step or question; `Name` would refuse a dict[str, ...]
Events = Iterable[str | tuple[str, Any]]  # names, or pairs of a name and a payload


async def run_task(
    task: Task[R],
    payload: Any = UNSET,
    context: ContextStub | None = None,
    *,
    steps: Given | None = None,
    events: Events = (),
    answers: Given | None = None,
) -> R:
    """Runs a task as a worker does: through JSON both ways, with its context, in a thread if it
    is a plain function. Raises what the task raises, PayloadInvalid for a payload that does not
    fit.

    `steps`: what some of them return instead of being run, by name; an exception is raised. What
    the function waits for takes no time: sleeps are over at once, `events` come when they are
    waited for, others never do. `answers`: what people say to `ctx.ask`, by its question."""
    stub = context or ContextStub(name=task.name)
    script = stub.recorder.script = Script(steps or {}, answers or {})
    for event in _pairs(events):
        stub.store.send(*event)
    try:
        value = await run_attempt(task, _raw(payload), stub)
    except Exception as error:
        _tell_unused(script, stub, error)
        raise
    _tell_unused(script, stub)
    return _read(task, value)


async def survives_interruptions(
    task: Task[R],
    payload: Any = UNSET,
    context: ContextStub | None = None,
    *,
    steps: Given | None = None,
    events: Events = (),
    answers: Given | None = None,
) -> R:
    """Runs a task as `run_task` does, and then again from all that it had saved at each moment, as
    if its worker had been lost there; in the end it leaves its worker at each wait. No step runs
    twice for that.

    NotDurable, with the line, if anything comes out otherwise: code between steps that hangs on
    time, chance or other state, or a wait that keeps the function at its worker."""
    from .interruptions import Interruptions

    stub, script = context or ContextStub(name=task.name), Script(steps or {}, answers or {})
    outcome = await Interruptions(task, _raw(payload), stub, script).survive(_pairs(events))
    _tell_unused(script, stub, outcome.error)
    if outcome.error is not None:
        raise outcome.error
    return _read(task, outcome.value)


def _raw(payload: Any) -> bytes:
    return ABSENT if payload is UNSET else given(payloads.encode(payload))


def _pairs(events: Events) -> list[tuple[str, Any]]:
    return [(event, None) if isinstance(event, str) else event for event in events]


def _read(task: Task[R], value: Any) -> R:
    read = payloads.decoder_for(task.signature().returns, f"the result of {task.name}")
    result: R = read(payloads.encode(value))
    return result


def _tell_unused(script: Script, stub: ContextStub, error: Exception | None = None) -> None:
    """A mistyped name would have the real step run. What the task has raised says more."""
    for unused in filter(None, (script.unused(), stub.unused_events())):
        if error is None:
            raise AssertionError(unused)
        error.add_note(unused)


@contextmanager
def submitted(app: Scheduler, results: Mapping[str, Any] | None = None) -> Iterator[SubmittedJobs]:
    """Submits to a node in memory that has no worker, and yields the list of its jobs. A workflow
    is listed before the jobs of its first steps.

    `results` has what the jobs of a task return, by the task's name. Only those jobs complete."""
    with faked(app, FakeCluster(app, results or {}, runs=False)) as jobs:
        yield jobs


@contextmanager
def eager(app: Scheduler, results: Mapping[str, Any] | None = None) -> Iterator[SubmittedJobs]:
    """Submits to a node in memory, and runs each job before `submit` returns, with its retries and
    the jobs that follow from it. Delays and pauses are skipped. Yields the list of jobs, whose
    `held` and `advance` keep jobs pending and move the node's clock.

    `submit_sync` runs the job in its caller's thread, inside the test's database transaction."""
    with faked(app, FakeCluster(app, results or {}, runs=True)) as jobs:
        yield jobs


@contextmanager
def faked(app: Scheduler, cluster: FakeCluster) -> Iterator[SubmittedJobs]:
    """Connects the application to this cluster, and closes the cluster afterwards."""
    replaced = {
        "client": cluster.client,
        "sync_parts": lambda: (cluster.client, InlineLoop()),
        "_new_client": lambda: cluster.client,  # `app.close()` must not lead to the real cluster
    }
    before = {name: vars(app)[name] for name in replaced if name in vars(app)}
    vars(app).update(replaced)
    try:
        yield cluster.jobs
    finally:
        for name in replaced:
            del vars(app)[name]
        vars(app).update(before)
        cluster.close()


def free_port() -> int:
    """A port of the loopback interface that is free right now. Between this call and its use no
    outgoing connection takes it, and mostly this function gives it to nobody else."""
    first = _PORTS.start + os.getpid() * _PORTS_EACH % len(_PORTS)
    for _ in range(_PORTS_EACH):
        port = first + next(_turns) % _PORTS_EACH
        with socket.socket() as probe, suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return port
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


@asynccontextmanager
async def local_node(data: Path | None = None, **settings: Any) -> AsyncIterator[str]:
    """A real single node in this event loop; gives its URL.

    `data` is kept when given, else a temporary folder is used. `settings` are those of
    `quorate.node.Settings`. Not forced to disk by default: a test does not pull the plug.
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
) -> AsyncIterator[World]:
    """A whole cluster with the application's workers in virtual time: a quiet year takes a moment,
    also in the test itself (`asyncio.sleep`). The same seed tells the same story.

    `faults`: {"kill_worker": "1d", "kill_leader": "7d", "cut_leader": "30d"} happen once in each
    such time, preferably while a job runs. Clocks, `sleep` and chance are those of the simulation,
    in threads that start within it, too. Plain functions run one at a time, until they sleep or
    wait. There is no network but to what listens within the simulation.

    Raises `quorate.testing.Stuck` where the test would wait for ever, and says for what; also for
    more than `jobs_max` jobs, as soon as they can be foreseen: a million take half an hour."""
    from .simulation.world import simulate

    if min(nodes, workers, slots) < 1:
        raise ValueError("a simulation needs at least one node, one worker and one slot")
    if start.tzinfo is None:
        raise ValueError("start needs a zone, e.g. datetime(2026, 1, 1, tzinfo=UTC)")
    async with simulate(app, seed, faults or {}, start, (nodes, workers, slots), jobs_max) as world:
        yield world
