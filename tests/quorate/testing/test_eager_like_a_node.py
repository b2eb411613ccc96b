"""One suite for `eager` and for a real node with a worker: users' tests must mean the same on both.

The tests at the end cover what only `eager` has: skipped delays, `advance` and its refusals.
"""

import asyncio
import gc
import threading
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple

import pytest

from quorate import (
    Batch,
    Context,
    EndedJob,
    JobCancelled,
    JobFailed,
    NonRetryable,
    QuorateError,
    RetryLater,
    Scheduler,
    Secret,
    SyncContext,
    Worker,
)
from quorate.errors import (
    BatchRefused,
    Conflict,
    JobSkipped,
    NotFound,
    PayloadTooLarge,
    ValidationError,
)
from quorate.testing import eager, local_node, submitted

pytestmark = pytest.mark.usefixtures("forked")

NO_PAUSE: Any = {"strategy": "fixed", "base_seconds": 0.001}


class Abort(BaseException):
    pass


UNUSUAL = {"SystemExit": SystemExit, "cancelled": asyncio.CancelledError, "Abort": Abort}


class Shop(NamedTuple):
    """An application, and the arguments of its jobs in the order in which they have run."""

    app: Scheduler
    ran: list[Any]
    fixed: asyncio.Event


def make_shop(nodes: str = "http://127.0.0.1:1") -> Shop:
    shop = Shop(Scheduler(nodes, name="shop", retry_seconds=5), [], asyncio.Event())
    app, ran, fixed = shop

    @app.task()
    async def note(value: Any) -> Any:
        ran.append(value)
        if value == "bad" and not fixed.is_set():
            raise NonRetryable("a bad value")
        return value

    @app.task(retry=NO_PAUSE)
    async def flaky(failures: int, ctx: Context) -> int:
        ran.append((ctx.attempt, ctx.failures, ctx.last_checkpoint))
        if ctx.attempt == 1:
            ctx.checkpoint("first")
        if ctx.attempt <= failures:
            raise OSError("the line is busy")
        return ctx.attempt

    @app.task()
    async def early(ctx: Context) -> int:
        if ctx.attempt < 3:
            raise RetryLater(0)
        return ctx.failures

    @app.task(retry=NO_PAUSE, max_retries=1)
    async def leave(kind: str) -> None:
        raise UNUSUAL[kind]

    @app.task(retry=NO_PAUSE, max_retries=1)
    def leave_thread(kind: str) -> None:
        raise UNUSUAL[kind]

    @app.task()
    async def hang() -> None:
        fixed.set()
        await asyncio.Event().wait()

    @app.task()
    async def alert(job: EndedJob) -> None:
        ran.append((job.status, job.output, job.error_message))
        fixed.set()

    @app.task()
    async def parent(count: int) -> int:
        children = [await note.submit(number) for number in range(count)]
        return sum([await child.result() for child in children])

    @app.task(batch=Batch(size=10, wait=0.01))
    async def halve(items: list[int]) -> list[int | Exception]:
        return [ValueError("odd") if item % 2 else item // 2 for item in items]

    @app.task(max_retries=0)
    async def approve(ctx: Context) -> list[Any]:
        await ctx.run("prepare", note.function, "prepared")
        events = [await ctx.event(number, "approval", timeout="1d") for number in range(2)]
        await ctx.with_options(max_retries=0).run(
            "pay", note.function, events[1] and events[1].payload
        )
        return [event and event.payload for event in events]

    @app.task()
    def plain_parent(value: int) -> int:
        return int(app.submit_sync("note", value).result()) + 1

    @app.task()
    async def charge(amount: int) -> int:
        return amount

    @charge.undo
    async def refund(job: EndedJob) -> None:
        ran.append(("refund", job.output))
        if job.output == 1:
            fixed.set()

    @app.task()
    async def trip(ctx: Context) -> None:
        await ctx.call("flight", charge, 1)
        await ctx.call("hotel", charge, await ctx.call("rate", flaky, 1))
        await ctx.call("car", "note", "bad")

    @app.on("order:*")
    @app.task()
    async def react(event: str, body: Any) -> Any:
        return [event, body]

    return shop


class Backend(NamedTuple):
    """`held` keeps jobs from starting. `advance` lets a short time pass."""

    app: Scheduler
    ran: list[Any]
    fixed: asyncio.Event
    held: Callable[[], AbstractAsyncContextManager[None]]
    advance: Callable[[float], Awaitable[None]]

    async def note(self, value: Any, **options: Any) -> Any:
        return await self.app.submit("note", value, **options)


@pytest.fixture(params=["eager", "node"])
async def on(request: pytest.FixtureRequest) -> AsyncIterator[Backend]:
    if request.param == "eager":
        shop = make_shop()
        with eager(shop.app) as jobs:

            @asynccontextmanager
            async def held() -> AsyncIterator[None]:
                with jobs.held():
                    yield

            async def advance(seconds: float) -> None:
                jobs.advance(seconds)

            yield Backend(*shop, held, advance)
        return
    async with local_node(encryption_key="5e" * 32) as url:
        shop = make_shop(url)
        client = shop.app.client

        @asynccontextmanager
        async def paused() -> AsyncIterator[None]:
            await client.queues.pause("default")
            yield
            await client.queues.resume("default")

        await shop.app.sync_schedules()
        async with Worker(shop.app, slots=1, grace=0, labels={"zone": "eu"}) as worker:
            await worker.registered.wait()
            assert worker._declarer is not None
            await worker._declarer.tried.wait()
            yield Backend(*shop, paused, asyncio.sleep)
        await shop.app.close()


async def endings(handles: list[Any]) -> list[str]:
    return [(await handle.wait(20)).status for handle in handles]


@pytest.mark.parametrize("task", ["leave", "leave_thread"])
async def test_any_exception_of_a_task_fails_only_its_job(on: Backend, task: str) -> None:
    for kind in UNUSUAL:
        job = await (await on.app.submit(task, kind)).wait(20)
        assert (job.status, job.attempt, job.error_type.split(".")[-1]) == ("failed", 2, kind)


async def test_a_job_joins_the_queue_when_its_lock_is_free(on: Backend) -> None:
    async with on.held():
        handles = [await on.note(n, locks=["a"]) for n in (1, 2)]
        handles += [await on.note(3), await on.note(4, priority=6)]
    await endings(handles)
    assert on.ran == [1, 3, 2, 4]


# -- keys ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("mode", "job_count", "while_pending", "after_the_end"),
    [
        ("return", 1, [1], []),
        ("replace", 3, [3], [4]),
        ("after", 1, [3], [4]),
        ("in_order", 3, [1, 2, 3], [4]),
        ("in_strict_order", 3, [1, 2, 3], [4]),
    ],
)
async def test_on_conflict(
    on: Backend, mode: str, job_count: int, while_pending: list[int], after_the_end: list[int]
) -> None:
    async with on.held():
        handles = [await on.note(number, key="k", on_conflict=mode) for number in (1, 2, 3)]
    await endings(handles)
    assert on.ran == while_pending
    assert len({handle.id for handle in handles}) == job_count
    assert sum(handle.is_new for handle in handles) == job_count
    await (await on.note(4, key="k", on_conflict=mode)).wait(20)
    assert on.ran == while_pending + after_the_end


