"""A name may repeat where the order cannot matter, and no mistake in a name runs an undo."""

import asyncio
import gc
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import Enum, IntEnum
from functools import partial
from typing import Any
from uuid import UUID

import pytest
from first_drafts import FORMS, PLACES, outcome, running

from quorate import Context, NonRetryable, Scheduler, SyncContext, current
from quorate.application.durable.step_names import StepNameError
from quorate.testing import run_task, survives_interruptions
from tests.quorate.durable.shop_releases import open_shop


def task_of(function: Any) -> Any:
    return Scheduler(name="shop").task(name="order")(function)


async def ended(place: str, function: Any, **options: Any) -> Any:
    async with running(place, lambda app: app.task(name="order", **options)(function)) as app:
        return await outcome(app, await app.submit("order"))


@PLACES
@FORMS
async def test_a_polling_loop_runs(place: str, form: str) -> None:
    answers = ["pending", "pending", "pending", "paid"]

    def poll() -> str:
        return answers.pop(0)

    async def order(ctx: Context) -> list[str]:
        seen = []
        while (status := await ctx.run("status", poll)) == "pending":
            seen.append(status)
            await ctx.sleep("wait", 5)  # The function is suspended, and replayed.
        return [*seen, status]

    def plain(ctx: SyncContext) -> list[str]:
        seen = []
        while (status := ctx.run("status", poll)) == "pending":
            seen.append(status)
            ctx.sleep("wait", 5)
        return [*seen, status]

    assert await ended(place, plain if form == "plain" else order) == [*["pending"] * 3, "paid"]


@PLACES
async def test_every_kind_of_call_repeats(place: str) -> None:
    def declare(app: Scheduler) -> None:
        @app.task()
        async def child() -> int:
            return current().job_number

        @app.task(name="order")
        async def order(ctx: Context) -> list[Any]:
            found: list[Any] = []
            for _ in range(2):
                message = await ctx.receive("next", int, timeout="1d")
                event = await ctx.event("tick", timeout="1d")
                assert message is not None and event is not None
                found += [message.payload, event.payload]
            ids = [(await ctx.uuid("id"), await ctx.call("child", child)) for _ in range(2)]
            return [*found, len({*sum(ids, ())})]

    async with running(place, declare) as app:
        job = await app.submit("order")
        for number in (1, 2):
            await job.send("no number")
            await job.send(number)
            await asyncio.sleep(3)
            await app.client.events.send("tick", -number)
        assert await outcome(app, job) == [1, -1, 2, -2, 4]


@PLACES
async def test_a_question_is_asked_until_the_answer_is_yes(place: str) -> None:
    async def order(ctx: Context) -> int:
        count = 1
        while not await ctx.confirm("Ready?", timeout="1d"):
            count += 1
        return count

    async with running(place, lambda app: app.task(name="order")(order)) as app:
        job = await app.submit("order")
        for answer in (False, False, True):
            await asyncio.sleep(3)
            (question,) = await app.client.questions.list()
            await app.client.questions.answer(question.id, answer)
        assert await outcome(app, job) == 3


@dataclass
class Request:
    item: Any = None

    def send(self) -> int:
        return 1


class Mailer:
    def __init__(self) -> None:
        self.item: Any = None
        self.sent = 0

    def send(self) -> int:
        self.sent += 1
        return self.sent


def use(*values: Any, **named: Any) -> int:
    return 1


