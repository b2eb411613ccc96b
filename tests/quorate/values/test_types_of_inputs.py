"""A result keeps its standard types in every job to which the node passes it on."""

import asyncio
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from typing import Any

import pytest
from typed_values import PARIS, exact
from value_workers import as_result, old_worker, samples, serving

from cluster.services.workflows import validate_and_plan_steps
from quorate import (
    Batch,
    Client,
    Context,
    EndedJob,
    JobFailed,
    NonRetryable,
    PayloadInvalid,
    Results,
    Scheduler,
    Worker,
    WorkflowFailed,
    current,
)
from quorate.clients.payloads import with_payload_types
from quorate.executors.external_engine_function import DelegatedFunction
from quorate.testing import local_node

PRICE = Decimal("1.5")
VALUES = [{"sum": PRICE}, PARIS, "plain", {1: {b"x"}}, None, [PRICE, 2, PRICE], PRICE, "plain"]
EVERYWHERE = pytest.mark.parametrize("where", ["kit", "stream"])


@dataclass
class Meeting:
    at: datetime


def shop() -> tuple[Scheduler, Any, Any, list[Any]]:
    app = Scheduler(name="shop")
    got: list[Any] = []

    @app.task
    async def give(n):
        return VALUES[n]

    @app.task
    async def take(value):
        got.append(value)

    return app, give, take, got


async def result_of(work: Any, *args: Any, **kwargs: Any) -> Any:
    return await (await work.submit(*args, **kwargs)).result(600)


@EVERYWHERE
async def test_a_chain_passes_on_standard_types(where: str) -> None:
    app, give, take, got = shop()
    async with serving(app, where):
        for n in range(len(VALUES)):
            await result_of(app.chain(give.job(n), take))
        await result_of(app.chain(app.group(map(give.job, range(len(VALUES)))), take))
    assert exact(got) == exact([*VALUES, VALUES])


async def test_the_types_follow_the_binding_of_the_payload() -> None:
    app, give, _, got = shop()

    @app.task
    async def with_default(order, unit="EUR"):
        got.append(order["sum"])

    @app.task
    async def whole(sum: dict):
        got.append(sum["sum"])

    @app.task
    async def first(order, other):
        got.append(order["sum"])

    @app.task
    async def keywords(**fields):
        got.append(fields["sum"])

    @app.task(batch=Batch(size=1))
    async def rows(items):
        got.append(items[0]["sum"])
        return [None]

    @app.task
    async def durable(ctx: Context, order):
        await ctx.sleep("rest", 60)
        got.append(order["sum"])

    links = [with_default, whole, first.job(other=1), keywords, rows, durable]
    async with serving(app, "stream"):
        for link in links:
            await result_of(app.chain(give.job(0), link))
    assert exact(got) == exact([PRICE] * len(links))


async def test_an_annotation_decides_how_an_object_is_read() -> None:
    app = Scheduler(name="shop")

    @app.task
    async def plan() -> dict:
        return {"dropped": PRICE, "at": PARIS}

    @app.task
    async def meet(meeting: Meeting) -> str:
        return str(meeting.at.tzinfo)

    @app.task
    async def as_text(at: str, dropped) -> list[str]:
        return [at, repr(dropped)]

    async with serving(app, "kit"):
        assert await result_of(app.chain(plan, meet)) == "Europe/Paris"
        assert await result_of(app.chain(plan, as_text)) == [PARIS.isoformat(), repr(PRICE)]


@EVERYWHERE
async def test_each_item_has_its_own_types(where: str) -> None:
    app = Scheduler(name="shop")
    flow = app.workflow("items")
    got: dict[str, Any] = {}
    is_broken = True

    @flow.task
    async def values():
        return VALUES

    @flow.task
    async def rate():
        return PRICE

    @flow.task(each=values, max_parallel=3)
    async def echo(value, rate):
        if is_broken and value in (PARIS, PRICE):
            raise NonRetryable("broken")
        assert exact(rate) == exact(PRICE)
        return value

    @flow.task(each=echo)
    async def again(value):
        return value

    @flow.task
    async def listed(again):
        got["list"] = again

    @flow.task
    async def streamed(echo: Results):
        got["stream"] = [each async for each in echo]

    async with serving(app, where):
        run = await flow.submit()
        with pytest.raises(WorkflowFailed, match="2 of 8 items failed"):
            await run.result(600)
        is_broken = False
        await run.retry()
        await run.result(600)
    assert exact(got["list"]) == exact(got["stream"]) == exact(VALUES)


