"""Tests that the test kit can stub steps, skip waits and interrupt durable functions."""

import asyncio
import random
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from typing import Any

import msgspec
import pytest
from functions_of_users import MAY_REPEAT, RETURNS, Function, Steps, waits_for_answers

from quorate import (
    BeginAgain,
    Context,
    QuorateError,
    Scheduler,
    SyncContext,
    ValidationError,
)
from quorate.testing import (
    ContextStub,
    NotDurable,
    eager,
    run_task,
    submitted,
    survives_interruptions,
)
from quorate.testing.eager_cluster import SubmittedJob
from quorate.testing.memory_step_store import MemoryStepStore

pytest_plugins = ["quorate.pytest_plugin"]

app = Scheduler("http://127.0.0.1:1", name="shop", retry_seconds=0)
paid: list[Any] = []  # the side effects of the steps that really ran


class Plan(msgspec.Struct):
    sum: int
    receivers: list[str] = []


class Declined(Exception):
    pass


@pytest.fixture(autouse=True)
def _nothing_is_paid() -> Iterator[None]:
    paid.clear()
    yield
    app.tasks.clear()
    app.tasks.update(TASKS)


async def ask_model(order: int) -> Plan:
    paid.append(order)
    return Plan(order * 100, ["ann", "ben"])


async def send(to: str) -> str:
    paid.append(to)
    if paid.count(to) == 1 and to == "ben":
        raise ConnectionError("busy")
    return f"sent to {to}"


async def charge(token: object = None) -> str:
    paid.append(token)
    return "charged"


@app.task(max_retries=5)
async def refund(order: int, ctx: Context) -> str:
    plan = await ctx.run("plan", ask_model, order)
    if plan.sum > 200:
        answer = await ctx.event("approval", f"ok:{order}", timeout="2d")
        if answer is None or not answer.payload:
            return "refused"
    await ctx.sleep("cooling off", "14d")
    mails = (ctx.run(("mail", to), send, to) for to in plan.receivers)
    return ", ".join(await asyncio.gather(*mails))


SENT = "sent to ann, sent to ben"


async def test_steps_can_be_stubbed_and_waits_take_no_time() -> None:
    began = time.monotonic()
    stub = ContextStub()
    given = {"plan": Plan(300, ["ann"]), ("mail", "ann"): "by hand"}
    assert await run_task(refund, 3, stub, steps=given, events=[("ok:3", True)]) == "by hand"
    assert time.monotonic() - began < 60
    assert stub.store.names == ["plan", "approval", "cooling off", ["mail", "ann"]]
    assert await run_task(refund, 3, steps={"plan": Plan(300)}) == "refused"  # nobody answers
    assert not paid
    assert await run_task(refund, 2) == SENT
    assert paid == [2, "ann", "ben", "ben"]  # a step that fails is tried again, without a pause


async def test_stubbed_steps_and_events_must_be_used_and_match_their_types() -> None:
    with pytest.raises(AssertionError, match="has 'plna', but the function only reached 'plan'"):
        await run_task(refund, 2, steps={"plna": Plan(1)})
    with pytest.raises(AssertionError, match="has not waited for the events 'ok:4'"):
        await run_task(refund, 3, events=["ok:4"])
    with pytest.raises(TypeError, match="'plan' does not match that step's return type"):
        await run_task(refund, 2, steps={"plan": "all of it"})
    with pytest.raises(Declined):
        await run_task(refund, 2, steps={"plan": Declined("no card")})
    with pytest.raises(AssertionError, match="give answers to questions in `answers`"):
        await run_task(approve, 7, steps={"Pay 7?": Approval(True)})


async def test_what_a_worker_would_refuse_is_refused_in_a_test() -> None:
    returned: Any = object()

    @app.task()
    async def keep(ctx: Context) -> None:
        await ctx.run("file", lambda: returned)

    @app.task()
    async def forget(ctx: Context) -> None:
        ctx.sleep("cooling off", "14d")  # type: ignore[unused-coroutine]

    for run in (run_task, survives_interruptions):
        returned = object()
        with pytest.raises(QuorateError, match="'file' returned object, which cannot be saved"):
            await run(keep)
        returned = "x" * (4 << 20)
        with pytest.raises(QuorateError, match="'file': the step's result has 4194306 bytes"):
            await run(keep)
        with pytest.raises(QuorateError, match="did nothing, as it was never awaited"):
            await run(forget)


class Approval(msgspec.Struct):
    ok: bool


@app.task()
async def approve(order: int, ctx: Context) -> str:
    answer = await ctx.ask(f"Pay {order}?", Approval, timeout="2d")
    if answer is None:
        return "nobody"
    return await ctx.call("book", book, f"{answer.value.ok} by {answer.by}")


@app.task()
def book(text: str) -> str:
    paid.append(text)
    return f"booked {text}"