async def test_a_key_belongs_to_its_task_and_can_be_rejected_or_freed(on: Backend) -> None:
    await (await on.note(1, key="k", on_conflict="reject")).result()
    with pytest.raises(Conflict, match="unique_key is taken"):
        await on.note(2, key="k", on_conflict="reject")
    assert (await on.app.submit("flaky", 0, key="k", on_conflict="reject")).is_new
    for number in (3, 4):
        assert await (await on.note(number, key="free", key_ttl=0)).result() == number


async def test_a_dead_letter_holds_up_a_strict_order_until_it_is_retried(on: Backend) -> None:
    bad, next_one = [await on.note(v, key="k", on_conflict="in_strict_order") for v in ("bad", 2)]
    assert await endings([bad]) == ["failed"]
    assert await next_one.status() == "pending"
    assert [job.id for job in (await on.app.client.dlq.list()).items] == [bad.id]
    on.fixed.set()
    await on.app.client.jobs.retry(bad.id)
    assert await next_one.result() == 2
    assert on.ran == ["bad", "bad", 2]


async def test_a_repeated_request_has_its_effect_once(on: Backend) -> None:
    async def post(payload: bytes) -> Any:
        body, key = b'{"name":"note","payload":%b}' % payload, {"Idempotency-Key": "once"}
        return (await on.app.client.transport.request("POST", "/v1/jobs", body, headers=key)).json()

    first, second = await post(b"1"), await post(b"1")
    assert first["id"] == second["id"]
    with pytest.raises(QuorateError) as refused:
        await post(b"2")
    assert refused.value.code == "idempotency_mismatch"
    await on.app.handle(first["id"]).wait(20)
    assert on.ran == [1]