@pytest.mark.parametrize(
    "difference",
    [
        "argument",
        "keyword",
        "type",
        "cell",
        "default",
        "partial",
        "dict",
        "dataclass",
        "attribute",
        "self",
        "undo",
        "function",
        "duration",
        "topic",
        "question",
        "event",
        "long",
    ],
)
@pytest.mark.parametrize("has_step_between", [False, True])
async def test_different_calls_are_refused(difference: str, has_step_between: bool) -> None:
    async def order(ctx: Context) -> None:  # noqa: PLR0912
        fields: dict[str, Any] = {"filter": {}}
        request, mailer, mailers = Request(), Mailer(), [Mailer(), Mailer()]
        for item in (0, 1):
            fields["filter"]["item"] = request.item = mailer.item = item
            if has_step_between:
                await ctx.run(("other", item), int)
            run = partial(ctx.run, "step")
            match difference:
                case "argument":
                    await run(use, item - 2)  # Python's hashes of -2 and -1 are equal.
                case "keyword":
                    await run(use, item=item)
                case "type":
                    await run(use, [1, True][item])
                case "cell":
                    await run(lambda: use(item))  # noqa: B023
                case "default":
                    await run(lambda item=item: use(item))
                case "partial":
                    await run(partial(use, item))
                case "dict":
                    await run(use, fields)
                case "dataclass":
                    await run(request.send)
                case "attribute":
                    await run(mailer.send)
                case "self":
                    await run(mailers[item].send)
                case "undo":
                    await ctx.with_options(undo=partial(use, item)).run("step", use)
                case "function":
                    await run([lambda: use(1), lambda: use(2)][item])
                case "duration":
                    await asyncio.gather(ctx.sleep("step", 1), ctx.sleep("step", 2))
                case "topic":
                    await ctx.receive("step", timeout=1, topic="ab"[item])
                case "question":
                    await ctx.confirm("ab"[item], timeout=1, name="step")
                case "event":
                    await ctx.event("step", "ab"[item], timeout=1)
                case "long":
                    await run(use, "x" * 500 + str(item))

    with pytest.raises(Exception, match="two steps are named 'step', but their functions or arg"):
        await run_task(task_of(order))


async def test_equal_values_and_a_client_that_changes_by_itself_repeat() -> None:
    mailer = Mailer()

    async def order(ctx: Context) -> list[int]:
        await ctx.run("values", lambda: use(ctx.step_key))
        found = []
        for _ in range(3):
            await ctx.run("values", lambda: use(ctx.step_key))
            await ctx.run("fresh", use, {"a": [Decimal(1), {2}]}, Request(UUID(int=1)))
            found.append(await ctx.run("send", mailer.send))
            await ctx.run("again", mailer.send)
            asyncio.get_running_loop().call_later(1, setattr, mailer, "item", len(found))
            await ctx.sleep("pause", 2)
        return found

    assert await ended("node", order) == [1, 3, 5]


async def test_a_repeated_sleep_may_have_another_duration() -> None:
    async def order(ctx: Context) -> float:
        began = await ctx.now()
        for attempt in range(4):
            await ctx.sleep("backoff", 2 * 2**attempt)
        return round((await ctx.now() - began).total_seconds(), -1)

    assert await ended("node", order) == 30


async def test_an_argument_is_not_kept_alive() -> None:
    async def order(ctx: Context) -> bool:
        first = weakref.ref(mailer := Mailer())
        await ctx.run("first", use, mailer)
        del mailer
        for number in range(5):
            await ctx.run(number, use, [])
        gc.collect()
        return first() is None

    assert await ended("node", order)


async def test_arguments_that_cannot_be_compared_are_refused() -> None:
    async def order(ctx: Context) -> None:
        for _ in range(2):
            await ctx.run("step", use, bytearray(1))

    with pytest.raises(StepNameError, match="cannot be compared"):
        await run_task(task_of(order))


@PLACES
async def test_parallel_branches_share_the_name_of_a_sleep_only(place: str) -> None:
    async def sleeping(ctx: Context) -> list[Any]:
        async def count(item: int) -> list[int]:
            found = []
            for _ in range(3):
                await ctx.sleep("pause", 3)
                found.append(await ctx.run(("look", item), int, item))
            return found

        return [*await asyncio.gather(count(1), count(2))]

    async def drawing(ctx: Context) -> None:
        async def draw(item: int) -> None:
            await ctx.sleep(("pause", item), item)
            await ctx.run("ticket", use)
            await ctx.sleep(("rest", item), 9)

        await asyncio.gather(draw(1), draw(3))

    assert await ended(place, sleeping) == [[1] * 3, [2] * 3]
    assert await ended(place, drawing) == "StepNameError"


async def test_threads_do_not_share_a_name() -> None:
    def order(ctx: SyncContext) -> None:
        ctx.run("ticket", use)
        with ThreadPoolExecutor() as pool:
            pool.submit(ctx.run, "ticket", use).result()

    with pytest.raises(StepNameError, match="may run in parallel"):
        await run_task(task_of(order))


async def test_a_race_repeats_in_new_tasks() -> None:
    async def order(ctx: Context) -> list[Any]:
        found: list[Any] = []
        while len(found) < 3:
            message = asyncio.create_task(ctx.receive("next", timeout="1d"))
            timer = asyncio.create_task(ctx.sleep("remind", 10))
            done, pending = await asyncio.wait((message, timer), return_when="FIRST_COMPLETED")
            for each in pending:
                each.cancel()
            await asyncio.gather(*pending, return_exceptions=True)
            found.append(message.result().payload if message in done else "reminder")  # type: ignore[union-attr]
        return found

    async with open_shop() as shop:
        await shop.begin(order)
        await shop.send("a")
        await asyncio.sleep(10)
        await shop.deploy(order)
        await shop.send("b")
        assert await shop.job.result(timeout=1) == ["a", "reminder", "b"]


