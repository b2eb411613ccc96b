"""Tests that the jobs of a homogeneous batch behave exactly like jobs started individually."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextvars import Context as Variables
from contextvars import ContextVar, copy_context
from typing import Any
from unittest.mock import patch

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from msgspec.msgpack import decode as unpack

from quorate import Scheduler, current
from quorate.executors import Tools, executors_for
from quorate.wire.frames.from_node import Assignment, HomogeneousJobs
from quorate.wire.workers import SMALL_OUTPUT_BYTES
from quorate.worker import job_asyncio_tasks
from quorate.worker.report_queue import ReportQueue
from quorate.worker.runner import Runner

MINE: ContextVar[object] = ContextVar("mine", default="clean")
SLOTS = 100
logger = logging.getLogger("test_shared_task")


class Incomparable:
    def __eq__(self, other: object) -> bool:
        raise ValueError("neither equal nor different")

    __hash__ = None  # type: ignore[assignment]


def said(outbox: ReportQueue) -> tuple[dict[int, Any], int]:
    """Returns the results by job id, and the total credit that the worker has granted."""
    results, credit = {}, 0
    for frame in map(unpack, outbox.take_frames()):
        kind, *parts, more = frame
        if kind == "log":  # The results contain these lines too.
            continue
        credit += more
        if kind == "completed":
            _, job_ids, attempts, outputs, logs = parts
            nothing = [None] * len(job_ids)
            rows = [*zip(job_ids, attempts, outputs or nothing, logs or nothing, strict=True)]
            kind = "done"
        else:
            rows = parts[1] if parts else []
        results.update({row[0]: (kind, *row) for row in rows})
    return results, credit


class Trial:
    """A runner without a cluster, and a record of what its jobs saw. `number` is a job's id."""

    def __init__(self) -> None:
        self.seen: list[Any] = []
        self.kept: list[Variables] = []
        self.beside: list[asyncio.Task[None]] = []

    async def run(self, deeds: Sequence[str], *, together: bool, typed: bool) -> Any:
        app = Scheduler("http://127.0.0.1:1", name="shop")

        async def act(told: str) -> Any:
            number, _, deed = told.partition(" ")
            task = asyncio.current_task()
            assert task is not None
            self.seen.append((number, deed, MINE.get(), task.cancelling()))
            return await DEEDS[deed](self, int(number))

        async def act_typed(told: dict[str, str]) -> Any:
            return await act(told["told"])

        app.task(name="act")(act_typed if typed else act)
        outbox = ReportQueue()
        outbox.columns = typed
        self.runner = Runner(executors_for(app.tasks.values(), Tools(SLOTS)), outbox, SLOTS)
        form = b'{\t \t"told":"%d %b"}' if typed else b'"%d %b"'
        texts = [form % (number, deed.encode()) for number, deed in enumerate(deeds, 1)]
        ids = [*range(1, len(texts) + 1)]
        if together:
            self.runner.start_homogeneous(
                HomogeneousJobs("act", "mail", 60_000, 3, ids, [2] * len(ids), texts)
            )
        else:
            row = {"attempt": 2, "name": "act", "queue": "mail", "timeout_ms": 60_000}
            self.runner.start(
                [
                    Assignment(job_id=n, payload=text, max_retries=3, **row)  # type: ignore[arg-type]
                    for n, text in zip(ids, texts, strict=True)
                ]
            )
        async with asyncio.timeout(30):
            await self.runner.wait_idle()
            await asyncio.gather(*self.beside)
        results, credit = said(outbox)
        counts = self.runner.finished_count, self.runner.free_slots, credit, len(outbox.held)
        return self.seen, results, counts


async def nothing(trial: Trial, number: int) -> None: ...


async def gives(trial: Trial, number: int) -> list[int]:
    return [number]


async def gives_much(trial: Trial, number: int) -> str:
    return "x" * SMALL_OUTPUT_BYTES


async def gives_no_json(trial: Trial, number: int) -> object:
    return object()


async def fails(trial: Trial, number: int) -> None:
    raise ValueError(f"of {number}")


async def exits(trial: Trial, number: int) -> None:
    raise SystemExit(number)


async def waits(trial: Trial, number: int) -> int:
    await asyncio.sleep(0)
    return number


async def waits_and_fails(trial: Trial, number: int) -> None:
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    raise KeyError(number)


async def sets(trial: Trial, number: int) -> None:
    MINE.set(number)


async def sets_for_a_while(trial: Trial, number: int) -> None:
    token = MINE.set(number)
    MINE.reset(token)


async def sets_what_is_incomparable(trial: Trial, number: int) -> None:
    MINE.set(Incomparable())