# -- order and time ------------------------------------------------------------------------------


async def test_jobs_start_by_priority_and_then_by_age(on: Backend) -> None:
    async with on.held():
        handles = [await on.note(n, priority=p) for n, p in enumerate((9, 5, 1, 5, 1))]
    await endings(handles)
    assert on.ran == [2, 4, 1, 3, 0]


async def test_a_delayed_job_is_pending_and_starts_after_the_others(on: Backend) -> None:
    async with on.held():
        handles = [await on.note("later", delay=0.5), await on.note("now")]
        assert (await handles[0].job()).reason == "scheduled"
    await endings(handles)
    assert on.ran == ["now", "later"]


async def test_a_job_that_does_not_start_in_time_expires(on: Backend) -> None:
    async with on.held():
        handle = await on.note(1, queue_timeout=0.05)
        await on.advance(0.1)
        view = await handle.wait(20)
    assert (view.status, view.error_type, on.ran) == ("failed", "expired", [])


async def test_an_attempt_is_stopped_at_its_timeout(on: Backend) -> None:
    view = await (await on.app.submit("hang", timeout=0.05, max_retries=0)).wait(20)
    assert (view.status, view.error_type) == ("failed", "timeout")


async def test_a_job_with_requirements_runs(on: Backend) -> None:
    assert await (await on.note(1, requires={"zone": "eu"})).result() == 1


# -- jobs that follow others ---------------------------------------------------------------------


async def test_a_job_waits_for_its_dependencies_and_is_skipped_if_one_fails(on: Backend) -> None:
    async with on.held():
        first, bad = await on.note(1, priority=9), await on.note("bad", priority=9)
        second = await on.note(2, depends_on=[first.id], priority=1)
        never = await on.note(3, depends_on=[first.id, bad.id])
    assert await second.result() == 2
    with pytest.raises(JobSkipped):
        await never.result()
    assert on.ran[0] == 1 and 3 not in on.ran


@pytest.mark.parametrize(
    ("value", "option", "reported"),
    [
        (1, "on_success", ("completed", 1, None)),
        ("bad", "on_failure", ("failed", None, "a bad value")),
    ],
)
async def test_a_follow_up_gets_the_ended_job(
    on: Backend, value: Any, option: str, reported: Any
) -> None:
    await on.note(value, **{option: on.app.tasks["alert"]})
    await asyncio.wait_for(on.fixed.wait(), 20)
    assert on.ran == [value, reported]


@pytest.mark.real
async def test_a_job_can_wait_for_the_jobs_that_it_submits(on: Backend) -> None:
    assert await (await on.app.submit("parent", 4)).result() == 6
    assert await (await on.app.submit("plain_parent", 4)).result() == 5


async def test_a_call_is_a_job_with_its_own_retries_and_undo(on: Backend) -> None:
    with pytest.raises(JobFailed, match="a bad value") as failed:
        await (await on.app.submit("trip")).result()
    assert failed.value.error_type == "JobFailed"
    await asyncio.wait_for(on.fixed.wait(), 20)
    assert on.ran == [(1, 0, None), (2, 1, "first"), "bad", ("refund", 2), ("refund", 1)]


async def test_a_task_gets_the_value_of_a_secret(on: Backend) -> None:
    with pytest.raises(JobFailed) as failed:
        await (await on.note(Secret("mail"))).result()
    assert failed.value.error_type == "SecretMissing"
    await on.app.client.secrets.set("mail", "hunter22", tasks=["*"])
    await (await on.note(Secret("mail"))).wait(20)
    assert on.ran == ["hunter22"]


