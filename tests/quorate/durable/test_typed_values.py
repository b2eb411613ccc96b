"""Steps, checkpoints, messages, replies and published state keep the types of their values."""

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from decimal import Decimal
from typing import Any
from unittest.mock import patch
from uuid import UUID, uuid4

import pytest
import typed_values
from encrypted_tenant import encrypted_app
from hypothesis import Phase, given, settings
from observed_nodes import ObservedCluster, simulation
from typed_values import PARIS, STANDARD, WITH_CLASSES, Box, Colour, Model, Pair, Status, exact

from quorate import (
    BeginAgain,
    Context,
    JobFailed,
    MessageRejected,
    NonRetryable,
    PayloadInvalid,
    QuorateError,
    RetryLater,
    Scheduler,
    SyncContext,
    ValidationError,
    Worker,
)
from quorate.clients.values import value_types
from quorate.clients.values.codec import Codec
from quorate.testing import (
    ContextStub,
    eager,
    local_node,
    replay_jobs,
    run_task,
    survives_interruptions,
)
from quorate.wire.frames import TYPES
from quorate.worker.frame_decoding import CAPABILITIES

PRICE = {"price": Decimal("19.90"), "at": PARIS, "sizes": {(1, 2)}}


def drawn(strategy: Any, count: int) -> list[Any]:
    """Returns the same random values in every run."""
    values: list[Any] = []

    @settings(max_examples=count, derandomize=True, database=None, phases=[Phase.generate])
    @given(strategy)
    def collect(value: Any) -> None:
        values.append(value)

    collect()
    return values


@pytest.fixture(scope="module")
def values() -> list[tuple[Any, Any]]:
    """Pairs of a value that may have classes, and a standard value."""
    own = drawn(WITH_CLASSES, 60)[-20:]  # The first ones are trivial.
    standard = drawn(STANDARD, 60)[-20:]
    return [*zip(own, standard, strict=False)]


def declare_routes(app: Scheduler, values: list[tuple[Any, Any]], seen: list[Any]) -> Any:
    """Declares a function that reads each value again after a retry, and in an undo."""

    @app.task(max_retries=3)
    async def routes(ctx: Context, index: int) -> None:
        own = values[index][0]
        if ctx.attempt == 1:
            ctx.checkpoint(own)
            ctx.step("part").cursor = own
        undone = ctx.with_options(undo=lambda result: seen.append(("undo", result)))
        seen.append(("step", await undone.run("make", lambda: own)))
        message = await ctx.receive("order", timeout="1h")
        assert message is not None
        seen.append(("message", message.payload))
        if ctx.attempt == 1:
            raise RetryLater(1)
        seen.append(("checkpoint", ctx.last_checkpoint))
        seen.append(("cursor", ctx.step("part").cursor))
        await ctx.publish("state", message.payload)
        await ctx.reply(message, message.payload)
        raise NonRetryable("to run the undo")

    return routes


async def check_routes(
    app: Scheduler, routes: Any, values: list[tuple[Any, Any]], seen: list[Any]
) -> None:
    for index, (own, standard) in enumerate(values):
        seen.clear()
        job = routes.job(index, key=str(index))
        sent = await app.messages.send(job, standard, expects_reply=True)
        seen.append(("reply", await app.messages.reply(sent.job_id, sent.id)))
        seen.append(("state", await app.messages.state(sent.job_id, "state")))
        with pytest.raises(JobFailed, match="to run the undo"):
            await app.handle(sent.job_id).result()
        assert len({route for route, _ in seen}) == 7
        for route, got in seen:
            expected = standard if route in ("message", "reply", "state") else own
            assert exact(got) == exact(expected), route


@pytest.mark.parametrize("protocol", ["stream", "poll"])
@simulation()
async def test_random_values_arrive_unchanged(
    cluster: ObservedCluster, values: list[tuple[Any, Any]], protocol: str
) -> None:
    seen: list[Any] = []
    values = values if protocol == "stream" else values[-8:]
    routes = declare_routes(cluster.app, values, seen)
    await cluster.start_worker(protocol=protocol)
    await check_routes(cluster.app, routes, values, seen)


async def test_random_values_arrive_unchanged_in_the_test_kit(
    values: list[tuple[Any, Any]],
) -> None:
    app = Scheduler(name="shop")
    seen: list[Any] = []
    routes = declare_routes(app, values, seen)
    with eager(app):
        await check_routes(app, routes, values, seen)


async def get_user(number: int) -> Model:
    return Model(at=PARIS, price=Decimal(number))


async def everyday(ctx: Context) -> str:
    user = await ctx.run("user", lambda: get_user(1))
    token = await ctx.run("id", uuid4)
    items, cursor = await ctx.run("page", lambda: ([1, 2], None))
    await ctx.sleep("pause", "1h")
    return repr((user.at.tzinfo.key, user.price, type(token).__name__, items, cursor))


