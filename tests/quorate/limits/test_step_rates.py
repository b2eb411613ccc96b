"""Rate limits count what a durable function does after it has waited."""

import asyncio
import itertools
from bisect import bisect_left
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from typing import Any

import pytest

from cluster.actors.dispatch.queues import token_waits
from quorate import Argument, Context, JobFailed, NonRetryable, RetryLater, Scheduler, SyncContext
from quorate.application.durable.rate_tokens import OwedTokens
from quorate.application.durable.step_store_interface import Store, SuspendTimeouts
from quorate.wire.moves import AnyMove
from quorate.worker.step_store import WorkerStepStore
from tests.quorate.application_site import Site, site
from tests.quorate.limits.limited_service import finish

__all__ = ["site"]  # a fixture

KEYS = {"api": "mail"}
LIMITS = ["declared task", "declared key", "task", "key", "queue"]


class Provider:
    """Records when it is called. Its calls may come from threads."""

    def __init__(self) -> None:
        self.now = asyncio.get_running_loop().time
        self.times: list[float] = []

    def note(self) -> None:
        self.times.append(self.now())

    async def call(self) -> None:
        self.note()

    def peak(self, seconds: float = 1) -> int:
        """Returns the most calls in any period."""
        times = sorted(self.times)
        return max(bisect_left(times, at + seconds) - first for first, at in enumerate(times))

    @property
    def span(self) -> float:
        return max(self.times) - min(self.times)


async def deploy(site: Site, function: Any, limit: str, rate: str, **options: Any) -> Scheduler:
    """Starts two workers for the task `send`, whose limit is of the kind `limit`."""
    app = site.app()
    if limit == "declared task":
        options["rate"] = rate
    if limit.endswith("key"):
        options["keys"] = KEYS
    if limit == "declared key":
        app.limit("api", rate=rate)
    app.task("send", **options)(function)
    if limit == "task":
        await site.client.task_names.change("send", rate=rate)
    elif limit == "key":
        await site.client.limits.set("api", rate=rate)
    elif limit == "queue":
        await site.client.queues.change("default", rate=rate)
    for _ in range(2):
        await site.start(app)
    return app


async def submit(site: Site, count: int, task: str = "send") -> list[Any]:
    return [await site.client.submit(task) for _ in range(count)]


