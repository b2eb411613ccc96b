"""Tests the worker's `Runner` on its own. Jobs that share an asyncio task must stay isolated."""

import asyncio
import gc
import json
import time
import weakref
from collections.abc import Iterable
from contextlib import suppress
from contextvars import ContextVar
from functools import wraps
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.msgpack import decode as unpack
from msgspec.structs import replace

from quorate import Batch, Context, NonRetryable, RetryLater, Scheduler, current
from quorate.clients.current_job import waiting_for_others
from quorate.executors import Tools, executors_for
from quorate.executors.base import ProcessCrashed
from quorate.executors.http import HttpFailed
from quorate.wire.frames.from_node import Assignment, HomogeneousJobs
from quorate.worker import job_asyncio_tasks
from quorate.worker.report_queue import ReportQueue
from quorate.worker.runner import Runner

SLOTS = 100


class Slots:
    """A runner without a connection to a cluster. Its reports stay in `outbox`."""

    def __init__(self, app: Scheduler) -> None:
        self.outbox = ReportQueue()
        tools = Tools(SLOTS)
        self.executors = executors_for(app.tasks.values(), tools)
        self.runner = Runner(self.executors, self.outbox, SLOTS)
        tools.release_slots = self.runner.release_slots

    def start(self, name: str, payloads: Iterable[int] = range(3)) -> None:
        jobs = [Assignment(n + 1, 1, name, payload=str(n).encode()) for n in payloads]
        self.runner.start(jobs)

    async def results(self) -> list[Any]:
        """Waits until idle, and returns (kind, job id, output or error type) for each report."""
        await self.runner.wait_idle()
        said = [unpack(frame) for frame in self.outbox.take_frames()]
        ended = [frame for frame in said if frame[0] in ("done", "failed", "released")]
        return [(frame[0], *item[:1], *item[2:3]) for frame in ended for item in frame[2]]

    def sent(self, kind: str) -> list[Any]:
        """Returns the items of the new frames of this kind, and drops all other frames."""
        frames = map(unpack, self.outbox.take_frames())
        return [item for frame in frames if frame[0] == kind for item in frame[2]]


@pytest.fixture
def app() -> Scheduler:
    return Scheduler(name="shop")


def done(*outputs: object) -> list[Any]:
    return [("done", n + 1, str(output).encode()) for n, output in enumerate(outputs)]


