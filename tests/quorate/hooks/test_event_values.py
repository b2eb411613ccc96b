"""The payload of an event keeps its standard types for handlers, functions and workflows."""

import asyncio
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from typing import Any, TypedDict
from uuid import UUID

import pytest
from typed_values import PARIS, Box, Colour, exact
from value_workers import old_worker, samples, serving

from quorate import Client, Context, Scheduler, ValidationError, Worker
from quorate.testing import local_node, run_task, survives_interruptions

PRICE = Decimal("19.90")
INVOICE = {"amount": PRICE, "at": PARIS, "lines": {7: UUID(int=7)}}
AS_JSON = {"amount": "19.90", "at": PARIS.isoformat(), "lines": {"7": str(UUID(int=7))}}


class Receivers:
    """An application in which the event `paid` reaches each kind of receiver."""

    def __init__(self) -> None:
        self.app = app = Scheduler(name="shop")
        self.arrived = arrived = dict[str, Any]()

        @app.on("paid")
        @app.task()
        async def only_body(body):
            arrived["only_body"] = body

        @app.on("paid")
        @app.task()
        def both(event: str, body):
            arrived["both"] = body

        @app.on("paid")
        @app.task()
        async def envelope(whole, limit: int = 1):
            arrived["envelope"] = whole["body"]

        @app.task()
        async def first(body):
            arrived["first"] = body

        @app.task()
        async def whole_first(whole):
            arrived["whole_first"] = whole["body"]

        @app.task()
        async def later(first, body):
            arrived["later"] = body

        flow = app.workflow("flow")
        flow.add(later, after=flow.add(first))
        flow.add(whole_first)
        app.on("paid")(flow)

        @app.task()
        async def waits(ctx: Context, delay: int):
            await ctx.sleep("before", delay)
            event = await ctx.event("paid", timeout="1h")
            await ctx.sleep("after", 3)
            arrived[f"waits {delay}"] = event.payload

        @app.task()
        async def after_wait(paid):
            arrived["after_wait"] = paid

        self.waits = waits
        self.waiting_flow = app.workflow("waiting")
        self.waiting_flow.add(after_wait, after=self.waiting_flow.wait("paid", event="paid"))

    async def check(self, sent: Any, wanted: Any) -> None:
        self.arrived.clear()
        jobs = [await self.waits.submit(delay) for delay in (0, 3)]
        jobs.append(await self.waiting_flow.submit())
        await asyncio.sleep(1)
        event = await self.app.client.events.send("paid", sent)
        for job in [*jobs, *map(self.app.handle, event.job_ids)]:
            await job.result()
        await asyncio.sleep(1)
        assert len(self.arrived) == 9, self.arrived
        for receiver, value in self.arrived.items():
            assert exact(value) == exact(wanted), receiver


@pytest.mark.usefixtures("quick_suspension")
@pytest.mark.parametrize("where", ["stream", "poll", "kit"])
async def test_an_event_keeps_its_types_for_every_receiver(where: str) -> None:
    receivers = Receivers()
    async with serving(receivers.app, where):
        await asyncio.sleep(1)
        await receivers.check(INVOICE, INVOICE)


@pytest.mark.usefixtures("quick_suspension")
async def test_random_events_keep_their_types() -> None:
    receivers = Receivers()
    async with serving(receivers.app, "stream"):
        await asyncio.sleep(1)
        for value in [PRICE, *samples(40)[-8:]]:
            await receivers.check(value, value)


@pytest.mark.usefixtures("quick_suspension")
async def test_a_class_arrives_as_json_with_typed_fields() -> None:
    receivers = Receivers()
    async with serving(receivers.app, "stream"):
        await asyncio.sleep(1)
        sent = [Box(PRICE), Colour.RED]
        await receivers.check(sent, [{"content": PRICE, "at": PARIS}, "red"])


async def test_a_foreign_worker_gets_the_json_at_once() -> None:
    async with local_node() as url, Client(url) as client:
        call = client.transport.json
        await call("PUT", "/v1/rules/book", {"event": "paid", "job": {"name": "book"}})
        worker = await call("POST", "/v1/workers", {"name": "go", "tasks": ["book"], "speaks": []})
        await client.events.send("paid", INVOICE)
        answer = await call("POST", f"/v1/workers/{worker['worker_id']}/poll", {})
    (job,) = answer["jobs"]
    assert job["payload"] == {"event": "paid", "body": AS_JSON}
    assert "payload_types" not in job


class Part(TypedDict):
    amount: Any
    at: datetime


@dataclass
class Record:
    amount: Any
    at: datetime


@pytest.mark.parametrize("kind", [Part, Record])
async def test_an_annotation_may_declare_only_some_fields(kind: Any) -> None:
    app, arrived = Scheduler(name="shop"), []

    @app.on("paid")
    @app.task()
    async def book(body: kind):
        arrived.append(body if kind is Part else vars(body))

    @app.task()
    async def later(book, body: kind):
        arrived.append(body if kind is Part else vars(body))

    flow = app.workflow("flow")
    flow.add(later, after=flow.add(book))
    app.on("paid")(flow)
    async with serving(app, "stream"):
        await asyncio.sleep(1)
        await app.client.events.send("paid", INVOICE)
        await asyncio.sleep(1)
    assert exact(arrived) == exact([{"amount": PRICE, "at": PARIS}] * 3)


