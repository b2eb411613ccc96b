"""Standard values keep their types as arguments and results, with or without annotations."""

import asyncio
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import IntEnum
from typing import Any
from uuid import UUID

import pytest
from pydantic import BaseModel
from typed_values import PARIS, Box, Colour, Model, Status, exact
from value_workers import as_result, old_worker, samples, serving

from quorate import (
    Batch,
    BeginAgain,
    Client,
    Context,
    EndedJob,
    JobFailed,
    NonRetryable,
    PayloadInvalid,
    Scheduler,
    ValidationError,
    Worker,
)
from quorate.clients.values import value_types
from quorate.testing import local_node, run_task, survives_interruptions
from quorate.wire.parsing import value_types as wire_types
from tests.nightly import size

pytestmark = pytest.mark.usefixtures("forked")

PRICE = Decimal("19.90")
NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)


class Shop:
    """An application whose tasks return the argument that they have received."""

    def __init__(self, **options: Any) -> None:
        self.app = app = Scheduler(name="shop", **options)
        self.arrived = arrived = list[Any]()
        self.is_broken = False

        @app.task(max_retries=0)
        async def one(item):
            if self.is_broken:
                raise NonRetryable("broken")
            arrived.append(item)
            return item

        @app.task(max_retries=0)
        async def two(number, item=None):
            return await one.function(item)

        @app.task()
        def in_thread(item):
            arrived.append(item)
            return item

        @app.task()
        async def keywords(number: int, **others):
            return await one.function(others["item"])

        @app.task(batch=Batch(size=1))
        async def rows(items):
            arrived.extend(items)
            return items

        @app.task()
        async def durable(ctx: Context, item, pages: int = 3):
            await ctx.sleep("rest", 15)
            return await one.function(item)

        @app.task()
        async def again(ctx: Context, item, is_first: bool = True):
            if is_first:
                raise BeginAgain({"item": self.next_item, "is_first": False})
            return await one.function(item)

        @app.task()
        async def caller(ctx: Context, item):
            result = await ctx.call("one", one, item)
            await ctx.sleep("rest", 15)
            return result

        @app.task()
        async def follow(item, job: EndedJob):
            arrived.append(item)

        @app.task()
        async def nothing() -> None:
            pass

        self.next_item: Any = None
        self.tasks = app.tasks

    async def send(self, route: str, value: Any) -> Any:
        """Returns the result of the job that gets the value on this route."""
        app, tasks = self.app, self.tasks
        if route == "rows":
            return await (await tasks[route].submit(value)).result()
        if route in ("one", "in_thread", "durable", "caller"):
            return await (await tasks[route].submit(item=value)).result()
        if route in ("two", "keywords"):
            return await (await tasks[route].submit(1, item=value)).result()
        if route == "again":
            self.next_item = value
            return await (await tasks["again"].submit({"old": PRICE})).result()
        if route == "many":
            return await (await tasks["one"].submit_many([value]))[0].result()
        if route == "jobs":
            return await (await app.submit_many([tasks["one"].job(value)]))[0].result()
        if route == "group":
            return (await (await app.group(tasks["two"].job(1, value)).submit()).result())[0]
        assert route == "chain"
        run = await app.chain(tasks["nothing"].job(), tasks["two"].job(1, value)).submit()
        return await run.result()


ROUTES = [
    *("one", "two", "keywords", "in_thread", "rows", "durable", "again", "caller"),
    *("many", "jobs", "group", "chain"),
]


async def check_route(shop: Shop, route: str, value: Any) -> None:
    shop.arrived.clear()
    result = await shop.send(route, value)
    assert exact(shop.arrived) == exact([value]), route
    assert exact(result) == exact(as_result(value)), route


@pytest.mark.parametrize("where", ["stream", "poll", "kit"])
async def test_a_value_keeps_its_types_on_every_route(where: str) -> None:
    shop = Shop()
    value = {"at": PARIS, "lines": [(PRICE, {7: b"a"})], "ids": {UUID(int=1), 2}}
    async with serving(shop.app, where):
        for route in ROUTES:
            await check_route(shop, route, value)


@pytest.mark.parametrize("where", ["stream", "kit"])
async def test_random_values_keep_their_types_on_every_route(where: str) -> None:
    shop = Shop()
    async with serving(shop.app, where):
        count = size(30, 150) if where == "stream" else 150
        for number, value in enumerate(samples(150)[-count:]):
            await check_route(shop, ROUTES[number % len(ROUTES)], value)


