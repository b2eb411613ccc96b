"""A replay stops if its code would drop a field of a saved value that earlier code has read."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import asdict, make_dataclass
from enum import Enum
from typing import Any, NamedTuple

import pytest
from pydantic import BaseModel, model_validator

from quorate import Context
from quorate.deploys.plan import plan_deploy
from tests.quorate.applications.contract_tasks import PartialRefund, Refund, problem_of
from tests.quorate.durable.shop_releases import Shop, open_shop

Renamed = make_dataclass("Refund", [("order", int), ("amount", int, 0)])
BODY = {"order": 1, "cents": 5}
SOURCES = ["step", "call", "message", "answer"]


@pytest.fixture
async def shop() -> AsyncIterator[Shop]:
    async with open_shop() as shop:
        yield shop


def returning(kind: Any, body: Any) -> Any:
    async def get() -> Any:
        return body

    get.__annotations__["return"] = kind
    return get


def release(shop: Shop, source: str, kind: Any, body: Any = BODY) -> Any:
    child = returning(kind, body)

    async def order(ctx: Context) -> Any:
        if source == "step":
            value = await ctx.run("get", child)
        elif source == "call":
            value = await ctx.call("get", app.tasks["child"])
        elif source == "message":
            value = (await ctx.receive("get", kind, topic="body", timeout="1d")).payload
        else:
            value = (await ctx.ask("get", kind, timeout="1d")).value
        await shop.wait("first")
        await shop.wait("second")
        return dict(value) if isinstance(value, BaseModel) else asdict(value)

    app = shop.app(order)
    app.task(name="child")(child)
    return app


async def begin(shop: Shop, source: str, kind: Any, body: Any = BODY) -> None:
    app = release(shop, source, kind, body)
    await shop.site.start(app, release="old")
    shop.job = await app.submit("order")
    await asyncio.sleep(2)
    if source == "message":
        await shop.send(body, topic="body")
    elif source == "answer":
        (question,) = await app.client.questions.list()
        await app.client.questions.answer(question.id, body)
        await asyncio.sleep(2)
    await shop.stop()


async def finish(shop: Shop, app: Any) -> Any:
    assert not (await plan_deploy(app, app.client, release="new")).affected
    await shop.site.start(app, release="new")
    await shop.send()
    await shop.send()
    return await shop.job.result(10)


@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize("kind", [Refund, Renamed])
async def test_a_job_goes_to_the_release_that_keeps_its_field(
    shop: Shop, source: str, kind: Any
) -> None:
    await begin(shop, source, PartialRefund)
    new = release(shop, source, kind)
    (work,) = (await plan_deploy(new, new.client, release="new")).affected
    assert "drop the field `cents`" in work.problem
    await shop.site.start(new, release="new")
    await shop.send()
    await shop.send()
    assert "drop the field `cents`" in await shop.why()
    await shop.site.start(release(shop, source, PartialRefund), release="old")
    assert await shop.job.result(30) == BODY


@pytest.mark.parametrize("source", SOURCES)
async def test_a_field_with_its_default_can_be_removed(shop: Shop, source: str) -> None:
    await begin(shop, source, PartialRefund, {"order": 1, "cents": 0})
    assert await finish(shop, release(shop, source, Refund)) == {"order": 1}


@pytest.mark.parametrize("source", ["step", "call", "message"])
@pytest.mark.parametrize("kind", [Refund, Renamed])
async def test_a_field_that_was_never_read_is_no_loss(shop: Shop, source: str, kind: Any) -> None:
    await begin(shop, source, Refund)
    assert await finish(shop, release(shop, source, kind)) == asdict(kind(1))


async def test_an_accepted_loss_stays_accepted(shop: Shop) -> None:
    await begin(shop, "step", PartialRefund)
    await shop.site.start(release(shop, "step", Refund), release="new")
    await shop.send()
    await shop.retry(accept_changes=True)
    assert [each.name for each in await shop.jobs.steps(shop.job.id)][:2] == ["get", "first"]
    await shop.send()
    assert await shop.job.result(10) == {"order": 1}


def reading(shop: Shop, *kinds: Any) -> Any:
    async def order(ctx: Context) -> None:
        for number, kind in enumerate(kinds):
            await ctx.receive(f"get-{number}", kind, timeout="1d")
        await shop.wait()

    return order


async def test_a_rollback_notices_a_later_value_of_a_loop(shop: Shop) -> None:
    old = reading(shop, *[Refund] * 3)
    await shop.begin(old)
    await shop.deploy(reading(shop, *[PartialRefund] * 3))
    await shop.send({"order": 1})
    await shop.send({"order": 1})
    assert (await shop.check(old)).verdict == "resumes"
    await shop.send(BODY)
    assert "'get-2'" in (await shop.check(old)).detail


async def test_senders_may_go_on_sending_a_removed_field(shop: Shop) -> None:
    await shop.begin(reading(shop, *[PartialRefund] * 3))
    await shop.deploy(reading(shop, *[Refund] * 3))
    for body in {"order": 1}, BODY, BODY, None:
        await shop.send(body)
    assert await shop.job.result(10) is None


async def test_only_the_second_use_of_a_type_changes(shop: Shop) -> None:
    await shop.begin(reading(shop, PartialRefund, PartialRefund))
    await shop.send(BODY)
    await shop.send(BODY)
    assert "'get-1'" in (await shop.check(reading(shop, PartialRefund, Refund))).detail


async def test_one_function_reads_with_a_wide_and_a_narrow_type(shop: Shop) -> None:
    await shop.begin(reading(shop, *[PartialRefund, Refund] * 2))
    for _ in range(5):
        await shop.send(BODY)
    assert await shop.job.result(10) is None


async def test_a_retry_keeps_the_recorded_types(shop: Shop) -> None:
    def failing(kind: Any) -> Any:
        async def order(ctx: Context) -> None:
            await ctx.run("get", returning(kind, BODY))
            await ctx.run("pay", int, "no number")

        return order

    shop.options = {"max_retries": 0}
    await shop.begin(failing(PartialRefund))
    await shop.deploy(failing(Refund))
    await shop.retry()
    assert "drop the field `cents`" in await shop.why()


async def test_a_function_that_completes_at_once_saves_only_its_steps(shop: Shop) -> None:
    async def order(ctx: Context) -> int:
        for number, kind in enumerate([Refund, PartialRefund, dict, Refund]):
            await ctx.run(("get", number), returning(kind, BODY))
        answer = await shop.site.client.transport.json("GET", f"/v1/jobs/{ctx.job_id}/steps")
        return len(answer["items"])

    await shop.begin(order)
    assert await shop.job.result(10) == 4


async def test_a_stopping_worker_records_the_types_of_a_running_function(shop: Shop) -> None:
    def slow(kind: Any) -> Any:
        async def order(ctx: Context) -> None:
            await ctx.run("get", returning(kind, BODY))
            await ctx.run("pay", asyncio.sleep, 200)

        return order

    await shop.begin(slow(PartialRefund))
    await shop.stop()
    assert "drop the field `cents`" in (await shop.check(slow(Refund))).detail


class Migrated(BaseModel):
    amount: int = 0
    order: int

    @model_validator(mode="before")
    @classmethod
    def migrate(cls, data: Any) -> Any:
        return {"amount": data.pop("cents", 0), **data}


async def test_a_validator_can_migrate_a_saved_value(shop: Shop) -> None:
    await begin(shop, "step", PartialRefund)
    assert await finish(shop, release(shop, "step", Migrated)) == {"order": 1, "amount": 5}


def test_a_validator_excuses_only_the_fields_that_it_reads() -> None:
    noted = make_dataclass("Refund", [("order", int), ("cents", int), ("note", str)])
    assert not problem_of(PartialRefund, Migrated, PartialRefund(1, 5))
    assert "value.note" in problem_of(noted, Migrated, noted(1, 5, "late"))


class Price(NamedTuple):
    net: int
    tax: int


class PriceWithFee(NamedTuple):
    net: int
    fee: int
    tax: int = 0


@pytest.mark.parametrize(
    ("old", "new", "body", "problem"),
    [
        (Enum("Vote", "YES NO"), Enum("Vote", "OPEN YES NO"), 2, "another order"),
        (Enum("Vote", "YES NO"), Enum("Vote", "YES NO OPEN"), 2, ""),
        (Price, PriceWithFee, [100, 19], "another order"),
        (dict, Refund, BODY, "`cents`"),
        (dict, PartialRefund, BODY, ""),
    ],
)
async def test_a_value_keeps_its_meaning(
    shop: Shop, old: Any, new: Any, body: Any, problem: str
) -> None:
    await shop.begin(reading(shop, old))
    await shop.send(body)
    check = await shop.check(reading(shop, new))
    assert problem in check.detail if problem else check.verdict == "resumes"


async def test_a_call_changes_to_the_type_of_an_earlier_call(shop: Shop) -> None:
    old = reading(shop, Refund, PartialRefund, PartialRefund, Refund)
    await shop.begin(old)
    for _ in range(4):
        await shop.send(BODY)
    assert (await shop.check(old)).verdict == "resumes"
    new = reading(shop, Refund, PartialRefund, Refund, Refund)
    assert "'get-2'" in (await shop.check(new)).detail


async def test_a_later_dict_becomes_a_model(shop: Shop) -> None:
    await shop.begin(reading(shop, dict, dict))
    await shop.send(BODY)
    await shop.send(BODY)
    assert "'get-1'" in (await shop.check(reading(shop, dict, Refund))).detail