@pytest.fixture
def asked(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """The steps for which workers ask for a token."""
    found: list[bytes] = []
    send_move = WorkerStepStore.send_move

    def note(self: WorkerStepStore, move: AnyMove) -> Any:
        if move.kind == "token":
            found.append(move.name)
        return send_move(self, move)

    monkeypatch.setattr(WorkerStepStore, "send_move", note)
    return found


@pytest.fixture
def six_second_stay(monkeypatch: pytest.MonkeyPatch) -> None:
    """Suspends an idle function after six seconds instead of a minute."""
    monkeypatch.setattr(Store, "suspend_timeouts", SuspendTimeouts(stay_seconds=6))


async def wake_together(site: Site, limit: str, count: int, seconds: float) -> Provider:
    provider, morning = Provider(), datetime.now(UTC) + timedelta(seconds=seconds)

    async def send(ctx: Context) -> None:
        await ctx.sleep("night", until=morning)
        await ctx.run("send", provider.call)

    await deploy(site, send, limit, "5/s")
    await finish(await submit(site, count))
    assert len(provider.times) == count
    return provider


@pytest.mark.usefixtures("six_second_stay")
@pytest.mark.parametrize("limit", LIMITS)
@pytest.mark.parametrize("seconds", [5.5, 15], ids=["on the worker", "suspended"])
async def test_functions_that_wake_together_keep_the_rate(
    site: Site, asked: list[bytes], limit: str, seconds: float
) -> None:
    provider = await wake_together(site, limit, 20, seconds)
    assert provider.peak() == 5
    assert provider.span < 4.5
    assert len(asked) <= 3 * 20


@pytest.mark.parametrize("wait", ["event", "message", "answer", "timeout"])
async def test_approvals_that_come_together_keep_the_rate(site: Site, wait: str) -> None:
    provider = Provider()

    async def send(ctx: Context) -> None:
        if wait == "message":
            await ctx.receive("approval", timeout="1d")
        elif wait == "answer":
            await ctx.ask("Send it?", bool, timeout="1d")
        else:
            await ctx.event("approval", "approved", timeout="1d" if wait == "event" else 20)
        await ctx.now()
        await ctx.run("send", provider.call)

    await deploy(site, send, "", "")  # The rate comes while the functions wait.
    jobs = await submit(site, 8)
    await asyncio.sleep(15)
    await site.client.task_names.change("send", rate="2/s")
    if wait == "event":
        await site.client.events.send("approved")
    elif wait == "message":
        for job in jobs:
            await job.send(True)
    for question in await site.client.questions.list():
        await site.client.questions.answer(question.id, True)
    await finish(jobs)
    assert provider.peak() == 2


async def test_blocking_functions_keep_the_rate(site: Site) -> None:
    provider = Provider()

    def send(ctx: SyncContext) -> None:
        ctx.event("approval", "approved", timeout="1d")
        ctx.run("send", provider.note)

    await deploy(site, send, "declared key", "1/2s")
    jobs = await submit(site, 6)
    await asyncio.sleep(20)
    await site.client.events.send("approved")
    await finish(jobs)
    assert (len(provider.times), provider.peak(1.9)) == (6, 1)


@pytest.mark.usefixtures("six_second_stay")
@pytest.mark.parametrize("rate", ["2/s", "2/15s"])
async def test_each_further_try_of_parallel_steps_counts(site: Site, rate: str) -> None:
    provider, tried = Provider(), set[int]()

    async def call(number: int) -> None:
        if number not in tried:
            tried.add(number)
            raise ValueError("the first try fails")
        provider.note()

    async def send(ctx: Context) -> None:
        await asyncio.gather(*(ctx.run(("send", each), call, each) for each in range(5)))

    await deploy(site, send, "declared task", rate, max_retries=1)
    await finish(await submit(site, 1))
    assert len(provider.times) == 5
    assert provider.peak(1 if rate == "2/s" else 15) == 2


@pytest.mark.usefixtures("six_second_stay")
async def test_only_the_first_step_after_a_wait_counts(site: Site, asked: list[bytes]) -> None:
    async def child() -> None:
        await asyncio.sleep(10)

    async def send(ctx: Context) -> None:
        async def branch(name: str) -> None:
            await ctx.sleep((name, "pause"), 5)
            await ctx.run(name, int)

        await ctx.run("before", int)
        await ctx.sleep("one", 10)
        await ctx.sleep("two", 10)
        await asyncio.gather(ctx.run("first", int), ctx.run("beside", int))
        await ctx.run("second", int)
        await ctx.call("child", child_task)
        await ctx.run("after the call", int)
        await asyncio.gather(branch("left"), branch("right"))
        await ctx.run("last", int)

    other = site.app("other")
    child_task = other.task(queue="other")(child)
    await site.start(other, queues=["other"])
    await deploy(site, send, "declared task", "1000/s")
    await finish(await submit(site, 1))
    assert sorted(asked) == [b'"first"', b'"left"', b'"right"']


@pytest.mark.usefixtures("six_second_stay")
async def test_steps_beside_the_first_wait_for_its_token(site: Site) -> None:
    provider = Provider()

    async def send(ctx: Context) -> None:
        await ctx.sleep("pause", 1)
        await asyncio.gather(*(ctx.run(("send", each), provider.call) for each in range(3)))

    await deploy(site, send, "task", "1/15s")
    began = provider.now()
    await finish(await submit(site, 1))
    assert 15 <= min(provider.times) - began < 16
    assert (len(provider.times), round(provider.span)) == (3, 0)


@pytest.mark.parametrize("limit", ["none", "concurrency", "key with costs"])
async def test_no_token_is_asked_for_without_a_rate_that_counts_steps(
    site: Site, asked: list[bytes], limit: str
) -> None:
    async def call(tries: list[int]) -> None:
        tries.append(1)
        assert len(tries) > 1

    async def send(ctx: Context) -> None:
        await ctx.sleep("pause", 5)
        await ctx.run("send", call, [])

    if limit == "key with costs":
        await deploy(site, send, "declared key", "100/h", costs={"api": 100})
    else:
        await deploy(site, send, "", "", concurrency=None if limit == "none" else 2)
    await finish(await submit(site, 1))
    assert asked == []


@pytest.mark.usefixtures("six_second_stay")
@pytest.mark.parametrize("limit", [*LIMITS, "aging queue"])
async def test_resumes_undos_and_clean_up_pass_a_backlog(site: Site, limit: str) -> None:
    ran = list[str]()

    async def note(what: str) -> None:
        ran.append(what)

    async def undo(result: None) -> None:
        ran.append("undo")
        assert ran.count("undo") > 1, "the first try fails"

    async def child() -> None:
        await asyncio.sleep(10)

    async def send(ctx: Context) -> None:
        if "book" in ran and ctx.attempt == 1:
            return
        await ctx.with_options(undo=undo).run("book", note, "book")
        await ctx.call("child", child_task)
        await ctx.run("returned", note, "returned")
        try:
            await ctx.sleep("long", "1d")
        finally:
            await ctx.run("clean up", note, "clean up")

    other = site.app("other")
    child_task = other.task(queue="other")(child)
    await site.start(other, queues=["other"])
    if limit == "aging queue":
        await site.client.queues.change("default", aging_seconds=1)
    await deploy(site, send, limit.removeprefix("aging "), "1/h")
    job, *_ = await submit(site, 4)
    await asyncio.sleep(20)
    assert ran == ["book", "returned"]
    await site.client.jobs.cancel(job.id)
    await asyncio.sleep(10)
    assert ran == ["book", "returned", "clean up", "undo", "undo"]


async def test_resuming_functions_keep_the_concurrency_of_a_key_with_a_rate(site: Site) -> None:
    provider = Provider()

    async def call() -> None:
        provider.note()
        await asyncio.sleep(5)

    async def send(ctx: Context) -> None:
        await ctx.event("approval", "approved", timeout="1d")
        await ctx.run("send", call)

    await deploy(site, send, "key", "100/20s", costs={"api": 100})
    await site.client.limits.set("api", concurrency=1)
    jobs = await submit(site, 6)
    await asyncio.sleep(42)
    await site.client.events.send("approved")
    await finish(jobs[:3])
    assert provider.peak(5) == 1
    assert provider.span < 11


@pytest.mark.parametrize("limit", ["declared task", "key"])
async def test_steps_and_a_backlog_share_the_rate(site: Site, limit: str) -> None:
    starts, steps, provider = Provider(), Provider(), Provider()

    async def call() -> None:
        steps.note()
        provider.note()

    async def send(is_looping: bool, ctx: Context) -> None:
        starts.note()
        provider.note()
        for turn in range(1000 if is_looping else 0):
            await ctx.sleep(("pause", turn), 0.1)
            await ctx.run(("send", turn), call)

    await deploy(site, send, limit, "2/s")
    jobs = [await site.client.submit("send", {"is_looping": n < 4}) for n in range(60)]
    await asyncio.sleep(30)
    assert provider.peak() == 2
    assert len(provider.times) >= 56
    assert min(len(starts.times), len(steps.times)) >= len(provider.times) / 4
    for job in jobs[:4]:
        await site.client.jobs.cancel(job.id)


@pytest.mark.usefixtures("six_second_stay")
async def test_a_waiting_step_frees_its_slot_says_why_and_follows_a_raised_rate(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(token_waits, "RECHECK_MIN_NS", token_waits.RECHECK_MIN_NS // 10)
    app, provider = site.app(), Provider()
    site.task(app, "other", "other")

    @app.task(rate="1/h")
    async def send(ctx: Context) -> None:
        await ctx.sleep("pause", 1)
        await ctx.run("send", provider.call)

    await site.start(app, slots=1)
    (job,) = await submit(site, 1)
    await asyncio.sleep(2)
    await (await site.client.submit("other")).result(timeout=1)
    for _ in range(4):
        why = await site.client.jobs.why(job.id)
        assert "a step waits for a token, because task send" in str(why)
        assert "has a rate limit of 1/h" in str(why)
        await asyncio.sleep(4.5)
    assert (await site.client.jobs.get(job.id)).attempt > 1, "it was never suspended"
    await site.client.task_names.change("send", rate="unlimited")
    await job.result(timeout=13)


@pytest.mark.parametrize("cause", ["sleep", "retry"])
@pytest.mark.parametrize("guard", ["lock", "task", "key"])
async def test_a_wait_for_a_token_keeps_locks_and_concurrency_limits(
    site: Site, guard: str, cause: str
) -> None:
    balances, tried = [0], set[int]()

    async def read() -> int:
        return balances[-1]

    async def write(balance: int) -> None:
        if cause == "retry" and balance not in tried:
            tried.add(balance)
            raise RetryLater(0.2)
        balances.append(balance)

    async def send(ctx: Context) -> None:
        balance = await ctx.run("read", read)
        if cause == "sleep":
            await ctx.sleep("settle", 0.2)
        await ctx.run("write", write, balance + 1)

    guards: dict[str, Any] = {"lock": {"locks": ["account"]}, "task": {"concurrency": 1}, "key": {}}
    await deploy(site, send, "key", "15/m", **guards[guard])
    if guard == "key":
        await site.client.limits.set("api", concurrency=1, rate="15/m")
    await finish(await submit(site, 6))
    assert balances == [*range(7)]


@pytest.mark.usefixtures("six_second_stay")
@pytest.mark.parametrize(
    ("concurrency", "has_step"), [(4, False), (4, True), (1, False)], ids=["4", "4, step", "1"]
)
async def test_a_wait_for_a_token_leaves_its_place_to_other_customers(
    site: Site, concurrency: int, has_step: bool
) -> None:
    app = site.app()
    app.limit("customer", rate="1/6s")

    @app.task(keys={"customer": Argument("customer")}, concurrency=concurrency)
    async def send(customer: str, ctx: Context) -> None:
        if customer == "big":
            await ctx.event("approval", "approved", timeout="1d")
            if has_step:
                await ctx.call("look up", look_up)
                await ctx.sleep("settle", 0.2)
        await ctx.run("send", int)

    @app.task()
    async def look_up() -> None:
        pass

    await site.start(app)
    for _ in range(6):
        await send.submit("big")
    await asyncio.sleep(33)
    await site.client.events.send("approved")
    await asyncio.sleep(1)
    await (await send.submit("small")).result(timeout=1)


@pytest.mark.in_ci
@pytest.mark.parametrize(
    "form", ["timeout", "timeout of a task", "wait_for", "wait_for of a task", "late wait_for"]
)
async def test_a_wait_for_a_token_does_not_count_against_the_functions_timeout(
    site: Site, form: str
) -> None:
    provider, morning = Provider(), datetime.now(UTC) + timedelta(seconds=20)

    async def send(ctx: Context) -> None:
        await ctx.sleep("night", until=morning)
        if form == "timeout":
            async with asyncio.timeout(4):
                await ctx.run("send", provider.call)
        elif form == "timeout of a task":
            async with asyncio.timeout(4):
                await asyncio.ensure_future(ctx.run("send", provider.call))
        elif form == "wait_for":
            await asyncio.wait_for(ctx.run("send", provider.call), 4)
        else:
            step = asyncio.ensure_future(ctx.run("send", provider.call))
            await asyncio.sleep(1 if form == "late wait_for" else 0)
            await asyncio.wait_for(step, 4)

    await deploy(site, send, "declared task", "1/s", max_retries=0)
    await finish(await submit(site, 12))
    assert (len(provider.times), provider.peak(0.9)) == (12, 1)


@pytest.mark.parametrize(
    ("attempt_timeout", "seconds_left"), [(3600, 8), (15, 10)], ids=["resumed", "replayed"]
)
async def test_a_timeout_runs_on_when_the_token_has_come(
    site: Site, attempt_timeout: int, seconds_left: int
) -> None:
    provider = Provider()

    async def hang() -> None:
        provider.note()
        await asyncio.sleep(1000)

    async def send(ctx: Context) -> None:
        await ctx.sleep("pause", 1)
        with suppress(TimeoutError):
            async with asyncio.timeout(10):
                await asyncio.sleep(2)
                await ctx.run("send", hang)
        provider.note()

    await deploy(site, send, "declared task", "1/m", timeout=attempt_timeout)
    await finish(await submit(site, 1))
    assert (len(provider.times), round(provider.span)) == (2, seconds_left)


@pytest.mark.in_ci
@pytest.mark.parametrize("work", ["step", "event", "gather", "wait", "group", "loop", "task"])
async def test_a_timeout_that_guards_other_work_runs_during_a_wait_for_a_token(
    site: Site, work: str
) -> None:
    clock = Provider()

    async def send(ctx: Context) -> None:
        async def limited() -> None:
            await ctx.run("limited", int)

        async def hang() -> None:
            await ctx.with_options(max_retries=0).run("hang", asyncio.sleep, 100)

        async def poll() -> None:
            for turn in itertools.count():
                await ctx.sleep(("pause", turn), 1)
                await ctx.run(("poll", turn), int)

        async def guarded() -> None:
            if work == "step":
                await hang()
            elif work == "event":
                await ctx.event("approval", "approved", timeout="1d")
            elif work == "gather":
                await asyncio.gather(hang(), poll())
            elif work == "wait":
                await asyncio.wait([asyncio.create_task(hang()), background])
            elif work == "group":
                async with asyncio.TaskGroup() as group:
                    group.create_task(ctx.event("approval", "approved", timeout="1d"))
                    await limited()
            elif work == "loop":
                await poll()
            else:
                await asyncio.wait_for(poll(), 100)

        has_background = work in ("step", "event", "wait")
        background = asyncio.create_task(poll() if has_background else asyncio.sleep(0))
        if work == "group":
            await ctx.sleep("pause", 1)
        clock.note()
        with suppress(TimeoutError):
            async with asyncio.timeout(5):
                await guarded()
        clock.note()
        background.cancel()

    await deploy(site, send, "declared task", "1/m")
    await finish(await submit(site, 1))
    assert (len(clock.times), round(clock.span)) == (2, 5)


async def test_cancelled_functions_give_their_turns_back(site: Site) -> None:
    provider = Provider()

    async def send(event: str, ctx: Context) -> None:
        await ctx.event("approval", event, timeout="1d")
        await ctx.run("send", provider.call)

    await deploy(site, send, "", "")
    early = [await site.client.submit("send", {"event": "early"}) for _ in range(30)]
    late = [await site.client.submit("send", {"event": "late"}) for _ in range(4)]
    await asyncio.sleep(5)
    await site.client.task_names.change("send", rate="1/3s")
    await site.client.events.send("early")
    await asyncio.sleep(2)
    for job in early:
        if (await site.client.jobs.get(job.id)).status != "completed":
            await site.client.jobs.cancel(job.id)
    await site.client.events.send("late")
    await finish(late)
    assert (len(provider.times), provider.peak(2.9)) == (5, 1)
    assert provider.span < 16


@pytest.mark.parametrize("between", ["value", "semaphore", "race"])
async def test_each_branch_takes_the_token_of_its_own_wait(site: Site, between: str) -> None:
    provider = Provider()

    async def send(ctx: Context) -> None:
        semaphore = asyncio.Semaphore(3 if between == "semaphore" else 12)

        async def branch(number: int) -> None:
            if between == "race":
                await asyncio.gather(ctx.sleep(("pause", number), 5))
            else:
                await ctx.sleep(("pause", number), 5)
            if between != "semaphore":
                await ctx.now(("now", number))
            async with semaphore:
                await ctx.run(("send", number), provider.call)

        await asyncio.gather(*map(branch, range(12)))

    await deploy(site, send, "declared task", "1/s")
    await finish(await submit(site, 1))
    assert (len(provider.times), provider.peak(0.9)) == (12, 1)


@pytest.mark.parametrize("form", ["async", "parallel", "blocking"])
async def test_clean_up_after_a_failure_takes_no_token(
    site: Site, asked: list[bytes], form: str
) -> None:
    released = Provider()

    async def send(ctx: Context) -> None:
        try:
            try:
                await ctx.sleep("first", 1)
                raise LookupError("no stock")
            except LookupError:
                await ctx.run("fallback", int)
            await ctx.sleep("second", 1)
            raise NonRetryable("not paid")
        finally:
            step = ctx.run("release", released.call)
            await (asyncio.gather(step) if form == "parallel" else step)

    def send_blocking(ctx: SyncContext) -> None:
        try:
            ctx.sleep("first", 1)
            ctx.run("fallback", int)
            ctx.sleep("second", 1)
            raise NonRetryable("not paid")
        finally:
            ctx.run("release", released.note)

    await deploy(site, send_blocking if form == "blocking" else send, "declared task", "100/s")
    (job,) = await submit(site, 1)
    with pytest.raises(JobFailed, match="not paid"):
        await job.result(timeout=60)
    assert (len(released.times), asked) == (1, [b'"fallback"'])


async def test_a_timeout_around_a_loop_outlasts_suspensions(site: Site) -> None:
    async def send(ctx: Context) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(5):
                for turn in itertools.count():
                    await ctx.sleep(("pause", turn), 0.1)
                    await ctx.run(("poll", turn), int)

    await deploy(site, send, "declared task", "1/m", timeout=15)
    await finish(await submit(site, 1))


def test_each_thread_owes_the_token_of_its_own_wait() -> None:
    first: Any = SimpleNamespace(branch=None, thread=SimpleNamespace(thread_id=1))
    second: Any = SimpleNamespace(branch=None, thread=SimpleNamespace(thread_id=2))
    tokens = OwedTokens()
    tokens.add(first, is_cut_off=False)
    assert tokens.of(second) is tokens.of(first)
    tokens.add(second, is_cut_off=False)
    assert tokens.of(second) is not tokens.of(first)