async def test_random_values_keep_their_types_in_every_copy_of_their_job(tmp_path) -> None:
    shop = Shop()
    app, two = shop.app, shop.tasks["two"]

    async def edited(job: Any) -> dict[str, Any]:
        return {**(await job.job()).payload, "number": 2}

    async def failed(value: Any) -> Any:
        shop.is_broken = True
        job = await two.submit(1, value)
        await job.wait()
        shop.is_broken = False
        return job

    async with serving(app, "stream"):
        jobs = app.client.jobs
        for value in samples(25)[-size(5, 25) :]:
            shop.arrived.clear()
            job = await two.submit(1, value, delay="1h")
            await jobs.change(job.id, payload=await edited(job), delay=0)
            await job.result()
            await app.handle((await jobs.clone(job.id)).id).result()
            await app.handle((await jobs.clone(job.id, payload=await edited(job))).id).result()
            await jobs.retry((job := await failed(value)).id)
            await job.result()
            await jobs.retry((job := await failed(value)).id, payload=await edited(job))
            await job.result()
            job = await failed(value)
            merge = {"ids": [job.id], "payload_merge": {"number": 2}}
            await app.client.transport.json("POST", "/v1/dlq/replay", merge)
            await job.result()
            await two.submit(1, PRICE, key="k", on_conflict="after", delay=2)
            await (await two.submit(1, value, key="k", on_conflict="after", delay=2)).result()
            await shop.tasks["nothing"].submit(on_success=shop.tasks["follow"].job(value))
            await asyncio.sleep(1)
            assert exact(shop.arrived) == exact([value] * 8)


async def test_an_edit_drops_only_the_types_of_what_it_changes() -> None:
    shop = Shop()
    value = {"net": PRICE, "gross": PRICE, "days": [date(2030, 1, 1), date(2030, 1, 2)]}
    async with serving(shop.app, "stream"):
        job = await shop.tasks["one"].submit(value, delay="1h")
        new = {"added": "1", "days": ["2030-01-02"], "gross": "free", "net": "19.90"}
        await shop.app.client.jobs.change(job.id, payload=new, delay=0)
        assert await job.result() == new | {"days": [date(2030, 1, 2)], "net": PRICE}
        clone = await shop.app.client.jobs.clone(job.id, payload="19.90")
        assert await shop.app.handle(clone.id).result() == "19.90"


async def test_a_follow_up_job_with_one_parameter_gets_its_types_and_the_field_job() -> None:
    shop = Shop()
    follow_up = shop.tasks["one"].job({"at": PARIS, "price": PRICE})
    async with serving(shop.app, "stream"):
        await shop.tasks["nothing"].submit(on_success=follow_up)
        await asyncio.sleep(1)
    (arrived,) = shop.arrived
    assert arrived.pop("job")["status"] == "completed"
    assert exact(arrived) == exact({"at": PARIS, "price": PRICE})


async def test_a_schedule_in_code_passes_its_types_also_after_a_change() -> None:
    shop = Shop()
    shop.app.every("1m", id="s", payload={"number": 1, "item": {PRICE}})(shop.tasks["two"])
    async with serving(shop.app, "stream"):
        await asyncio.sleep(61)
        schedules = shop.app.client.schedules
        await schedules.trigger("s", payload={"number": 2, "item": ["19.90"]})
        await asyncio.sleep(1)
        stored = await schedules.get("s")
        await schedules.change("s", payload=stored.payload | {"number": 3})
        await schedules.trigger("s")
        await asyncio.sleep(1)
        await schedules.trigger("s", payload={"number": 2, "item": ["5"]})
        await asyncio.sleep(1)
    assert exact(shop.arrived) == exact([{PRICE}, {PRICE}, {PRICE}, {"5"}])


