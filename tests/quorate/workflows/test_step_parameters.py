"""A step's parameter gets the value that its name says, with or without an annotation."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from quorate import Context, EndedJob, PayloadInvalid, Scheduler, TaskDefinitionError, Worker
from quorate.application.workflow_functions import Flow
from quorate.testing import eager, local_node

NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)


@dataclass
class User:
    name: str
    balance: Decimal


class Shop:
    """An application whose worker starts when the first run is submitted."""

    def __init__(self, url: str, stack: AsyncExitStack, is_eager: bool) -> None:
        self.app = Scheduler(url, name="shop", retry_seconds=0)
        self.flow = self.app.workflow("etl")
        self._stack = stack
        self._is_eager = is_eager
        self._is_started = False

    async def start(self) -> None:
        if self._is_started:
            return
        self._is_started = True
        if self._is_eager:
            self._stack.enter_context(eager(self.app))
        else:
            self._stack.push_async_callback(self.app.close)
            worker = await self._stack.enter_async_context(Worker(self.app))
            await worker.registered.wait()

    async def run(self, *args: Any, **kwargs: Any) -> Any:
        await self.start()
        run = await self.flow.submit(*args, **kwargs)
        view = await run.wait(60)
        assert view.graph_version == self.flow.version
        return await run.result()


@pytest.fixture(params=["eager", "node"])
async def shop(request: pytest.FixtureRequest) -> AsyncIterator[Shop]:
    async with AsyncExitStack() as stack:
        is_eager = request.param == "eager"
        url = "http://127.0.0.1:1" if is_eager else await stack.enter_async_context(local_node())
        yield Shop(url, stack, is_eager)


# -- results of steps ------------------------------------------------------------------------------


async def test_a_reader_of_a_fan_out_gets_the_list(shop: Shop) -> None:
    @shop.flow.task(each=[2, 0, 3])
    async def squared(number):
        return number * number

    @shop.flow.task
    async def named(squared):
        return squared

    @shop.flow.task(after=squared)
    async def unnamed(results):
        return all(results)

    @shop.flow.task
    async def summary(squared: dict):
        return squared["completed"]

    inner = shop.app.workflow("inner")

    @inner.task
    async def included(numbers):
        return sum(numbers)

    shop.flow.include(inner, after=squared)
    assert await shop.run() == {"named": [4, 0, 9], "unnamed": False, "summary": 3, "inner": 13}


@pytest.mark.parametrize("prices_", [[10, 20], [{"net": 10}, {"net": 20}]])
async def test_an_item_comes_with_a_named_result(shop: Shop, prices_: list[Any]) -> None:
    @shop.flow.task
    async def prices():
        return prices_

    @shop.flow.task
    async def rate():
        return 2

    @shop.flow.task(each=prices)
    async def converted(price, rate):
        return [price, rate]

    @shop.flow.task
    async def report(converted):
        return converted

    assert await shop.run() == [[each, 2] for each in prices_]


async def test_a_join_applies_to_the_steps_that_parameters_name(shop: Shop) -> None:
    @shop.flow.task
    async def check(total):
        return total

    @shop.flow.task(after=check.output > 100)
    async def manual():
        return "by hand"

    @shop.flow.task(after=check.output <= 100)
    async def auto():
        return "at once"

    @shop.flow.task(join="ended")
    async def ship(manual: str | None, auto: str | None):
        return f"shipped {manual or auto}"

    assert [await shop.run(total) for total in (5, 500)] == ["shipped at once", "shipped by hand"]


async def test_a_step_after_a_failure_gets_the_ended_job(shop: Shop) -> None:
    @shop.flow.task(max_retries=0)
    async def sms():
        raise ConnectionError("no signal")

    @shop.flow.task(after=sms.failed, handles_failure=True)
    async def mail(sms):
        return [isinstance(sms, EndedJob), sms.error_type]

    assert await shop.run() == [True, "ConnectionError"]


# -- the run's input -------------------------------------------------------------------------------


def cleanup(flow: Flow) -> None:
    @flow.task
    async def find(folder: str, dry_run: bool = False):
        return [f"{folder}/a"]

    @flow.task(each=find)
    async def shrink(folder, dry_run=False):
        return [folder, dry_run]

    @flow.task
    async def delete(shrink, folder: str, dry_run: bool = False):
        return [shrink, folder, dry_run]


@pytest.mark.parametrize(
    ("args", "kwargs"),
    [
        (("/x", True), {}),
        (("/x",), {"dry_run": True}),
        ((), {"folder": "/x", "dry_run": True}),
        ((), {"payload": {"folder": "/x", "dry_run": True}}),
        ((), {"payload": ("/x", True)}),
    ],
)
async def test_later_steps_get_the_arguments_that_they_name(
    shop: Shop, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> None:
    cleanup(shop.flow)
    assert await shop.run(*args, **kwargs) == [[["/x/a", True]], "/x", True]


@pytest.mark.parametrize("as_payload", [False, True])
async def test_each_root_gets_the_arguments_that_it_names(shop: Shop, as_payload: bool) -> None:
    @shop.flow.task
    async def api(base):
        return base

    @shop.flow.task
    async def count(pages: int):
        return pages

    given = {"base": "/api", "pages": 2}
    assert await shop.run(**{"payload": given} if as_payload else given) == {
        "api": "/api",
        "count": 2,
    }


@pytest.mark.parametrize(
    ("result", "expected"),
    [([1], [[1], "EUR"]), ({"rows": [1]}, [[1], "EUR"]), ({"rows": 1, "unit": "$"}, [1, "$"])],
)
async def test_the_only_result_comes_before_the_input(
    shop: Shop, result: Any, expected: Any
) -> None:
    @shop.flow.task
    async def extract():
        return result

    @shop.flow.task(after=extract)
    async def load(rows, unit):
        return [rows, unit]

    assert await shop.run(unit="EUR") == expected


async def test_the_input_reaches_a_step_after_steps_without_results(shop: Shop) -> None:
    flow = shop.flow

    @flow.task
    async def create(table):
        assert table

    @flow.task(after=create)
    async def fill(table):
        return table

    @flow.task(after=flow.wait("pause", 1))
    async def optional(dry_run: bool = False):
        return dry_run

    @flow.task(after=[create, fill])
    async def joined(table):
        return table

    @flow.task(each=["eu"])
    async def listed(region, dry_run=False):
        return [region, dry_run]

    inner = shop.app.workflow("inner")

    @inner.task
    async def included(rows, dry_run=False):
        return [rows, dry_run]

    flow.include(inner, after=listed)
    assert await shop.run(table="t", dry_run=True) == {
        "optional": True,
        "joined": "t",
        "inner": [[["eu", True]], True],
    }


async def test_every_step_can_take_the_input_as_its_first_parameter(shop: Shop) -> None:
    @shop.flow.task
    async def count(user: User) -> int:
        return 5

    @shop.flow.task(after=count)
    async def greet(user: User, report):
        return f"{user.name} {report}"

    @shop.flow.task
    async def report(greet):
        return greet

    assert await shop.run(User("Ann", Decimal(2)), report="long") == "Ann long"


async def test_arguments_keep_their_types(shop: Shop) -> None:
    seen = []

    @shop.flow.task
    async def first(at):
        seen.append(at)
        return 1

    @shop.flow.task
    async def second(first, at, limit, user: User):
        seen.extend([at, limit, user])

    at = NOON.astimezone(ZoneInfo("Europe/Berlin"))
    user = User("Ann", Decimal(2))
    await shop.run(at=at, limit=Decimal("1.50"), user=user)
    assert repr(seen) == repr([at, at, Decimal("1.50"), user])


async def test_a_required_parameter_with_the_name_of_an_option_is_an_argument(shop: Shop) -> None:
    @shop.flow.task
    async def get(bucket, key, timeout=5):
        return [bucket, key, timeout]

    assert await shop.run(bucket="b", key="k", timeout="1h") == ["b", "k", 5]
    assert await shop.run("b", "other", key="run") == ["b", "other", 5]
    assert await shop.run("b", "third", key="run") == ["b", "other", 5]


async def test_a_wait_computes_its_event_from_the_arguments(shop: Shop) -> None:
    paid = shop.flow.wait("paid", event=lambda order: f"paid:{order}")

    @shop.flow.task(after=paid)
    async def ship(paid, express=False):
        return [paid, express]

    await shop.start()
    await shop.app.client.events.send("paid:7", 5)
    assert await shop.run(order=7, express=True) == [5, True]


@pytest.mark.parametrize(
    ("kwargs", "message"),
    [
        ({"folder": "/x", "day": date.min, "dryrun": True}, "no step .* takes the argument dryrun"),
        ({"payload": {"folder": "/x", "day": date.min, "x": 1}}, "takes the argument x"),
        ({"folder": "/x", "on_conflict": "replace"}, "has no option on_conflict.* share one run"),
        ({"folder": "/x"}, "no value for its parameter day"),
        ({"folder": "/x", "day": "soon"}, "the argument day of task etl.archive is invalid"),
    ],
)
async def test_a_submission_that_does_not_fit_is_refused(
    kwargs: dict[str, Any], message: str
) -> None:
    flow = Scheduler(name="shop").workflow("etl")
    cleanup(flow)

    @flow.task
    async def archive(delete, day: date): ...

    with pytest.raises(PayloadInvalid, match=message):
        await flow.submit(**kwargs)


@pytest.mark.parametrize("shop", ["node"], indirect=True)
async def test_schedules_and_templates_pass_their_input_on(shop: Shop) -> None:
    seen = []

    @shop.flow.task
    async def price(item: str) -> Decimal:
        return Decimal("1.50")

    @shop.flow.task
    async def lone(price):
        seen.append(price)

    @shop.flow.task(after=lone)
    async def report(price, item, day: date):
        seen.append((price, item, day))

    payload = {"item": "tea", "day": "{{ quorate.run_date }}"}
    shop.app.cron("0 2 * * *", payload=payload, paused=True)(shop.flow)
    shop.app.template()(shop.flow)
    await shop.start()
    await shop.app.sync_schedules()
    client = shop.app.client
    await client.schedules.backfill("etl", "2025-03-01", "2025-03-01")
    await client.templates.submit("etl", {"item": "tea", "day": "2025-03-01"})
    await asyncio.sleep(5)
    assert seen.count(Decimal("1.50")) == 2
    assert seen.count((Decimal("1.50"), "tea", date(2025, 3, 1))) == 2


# -- annotations of sources ------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (datetime, NOON),
        (Decimal, Decimal("19.90")),
        (bytes, b"\xff"),
        (tuple[str, Decimal], ("a", Decimal(1))),
        (dict[int, date], {1: date.min}),
        (User, User("Ann", Decimal(2))),
    ],
)
async def test_a_parameter_takes_the_annotation_of_its_source(
    shop: Shop, kind: Any, value: Any
) -> None:
    seen = []
    flow = shop.flow

    @flow.task
    async def one() -> kind:
        return value

    @flow.task
    async def many() -> list[kind]:
        return [value]

    @flow.task
    async def named(one, ctx: Context):
        seen.append(one)
        await ctx.sleep("nap", 0)

    @flow.task(after=one)
    async def only(result, flag=False):
        seen.append(result)

    @flow.task(each=many)
    async def item(each, one) -> kind:
        seen.extend([each, one])
        return each

    @flow.task
    async def fan_in(item):
        seen.extend(item)

    @flow.task(after=[one, many])
    async def both(results):
        seen.extend([results["one"], *results["many"]])

    await shop.run()
    assert len(seen) >= 7
    assert {repr(each) for each in seen} == {repr(value)}


async def test_the_fields_of_a_result_keep_their_types(shop: Shop) -> None:
    @shop.flow.task
    async def user() -> User:
        return User("Ann", Decimal(2))

    @shop.flow.task(after=user)
    async def greet(name, balance):
        return repr((name, balance))

    assert await shop.run() == repr(("Ann", Decimal(2)))


async def test_listed_items_keep_their_types(shop: Shop) -> None:
    @shop.flow.task(each=[(date.min, 1), (date.max, 2)])
    async def day(pair):
        return repr(pair)

    @shop.flow.task
    async def days(day):
        return day

    assert await shop.run() == [repr((date.min, 1)), repr((date.max, 2))]


async def test_unannotated_pairs_are_items(shop: Shop) -> None:
    @shop.flow.task
    async def ranges():
        return [(0, 5), (5, 9)]

    @shop.flow.task(each=ranges)
    async def size(pair):
        start, end = pair
        return end - start

    @shop.flow.task
    async def total(size):
        return sum(size)

    assert await shop.run() == 9


async def test_the_links_of_a_chain_take_the_annotations_of_their_sources(shop: Shop) -> None:
    app = shop.app

    @app.task()
    async def price(text: str) -> Decimal:
        return Decimal(text)

    @app.task()
    async def today() -> date:
        return date.min

    @app.task()
    async def show(value, times=1):
        return repr(value * times)

    @app.task()
    async def user() -> User:
        return User("Ann", Decimal(2))

    async def result(*links: Any) -> Any:
        return await (await app.chain(*links).submit()).result()

    await shop.start()
    assert await result(price.job("1.5"), show) == "Decimal('1.5')"
    assert await result(price.job("1.5"), show.job()) == "Decimal('1.5')"
    assert await result(price.job("1.5"), show.job(times=2)) == "Decimal('3.0')"
    assert await result(app.group(price.job("1"), today), show) == repr([Decimal(1), date.min])
    with pytest.raises(TaskDefinitionError, match=r"`value: .*User`"):
        await result(user, show)


def test_a_note_cannot_name_a_class() -> None:
    app = Scheduler(name="shop")

    @app.task()
    async def show(value): ...

    for written in ('"User"', '{"declared":"etl/etl/only/result"}', '["Popen"]'):
        note = f'{{"$quorate_step_sources":{{"annotations":{{"value":{written}}}}},"value":{{}}}}'
        with pytest.raises(PayloadInvalid, match="Annotate the parameter"):
            show.signature().bind(note.encode())


# -- events ----------------------------------------------------------------------------------------


@dataclass
class Prefs:
    newsletter: bool = True


async def test_a_handler_gets_the_parts_of_an_event_that_it_names(shop: Shop) -> None:
    app = shop.app
    seen = {}

    async def typed(body: Prefs):
        seen["typed"] = body

    async def plain(body, ctx: Context):
        seen["plain"] = body

    async def optional(body: dict, retries: int = 3):
        seen["optional"] = body

    async def name(event: str):
        seen["name"] = event

    async def envelope(event):
        seen["envelope"] = event

    async def nothing():
        seen["nothing"] = None

    for function in (typed, plain, optional, name, envelope, nothing):
        app.on("prefs:*")(app.task()(function))

    @shop.flow.task
    async def root(body: Prefs):
        seen["root"] = body

    @shop.flow.task
    async def later(root, event):
        seen["later"] = event

    app.on("prefs:*")(shop.flow)
    await shop.start()
    body = {"newsletter": False, "source": "web"}
    await app.client.events.send("prefs:changed", body)
    await asyncio.sleep(5)
    assert seen == {
        "typed": Prefs(False),
        "plain": body,
        "optional": body,
        "name": "prefs:changed",
        "envelope": {"event": "prefs:changed", "body": body},
        "nothing": None,
        "root": Prefs(False),
        "later": "prefs:changed",
    }


async def by_other_name(prefs: Prefs): ...
async def by_fields(user_id: int, newsletter: bool): ...
async def with_more(body, user_id): ...


@pytest.mark.parametrize("function", [by_other_name, by_fields, with_more])
def test_a_handler_that_no_event_can_fill_is_refused(function: Any) -> None:
    app = Scheduler(name="shop")
    with pytest.raises(TaskDefinitionError, match="no event can fill the parameter"):
        app.on("prefs:*")(app.task()(function))
    flow = app.workflow("etl")
    flow.task(function)
    with pytest.raises(TaskDefinitionError, match="no event can fill the parameter"):
        app.on("prefs:*")(flow)