async def test_questions_are_answered_and_other_tasks_called() -> None:
    said = {"Pay 7?": Approval(True)}
    assert await run_task(approve, 7, answers=said) == "booked True by test"
    assert await run_task(approve, 7, answers=said, steps={"book": "no book"}) == "no book"
    assert await run_task(approve, 7) == "nobody"
    assert await survives_interruptions(approve, 7, answers=said) == "booked True by test"
    assert len(paid) == 2
    with pytest.raises(QuorateError, match="can never end, because the task was called directly"):
        await approve(7)
    with pytest.raises(TypeError, match=r"for 'Pay 7\?' does not match .* true or false"):
        await run_task(approve, 7, answers={"Pay 7?": {"ok": "yes"}})
    with pytest.raises(AssertionError, match="`answers` has 'Pay 8'"):
        await run_task(approve, 7, answers={"Pay 8": Approval(True)})
    with eager(app):
        handle = await approve.submit(7)
        with pytest.raises(QuorateError, match=r"waits for 'Pay 7\?'"):
            await handle.result()
        (question,) = await app.client.questions.list()
        with pytest.raises(ValidationError, match="true or false"):
            await app.client.questions.answer(question.id, {"ok": 1})
        await app.client.questions.answer(question.id, {"ok": True})
        assert await handle.result() == "booked True by test"


@app.task()
def plain(order: int, ctx: SyncContext) -> str:
    charged = ctx.run("charge", pay, order)
    ctx.sleep("cooling off", "14d")
    event = ctx.event("approval", f"ok:{order}", timeout="2d")
    return f"{charged} {event and event.payload}"


def pay(order: int) -> str:
    paid.append(threading.current_thread().name)
    if len(paid) == 1:
        raise ConnectionError("busy")
    return "charged"


async def test_plain_functions_are_tested_alike() -> None:
    assert await run_task(plain, 3, steps={"charge": "given"}) == "given None"
    events = [("ok:3", 1)]
    assert await survives_interruptions(plain, 3, events=events) == "charged 1"
    assert len(paid) == 2

    @app.task()
    def by_chance(ctx: SyncContext) -> str:
        return ctx.run("charge", pay, random.randrange(10**9))

    with pytest.raises(NotDurable, match=r"\(test_testing.py:\d+ in by_chance\) .*calls randrange"):
        await survives_interruptions(by_chance)


def test_plain_functions_are_eager_in_the_thread_of_their_test(
    quorate_eager: list[SubmittedJob],
) -> None:
    handle = plain.submit_sync(3)
    assert quorate_eager[0].status == "pending"
    asyncio.run(app.client.events.send("ok:3", 2))
    assert handle.result() == "charged 2"
    assert {*paid} == {threading.current_thread().name}


async def test_a_function_that_begins_again_keeps_what_it_has_not_read() -> None:
    @app.task()
    async def count(sum: int, ctx: Context) -> int:
        event = await ctx.event("more", timeout="1d")
        if event is None or event.payload == 0:
            return sum
        raise BeginAgain(sum + event.payload)

    with eager(app):
        handle = await count.submit(0)
        for more in (3, 4, 0):
            await app.client.events.send("more", more)
        assert await handle.result() == 7


async def test_a_function_survives_interruptions_and_pays_once() -> None:
    assert await survives_interruptions(refund, 3, events=[("ok:3", True)]) == SENT
    assert paid == [3, "ann", "ben", "ben"]
    with pytest.raises(Declined):
        await survives_interruptions(refund, 3, steps={"plan": Declined("no card")})


async def test_errors_and_races_come_out_the_same() -> None:
    async def decline() -> None:
        raise Declined("no card")

    async def after(seconds: float) -> float:
        await asyncio.sleep(seconds)
        return seconds

    @app.task(max_retries=0)
    async def race(ctx: Context) -> float:
        try:
            await ctx.run("card", decline)
        except Declined:
            await ctx.run("invoice", charge)
        runs = [asyncio.ensure_future(ctx.run(("try", n), after, n / 50)) for n in (3, 1, 2)]
        done, others = await asyncio.wait(runs, return_when=asyncio.FIRST_COMPLETED)
        for other in others:
            other.cancel()
        return done.pop().result()

    assert await survives_interruptions(race) == 1 / 50


TASKS = dict(app.tasks)


async def test_time_does_not_jump_while_other_work_is_running() -> None:
    ended: list[str] = []

    async def work() -> None:
        await asyncio.sleep(0.05)
        ended.append("work")

    @app.task()
    async def both(ctx: Context) -> None:
        working = asyncio.ensure_future(asyncio.get_running_loop().run_in_executor(None, int))
        await asyncio.gather(asyncio.shield(working), asyncio.shield(work()), _nap(ctx, ended))

    await run_task(both)
    assert ended == ["work", "nap"]


async def _nap(ctx: Context, ended: list[str]) -> None:
    await ctx.sleep("nap", "14d")
    ended.append("nap")