async def asks(trial: Trial, number: int) -> Any:
    context = current()
    assert current() is context
    return [context.job_id, context.attempt, context.name, context.queue, context.max_retries]


async def logs(trial: Trial, number: int) -> None:
    logger.warning("number %d", number)


async def leaves_a_task(trial: Trial, number: int) -> None:
    async def ask() -> None:
        trial.seen.append(("later", number, current().job_id))

    trial.beside.append(asyncio.create_task(ask()))


async def keeps_its_variables(trial: Trial, number: int) -> None:
    trial.kept.append(copy_context())


async def asks_for_others(trial: Trial, number: int) -> list[str]:
    return [kept.run(current).job_id for kept in trial.kept]


async def cancels_its_task(trial: Trial, number: int) -> None:
    task = asyncio.current_task()
    assert task is not None
    task.cancel()


async def is_cancelled(trial: Trial, number: int) -> None:
    trial.runner.cancel([(number, 2)])


async def is_stopped_and_waits(trial: Trial, number: int) -> None:
    trial.runner.stop([(number, 2)])
    await asyncio.sleep(0)


async def cancels_the_next(trial: Trial, number: int) -> None:
    trial.runner.cancel([(number + 1, 2)])


async def looks_around(trial: Trial, number: int) -> None:
    runs = trial.runner.running.values()
    trial.seen.append(sorted((run.key, run.started, run.task is not None) for run in runs))


async def counts_slots(trial: Trial, number: int) -> int:
    return trial.runner.free_slots


Deed = Callable[[Trial, int], Awaitable[Any]]
ALL: list[Deed] = [
    gives, gives_much, gives_no_json, fails, exits, waits, waits_and_fails, sets,
    sets_for_a_while, sets_what_is_incomparable, asks, logs, leaves_a_task, keeps_its_variables,
    asks_for_others, cancels_its_task, is_cancelled, is_stopped_and_waits, cancels_the_next,
    looks_around, counts_slots,
]  # fmt: skip
DEEDS = {deed.__name__: deed for deed in (nothing, *ALL)}
jobs = st.lists(st.one_of(st.just("nothing"), st.sampled_from(sorted(DEEDS))), min_size=2)


@settings(deadline=None)
@given(jobs, st.booleans(), st.sampled_from([60.0, -1.0]))
@example([name for name in DEEDS for _ in range(2)], False, 60.0)
@example([name for name in DEEDS for _ in range(2)], True, -1.0)
def test_a_homogeneous_batch_ends_like_individual_jobs(
    deeds: list[str], typed: bool, slice_seconds: float
) -> None:
    with patch.object(job_asyncio_tasks, "SLICE_SECONDS", slice_seconds):
        together = asyncio.run(Trial().run(deeds, together=True, typed=typed))
        alone = asyncio.run(Trial().run(deeds, together=False, typed=typed))
    for in_batch, by_itself in zip(together[0], alone[0], strict=True):
        assert in_batch == by_itself
    assert together[1:] == alone[1:]


async def run_alike(count: int, act: Callable[[int], Awaitable[None]]) -> None:
    """Runs two batches, because the worker knows nothing about the task during the first."""
    app = Scheduler("http://127.0.0.1:1", name="shop")
    app.task(name="act")(act)
    runner = Runner(executors_for(app.tasks.values(), Tools(SLOTS)), ReportQueue(), SLOTS)
    texts = [b"%d" % number for number in range(count)]
    for first in (1, 1 + count):
        ids = [*range(first, first + count)]
        runner.start_homogeneous(HomogeneousJobs("act", "mail", 60_000, 3, ids, [1] * count, texts))
    async with asyncio.timeout(30):
        await runner.wait_idle()


def test_a_job_sees_no_state_that_others_attached_to_their_asyncio_task() -> None:
    sessions: dict[object, list[int]] = {}  # as SQLAlchemy's `scopefunc=asyncio.current_task`
    found = []

    async def act(number: int) -> None:
        task = asyncio.current_task()
        assert task is not None
        found.append((task.get_name() == "mine", task.cancelling(), sessions.get(task)))
        if number % 3 == 0:
            task.set_name("mine")
        elif number % 3 == 1:
            sessions.setdefault(task, []).append(number)

    asyncio.run(run_alike(9, act))
    assert found == [(False, 0, None)] * 18


@pytest.mark.real
def test_the_eager_task_factory_blocks_no_job() -> None:
    ended = []

    async def act(number: int) -> None:
        await asyncio.sleep(0 if number % 3 else 0.001)
        ended.append(number)

    async def run() -> None:
        asyncio.get_running_loop().set_task_factory(getattr(asyncio, "eager_task_factory"))  # noqa
        await run_alike(9, act)

    asyncio.run(run())
    assert sorted(ended) == sorted([*range(9)] * 2)