async def test_jobs_that_do_not_wait_share_a_task(
    app: Scheduler, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(job_asyncio_tasks, "SLICE_SECONDS", 60.0)
    tasks = set()

    @app.task()
    async def quick(number: int) -> int:
        task = asyncio.current_task()
        assert task is not None
        tasks.add(task.get_name())  # Names only: a reference to the task could prevent reuse.
        return number

    slots = Slots(app)
    slots.start("quick", range(50))
    assert await slots.results() == done(*range(50))
    assert len(tasks) == 1
    assert slots.runner.finished_count == 50


async def test_jobs_that_wait_have_tasks_of_their_own_and_do_not_hold_up_each_other(
    app: Scheduler,
) -> None:
    last_came = asyncio.Event()
    tasks = set()

    @app.task()
    async def waits(number: int) -> None:
        tasks.add(asyncio.current_task())
        if number == 49:
            last_came.set()
        await last_came.wait()
        tasks.add(asyncio.current_task())

    slots = Slots(app)
    slots.start("waits", range(50))
    assert len(await slots.results()) == 50
    # The last one did not wait, but had its task already.
    assert len(tasks) == 50
    assert slots.executors["waits"].waits


async def test_a_job_that_waits_now_and_then_holds_up_nobody(app: Scheduler) -> None:
    gate, order = asyncio.Event(), []

    @app.task()
    async def sometimes(number: int) -> int:
        if number == 1:
            await gate.wait()
        order.append(number)
        if number == 4:
            gate.set()
        return number

    slots = Slots(app)
    slots.start("sometimes", range(5))
    ended = await slots.results()
    assert order == [0, 2, 3, 4, 1]
    assert sorted(ended) == done(*range(5))


async def test_a_context_variable_ends_with_its_job(app: Scheduler) -> None:
    mine: ContextVar[object] = ContextVar("mine", default="clean")

    class Incomparable:
        def __eq__(self, other: object) -> bool:
            raise ValueError("neither equal nor different")

        __hash__ = None  # type: ignore[assignment]

    @app.task()
    async def leaky(number: int) -> str:
        before = mine.get()
        mine.set([number] if number % 2 else Incomparable())
        return str(before)

    mine.set("of the worker")
    slots = Slots(app)
    slots.start("leaky", range(6))
    outputs = [output for _, _, output in await slots.results()]
    assert outputs == [b'"of the worker"'] * 6


async def test_a_cancellation_that_a_job_left_behind_hits_no_other(app: Scheduler) -> None:
    @app.task()
    async def suicidal(number: int) -> int:
        task = asyncio.current_task()
        assert task is not None
        if number % 2:
            await asyncio.sleep(0)  # a cancellation would arrive here
        else:
            task.cancel()
        return number

    slots = Slots(app)
    slots.start("suicidal", range(6))
    assert sorted(await slots.results()) == done(*range(6))


async def test_timeouts_and_task_groups_work_in_a_shared_task(app: Scheduler) -> None:
    @app.task()
    async def busy(number: int) -> int:
        async with asyncio.timeout(60):
            if number % 10:
                return number
            async with asyncio.TaskGroup() as group:
                child = group.create_task(asyncio.sleep(0, number))
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await asyncio.Event().wait()
        return child.result()

    slots = Slots(app)
    slots.start("busy", range(30))
    assert sorted(await slots.results()) == sorted(done(*range(30)))


async def test_others_get_their_turn_between_slices(
    app: Scheduler, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(job_asyncio_tasks, "SLICE_SECONDS", -1.0)
    turns: list[object] = []

    @app.task()
    async def quick(number: int) -> None:
        turns.append(number)
        asyncio.get_running_loop().call_soon(turns.append, "other")

    slots = Slots(app)
    slots.start("quick", range(3))
    await slots.results()
    assert turns.index("other") < turns.index(2)


async def test_what_is_queued_when_the_worker_aborts_never_starts(app: Scheduler) -> None:
    started, ended = [], asyncio.Event()

    @app.task()
    async def endless(number: int) -> None:
        started.append(number)
        assert len(slots.runner.abort()) == 2  # its own task and the spare one
        try:
            await asyncio.Event().wait()
        finally:
            ended.set()

    slots = Slots(app)
    slots.start("endless", range(3))
    await ended.wait()
    await asyncio.sleep(0)
    assert started == [0]


async def test_a_queued_job_that_is_cancelled_never_starts(app: Scheduler) -> None:
    started = []

    @app.task()
    async def record(number: int) -> None:
        started.append(number)

    slots = Slots(app)
    slots.start("record", range(3))
    slots.runner.cancel([(2, 1)])
    assert [job_id for _, job_id, _ in await slots.results()] == [1, 3]
    assert started == [0, 2]


async def test_a_job_of_a_shared_task_is_timed_out_alone(app: Scheduler) -> None:
    @app.task()
    async def first_waits(number: int) -> int:
        if number == 0:
            await asyncio.Event().wait()
        return number

    slots = Slots(app)
    jobs = [Assignment(n + 1, 1, "first_waits", payload=str(n).encode()) for n in range(3)]
    jobs[0] = replace(jobs[0], timeout_ms=1)
    slots.runner.start(jobs)
    ended = await slots.results()
    assert [item for item in ended if item[0] == "done"] == [("done", 2, b"1"), ("done", 3, b"2")]
    assert [item for item in ended if item[0] != "done"] == [("failed", 1, "timeout")]


async def test_what_a_job_leaves_in_its_variables_is_freed_with_it(app: Scheduler) -> None:
    class Large: ...

    kept: ContextVar[Large] = ContextVar("kept")
    alive: list[weakref.ref[Large]] = []

    @app.task()
    async def keep(number: int) -> None:
        large = Large()
        alive.append(weakref.ref(large))
        kept.set(large)
        await asyncio.sleep(0)

    slots = Slots(app)
    gc.disable()  # A reference cycle would then stay alive.
    try:
        slots.start("keep")
        await slots.results()
        await asyncio.sleep(0)
        assert [ref() for ref in alive] == [None] * 3
    finally:
        gc.enable()


async def test_a_function_gets_its_argument_however_it_is_wrapped(app: Scheduler) -> None:
    def by_name(function: Any) -> Any:
        @wraps(function)
        async def call(**arguments: Any) -> Any:
            return await function(**arguments)

        return call

    @app.task()
    async def plain(path: str) -> str:
        return path

    @app.task()
    @by_name
    async def wrapped(path: str) -> str:
        return path

    @app.task()
    async def named(*, path: str = "default") -> str:
        return path

    slots = Slots(app)
    texts = [b'"a"', b'{"path": "b"}', b"null ", b"5"]
    for first, name in enumerate(("plain", "wrapped", "named")):
        ids = [10 * first + number for number in range(4)]
        slots.runner.start_homogeneous(
            HomogeneousJobs(name, "default", 0, 0, ids, [1] * 4, [*texts])
        )
    ended = {job_id: (kind, text) for kind, job_id, text in await slots.results()}
    for first in (0, 10, 20):
        assert ended[first] == ("done", b'"a"')
        assert ended[first + 1] == ("done", b'"b"')
        assert ended[first + 3] == ("failed", "PayloadInvalid")
    assert [ended[n][0] for n in (2, 12, 22)] == ["failed", "failed", "done"]


async def test_a_homogeneous_batch_starts_like_individual_jobs(app: Scheduler) -> None:
    @app.task()
    async def tell(number: int, ctx: Context) -> list[Any]:
        await asyncio.sleep(0)
        return [number, ctx.name, ctx.queue, ctx.attempt, ctx.failures, ctx.max_retries]

    slots = Slots(app)
    slots.outbox.add_success((4, 1), None, None)  # not acknowledged yet
    jobs = HomogeneousJobs(
        "tell", "mail", 0, 9, [1, 2, 2, 4], [1, 3, 3, 1], [b"1", b"2", b"2", b"4"], [0, 2, 2, 0]
    )
    slots.runner.start_homogeneous(jobs)
    slots.runner.start_homogeneous(HomogeneousJobs("tell", "mail", 0, 9, [5], [1], [b"5"]))
    slots.runner.start_homogeneous(HomogeneousJobs("unheard", "mail", 0, 9, [6], [1], [None]))
    ended = await slots.results()
    outputs = {job_id: json.loads(text) for kind, job_id, text in ended if kind == "done" and text}
    assert outputs == {
        1: [1, "tell", "mail", 1, 0, 9],
        2: [2, "tell", "mail", 3, 2, 9],
        5: [5, "tell", "mail", 1, 0, 9],
    }
    assert ("failed", 6, "unknown_task") in ended


async def test_a_job_has_one_context_wherever_it_is_asked_for(app: Scheduler) -> None:
    @app.task()
    async def ask(number: int, ctx: Context) -> bool:
        ctx.log("seen")
        seen = await asyncio.to_thread(current)
        return current() is ctx is seen and ctx.job_number == number + 1

    @app.task()
    async def deep(number: int) -> str:
        async def inner() -> str:
            return current().job_id

        return await asyncio.create_task(inner())

    slots = Slots(app)
    slots.start("ask")
    assert [output for _, _, output in await slots.results()] == [b"true"] * 3
    slots = Slots(app)
    slots.start("deep")
    assert [output for _, _, output in await slots.results()] == [b'"1"', b'"2"', b'"3"']


async def test_a_reconnect_does_not_add_credit_for_an_overcommitted_slot(app: Scheduler) -> None:
    """Otherwise the worker would have one slot too many, and each reconnect could add another."""
    gate = asyncio.Event()

    @app.task()
    async def work(n: int) -> None:
        await gate.wait()

    slots = Slots(app)
    slots.start("work", range(SLOTS))
    slots.runner.release_slots(1)
    slots.start("work", [SLOTS])  # the leader gives that slot to another job
    slots.runner.release_slots(-1)  # just as it is needed back
    slots.outbox.take_frames()
    slots.outbox.restart((), slots.runner.free_slots)
    gate.set()
    await slots.runner.wait_idle()
    said = [unpack(frame) for frame in slots.outbox.take_frames()]
    assert sum(frame[-1] for frame in said if frame[0] in ("done", "credit")) == SLOTS


@pytest.mark.parametrize(
    "kind",
    [SystemExit, KeyboardInterrupt, asyncio.CancelledError, GeneratorExit, StopAsyncIteration],
)
async def test_whatever_a_task_raises_ends_its_job(
    app: Scheduler, kind: type[BaseException]
) -> None:
    def leaves(number: int) -> None:
        raise kind

    @app.task()
    async def at_once(number: int) -> None:
        leaves(number)

    @app.task()
    async def awaits(number: int) -> None:
        await asyncio.to_thread(leaves, number)

    @app.task(batch=Batch(size=3))
    async def together(numbers: list[int]) -> None:
        leaves(0)

    app.task(name="plain")(leaves)
    for name in app.tasks:
        slots = Slots(app)
        slots.start(name)
        async with asyncio.timeout(10):
            ended = await slots.results()
        assert [(end, job) for end, job, _ in sorted(ended)] == [("failed", n) for n in (1, 2, 3)]
        assert slots.runner.free_slots == SLOTS


@pytest.mark.parametrize("ends_in_time", [True, False])
async def test_a_job_whose_payload_is_being_fetched_at_the_stop_never_starts(
    app: Scheduler, ends_in_time: bool
) -> None:
    @app.task()
    async def work(token: str) -> None: ...

    fetching, fetched = asyncio.Event(), asyncio.Event()

    async def fetch(key: tuple[int, int], payload: bytes) -> bytes:
        fetching.set()
        await fetched.wait()
        return payload

    slots = Slots(app)
    slots.executors["work"].repeats = ()  # It would fail if it counted as started.
    slots.runner.resolve_references = fetch
    slots.runner.start([Assignment(1, 1, "work", payload=b'"secret://a"')])
    await fetching.wait()
    slots.runner.stop_accepting()
    fetched.set() if ends_in_time else slots.runner.release_all()
    assert await slots.results() == [("released", 1)]


@pytest.mark.parametrize("timeouts", [(1, 2, 0, 3), (3, 0, 2, 1), (2, 1, 3, 0)], ids=str)
async def test_each_job_is_stopped_at_its_own_timeout(
    app: Scheduler, timeouts: tuple[int, ...]
) -> None:
    loop, ended_after = asyncio.get_running_loop(), {}

    @app.task()
    async def work(ctx: Context) -> None:
        began_at = loop.time()
        try:
            await asyncio.sleep(4)
        finally:
            ended_after[ctx.job_number] = round(loop.time() - began_at), ctx.stop_reason

    slots = Slots(app)
    for number, seconds in enumerate(timeouts, 1):
        slots.runner.start([Assignment(number, 1, "work", timeout_ms=seconds * 1000)])
    await slots.runner.wait_idle()
    expected = [(seconds, "timeout") if seconds else (4, None) for seconds in timeouts]
    assert ended_after == dict(enumerate(expected, 1))
    first = slots.sent("failed")[0]
    assert first[2:5] == ["timeout", "ran longer than its timeout of 1 s", True]


KEEPS_BACKOFF = (False, False, False, True)  # The last four fields of `FailedItem`.


@pytest.mark.parametrize(
    ("error", "reported"),
    [
        (ValueError("bad"), ["ValueError", "bad", True]),
        (ValueError(), ["ValueError", "ValueError", True]),
        (NonRetryable("never"), ["NonRetryable", "never", False]),
        (LookupError("declared"), ["LookupError", "declared", False]),
        (HttpFailed("busy", 30), ["HttpFailed", "busy", True, 30_000, *KEEPS_BACKOFF]),
        (HttpFailed("busy", 0), ["HttpFailed", "busy", True, 0, *KEEPS_BACKOFF]),
        (RetryLater(7, "not yet"), ["retry_later", "not yet", True, 7_000, True]),
    ],
    ids=repr,
)
async def test_a_failure_reports_whether_and_when_to_retry(
    app: Scheduler, error: Exception, reported: list[Any]
) -> None:
    @app.task(non_retryable=(LookupError,))
    async def work(number: int, ctx: Context) -> None:
        ctx.log("before the error")
        raise error

    slots = Slots(app)
    slots.start("work", [0])
    await slots.runner.wait_idle()
    ((_, _, error_type, message, retryable, log, *delay),) = slots.sent("failed")
    assert [error_type, message, retryable, *delay] == reported
    assert log.startswith("before the error")


@pytest.mark.parametrize(
    ("verbs", "reason", "reports"),
    [
        (["cancel"], "cancelled", []),
        (["drop"], "lost", []),
        (["stop"], "cancelled", [("failed", 1, "cancelled")]),
        (["release_all"], "shutdown", [("released", 1)]),
        (["stop", "release_all"], "cancelled", [("failed", 1, "cancelled")]),
        (["release_all", "cancel"], "shutdown", []),
        (["stop", "drop"], "cancelled", []),
    ],
    ids=str,
)
async def test_the_reason_for_a_stop_decides_what_is_reported(
    app: Scheduler, verbs: list[str], reason: str, reports: list[Any]
) -> None:
    reasons = []

    @app.task()
    async def work(number: int, ctx: Context) -> None:
        try:
            await asyncio.sleep(60)
        finally:
            await asyncio.sleep(0.2)  # A further stop must not cut the clean-up short.
            reasons.append(ctx.stop_reason)

    slots = Slots(app)
    slots.runner.start([Assignment(1, 1, "work", payload=b"0", max_retries=3)])
    for verb in verbs:
        await asyncio.sleep(0.1)
        slots.runner.release_all() if verb == "release_all" else getattr(slots.runner, verb)(
            [(1, 1)]
        )
    assert (await slots.results(), reasons) == (reports, [reason])
    assert slots.runner.free_slots == SLOTS


@pytest.mark.parametrize("interruption", ["timeout", "shutdown"])
@pytest.mark.parametrize("repeated", ["timeout", "shutdown"])
async def test_an_interrupted_job_runs_again_only_if_its_task_may_be_repeated(
    app: Scheduler, interruption: str, repeated: str
) -> None:
    @app.task()
    async def work() -> None:
        await asyncio.sleep(60)

    slots = Slots(app)
    slots.executors["work"].repeats = (repeated,)
    slots.runner.start([Assignment(1, 1, "work", timeout_ms=200, max_retries=3)])
    await asyncio.sleep(0.1)
    if interruption == "shutdown":
        slots.runner.release_all()
    await slots.runner.wait_idle()
    final = [item[2] for item in slots.sent("failed") if not item[4]]
    error_type = "timeout" if interruption == "timeout" else "worker_stopped"
    assert final == ([] if interruption == repeated else [error_type])


@pytest.mark.parametrize(("may_finish", "ends_after"), [([], 2), ([(1, 1)], 4)])
async def test_a_plain_function_is_interrupted_after_two_seconds_unless_it_may_finish(
    app: Scheduler, may_finish: list[tuple[int, int]], ends_after: int
) -> None:
    @app.task()
    def work(number: int) -> None:
        for _ in range(16):
            time.sleep(0.25)

    slots, loop = Slots(app), asyncio.get_running_loop()
    began_at = loop.time()
    slots.start("work", [0])
    await asyncio.sleep(0.01)
    slots.runner.stop([(1, 1)], may_finish)
    ((kind, *_),) = await slots.results()
    assert kind == ("done" if may_finish else "failed")
    assert round(loop.time() - began_at) == ends_after


@pytest.mark.parametrize(
    ("verb", "reports"),
    [("timeout", [("failed", 1, "timeout")]), ("release", [("released", 1)]), ("stop", [])],
)
async def test_a_hanging_job_is_abandoned_unless_another_run_waits_for_its_end(
    app: Scheduler, verb: str, reports: list[Any]
) -> None:
    gate, loop = asyncio.Event(), asyncio.get_running_loop()

    @app.task()
    async def deaf() -> None:
        while not gate.is_set():
            with suppress(asyncio.CancelledError):
                await gate.wait()

    slots, began_at = Slots(app), loop.time()
    slots.runner.start([Assignment(1, 1, "deaf", timeout_ms=200, max_retries=3)])
    await asyncio.sleep(0.1)
    if verb == "release":
        slots.runner.release_all()
    elif verb == "stop":
        slots.runner.stop([(1, 1)])
    try:
        assert await slots.results() == reports
        assert 30 <= loop.time() - began_at < 36
        assert slots.runner.free_slots == SLOTS - 1
    finally:
        gate.set()
    await slots.runner.wait_change()
    assert await slots.results() == ([] if reports else [("done", 1, None)])


async def test_a_duplicate_or_unknown_job_returns_its_credit(app: Scheduler) -> None:
    @app.task()
    async def work(number: int) -> None:
        await asyncio.sleep(0.1)

    slots = Slots(app)
    slots.start("work", [0, 0, 0])
    slots.start("unknown", [1, 2])
    assert sum(unpack(frame)[-1] for frame in slots.outbox.take_frames()) == 4
    assert await slots.results() == [("done", 1, None)]


async def test_a_batch_waits_from_its_first_job_and_is_called_in_the_order_of_ids(
    app: Scheduler,
) -> None:
    calls, loop = [], asyncio.get_running_loop()

    @app.task(batch=Batch(size=3, wait=2))
    async def together(numbers: list[int]) -> list[int]:
        calls.append((round(loop.time() - began_at), numbers))
        return numbers

    slots, began_at = Slots(app), loop.time()
    slots.start("together", [1])
    await asyncio.sleep(1)
    assert slots.runner.free_slots == SLOTS
    slots.start("together", [0])
    assert sorted(await slots.results()) == done(0, 1)
    slots.start("together", range(2, 6))
    await slots.results()
    assert calls == [(2, [0, 1]), (2, [2, 3, 4]), (4, [5])]
    assert slots.runner.free_slots == SLOTS


@pytest.mark.parametrize(
    ("timeout_ms", "blocked_seconds", "handed_over"),
    [(1_000, 0.5, []), (0, 1.5, []), (1_000, 1.5, []), (1_000, 2.5, [[(2, 1)]])],
)
async def test_the_alarm_stops_an_overdue_blocking_job_and_hands_over_the_unstarted(
    app: Scheduler,
    monkeypatch: pytest.MonkeyPatch,
    timeout_ms: int,
    blocked_seconds: float,
    handed_over: list[Any],
) -> None:
    alarm, hand_over, verdicts = Mock(), Mock(), []
    monkeypatch.setattr("quorate.worker.runner.LoopAlarm", alarm)

    @app.task()
    async def work(ctx: Context) -> None:
        if ctx.job_number == 1:
            asyncio.get_running_loop().clock.awake_s += blocked_seconds  # type: ignore[attr-defined]
            (is_out_of_time,) = alarm.call_args.args
            verdicts.extend(
                [is_out_of_time(Mock()), is_out_of_time(asyncio.current_task()), ctx.stop_reason]
            )

    slots = Slots(app)
    slots.runner.guard_loop(hand_over)
    slots.runner.start([Assignment(1, 1, "work", timeout_ms=timeout_ms), Assignment(2, 1, "work")])
    ended = {job_id: kind for kind, job_id, *_ in await slots.results()}
    is_overdue = 0 < timeout_ms < blocked_seconds * 1_000
    assert verdicts == [False, is_overdue, "timeout" if is_overdue else None]
    assert ended == {
        1: "failed" if is_overdue else "done",
        2: "released" if handed_over else "done",
    }
    assert [each.args[0] for each in hand_over.call_args_list] == handed_over
    await asyncio.sleep(0.1)
    slots.runner.abort()
    calls = [name for name, *_ in alarm.return_value.method_calls]
    assert (calls[0], calls[-2:]) == ("postpone", ["disarm", "close"])


async def test_a_waiting_job_lends_its_slot_once_and_only_up_to_a_limit(
    app: Scheduler, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorate.worker.job_context_backend.WAITING_MAX", 2)

    @app.task()
    async def work(number: int) -> None:
        with waiting_for_others(), waiting_for_others():
            await asyncio.sleep(1)
        await asyncio.sleep(1)

    slots = Slots(app)
    for numbers, kept in ((range(1), 0), (range(1, 4), 1)):
        slots.start("work", numbers)
        await asyncio.sleep(0.5)
        assert slots.runner.free_slots == SLOTS - kept
        await asyncio.sleep(1)
        assert slots.runner.free_slots == SLOTS - len(numbers)
        await slots.runner.wait_idle()


@pytest.mark.parametrize(
    ("error", "reports"),
    [
        (ProcessCrashed("crashed"), [("ProcessCrashed", True), ("ProcessCrashed", False)]),
        (asyncio.CancelledError(), [("cancelled", True)] * 2),
    ],
    ids=["crash", "cancellation"],
)
async def test_a_crash_is_retried_only_if_its_task_may_be_repeated(
    app: Scheduler, error: BaseException, reports: list[Any]
) -> None:
    @app.task()
    async def work(number: int) -> None:
        raise error

    slots = Slots(app)
    for number, repeats in enumerate([("crash",), ()]):
        slots.executors["work"].repeats = repeats
        slots.start("work", [number])
        await slots.runner.wait_idle()
    assert [(item[2], item[4]) for item in slots.sent("failed")] == reports