async def test_what_functions_send_and_submit() -> None:
    @app.task()
    async def talk(ctx: Context) -> str:
        await ctx.send("a piece")
        return await ctx.run("book", _submit_book)

    @app.task()
    async def careless(ctx: Context) -> None:
        await ctx.run("charge", charge)
        await book.submit("twice")

    with eager(app) as jobs:
        stub = ContextStub()
        assert await survives_interruptions(talk, context=stub) == "booked once"
        assert stub.pieces == ["a piece"]
        assert len(jobs) == 1
        with pytest.raises(
            NotDurable, match=r"test_testing.py:\d+ in careless submits 'book' outside"
        ):
            await survives_interruptions(careless)


async def _submit_book() -> str:
    return await (await book.submit("once")).result()


async def test_the_durability_check_allows_for_the_records_of_resumed_sleeps(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A function that resumes just before its sleep ends saves that end as another record."""
    jump = MemoryStepStore.jump

    def enter_early(store: MemoryStepStore) -> None:
        due_at, store.away_until = store.away_until or 0.0, None
        jump(store, due_at - store.time() - 1e-4)

    monkeypatch.setattr(MemoryStepStore, "enter", enter_early)

    @app.task()
    async def naps(ctx: Context) -> None:
        for number in range(3):
            await ctx.sleep(("nap", number), "1d")
            await ctx.run(number, int)

    await survives_interruptions(naps)


@pytest.mark.parametrize(("function", "returned"), RETURNS)
async def test_common_asyncio_patterns_pass_the_durability_check(
    function: Function, returned: Any
) -> None:
    step = Steps()

    @app.task()
    async def task(ctx: Context) -> Any:
        return await function(ctx, step)

    sent = [("b", 1), ("a", 2), ("a", 3)] if function is waits_for_answers else []
    found = await survives_interruptions(task, events=sent)
    assert found == msgspec.to_builtins(returned)
    assert function in MAY_REPEAT or {*step.done.values()} <= {1}


async def by_chance(ctx: Context) -> str:
    token = uuid.uuid4().hex
    return await ctx.run("charge", charge, token)


async def named_by_chance(ctx: Context) -> str:
    return await ctx.run(("charge", uuid.uuid4().hex), charge)


async def tells_the_time(ctx: Context) -> float:
    await ctx.run("charge", charge)
    return time.time()


async def counts_aside(ctx: Context) -> int:
    found = []

    async def look() -> None:
        found.append(1)

    await ctx.run("look", look)
    return len(found)


async def waits_under_a_timer(ctx: Context) -> None:
    async with asyncio.timeout(86_400):
        await ctx.event("answer", timeout="2h")


@pytest.mark.counts_work
@pytest.mark.real
@pytest.mark.parametrize(
    ("function", "told"),
    [
        (by_chance, r"'charge' \(test_testing.py:\d+ in by_chance\) gets .* calls uuid4"),
        (named_by_chance, r"reaches 'charge / .*' \(test_testing.py:\d+ in named.* calls uuid4"),
        (
            tells_the_time,
            r"test_testing.py:\d+ in tells_the_time calls time: move that into a step",
        ),
        (counts_aside, r"replay returns 0, but the first run returns 1.* side effects of steps"),
        (waits_under_a_timer, r"test_testing.py:\d+ in waits_under.* asyncio.timeout"),
    ],
)
async def test_code_that_is_not_durable_is_reported_with_its_line(
    function: Callable[..., Any], told: str
) -> None:
    with pytest.raises(NotDurable, match=told):
        await survives_interruptions(app.task()(function))
    assert len(paid) <= 1


async def test_eager_functions_wait_for_events_of_their_test() -> None:
    with eager(app) as jobs:
        handle = await refund.submit(3)
        booked = await book.submit("it", depends_on=[handle.id])
        with pytest.raises(QuorateError, match="waits for 'ok:3': provide it"):
            await handle.result()
        assert (await app.client.events.send("ok:3", True)).delivered == 1
        assert await handle.result() == SENT
        assert await booked.result() == "booked it"
    assert [job.attempt for job in jobs] == [2, 1]
    assert paid == [3, "ann", "ben", "ben", "it"]


@pytest.mark.real
def test_eager_functions_run_where_no_loop_does() -> None:
    with eager(app):
        assert refund.submit_sync(2).result() == SENT
    with submitted(app, {"refund": "kept"}):
        assert refund.submit_sync(2).result() == "kept"


async def test_an_eager_workflow_continues_when_its_function_ends() -> None:
    flow = app.workflow("paying")

    @flow.task()
    async def approve(order: int, ctx: Context) -> int:
        answer = await ctx.event("approval", f"ok:{order}", timeout="2d")
        return order if answer else 0

    @flow.task(after=approve)
    async def pay(order: int) -> str:
        return f"paid {order}"

    with eager(app):
        run = await flow.submit(7)
        await app.client.events.send("ok:7")
        assert await run.result() == "paid 7"