async def test_a_workflow_passes_results_on(on: Backend) -> None:
    note = on.app.tasks["note"]
    run = await on.app.chain(on.app.group(note.job(1), note.job(2)), note).submit()
    assert await run.result() == [1, 2]


# -- retries, cancellation and changes -----------------------------------------------------------


async def test_retries_count_attempts_and_keep_the_checkpoint(on: Backend) -> None:
    assert await (await on.app.submit("flaky", 2)).result() == 3
    assert on.ran == [(1, 0, None), (2, 1, "first"), (3, 2, "first")]
    with pytest.raises(JobFailed, match="the line is busy") as failed:
        await (await on.app.submit("flaky", 9, max_retries=1)).result()
    assert (failed.value.attempt, failed.value.error_type) == (2, "OSError")
    assert await (await on.app.submit("early", max_retries=0)).result() == 0


async def test_only_an_unfinished_job_can_be_cancelled(on: Backend) -> None:
    async with on.held():
        cancelled, kept = await on.note(1), await on.note(2)
        follower = await on.note(3, depends_on=[cancelled.id])
        assert (await cancelled.cancel()).status == "cancelled"
    assert await endings([kept, follower]) == ["completed", "skipped"]
    with pytest.raises(JobCancelled):
        await cancelled.result()
    with pytest.raises(Conflict):
        await kept.cancel()
    assert on.ran == [2]


async def test_cancelling_a_running_job_stops_it_and_frees_its_locks(on: Backend) -> None:
    submitting = asyncio.create_task(on.app.submit("hang", locks=["door"]))
    await on.fixed.wait()
    (running,) = (await on.app.client.jobs.list(status="running")).items
    await on.app.client.jobs.cancel(running.id)
    assert await (await submitting).status() == "cancelled"
    assert await (await on.note(1, locks=["door"])).result() == 1


async def test_only_a_pending_job_can_be_changed(on: Backend) -> None:
    async with on.held():
        first, second = await on.note(1), await on.note(2)
        await on.app.client.jobs.change(second.id, payload=20, priority=1)
        await on.advance(0.3)  # a changed job is due again a moment later
    await endings([first, second])
    assert on.ran == [20, 1]
    with pytest.raises(Conflict):
        await on.app.client.jobs.change(first.id, priority=1)


# -- batches, locks and events -------------------------------------------------------------------


async def test_a_batch_accepts_its_valid_jobs(on: Backend) -> None:
    note = on.app.tasks["note"]
    keyed = [note.request(n, {"key": "k", "on_conflict": "reject"}) for n in (1, 2)]
    with pytest.raises(BatchRefused) as refused:
        await on.app.client.submit_many([*keyed, note.request(3, {})])
    assert [*refused.value.errors] == [1]
    await endings([on.app.handle(job_id) for job_id in refused.value.ids if job_id])
    assert on.ran == [1, 3]


async def test_each_job_of_a_batch_task_has_its_own_result(on: Backend) -> None:
    even, odd = [await on.app.submit("halve", number, max_retries=0) for number in (4, 5)]
    assert await even.result() == 2
    with pytest.raises(JobFailed, match="odd"):
        await odd.result()


async def test_a_lock_keeps_out_other_owners_and_jobs(on: Backend) -> None:
    async with on.app.lock("door") as first:
        with pytest.raises(Conflict):
            async with on.app.lock("door", wait=0):
                pass
        handle = await on.note(1, locks=["door"])
        assert "door" in (await handle.why()).explanation
        assert on.ran == []
    assert await handle.result() == 1
    async with on.app.lock("door") as second:
        assert second.fence > first.fence


@pytest.mark.counts_work
@pytest.mark.real
async def test_a_function_gets_the_events_since_its_submission_and_keeps_its_steps(
    on: Backend,
) -> None:
    send = on.app.client.events.send
    await send("approval", "too early")
    await on.advance(0.01)
    async with on.held():
        handle = await on.app.submit("approve")
        await send("approval", "first")
    await send("approval", "bad")
    assert await endings([handle]) == ["failed"]
    on.fixed.set()
    await on.app.client.jobs.retry(handle.id)
    assert await handle.result() == ["first", "bad"]
    assert on.ran == ["prepared", "bad", "bad"]