async def test_a_cancelled_call_does_not_count_and_numbers_differ_from_those_of_users() -> None:
    async def order(ctx: Context) -> None:
        for seconds in (1, 99, 1, 99):
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await ctx.run("page", asyncio.sleep, 2)
        await ctx.run(("page", 2), int)

    async with open_shop() as shop:
        await shop.begin(order)
        await shop.job.result(timeout=20)
        saved = [each.name for each in await shop.jobs.steps(shop.job.id)]
    pages = [each for each in saved if each[-1] not in ("(cut off)", "(timers)")]
    assert pages == ["page", ["page", "(repeat 2)"], ["page", 2]]


@pytest.mark.parametrize("people", ["acb", "bac", "cab"])
@pytest.mark.parametrize("form", ["async", "plain", "tasks"])
async def test_a_loop_in_another_order_gets_no_result_of_another_item(
    people: str, form: str
) -> None:
    """Each process orders a set differently."""
    numbers = iter(range(9))

    def draw() -> int:
        return next(numbers)

    def release(people: str) -> Any:
        async def serve(ctx: Context, person: str) -> int:
            ticket = await ctx.run("ticket", draw)
            await ctx.run(("store", person), use, person, ticket)
            return ticket

        async def order(ctx: Context) -> dict[str, int]:
            start: Any = asyncio.create_task if form == "tasks" else lambda work: work
            tickets = {person: await start(serve(ctx, person)) for person in people}
            await ctx.receive("go", timeout="1d")
            return tickets

        def plain(ctx: SyncContext) -> dict[str, int]:
            tickets = {}
            for person in people:
                tickets[person] = ctx.run("ticket", draw)
                ctx.run(("store", person), use, person, tickets[person])
            ctx.receive("go", timeout="1d")
            return tickets

        return plain if form == "plain" else order

    async with open_shop() as shop:
        await shop.begin(release("abc"))
        await shop.deploy(release(people))
        await shop.send()
        await asyncio.sleep(30)
        assert "in another order" in await shop.why()
        await shop.deploy(release("abc"))
        assert await shop.job.result(timeout=60) == {"a": 0, "b": 1, "c": 2}


@pytest.mark.parametrize("change", ["none", "renamed", "removed", "added", "undeclared"])
async def test_a_declaration_covers_the_repeats(change: str) -> None:
    def release(change: str) -> Any:
        async def order(ctx: Context) -> None:
            name = "look" if change in ("renamed", "undeclared") else "poll"
            if change == "renamed":
                ctx.renamed("poll", "look")
            if change == "added":
                ctx.added("audit")
            with ctx.part():
                for _ in range(4):
                    if change == "removed":
                        ctx.removed("poll")
                    else:
                        await ctx.run(name, shop.effect, "poll")
                    if change == "added":
                        await ctx.run("audit", asyncio.sleep, 0)
                    await shop.wait()

        return order

    async with open_shop() as shop:
        await shop.begin(release("none"))
        await shop.send()
        await shop.send()
        verdict = (await shop.check(release(change))).verdict
        assert (verdict == "stops") == (change == "undeclared")
        await shop.deploy(release(change))
        await shop.send()
        if change in ("renamed", "undeclared"):
            await shop.deploy(release("none"))  # a rollback
        await shop.send()
        await shop.job.result(timeout=60)
    assert len({*shop.keys["poll"]}) == len(shop.done) == (3 if change == "removed" else 4)


async def test_a_retry_by_hand_continues_a_loop() -> None:
    answers: list[Any] = ["pending", "pending", NonRetryable("down"), "pending", "paid"]

    def poll() -> str:
        if isinstance(answer := answers.pop(0), Exception):
            raise answer
        return str(answer)

    async def order(ctx: Context) -> int:
        rounds = 1
        while await ctx.run("status", poll) == "pending":
            rounds += 1
            await ctx.sleep("wait", 3)
        return rounds

    async with open_shop() as shop:
        await shop.begin(order)
        await asyncio.sleep(10)
        await shop.retry()
        assert await shop.job.result(timeout=20) == 4