async def test_a_put_of_an_edited_schedule_drops_the_types_of_what_has_changed() -> None:
    shop = Shop()
    two, follow = shop.tasks["two"], shop.tasks["follow"]
    async with serving(shop.app, "stream"):
        schedules, call = shop.app.client.schedules, shop.app.client.transport.json
        for price in (Decimal(1), PRICE):  # The second payload has the types of the first.
            payload = {"number": 1, "item": {"a": price, "c": price}}
            await schedules.put("s", two, every="1d", payload=payload, on_success=follow.job(price))
        shown = await call("GET", "/v1/schedules/s")
        fields = ("name", "every_seconds", "payload", "payload_types", "on_success")
        edited = {name: shown[name] for name in fields}
        edited["payload"]["item"] |= {"a": "free", "b": "5"}
        edited["on_success"]["payload"] = {"item": "free"}
        await call("PUT", "/v1/schedules/s", edited)
        await schedules.trigger("s")
        await asyncio.sleep(1)
    assert exact(shop.arrived) == exact([{"a": "free", "c": PRICE, "b": "5"}, "free"])


def test_a_schedule_refuses_a_set_whose_order_would_decide_the_types() -> None:
    shop = Shop()
    with pytest.raises(PayloadInvalid, match="set with items of several types"):
        shop.app.every("10m", payload={PRICE, "a"})(shop.tasks["one"])


@pytest.mark.parametrize("where", ["stream", "kit"])
@pytest.mark.parametrize("value", [PARIS, Box((1, PRICE)), Model(at=PARIS)])
async def test_an_annotated_time_keeps_its_zone(where: str, value: Any) -> None:
    app, arrived = Scheduler(name="shop"), []

    @app.task()
    async def remind(at: type(value)) -> type(value):
        arrived.append(at)
        return value

    async with serving(app, where):
        result = await (await remind.submit(value)).result()
    assert exact(arrived) == exact([value])
    assert exact(result) == exact(Box([1, PRICE]) if isinstance(value, Box) else value)


class Level(IntEnum):
    HIGH = 3


async def test_an_enum_that_equals_its_value_arrives_as_that_value_without_types() -> None:
    shop = Shop()
    assert shop.tasks["two"].job(Level.HIGH, Status.PAID).payload_types is None
    async with serving(shop.app, "kit"):
        assert exact(await shop.send("two", [Status.PAID, Level.HIGH])) == exact(["paid", 3])


@pytest.mark.parametrize("value", [Box(1), Colour.RED, [PRICE, Box(1)]])
def test_a_class_without_an_annotation_is_refused(value: Any) -> None:
    with pytest.raises(PayloadInvalid, match=r"is sent as (Box|Colour).*in the type annotation"):
        Shop().tasks["one"].job(value)


def test_types_that_the_worker_could_not_apply_are_refused_by_the_sender() -> None:
    @Scheduler(name="shop").task()
    async def send(address: str):
        pass

    with pytest.raises(PayloadInvalid, match="is sent as bytes"):
        send.job(b"ann@example.org")


def test_an_argument_with_too_many_types_is_refused() -> None:
    with pytest.raises(PayloadInvalid, match="Decimal in the type annotation"):
        Shop().tasks["one"].job([PRICE, 1] * 10_000)


@dataclass
class Bid:
    price: Decimal


@pytest.mark.parametrize("where", ["stream", "kit"])
async def test_every_way_to_submit_returns_the_annotated_type(where: str) -> None:
    app = Scheduler(name="shop")

    @app.task()
    async def bid(price: str) -> Bid:
        return Bid(Decimal(price))

    flow = app.workflow("flow")
    flow.add(bid, payload="1")
    prices = ["9.5", "120"]
    wanted = [Bid(Decimal(price)) for price in prices]
    async with serving(app, where):
        for jobs in ([*map(bid.job, prices)], [("bid", price) for price in prices]):
            assert [await job.result() for job in await app.submit_many(jobs)] == wanted
        assert await (await app.group(*map(bid.job, prices)).submit()).result() == wanted
        assert await (await app.chain(bid.job("120")).submit()).result() == wanted[1]
        assert await (await flow.submit()).result() == Bid(Decimal(1))


async def test_a_large_group_and_a_large_batch_return_every_result() -> None:
    shop = Shop()
    values = [*map(Decimal, range(130))]
    async with serving(shop.app, "stream"):
        group = shop.app.group(*map(shop.tasks["one"].job, values))
        assert exact(await (await group.submit()).result()) == exact(values)
        for items in (values, [*values, NOON]):
            jobs = await shop.tasks["one"].submit_many(items)
            assert exact([await job.result() for job in jobs]) == exact(items)