async def test_an_event_starts_the_jobs_of_declared_rules(on: Backend) -> None:
    (job_id,) = (await on.app.client.events.send("order:7", {"sum": 1})).job_ids
    assert await on.app.handle(job_id).result() == ["order:7", {"sum": 1}]


async def test_declared_options_apply_to_a_job_that_is_submitted_over_http(on: Backend) -> None:
    job = await on.app.client.transport.json("POST", "/v1/jobs", {"name": "approve"})
    assert job["max_retries"] == 0


async def test_bad_input_is_refused_and_creates_no_job(on: Backend) -> None:
    refusals: list[tuple[Any, dict[str, Any], type[Exception]]] = [
        (1, {"run_at": datetime(1970, 1, 2, tzinfo=UTC)}, ValidationError),
        (1, {"depends_on": ["999"]}, ValidationError),
        (1, {"priority": 99}, ValidationError),
        (1, {"key_ttl": 5}, ValidationError),
        (1, {"key": "k", "on_conflict": "merge"}, ValidationError),
        ("x" * 300_000, {}, PayloadTooLarge),
    ]
    for value, options, error in refusals:
        with pytest.raises(error):
            await on.note(value, **options)
    with pytest.raises(NotFound):
        await on.app.handle("999").result()
    assert not (await on.app.client.jobs.list()).items


# -- only in memory ------------------------------------------------------------------------------


def test_blocking_code_gets_every_job_of_a_key_that_has_ended() -> None:
    app, ran, _ = make_shop()
    with eager(app) as jobs:
        for number, mode in enumerate(("after", "after", "in_order")):
            app.submit_sync("note", number, key="k", on_conflict=mode)
        with jobs.held():
            for number in (3, 4):
                handle = app.submit_sync("note", number, key="k", on_conflict="after", delay=60)
            with pytest.raises(QuorateError, match=r"cannot start inside `with jobs.held"):
                handle.result()
    assert ran == [job.payload for job in jobs] == [0, 1, 2, 4]


def test_a_skipped_delay_does_not_move_the_clock(caplog: pytest.LogCaptureFixture) -> None:
    app, ran, _ = make_shop()
    with eager(app) as jobs:
        first = app.submit_sync("note", 1, key="k")
        late = app.submit_sync("note", 2, delay="30d")
        app.submit_sync("note", 3, run_at=datetime.now(UTC) + timedelta(hours=1))
        assert app.submit_sync("note", 4, key="k").id == first.id
        assert late.cancel().status == late.status() == jobs[1].status == "cancelled"
        assert "has already run, because `eager` skips delays" in caplog.text
        jobs.advance("2d")
        assert app.submit_sync("note", 5, key="k").is_new
    assert ran == [1, 2, 3, 5]


@pytest.mark.counts_work
@pytest.mark.real
async def test_advance_ends_waits_refills_limits_and_fires_schedules() -> None:
    app, ran, _ = make_shop()
    with eager(app) as jobs:
        waiting = await app.submit("approve")
        jobs.advance("49h")
        assert await waiting.result() == [None, None]
        ran.clear()
        await app.client.queues.change("default", rate="1/h")
        _, second = [await app.submit("note", number) for number in (1, 2)]
        with pytest.raises(QuorateError, match=r"cannot end in this test: .*jobs\.advance"):
            await second.result()
        jobs.advance("61m")
        assert ran == [1, 2]
        await app.client.schedules.create("note", payload="tick", queue="other", every="1h")
        jobs.advance("3h")
        assert ran == [1, 2, "tick", "tick", "tick"]
        with pytest.raises(ValueError, match=r"negative|forward"):
            jobs.advance(-1)


async def test_jobs_that_submit_jobs_do_not_run_inside_each_other() -> None:
    app, ran, _ = make_shop()
    with eager(app) as jobs:
        await app.submit_many([("parent", 1)] * 120)
    assert len(ran) == 120 and {job.status for job in jobs} == {"completed"}