async def test_mocks_and_answers_apply_to_repeats() -> None:
    async def order(ctx: Context) -> list[Any]:
        return [
            [await ctx.run("poll", use), await ctx.confirm("Go?", timeout=9, name="go")]
            for _ in range(3)
        ]

    given: Any = {"steps": {"poll": 7, ("poll", "(repeat 3)"): 8}, "answers": {"go": True}}
    assert await run_task(task_of(order), **given) == [[7, True], [7, True], [8, True]]
    await survives_interruptions(task_of(order), **given)


@PLACES
@pytest.mark.parametrize("failure", ["no key", "key", "call", "declined"])
async def test_a_failed_call_repeats_unless_its_effect_is_in_doubt(
    place: str, failure: str
) -> None:
    tries: list[Any] = []

    async def charge() -> None:
        tries.append(failure in ("key", "declined") and current().step_key)
        raise NonRetryable("declined") if failure == "declined" else TimeoutError

    def declare(app: Scheduler) -> None:
        charging = app.task(max_retries=0)(charge)

        @app.task(name="order", max_retries=0)
        async def order(ctx: Context) -> str:
            for _ in range(2):
                with suppress(Exception):
                    await (ctx.call("a", charging) if failure == "call" else ctx.run("a", charge))
                await ctx.sleep("day", 15)
            return "gave up"

    async with running(place, declare) as app:
        result = await outcome(app, await app.submit("order"))
    assert (result, len(tries)) == (("StepNameError", 1) if failure == "key" else ("gave up", 2))


class Size(IntEnum):
    SMALL = 1


class Colour(Enum):
    RED = "red"


@PLACES
@FORMS
async def test_common_values_work_in_names(place: str, form: str) -> None:
    parts = [
        UUID(int=7),
        date(2030, 1, 2),
        datetime(2030, 1, 2, tzinfo=UTC),
        Size.SMALL,
        Colour.RED,
    ]
    names: list[Any] = [*parts, *(("ship", each) for each in parts), *[("mail", "ann")] * 2]
    done: list[Any] = []

    async def order(ctx: Context) -> None:
        with ctx.part(UUID(int=1)):
            for name in names:
                await ctx.run(name, done.append, name)
        await ctx.sleep(("rest", parts[1]), 5)

    def plain(ctx: SyncContext) -> None:
        for name in names:
            ctx.run(name, done.append, name)
        ctx.sleep(("rest", parts[1]), 5)

    assert await ended(place, plain if form == "plain" else order) is None
    assert done == names


@pytest.mark.in_ci
@PLACES
@FORMS
@pytest.mark.parametrize("name", ["charge", "", ("ship", None), ("ship", 1.5), "x" * 2000, "wrap"])
async def test_no_mistake_in_a_name_runs_an_undo(place: str, form: str, name: Any) -> None:
    refunds: list[int] = []

    async def order(ctx: Context) -> None:
        await ctx.with_options(undo=refunds.append).run("charge", int)
        try:
            await ctx.run("charge" if name == "wrap" else name, use)
        except Exception as error:
            if name == "wrap":
                raise NonRetryable("not shipped") from error
            raise

    def plain(ctx: SyncContext) -> None:
        ctx.with_options(undo=refunds.append).run("charge", int)
        ctx.run("charge" if name == "wrap" else name, use)

    assert (await ended(place, plain if form == "plain" else order), refunds) == ("stopped", [])


@PLACES
async def test_a_mistake_in_the_first_name_of_a_called_function_runs_no_undo(place: str) -> None:
    refunds: list[int] = []

    def declare(app: Scheduler) -> None:
        @app.task()
        async def ship(ctx: Context) -> None:
            await ctx.run("", use)

        @app.task(name="order")
        async def order(ctx: Context) -> None:
            await ctx.with_options(undo=refunds.append).run("charge", int)
            await ctx.call("ship", ship)

    async with running(place, declare) as app:
        assert (await outcome(app, await app.submit("order")), refunds) == ("stopped", [])


async def test_a_repeated_wait_may_have_another_timeout() -> None:
    async def order(ctx: Context) -> list[Any]:
        found: list[Any] = []
        for left in (3, 2):
            found.append(await ctx.receive("bid", timeout=left))
            found.append(await ctx.event("closed", timeout=left))
            found.append(await ctx.ask("Sell?", bool, timeout=left))
        return found

    assert await ended("node", order) == [None] * 6