async def test_readers_without_the_sdk_see_the_json() -> None:
    shop = Shop()
    async with serving(shop.app, "stream"):
        job = await shop.tasks["one"].submit({"secret key": PRICE})
        view = await job.wait()
        assert view.payload == view.output == {"secret key": "19.90"}
        assert "secret key" not in f"{view.payload_types} {view.output_types}"
        assert await job.reading(str).result() == "{'secret key': '19.90'}"
        assert await shop.app.handle(job.id).result() == {"secret key": PRICE}
        plain = await shop.app.client.submit("one", PRICE)
        assert await plain.result() == "19.90"


async def test_large_values_keep_their_types(tmp_path) -> None:
    shop = Shop(large_outputs=f"file://{tmp_path}")
    async with serving(shop.app, "stream", payload_max_bytes=70_000, output_max_bytes=70_000):
        for route in ("caller", "durable", "rows", "group", "chain"):
            await check_route(shop, route, {"text": "a" * 100_000, "at": PARIS})
    assert any(tmp_path.iterdir())


@pytest.mark.usefixtures("quick_suspension")
async def test_large_steps_and_inputs_keep_their_types(tmp_path) -> None:
    app, seen = Scheduler(name="shop", large_outputs=f"file://{tmp_path}"), []
    large = {"text": "a" * 2_000_000, "at": PARIS, "sizes": {7: PRICE}}

    @app.task()
    async def make(ctx: Context):
        value = await ctx.run("make", lambda: large)
        await ctx.sleep("rest", 5)
        seen.append(value)
        return value

    @app.task()
    async def take(value):
        seen.append(value)

    flow = app.workflow("flow")
    flow.add(take, after=flow.add(make))
    async with serving(app, "stream"):
        await (await flow.submit()).result()
    assert exact(seen) == exact([large, large])
    assert any(tmp_path.iterdir())


@pytest.mark.parametrize("is_caller_new", [True, False])
async def test_a_caller_reads_the_same_result_on_every_worker(is_caller_new: bool) -> None:
    app, seen, may_return = Scheduler(name="shop"), [], asyncio.Event()

    @app.task(queue="prices")
    async def price():
        await may_return.wait()
        return PRICE

    @app.task()
    async def caller(ctx: Context) -> None:
        async def call() -> None:
            seen.append(await ctx.call("price", price))

        async def stay_on_the_next_worker() -> None:
            await ctx.sleep("rest", 20)
            await ctx.run("work", asyncio.sleep, 8)

        await asyncio.gather(call(), stay_on_the_next_worker())

    async with local_node() as url:
        app.use_nodes([url])
        async with app.client, Worker(app, queues=["prices"]):
            async with (Worker if is_caller_new else old_worker)(app, queues=["default"]):
                job = await caller.submit()
                await asyncio.sleep(0.2)
            async with old_worker(app, queues=["default"]):
                await asyncio.sleep(22)
                assert await job.status() == "running"
                may_return.set()
                await asyncio.sleep(10)
                assert seen == []
                wanted = "Upgrade a Python worker" if is_caller_new else "has stopped"
                assert wanted in str(await job.why())
            async with Worker(app, queues=["default"]):
                await asyncio.sleep(10)
    assert exact(seen) == exact([PRICE] if is_caller_new else [])


async def test_a_cached_result_keeps_its_types_for_callers_and_handles() -> None:
    app, runs = Scheduler(name="shop"), []

    @app.task(cache="1h")
    async def price(names):
        runs.append(names)
        return PRICE

    @app.task()
    async def caller(ctx: Context):
        return await ctx.call("price", price, {"b", "a"}) * 2

    async with serving(app, "stream"):
        for _ in range(2):
            assert await (await price.submit({"a", "b"})).result() == PRICE
        assert await (await caller.submit()).result() == PRICE * 2
    assert runs == [{"a", "b"}]


async def test_an_encrypted_tenant_keeps_types_through_an_edit_and_a_restart(tmp_path) -> None:
    value = {"planted": PRICE}
    settings = {"encryption_key": f"red={'ab' * 32}"}
    async with local_node(tmp_path, **settings) as url:
        async with Client(url) as anybody:
            first = await anybody.access.init()
        async with Client(url, key=first.key) as admin:
            await admin.access.encrypt("red")
            shop = Shop(key=(await admin.access.create("lead", "admin", tenant="red")).key)
        shop.app.use_nodes([url])
        async with shop.app.client, Worker(shop.app):
            await check_route(shop, "caller", value)
            done = await shop.tasks["one"].submit(value)
            await done.wait()
            job = await shop.tasks["two"].submit(1, value, delay="10s")
            edited = {**(await job.job()).payload, "number": 2}
            await shop.app.client.jobs.change(job.id, payload=edited)
    async with local_node(tmp_path, **settings) as url:
        shop.app.use_nodes([url])
        async with shop.app.client, Worker(shop.app):
            assert await shop.app.handle(done.id).result() == value
            assert await shop.app.handle(job.id).result() == value
    assert not any(
        b"planted" in each.read_bytes() for each in tmp_path.rglob("*.*") if each.is_file()
    )