@pytest.mark.parametrize("is_encrypted", [False, True])
async def test_random_values_pass_through_items_lists_and_steps(is_encrypted: bool) -> None:
    values = samples(60)
    async with local_node(encryption_key=f"red={'ab' * 32}") as url:
        async with Client(url) as anybody:
            first = await anybody.access.init()
        async with Client(url, key=first.key) as admin:
            if is_encrypted:
                await admin.access.encrypt("red")
            key = (await admin.access.create("lead", "admin", tenant="red")).key
        app = Scheduler(url, name="shop", key=key)
        flow = app.workflow("random")

        @flow.task
        async def drawn():
            return values

        @flow.task(each=drawn)
        async def boxed(value):
            return [value]

        @flow.task
        async def both(drawn, boxed):
            return [drawn, [value for (value,) in boxed]]

        async with app.client, Worker(app):
            assert exact(await result_of(flow)) == exact(as_result([values, values]))


async def test_in_a_run_of_an_earlier_release_a_result_that_needs_types_stops_its_job(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def without_type_texts(plans: Any) -> Any:
        yield
        return plans

    monkeypatch.setattr(validate_and_plan_steps, "with_type_texts", without_type_texts)
    app, give, take, got = shop()
    async with serving(app, "stream"):
        await result_of(app.chain(give.job(2), take))
        with pytest.raises(TimeoutError, match="it has stopped"):
            await (await app.chain(give.job(6), take).submit()).result(10)
    assert got == ["plain"]


def test_an_external_engine_takes_no_input_that_only_types_restore() -> None:
    engine = object.__new__(DelegatedFunction)
    payload = with_payload_types(b'"1.5"', '["inputs",["Decimal"],null]')

    def annotated(amount: Decimal) -> None: ...

    def plain(amount) -> None: ...

    app = Scheduler(name="shop")
    engine._signature = app.task(annotated).signature()
    engine._require_annotations(payload)
    engine._signature = app.task(plain).signature()
    with pytest.raises(PayloadInvalid, match="`amount` would reach the external engine as plain"):
        engine.start(payload, current)


async def test_the_items_of_an_annotated_list_keep_their_zones() -> None:
    app = Scheduler(name="shop")
    flow = app.workflow("meetings")

    @flow.task
    async def meetings() -> list[Meeting]:
        return [Meeting(PARIS), Meeting(PARIS)]

    @flow.task(each=meetings)
    async def remind(meeting):
        return meeting.at

    async with serving(app, "kit"):
        assert exact(await result_of(flow)) == exact([PARIS, PARIS])


@EVERYWHERE
async def test_an_included_workflow_passes_on_and_returns_types(where: str) -> None:
    app, give, take, got = shop()
    inner = app.workflow("inner")
    inner.add(give, "price", payload=6)
    inner.add(give, "time", payload=1)
    outer = app.workflow("outer")
    outer.add(take, after=outer.include(inner))
    last = app.workflow("last")
    last.include(inner)
    expected = {"price": PRICE, "time": PARIS}
    async with serving(app, where):
        await result_of(outer)
        got.append(await result_of(last))
    assert exact(got) == exact([expected, expected])


@EVERYWHERE
async def test_undos_and_follow_up_jobs_get_the_types(where: str) -> None:
    app, give, _, got = shop()
    flow = app.workflow("saga")

    @give.undo
    async def take_back(job: EndedJob):
        got.append(job.output)

    @app.task
    async def notify(job: EndedJob[str], unit):
        got.append([job.output, unit])

    @app.task(max_retries=0)
    async def caller(ctx: Context):
        got.append(await ctx.call("give", give, 6))
        await ctx.call("other", give, 1)
        raise NonRetryable("declined")

    @flow.task(after=flow.add(give, each=[0, 2, 6], max_parallel=1))
    async def fail():
        raise NonRetryable("declined")

    async with serving(app, where):
        with pytest.raises(WorkflowFailed):
            await result_of(flow)
        assert sorted(map(repr, got)) == sorted(repr(VALUES[n]) for n in (0, 2, 6))
        got.clear()
        with pytest.raises(JobFailed):
            await result_of(caller)
        await result_of(give, 6, on_success=notify.job(unit=PRICE))
        await asyncio.sleep(60)
    expected = [PRICE, PARIS, PRICE, ["1.5", PRICE]]
    assert sorted(map(repr, got)) == sorted(map(repr, expected))


async def test_a_final_step_with_an_undo_returns_its_types() -> None:
    app, give, _, _ = shop()

    @give.undo
    async def take_back(job: EndedJob): ...

    async with serving(app, "kit"):
        assert exact(await result_of(app.chain(give.job(6)))) == exact(PRICE)


async def test_only_a_step_with_typed_inputs_waits_for_a_worker_that_restores_them() -> None:
    app, give, take, got = shop()
    later = take.with_options(queue="later")
    async with local_node() as url:
        app.use_nodes([url])
        async with (
            app.client,
            old_worker(app, queues=["later"]),
            Worker(app, queues=["default"]),
        ):
            typed = await app.chain(give.job(6), later).submit()
            await result_of(app.chain(give.job(2), later))
            await asyncio.sleep(60)
            assert got == ["plain"]
            async with Worker(app, queues=["later"]):
                await typed.result(600)
    assert exact(got) == exact(["plain", PRICE])
