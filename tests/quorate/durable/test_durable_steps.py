"""Tests that steps run once across attempts, and of their results, exceptions and names."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from attempts import Attempts
from pydantic import BaseModel, ValidationError

from quorate import BeginAgain, Context, NonRetryable, RetryLater, current
from quorate.testing.memory_step_store import MemoryStepStore
from quorate.wire.moves import TriedMove


@dataclass
class Point:
    x: int
    y: int = 0


class Order(BaseModel):
    id: int
    tags: set[str] = set()


class Declined(Exception):
    def __init__(self, card: str, *, code: int = 0) -> None:
        super().__init__(f"{card} was declined")
        self.card, self.code = card, code


async def test_results_have_their_declared_type_in_every_attempt() -> None:
    async def nothing() -> None:
        return None

    async def text() -> bytes:
        return b"\x00\xff"

    def numbers() -> set[int]:
        return {1, 2}

    async def point() -> Point:
        return Point(1)

    async def order() -> Order:
        return Order(id=7, tags={"a"})

    async def untold():  # type: ignore[no-untyped-def]
        return [1, 2]

    found: list[list[Any]] = []

    async def function(ctx: Context) -> None:
        steps: list[Any] = [nothing, text, numbers, point, order, untold]
        found.append([await ctx.run(step.__name__, step) for step in steps])
        if ctx.attempt == 1:
            raise ConnectionError

    job = Attempts(function)
    assert [(await job.attempt() or ("left",))[0] for _ in range(2)] == ["failed", "done"]
    assert found == [[None, b"\x00\xff", {1, 2}, Point(1), Order(id=7, tags={"a"}), [1, 2]]] * 2


async def test_a_result_that_cannot_be_saved_or_read_stops_the_job() -> None:
    async def strange() -> object:
        return asyncio.Lock()

    async def number() -> int:
        return 7

    async def function(ctx: Context) -> None:
        await ctx.run("strange", strange)

    said = await Attempts(function).attempt()
    assert said is not None and said[1].startswith("ReplayDiverged: The step 'strange' has run")

    async def changed(ctx: Context) -> None:
        await ctx.run("number", number)

    store = MemoryStepStore()
    store.put("number", "seven")
    said = await Attempts(changed, store).attempt()
    assert said is not None and said[1].startswith("ReplayDiverged: The saved result of 'number'")


async def test_errors_for_misused_calls_name_the_fix() -> None:
    async def one() -> int:
        return 1

    async def forgets(ctx: Context) -> None:
        for number in range(100):
            await ctx.run(number, one)
        ctx.sleep(("cooling", "off"), "14d")  # type: ignore[unused-coroutine]

    async def uses(ctx: Context) -> Any:
        return ctx.run("plan", one) + 1  # type: ignore[operator]

    async def calls(ctx: Context) -> Any:
        return await ctx.run("plan", one())  # type: ignore[call-overload]

    async def calls_no_task(ctx: Context) -> Any:
        return await ctx.call("plan", one)  # type: ignore[call-overload]

    async def asks(ctx: Context) -> Any:
        return await ctx.ask("Sure?", bool)  # type: ignore[call-overload]

    async def sleeps(ctx: Context) -> Any:
        await ctx.sleep("14d")  # type: ignore[call-arg]

    for function, cure in (
        (asks, "'timeout': say how long to wait, as in timeout=\"2d\""),
        (sleeps, "ctx.sleep() missing 1 required positional argument: 'duration'"),
        (forgets, "ctx.sleep(('cooling', 'off'), ...) did nothing, as it was never awaited"),
        (uses, "ctx.run('plan', ...) did nothing, as it was never awaited: write `await`"),
        (calls, 'write ctx.run("name", function, argument) instead of function(argument)'),
        (calls_no_task, "decorate it with @app.task,"),
    ):
        said = await Attempts(function).attempt()
        assert said is not None and said[0] == "dead" and cure in said[1]


async def test_cancelled_and_unstarted_calls_are_not_reported_as_never_awaited() -> None:
    async def one() -> int:
        return 1

    begun = []

    async def function(ctx: Context) -> str:
        asyncio.create_task(ctx.run("cancelled", one)).cancel()
        with pytest.raises(ZeroDivisionError):
            await asyncio.gather(ctx.run("a", one), asyncio.to_thread(lambda: 1 / 0))
        await asyncio.sleep(0)
        begun.append(asyncio.create_task(ctx.run("soon", one)))
        return "done"

    assert (await Attempts(function).attempt() or ("",))[0] == "done"


@pytest.mark.parametrize("name", ["", (), 1.5, None, ("a", b"")])
async def test_invalid_step_names_are_refused(name: Any) -> None:
    async def function(ctx: Context) -> None:
        await ctx.run(name, int)

    said = await Attempts(function).attempt()
    assert said is not None and said[0] == "dead" and "name" in said[1]


async def test_different_calls_share_no_name() -> None:
    async def function(ctx: Context) -> None:
        for number in range(2):
            await ctx.run("mail", int, number)

    said = await Attempts(function).attempt()
    assert said is not None and said[0] == "dead" and "two steps are named 'mail'" in said[1]


async def test_waits_in_steps_are_refused() -> None:
    async def step() -> None:
        await current().sleep("a", 1)

    async def function(ctx: Context) -> None:
        await ctx.run("step", step)

    said = await Attempts(function).attempt()
    assert said is not None and said[0] == "dead" and "wait between steps" in said[1]


async def test_a_failing_step_is_repeated_alone() -> None:
    tries: list[str] = []

    async def flaky() -> str:
        tries.append("flaky")
        if tries.count("flaky") < 3:
            raise ConnectionError("again")
        return "good"

    async def steady() -> str:
        tries.append("steady")
        return "fine"

    async def function(ctx: Context) -> list[str]:
        return await asyncio.gather(ctx.run("flaky", flaky), ctx.run("steady", steady))

    job = Attempts(function, max_retries=2)
    assert await job.attempt() == ("done", ["good", "fine"])
    assert tries.count("steady") == 1
    assert [said.failures for said in job.store.moves if isinstance(said, TriedMove)] == [1, 2]


async def test_tries_are_counted_over_attempts() -> None:
    tries: list[int] = []

    async def broken() -> None:
        tries.append(1)
        raise ConnectionError("no")

    async def function(ctx: Context) -> None:
        await ctx.run("broken", broken)

    job = Attempts(function, MemoryStepStore(idle="leave"), max_retries=2)
    assert [await job.attempt() for _ in range(3)] == [
        None, None, ("dead", "ConnectionError: no"),
    ]  # fmt: skip
    assert len(tries) == 3
    assert await job.attempt() == ("dead", "ConnectionError: no")
    assert len(tries) == 3


async def test_a_step_says_when_it_is_to_be_tried_again() -> None:
    tries: list[int] = []

    async def poll() -> str:
        tries.append(1)
        if len(tries) < 4:
            raise RetryLater("1h", "not yet")
        error = ConnectionError("busy")
        error.retry_after_seconds = 7  # type: ignore[attr-defined]
        if len(tries) == 4:
            raise error
        return "there"

    async def function(ctx: Context) -> str:
        return await ctx.run("poll", poll)

    job = Attempts(function, max_retries=1)
    assert await job.attempt() == ("done", "there")
    pauses = [
        (said.failures, said.pause) for said in job.store.moves if isinstance(said, TriedMove)
    ]
    assert pauses == [(0, 3600), (0, 3600), (0, 3600), (1, 7)]


async def test_later_attempts_raise_what_a_step_has_raised() -> None:
    caught: list[Any] = []

    async def charge() -> None:
        error = Declined("visa", code=3)
        error.add_note("by the bank")
        raise ExceptionGroup("cards", [error, ValueError("empty")])

    async def function(ctx: Context) -> None:
        try:
            await ctx.with_options(max_retries=0).run("charge", charge)
        except* Declined as group:
            (error,) = group.exceptions
            caught.append((type(error), str(error), error.code, error.__notes__))  # type: ignore
        except* ValueError as others:
            caught.append(str(others.exceptions[0]))
        if ctx.attempt == 1:
            raise ConnectionError

    job = Attempts(function)
    for _ in range(2):
        await job.attempt()
    assert caught == [(Declined, "visa was declined", 3, ["by the bank"]), "empty"] * 2


def _raised_by(function: Callable[[], object]) -> Exception:
    with pytest.raises(Exception) as caught:
        function()
    return caught.value


async def test_the_first_attempt_raises_what_later_ones_do() -> None:
    """Otherwise `except` would take one branch before a crash, and another after it."""

    class Unreachable(Exception):
        """A local class, which no other process can import."""

    errors = [
        _raised_by(lambda: Order.model_validate_json('{"id": "many"}')),
        _raised_by(b"\xff".decode),
        _raised_by(lambda: Path("/none").read_text()),
        Unreachable("here"),
        Declined("visa", code={1, 2}),  # type: ignore[arg-type]
    ]
    caught: list[Any] = []

    async def fail(error: Exception) -> None:
        raise error

    async def function(ctx: Context) -> None:
        for number, error in enumerate(errors):
            try:
                await ctx.with_options(max_retries=0).run(number, fail, error)
            except Exception as found:
                told = [found.errno, found.filename] if isinstance(found, OSError) else []
                if isinstance(found, ValidationError):
                    told = [(each["loc"], each["msg"], each["type"]) for each in found.errors()]
                caught.append((type(found).__name__, str(found), vars(found).keys(), told))
        if ctx.attempt == 1:
            raise ConnectionError

    job = Attempts(function)
    for _ in range(2):
        await job.attempt()
    assert caught[: len(errors)] == caught[len(errors) :]
    kinds = ["ValidationError", "UnicodeDecodeError", "FileNotFoundError", "StepFailed", "Declined"]
    assert [name for name, *_ in caught[: len(errors)]] == kinds
    assert caught[0][3][0][0] == ("id",)
    assert caught[2][3] == [2, "/none"]


async def test_what_a_task_does_not_retry_is_not_retried_as_a_step() -> None:
    tries: list[int] = []

    async def charge(error: Exception) -> None:
        tries.append(1)
        raise error

    async def function(ctx: Context) -> None:
        for number, error in enumerate((Declined("visa"), NonRetryable("no"))):
            with suppress(Declined, NonRetryable):
                await ctx.run(("charge", number), charge, error)

    assert await Attempts(function, non_retryable=(Declined,)).attempt() == ("done", None)
    assert len(tries) == 2


async def test_a_step_key_is_unique_and_stable_until_a_manual_rerun() -> None:
    keys: list[str] = []

    async def charge() -> None:
        keys.append(current().step_key)
        raise ConnectionError

    def plain() -> None:
        keys.append(current().step_key)

    async def function(ctx: Context) -> None:
        with pytest.raises(LookupError):
            _ = ctx.step_key
        await ctx.run("plain", plain)
        await ctx.run("charge", charge)

    store = MemoryStepStore()
    await Attempts(function, store, max_retries=1).attempt()
    assert len(keys) == 3 and len(set(keys)) == 2
    store.ended.clear()
    store.restarts += 1
    await Attempts(function, store, max_retries=1).attempt()
    assert len(set(keys)) == 4


async def test_renamed_steps_are_found() -> None:
    keys: set[str] = set()

    async def mail() -> str:
        keys.add(current().step_key)
        raise ConnectionError

    async def before(ctx: Context) -> None:
        await ctx.run("plan", int)
        with ctx.part("a"):
            await ctx.run("mail", mail)

    async def after(ctx: Context) -> Any:
        ctx.renamed("plan", "planning")
        plan = await ctx.run("planning", int)
        with ctx.part("a"):
            ctx.renamed("mail", "letter")
            with suppress(ConnectionError):
                await ctx.with_options(max_retries=5).run("letter", mail)
        return plan

    store = MemoryStepStore(idle="leave")
    store.put("plan", 7)
    await Attempts(before, store).attempt()
    store.idle = "jump"
    assert await Attempts(after, store).attempt() == ("done", 7)
    assert len(keys) == 1


async def test_a_function_without_an_end_begins_again() -> None:
    async def function(ctx: Context) -> None:
        await ctx.run("a", int)
        raise BeginAgain({"page": 2})

    job = Attempts(function)
    assert await job.attempt() is None
    assert bytes(job.store.renewed_with) == b'{"page":2}'  # type: ignore[arg-type]
    assert not job.store.ended and not job.outbox.held


async def test_a_replay_of_a_thousand_steps_does_not_repeat_their_log_lines() -> None:
    async def function(ctx: Context) -> int:
        total = 0
        ctx.log("begins")
        for number in range(1_000):
            ctx.log(f"item {number}")
            total += await ctx.run(("item", number), abs_, number)
            if ctx.attempt == 1 and number == 997:
                ctx.log("before the end")
                raise ConnectionError
        ctx.log("the end")
        return total

    async def abs_(number: int) -> int:
        return abs(number)

    job = Attempts(function)
    await job.attempt()
    assert await job.attempt() == ("done", sum(range(1_000)))
    assert (job.logs[1] or "").splitlines() == ["item 999", "the end"]


async def test_a_wait_needs_a_finite_timeout() -> None:
    async def event(ctx: Context) -> None:
        await ctx.event("paid", timeout=None)  # type: ignore[arg-type]

    async def question(ctx: Context) -> None:
        await ctx.ask("Sure?", bool, timeout=float("inf"))

    for function in (event, question):
        said = await Attempts(function).attempt()
        assert said is not None and said[0] == "dead" and 'such as "30d"' in said[1]