@pytest.mark.parametrize(
    "types",
    [
        "not JSON",
        '["os.system"]',
        '["class","this:X",{},[]]',
        '["map",[["class","this:X",{},[]]],[null]]',
        '["list",[-1,0]]',
        '["list",[' * 1_000 + "null" + "]]" * 1_000,
        '["list",[' + "null," * 4_000 + "null]]",
    ],
    ids=lambda types: types[:16],
)
async def test_malformed_or_huge_types_are_refused(types: str) -> None:
    async with local_node() as url, Client(url) as client:
        with pytest.raises(ValidationError) as refusal:
            await client.transport.json("POST", "/v1/jobs", {"name": "t", "payload_types": types})
    assert refusal.value.pointer == "/payload_types"


@pytest.mark.parametrize("types", ['["zone","../this",0]', '["UUID"]', '["tuple",[7,7]]'])
async def test_types_that_do_not_fit_their_payload_fail_the_job(types: str) -> None:
    shop = Shop()
    async with serving(shop.app, "stream"):
        job = {"name": "one", "payload": PARIS, "payload_types": types}
        view = await shop.app.client.transport.json("POST", "/v1/jobs", job)
        with pytest.raises(JobFailed, match="the argument `item` cannot be read"):
            await shop.app.handle(view["id"]).result()
    assert shop.arrived == []


def test_the_node_knows_every_type_that_the_sdk_describes() -> None:
    assert {*wire_types.LEAVES} == value_types.LEAVES.keys()


processes = Scheduler(name="shop")


@processes.task(kind="process")
def in_process(ctx: Context, item, is_first: bool = True):
    if is_first:
        raise BeginAgain({"item": [item, PRICE], "is_first": False})
    return item


@pytest.mark.real
async def test_a_pool_process_gets_and_returns_types() -> None:
    async with local_node() as url:
        processes.use_nodes([url])
        async with processes.client, Worker(processes, processes=1):
            job = await in_process.submit({7: PARIS})
            assert exact(await job.result(90)) == exact([{7: PARIS}, PRICE])


async def test_the_helpers_for_unit_tests_keep_types() -> None:
    shop = Shop()
    assert exact(await run_task(shop.tasks["one"], {"at": PARIS})) == exact({"at": PARIS})
    assert exact(await survives_interruptions(shop.tasks["durable"], {"item": PRICE})) == exact(
        PRICE
    )
    assert shop.arrived[1:] and all(type(each) is Decimal for each in shop.arrived[1:])


def test_a_limit_key_is_computed_from_the_restored_argument() -> None:
    @Scheduler(name="shop").task(keys={"year": lambda at: str(at.year)})
    async def remind(at):
        pass

    assert remind.job(PARIS).keys == {"year": "2030"}


class Names(BaseModel):
    names: set[int]


def cache_key(value: Any, kind: Any = Any) -> str | None:
    @Scheduler(name="shop").task(cache="1h")
    async def count(item: kind):
        pass

    return count.job(value).unique_key


@pytest.mark.parametrize(
    ("kind", "wrap"),
    [
        (Any, lambda items: items),
        (set[int], lambda items: items),
        (Any, lambda items: {"a": [items]}),
        (Names, lambda items: Names(names=items)),
    ],
)
def test_equal_sets_have_one_cache_key(kind: Any, wrap: Any) -> None:
    first, second = {*range(0, 17, 8)}, {*range(16, -1, -8)}
    assert [*first] != [*second]
    assert cache_key(wrap(first), kind) == cache_key(wrap(second), kind)


def test_values_with_the_same_json_have_different_cache_keys() -> None:
    fixed = datetime.fromisoformat(PARIS.isoformat())
    values = ["1", Decimal(1), [1], (1,), {1}, {1: 1}, {"1": 1}, PARIS, fixed, PARIS.isoformat()]
    assert len({cache_key(value) for value in values}) == len(values)