async def test_a_new_rule_gets_the_types_of_a_kept_event_and_an_edit_keeps_them() -> None:
    app, arrived = Scheduler(name="shop"), []

    @app.task()
    async def book(event, body):
        arrived.append(body)

    async with serving(app, "stream"):
        await app.client.events.send("paid", INVOICE)
        rule = {"event": "paid", "job": {"name": "book"}, "past": True}
        await app.client.transport.json("PUT", "/v1/rules/book", rule)
        await asyncio.sleep(1)
        (job,) = (await app.client.transport.json("GET", "/v1/jobs"))["items"]
        edited = {"event": "paid", "body": AS_JSON | {"amount": "free"}}
        await app.handle((await app.client.jobs.clone(job["id"], payload=edited)).id).result()
    assert exact(arrived) == exact([INVOICE, INVOICE | {"amount": "free"}])


@pytest.mark.usefixtures("quick_suspension")
@pytest.mark.parametrize("is_first_new", [True, False])
@pytest.mark.parametrize("route", ["handler", "wait"])
async def test_a_function_reads_the_same_event_on_every_worker(
    route: str, is_first_new: bool
) -> None:
    app, seen = Scheduler(name="shop"), []

    @app.on("handler")
    @app.task()
    async def book(ctx: Context, event, body):
        if event == "wait":
            body = (await ctx.event("wait", timeout="1h")).payload
        seen.append(body)
        for number in range(2):
            await ctx.sleep(("rest", number), 6)

    async with local_node() as url:
        app.use_nodes([url])
        async with app.client:
            async with (Worker if is_first_new else old_worker)(app):
                if route == "wait":
                    await book.submit("wait", None)
                await asyncio.sleep(2)
                await app.client.events.send(route, INVOICE)
                await asyncio.sleep(2)
            for worker in (old_worker, Worker):
                async with worker(app):
                    await asyncio.sleep(6.5)
    assert len(seen) >= 2
    assert exact(seen) == exact([INVOICE if is_first_new else AS_JSON] * len(seen))


async def test_a_wait_that_has_moved_to_an_old_worker_gets_json() -> None:
    app, seen = Scheduler(name="shop"), []

    @app.task()
    async def order(ctx: Context) -> None:
        async def listen() -> None:
            seen.append((await ctx.event("paid", timeout="1h")).payload)

        async def stay_on_the_next_worker() -> None:
            await ctx.sleep("rest", 20)
            await ctx.run("work", asyncio.sleep, 8)
            await ctx.sleep("again", 30)

        await asyncio.gather(listen(), stay_on_the_next_worker())

    async with local_node() as url:
        app.use_nodes([url])
        async with app.client:
            async with Worker(app):
                job = await order.submit()
                await asyncio.sleep(0.2)
            async with old_worker(app):
                await asyncio.sleep(22)
                await app.client.events.send("paid", INVOICE)
                await asyncio.sleep(10)
            async with Worker(app):
                await job.result(300)
    assert seen == [AS_JSON] * 2


@pytest.mark.parametrize("is_new", [True, False])
async def test_the_steps_of_a_workflow_get_an_event_on_every_worker(is_new: bool) -> None:
    app, seen = Scheduler(name="shop"), []

    @app.task()
    async def first(event, body):
        seen.append(body)
        await app.client.events.send("shipped", [INVOICE])

    @app.task()
    async def take(item):
        seen.append(item)

    flow = app.workflow("flow")
    shipped = flow.wait("shipped", event="shipped", after=flow.add(first))
    flow.add(take, "whole", after=shipped)
    flow.add(take, "items", each=shipped)
    app.on("paid")(flow)
    async with local_node() as url:
        app.use_nodes([url])
        async with app.client, (Worker if is_new else old_worker)(app):
            await asyncio.sleep(1)
            await app.client.events.send("paid", INVOICE)
            await asyncio.sleep(5)
    wanted = INVOICE if is_new else AS_JSON
    assert exact(sorted(seen, key=len)) == exact([[wanted], wanted, wanted])


async def test_the_helpers_for_unit_tests_keep_the_types_of_events() -> None:
    app = Scheduler(name="shop")

    @app.task()
    async def doubled(ctx: Context):
        return (await ctx.event("paid", timeout="1h")).payload["amount"] * 2

    assert await run_task(doubled, events=[("paid", INVOICE)]) == Decimal("39.80")
    await survives_interruptions(doubled, events=[("paid", INVOICE)])


async def test_malformed_or_huge_types_are_refused() -> None:
    app = Scheduler(name="shop")
    async with serving(app, "stream"):
        with pytest.raises(ValidationError, match="malformed"):
            await app.client.transport.json("POST", "/v1/events/e", {"payload_types": "secret"})
        with pytest.raises(ValidationError, match="too many parts"):
            await app.client.events.send("e", [Decimal(1), 1] * 5_000)