def test_a_large_output_passes_with_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    """Only the workers in production may know the store for large outputs."""
    app, _, _ = make_shop()
    with eager(app):
        assert len(app.submit_sync("note", "x" * 70_000).result()) == 70_000
    assert "returned 70002 bytes" in caplog.text


async def test_what_needs_a_real_node_is_refused() -> None:
    app, _, _ = make_shop()
    with eager(app):
        handle = await app.submit("approve")
        client = app.client
        for call in (
            client.cluster(),
            client.jobs.steps(handle.id),
            client.jobs.retry(handle.id, from_step="pay"),
            (await app.submit("unknown")).result(),
        ):
            with pytest.raises(QuorateError, match="use `local_node`"):
                await call
    with pytest.raises(QuorateError, match="inside the `with` block"):
        await handle.status()


async def test_closing_the_application_keeps_it_in_memory() -> None:
    """The lifespan of a web application does that, also in tests."""
    app, ran, _ = make_shop()
    before = app.client
    with eager(app):
        await app.close()
        await app.submit("note", 1)
    assert ran == [1] and app.client is before


def test_a_plain_function_calls_a_plain_task_in_the_thread_of_the_test() -> None:
    app = Scheduler("http://127.0.0.1:1", name="shop")

    @app.task()
    def where() -> str:
        return threading.current_thread().name

    @app.task()
    def caller(ctx: SyncContext) -> str:
        return ctx.call("where", where)

    with eager(app) as jobs:
        assert caller.submit_sync().result() == threading.current_thread().name
    assert [job.name for job in jobs] == ["caller", "where"]


@pytest.mark.real  # The threads wait for each other on the real clock.
def test_each_thread_runs_its_own_jobs() -> None:
    app = Scheduler("http://127.0.0.1:1", name="shop")

    @app.task()
    def where() -> int:
        return threading.get_ident()

    def runs_here(_: int) -> bool:
        return where.submit_sync().result() == threading.get_ident()

    with eager(app), ThreadPoolExecutor(4) as threads:
        assert all(threads.map(runs_here, range(40)))


async def test_a_called_job_that_waits_is_refused() -> None:
    app, _, _ = make_shop()

    @app.task()
    async def caller(ctx: Context) -> None:
        await ctx.call("approval", "approve")

    with eager(app), pytest.raises(JobFailed, match=r"cannot suspend a `ctx\.call`"):
        await (await caller.submit()).result()


def test_the_node_is_released_after_the_block() -> None:
    app, _, _ = make_shop()
    with eager(app) as jobs:
        app.submit_sync("note", 1)
        node = weakref.ref(jobs.clusters[0]._node)
    gc.collect()
    assert node() is None


def test_submitted_follows_the_same_rules_without_running_anything() -> None:
    app, ran, _ = make_shop()
    with submitted(app) as jobs:
        for number in (1, 2):
            app.submit_sync("note", number, key="k", on_conflict="replace")
        with pytest.raises(Conflict):
            app.submit_sync("note", 3, key="k", on_conflict="reject")
    assert [(job.payload, job.status) for job in jobs] == [(1, "cancelled"), (2, "pending")]
    assert ran == []
    with submitted(app) as jobs:
        app.submit_sync("note", Secret("mail"))
    assert jobs[0].payload == Secret("mail")


def test_a_long_chain_of_jobs_does_not_overflow_the_stack() -> None:
    app = Scheduler("http://127.0.0.1:1", name="shop")

    @app.task()
    def page(number: int) -> None:
        if number < 120:
            page.submit_sync(number + 1)

    @app.task()
    def total(number: int) -> int:
        return number and number + total.submit_sync(number - 1).result()

    with eager(app) as jobs:
        page.submit_sync(1)
        assert [job.status for job in jobs] == ["completed"] * 120
        assert total.submit_sync(25).result() == 325


async def test_pytest_fail_and_cancellation_propagate_out_of_submit() -> None:
    app, _, fixed = make_shop()

    @app.task()
    def check() -> None:
        pytest.fail("wrong")

    with eager(app):
        with pytest.raises(pytest.fail.Exception):
            await check.submit()
        submitting = asyncio.create_task(app.submit("hang"))
        await fixed.wait()
        submitting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await submitting