def everyday_in_a_thread(ctx: SyncContext) -> str:
    user = ctx.run("user", lambda: Model(at=PARIS))
    token = ctx.run("id", uuid4)
    items, cursor = ctx.run("page", lambda: ([1, 2], None))
    ctx.sleep("pause", "10s")
    return repr((user.at.tzinfo.key, user.price, type(token).__name__, items, cursor))


EVERYDAY = repr(("Europe/Paris", Decimal(1), "UUID", [1, 2], None))


@pytest.mark.parametrize("function", [everyday, everyday_in_a_thread])
async def test_everyday_steps_need_no_annotation_in_the_test_kit(function: Any) -> None:
    task = Scheduler(name="shop").task()(function)
    assert await run_task(task) == EVERYDAY
    mocks = {"user": Model(at=PARIS), "id": UUID(int=1)}
    assert await survives_interruptions(task, steps=mocks) == EVERYDAY


@simulation()
async def test_a_plain_function_replays_its_typed_steps(cluster: ObservedCluster) -> None:
    task = cluster.app.task()(everyday_in_a_thread)
    await cluster.start_worker()
    job = await task.submit()
    assert await job.result() == EVERYDAY
    assert cluster.job(job.id)["attempt"] == 2


@simulation()
async def test_readers_over_http_get_ordinary_json(cluster: ObservedCluster) -> None:
    @cluster.app.task()
    async def steps(ctx: Context) -> None:
        await ctx.run("plain", lambda: {"a": [1]})
        await ctx.run("typed", lambda: (Decimal("1.50"), 2))
        await ctx.publish("price", Decimal("1.50"))

    await cluster.start_worker()
    job = await steps.submit()
    await job.result()
    request = cluster.app.client.transport.json
    plain, typed, _ = (await request("GET", f"/v1/jobs/{job.id}/steps"))["items"]
    assert (plain["result"], typed["result"]) == ({"a": [1]}, ["1.50", 2])
    assert "result_types" not in plain
    assert (await request("GET", f"/v1/jobs/{job.id}/state/price"))["payload"] == "1.50"


async def answer(ctx: Context, kind: str = "Any") -> str:
    kinds = {"Any": Any, "Colour": Colour, "Pair": Pair, "str": str, "Box": list[Box]}
    message = await ctx.receive("question", kinds[kind], timeout=5)
    if message is not None:
        await ctx.reply(message, repr(message.payload))
    return "done"


@pytest.mark.parametrize(
    ("value", "kind", "expected"),
    [
        (Status.PAID, "Any", "paid"),
        (Colour.RED, "Colour", Colour.RED),
        (Pair(Decimal(1), PARIS), "Pair", Pair(Decimal(1), PARIS)),
        ((Box(Decimal(1)),), "Box", [Box(Decimal(1))]),
        (Decimal("1.0"), "str", "1.0"),
        (Colour.RED, "Any", MessageRejected),
        ({Colour.RED: 1}, "Any", MessageRejected),
        ([Pair(1, 2)], "Any", MessageRejected),
        ((Box(1),), "Any", MessageRejected),
        (b"ab", "str", MessageRejected),
    ],
)
async def test_only_the_receivers_annotation_names_a_class(
    value: Any, kind: str, expected: Any
) -> None:
    app = Scheduler(name="shop")
    task = app.task()(answer)
    with eager(app):
        request = app.messages.request(task.job(kind, key="k"), value)
        if expected is MessageRejected:
            with pytest.raises(MessageRejected, match=r"Name th|Annotate bytes"):
                await request
        else:
            assert await request == repr(expected)


async def test_a_sender_cannot_make_a_worker_import_a_module() -> None:
    app = Scheduler(name="shop")
    task = app.task()(answer)
    with eager(app):
        job = await task.submit()
        body = {"payload": {}, "payload_types": '["class","this:X",{},[]]', "expects_reply": True}
        with pytest.raises(ValidationError, match="only an annotation can name a class"):
            await app.client.transport.json("POST", f"/v1/jobs/{job.id}/messages", body)
    with pytest.raises(PayloadInvalid, match="only an annotation can name the class"):
        Codec(Any).restore({}, body["payload_types"])
    assert "this" not in sys.modules


@pytest.mark.parametrize("route", ["step", "reply", "state", "message", "result"])
async def test_the_node_stores_no_other_text_as_types(route: str) -> None:
    app = Scheduler(name="shop")

    @app.task(max_retries=0)
    async def order(ctx: Context) -> Any:
        if route == "step":
            await ctx.run("price", lambda: PRICE["price"])
        if route == "state":
            await ctx.publish("price", PRICE["price"])
        if route == "reply":
            await ctx.reply(await ctx.receive("order", timeout="1h"), PRICE["price"])
        return PRICE["price"]

    problem = "has stopped" if route == "step" else "the types are malformed"

    async def run() -> None:
        job = await order.submit(delay=1)
        await job.send(PRICE["price"] if route == "message" else 1)
        await job.result(60)

    async with local_node() as url:
        app.use_nodes([url])
        async with app.client, Worker(app):
            with (
                patch.dict(value_types._NAMES, {Decimal: "the card 4242"}),
                patch.dict(value_types.LEAVES, {"the card 4242": Decimal}),
                pytest.raises(QuorateError, match=problem),
            ):
                await run()


