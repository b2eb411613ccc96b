"""Tasks, chains and schedules take arguments as Python does, on a cluster and in the test kit."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from typing import Any

import pytest
from observed_nodes import ObservedCluster, simulation

from quorate import Argument, Context, PayloadInvalid, Scheduler, TaskDefinitionError
from quorate.testing import eager, run_task

type Check = Callable[[], Awaitable[None]]
type Program = Callable[[Scheduler], Check]
PROGRAMS: list[Program] = []


def program(declare: Program) -> Program:
    """Registers a function that declares tasks, and returns the code that uses them."""
    PROGRAMS.append(declare)
    return declare


async def result_of(submission: Awaitable[Any]) -> Any:
    return await (await submission).result(60)


@dataclass
class Prefs:
    newsletter: bool = True


@dataclass
class Day:
    day: date


@program
def any_number_of_arguments(app: Scheduler) -> Check:
    @app.task
    def add_all(first, *rest):
        return first + sum(rest)

    @app.task
    async def total(*prices: Decimal) -> Decimal:
        return sum(prices, Decimal(0))

    @app.task
    async def echo(*args, **kwargs):
        return [args, kwargs]

    @app.task
    async def label(a, b=2, /, *tags, separator="-"):
        return separator.join(map(str, (a, b, *tags)))

    @app.task
    async def caller(ctx: Context, *numbers: int):
        await ctx.sleep("pause", 5)
        return await ctx.call("add", add_all, *numbers)

    async def check() -> None:
        assert await result_of(add_all.submit(1, 2, 3)) == 6
        assert await result_of(add_all.submit(1)) == 1
        assert await result_of(add_all.submit(payload=(1, 2, 3))) == 6
        assert await result_of(total.submit(Decimal("1.10"), Decimal(2))) == Decimal("3.10")
        assert await result_of(total.submit(Decimal(2))) == 2
        assert await result_of(total.submit()) == 0
        assert [await job.result(60) for job in await total.submit_many([Decimal(4)])] == [4]
        assert await result_of(echo.submit({"a": 1})) == [[{"a": 1}], {}]
        assert await result_of(echo.submit(1, [2], x=3)) == [[1, [2]], {"x": 3}]
        assert await result_of(label.submit(1)) == "1-2"
        assert await result_of(label.submit(1, 3, 4, separator="+", tags=["option"])) == "1+3+4"
        assert await result_of(caller.submit(1, 2, 4)) == 7
        assert await run_task(caller, (1, 2, 4)) == 7
        with pytest.raises(PayloadInvalid, match=r"numbers|\$\[1\]"):
            await caller.submit(1, "two")

    return check


@program
def keywords_in_a_payload(app: Scheduler) -> Check:
    @app.task
    async def purge(days=7):
        return days

    @app.task
    async def typed(days: int) -> int:
        return days

    @app.task
    async def mapping(counts: dict[str, int]):
        return counts

    @app.task
    async def save(prefs: Prefs) -> bool:
        return prefs.newsletter

    @app.task
    async def report(day: Day) -> date:
        return day.day

    async def check() -> None:
        for task in (purge, typed):
            assert await result_of(task.submit(payload={"days": 30})) == 30
            assert await result_of(app.submit(task.name, {"days": 30})) == 30
            (job,) = await app.submit_many([(task.name, {"days": 30})])
            assert await job.result(60) == 30
            assert await run_task(task, {"days": 30}) == 30
        assert await result_of(purge.submit(payload={"days": None})) is None
        assert await result_of(purge.submit(payload={"days": {"days": 1}})) == {"days": 1}
        assert await result_of(purge.submit({"days": 30})) == {"days": 30}
        assert await result_of(app.client.submit("purge", {"days": 30})) == {"days": 30}
        assert await result_of(mapping.submit(payload={"counts": 1})) == {"counts": 1}
        assert await result_of(mapping.submit(payload={"counts": {"a": 1}})) == {"a": 1}
        assert await result_of(save.submit(payload={"prefs": Prefs(False)})) is False
        first = date(2030, 1, 1)
        assert await result_of(report.submit(payload={"day": first})) == first

    return check


@program
def arguments_that_look_like_options(app: Scheduler) -> Check:
    @app.task
    async def get(bucket, key):
        return [bucket, key]

    @app.task
    async def fetch(url: str, timeout: int = 3) -> int:
        return timeout

    @app.task
    async def notify(to: str, subject: str = None):  # noqa: RUF013
        return subject

    @app.task
    async def ping(subject: str = None):  # noqa: RUF013
        return subject

    async def check() -> None:
        assert await result_of(get.submit(bucket="b", key="k")) == ["b", "k"]
        assert await result_of(get.submit("other", key="k")) == ["other", "k"]
        mapping = {"bucket": "b", "key": "x"}
        assert await result_of(get.submit(mapping, key="k")) == [mapping, "k"]
        assert get.job("b", "k", key="unique").unique_key == "unique"
        assert await result_of(fetch.submit(payload={"url": "u", "timeout": 5})) == 5
        assert fetch.job(payload={"url": "u", "timeout": 5}).timeout_seconds is None
        with pytest.raises(TypeError, match="both an argument and an option"):
            await fetch.submit("u", timeout=5)
        assert await result_of(notify.submit("ann", subject=None)) is None
        assert await result_of(notify.submit("ann", None)) is None
        assert await result_of(notify.submit(payload={"to": "ann", "subject": None})) is None
        assert await result_of(ping.submit(subject=None)) is None

    return check


@program
def rows_of_arguments(app: Scheduler) -> Check:
    def plus(x, y):
        return x + y

    add = app.task(plus, name="add")

    @app.task
    def total(numbers: list[int], start=0):
        return sum(numbers, start)

    async def check() -> None:
        assert [await job.result(60) for job in await add.submit_many([(1, 2), [3, 4]])] == [3, 7]
        assert [await job.result(60) for job in await total.submit_many([[1, 2]])] == [3]
        assert await result_of(app.submit("add", [1, 2])) == 3
        assert await result_of(app.submit("total", [1, 2])) == 3
        for submit in (app.submit, app.client.submit):
            with pytest.raises(TypeError, match=r"write task\.submit"):
                await submit(add, (1, 2))

    return check


@program
def chains_and_groups(app: Scheduler) -> Check:
    @app.task
    def add(x, y):
        return x + y

    @app.task
    def subtract(x: int, y: int, scale: int = 1) -> int:
        return (x - y) * scale

    @app.task
    def twice(x: int) -> int:
        return 2 * x

    @app.task
    def echo(*args):
        return args

    @app.task
    def plain_total(numbers):
        return sum(numbers)

    @app.task
    def tag(record: dict, label: str) -> dict:
        return {**record, "label": label}

    @app.task
    def price() -> Decimal:
        return Decimal("1.10")

    @app.task(keys={"amount": Argument("amount")})
    def charge(amount: Decimal, fee: Decimal) -> str:
        return str(amount + fee)

    async def run(*links: Any) -> Any:
        return await result_of(app.chain(*links).submit())

    async def check() -> None:
        four = add.job(2, 2)
        assert await run(four, add.job(8)) == 12
        assert await run(four, subtract.job(1)) == 3
        assert await run(four, subtract.job(y=1)) == 3
        assert await run(four, subtract.job(x=1)) == -3
        assert await run(four, subtract.job(1, scale=2, priority="high")) == 6
        assert await run(four, subtract.job(x=9, y=1)) == 8
        assert await run(four, twice.job(priority="high")) == 8
        assert await run(four, echo) == [4]
        assert await run(app.group(four, four), plain_total.job()) == 8
        assert await run(tag.job({"a": 1}, "x"), tag.job("y")) == {"a": 1, "label": "y"}
        assert await run(price, charge.job(Decimal("0.20"))) == "1.30"
        assert await run(four, app.group(subtract.job(i) for i in (1, 2))) == [3, 2]
        assert await run(app.group([twice.job(1), twice.job(2)]), add.job([0])) == [2, 4, 0]
        assert await run(app.group(four, twice.job(1)), echo.job()) == [[4, 2]]
        lines = [app.chain(twice.job(i), subtract.job(1)) for i in range(12)]
        expected = [2 * i - 1 for i in range(12)]
        assert await result_of(app.group(*lines, four).submit()) == [*expected, 4]
        assert await run(four, app.group(app.chain(twice, twice), twice), echo) == [[16, 8]]
        assert await run(four, app.group(app.chain(twice, twice))) == [16]
        with pytest.raises(TaskDefinitionError, match="into one group"):
            app.group(app.chain(four, app.group(twice)))
        assert await run([four, app.chain(twice, twice)]) == 16
        assert await result_of(app.group(twice.job(i) for i in range(3)).submit()) == [0, 2, 4]
        with pytest.raises(PayloadInvalid, match=r"\$\.y"):
            await run(four, subtract.job("one"))

    return check


@program
def an_incomplete_job_outside_a_chain(app: Scheduler) -> Check:
    @app.task
    def add(x: int, y: int) -> int:
        return x + y

    async def check() -> None:
        for submit in (
            lambda job: app.submit_many([job]),
            lambda job: app.client.submit_many([job]),
            lambda job: add.submit(1, 2, on_success=job),
            lambda job: app.chain(job).submit(),
            lambda job: app.group(job).submit(),
        ):
            with pytest.raises(PayloadInvalid, match="missing required field `y`"):
                await submit(add.job(1))
        with pytest.raises(PayloadInvalid, match="missing required field `x`"):
            add.job()

    return check


@pytest.mark.parametrize("declare", PROGRAMS)
@simulation()
async def test_on_a_cluster(cluster: ObservedCluster, declare: Program) -> None:
    check = declare(cluster.app)
    await cluster.start_worker()
    await check()


@pytest.mark.parametrize("declare", PROGRAMS)
async def test_under_eager(declare: Program) -> None:
    app = Scheduler(name="shop")
    check = declare(app)
    with eager(app):
        await check()


@simulation()
async def test_a_schedule_passes_arguments_as_a_call_does(cluster: ObservedCluster) -> None:
    app = cluster.app
    received = []

    @app.every("1h", payload={"days": 30})
    async def purge(days=7):
        received.append(days)

    @app.cron("@hourly", id="tuple", payload=(16, 17))
    @app.cron("@hourly", id="first", payload=18)
    @app.cron("@hourly", id="keywords", payload={"x": 1, "timeout": 2})
    async def add(x, timeout=0):
        received.append([x, timeout])

    @app.every("1h", payload=(3, 4))
    async def plot(point: tuple[int, int]):
        received.append(point)

    @app.every("1h", payload={"day": "{{ quorate.run_date }}"})
    async def report(day: Day):
        received.append(type(day.day))

    @app.every("1h", payload={"later": {"n": 5}})
    async def late(later: Later):
        received.append(later)

    @dataclass
    class Later:
        n: int

    late.function.__annotations__ = {"later": Later}
    await cluster.start_worker()
    await app.client.schedules.put("put", purge, "@hourly", payload={"days": 31})
    await app.client.schedules.create(add, every="1h", id="created", payload=(5, 6))
    expected = {
        "purge": 30,
        "tuple": [16, 17],
        "first": [18, 0],
        "keywords": [1, 2],
        "plot": (3, 4),
        "report": date,
        "late": Later(5),
        "put": 31,
        "created": [5, 6],
    }
    for schedule_id, arguments in expected.items():
        await app.client.schedules.trigger(schedule_id)
        await asyncio.sleep(1)
        assert received.pop() == arguments


def test_a_refused_schedule_names_its_mistake() -> None:
    app = Scheduler(name="shop")

    @app.task
    def add(x: int, y: int) -> None: ...

    with pytest.raises(PayloadInvalid, match=r"Pass the task's arguments as payload=$"):
        app.every("1h")(add)
    with pytest.raises(PayloadInvalid, match=r"missing required field `y`$"):
        app.every("1h", payload={"x": 1})(add)
    with pytest.raises(PayloadInvalid, match="takes 2 arguments by position, but 3 were given"):
        app.every("1h", payload=(1, 2, 3))(add)


@simulation()
async def test_a_schedule_of_a_task_object_has_its_options(cluster: ObservedCluster) -> None:
    app = cluster.app

    @app.task(queue="mail", max_retries=7, keys={"user": lambda user: user})
    async def digest(user: str) -> None: ...

    await cluster.start_worker()
    task = digest.with_options(priority=2)
    await app.client.schedules.put("ann", task, "@daily", payload={"user": "ann"})
    job = await app.client.jobs.get(await app.client.schedules.trigger("ann"))
    assert (job.queue, job.max_retries, job.priority) == ("mail", 7, 2)
    assert job.keys == {"user": "ann"}
    with pytest.raises(TypeError, match=r"@app\.task"):
        await app.client.schedules.put("bob", digest.function, "@daily")
    with pytest.raises(TypeError, match=r"write task\.name"):
        await app.client.schedules.change("ann", name=digest)


def test_a_decorator_declares_a_plain_function_once() -> None:
    app = Scheduler(name="shop")

    def tick() -> None: ...

    assert app.every("1h", id="a")(tick) is app.cron("@daily", id="b")(tick) is app.tasks["tick"]

    @app.on("paid")
    def paid(event, body) -> None: ...

    @app.template()
    def export(day: str) -> None: ...

    @app.task
    @app.cron("@daily")
    def upside_down() -> None: ...

    assert [*app.tasks.values()][1:] == [paid, export, upside_down]
    for decorator in (app.task(queue="mail"), app.task("other"), app.task(kind="process")):
        with pytest.raises(TaskDefinitionError, match=r"Put @app.task\(...\) below @app.cron"):
            decorator(upside_down)
    for bare in (app.cron, app.every, app.on, app.template):
        with pytest.raises(TaskDefinitionError, match="needs an argument"):
            bare(tick)


def test_two_tasks_of_one_name_name_their_modules() -> None:
    app = Scheduler(name="shop")

    def send() -> None: ...

    def other() -> None: ...

    other.__module__ = "shop.sms"
    app.task(send)
    with pytest.raises(TaskDefinitionError, match=rf"in {__name__} and shop\.sms\. .* name=$"):
        app.task("send")(other)


@simulation()
async def test_a_declared_timeout_of_none_is_no_limit(cluster: ObservedCluster) -> None:
    app = cluster.app

    @app.task(timeout=None, max_retries=0)
    async def endless() -> str:
        await asyncio.sleep(10)
        return "done"

    @app.cron("@yearly", timeout=None)
    @app.task(timeout=5, max_retries=0)
    async def limited() -> str:
        return await endless()

    await cluster.start_worker()
    for job in (
        await endless.submit(),
        await endless.submit(timeout=None),
        await app.client.submit("endless"),
        app.handle(await app.client.schedules.trigger("limited")),
    ):
        assert (await app.client.jobs.get(job.id)).timeout_seconds > 365 * 86_400
    assert await job.result(60) == "done"


def test_none_in_a_submission_keeps_the_option_of_the_task() -> None:
    app = Scheduler(name="shop")

    @app.task(timeout=5, queue="mail")
    def send() -> None: ...

    for request in (send.job(timeout=None, queue=None), send.with_options(timeout=None).job()):
        assert (request.timeout_seconds, request.queue) == (5, "mail")
    with pytest.raises(TaskDefinitionError, match="at most 100 retries"):
        app.task(max_retries=None)