@simulation()
async def test_retries_and_clones_keep_the_types_of_kept_steps(cluster: ObservedCluster) -> None:
    results = [Box(PRICE), "again"]
    seen: list[Any] = []
    is_down = True

    @cluster.app.task(max_retries=0)
    async def order(ctx: Context) -> None:
        seen.append(await ctx.run("first", results.pop, 0))
        await ctx.run("second", lambda: 1 / (not is_down))

    jobs = cluster.app.client.jobs
    await cluster.start_worker()
    job = await order.submit()
    await cluster.finished(job.id)
    await jobs.retry(job.id)
    await cluster.finished(job.id)
    await cluster.finished((await jobs.clone(job.id, from_step="second")).job_id)
    await jobs.retry(job.id, from_step="first")
    await cluster.finished(job.id)
    assert exact(seen) == exact([Box(PRICE)] * 3 + ["again"])


@simulation()
async def test_messages_keep_their_types_through_restarts_and_handovers(
    cluster: ObservedCluster,
) -> None:
    seen: list[Any] = []

    @cluster.app.task()
    async def reader(ctx: Context, is_first: bool) -> None:
        message = await ctx.receive("next", timeout=5)
        assert message is not None
        seen.append(message.payload)
        if is_first:
            raise BeginAgain({"is_first": False})

    for number in range(4):
        await cluster.app.messages.submit_or_send(reader.job(True, key="k"), (number, PRICE))
    await cluster.start_worker()
    await cluster.until(lambda: len(seen) == 4)
    assert exact(seen) == exact([(number, PRICE) for number in range(4)])
    assert cluster.submitted == 2


@simulation()
async def test_a_renamed_class_stops_its_job_and_the_plan_says_so(cluster: ObservedCluster) -> None:
    @cluster.app.task()
    async def order(ctx: Context) -> str:
        box = await ctx.run("pack", lambda: Box("shoes"))
        await ctx.sleep("pause", 100)
        return str(box.content)

    await cluster.start_worker()
    job = await order.submit()
    await asyncio.sleep(70)
    with patch.object(typed_values, "Box", None):
        (replay,) = await replay_jobs(cluster.app)
        assert replay.verdict == "stops"
        assert "the class typed_values.Box no longer exists" in replay.detail
        await cluster.until(lambda: cluster.job(job.id)["reason"] == "stopped")
    await cluster.app.client.jobs.retry(job.id)
    assert await job.result() == "shoes"


def test_a_checkpoint_with_a_renamed_class_is_refused() -> None:
    first = ContextStub()
    first.checkpoint(Box(1))
    with patch.object(typed_values, "Box", None), pytest.raises(PayloadInvalid, match="no longer"):
        _ = ContextStub(after=first).last_checkpoint


def test_a_checkpoint_that_the_code_has_changed_gets_new_types() -> None:
    first = ContextStub()
    state: list[Any] = ["1"]
    first.checkpoint(state)
    state.insert(0, Decimal(1))
    first.step("part").cursor = 1
    assert exact(ContextStub(after=first).last_checkpoint) == exact([Decimal(1), "1"])


@asynccontextmanager
async def old_worker(app: Scheduler) -> AsyncIterator[None]:
    """Runs a worker that does not declare the capability, like one in another language."""
    CAPABILITIES.remove(TYPES)
    try:
        async with Worker(app):
            yield
    finally:
        CAPABILITIES.append(TYPES)


@pytest.mark.parametrize("route", ["step", "checkpoint", "message", "none"])
async def test_an_old_worker_gets_no_job_with_types(route: str) -> None:
    seen: list[Any] = []

    async def order(ctx: Context) -> None:
        if route == "checkpoint" and ctx.attempt == 1:
            ctx.checkpoint(PRICE)
        result = await ctx.run("price", lambda: PRICE if route == "step" else None)
        if ctx.attempt == 1:
            raise RetryLater(30)
        message = await ctx.receive("next", timeout=1)
        seen.append(result or ctx.last_checkpoint or (message and message.payload))

    async with encrypted_app() as app:
        task = app.task()(order)
        async with Worker(app):
            job = await task.submit()
            await asyncio.sleep(5)
        if route == "message":
            await job.send(PRICE)
        async with old_worker(app):
            await asyncio.sleep(60)
            assert seen == ([None] if route == "none" else [])
            why = str(await app.client.jobs.why(job.id))
            assert ("Upgrade a Python worker" in why) == (route != "none")
        async with Worker(app):
            await job.result(60)
    assert exact(seen) == exact([None if route == "none" else PRICE])


async def test_a_job_that_runs_on_an_old_worker_takes_no_typed_message() -> None:
    async with encrypted_app() as app:
        task = app.task()(answer)
        async with old_worker(app):
            job = await task.submit()
            await asyncio.sleep(1)
            with pytest.raises(PayloadInvalid, match="worker cannot restore types"):
                await job.send(Decimal(1))
            assert await job.request(Status.PAID) == "'paid'"
