"""A job's arguments are bound once: later attempts get the same values, unvalidated."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any
from uuid import UUID, uuid4

import msgspec
import pytest
from pydantic import (
    AfterValidator,
    BaseModel,
    Field,
    FutureDatetime,
    SecretStr,
    field_serializer,
    field_validator,
)

from quorate import Context, NonRetryable, Scheduler, SyncContext, Worker
from quorate.application.arguments.restored_values import restored
from quorate.deploys.plan import plan_deploy
from quorate.testing import local_node, survives_interruptions
from tests.quorate.durable.shop_releases import Shop, open_shop

pytestmark = pytest.mark.usefixtures("forked")

RULES = {"is_open": True}


class Payment(BaseModel):
    cents: int
    reference: UUID = Field(default_factory=uuid4, alias="Reference")
    password: SecretStr = SecretStr("hunter2")

    @field_validator("cents")
    @classmethod
    def in_cents(cls, euros: int) -> int:
        return euros * 100


@dataclass(frozen=True)
class PlainPayment:
    cents: int
    reference: UUID = field(default_factory=uuid4)


class StructPayment(msgspec.Struct, frozen=True):
    cents: int
    reference: UUID = msgspec.field(default_factory=uuid4)


class HiddenPayment(BaseModel):
    cents: int
    reference: UUID = Field(default_factory=uuid4, exclude=True)


class MaskedPayment(BaseModel):
    cents: int
    reference: UUID = Field(default_factory=uuid4)

    @field_serializer("reference")
    def masked(self, reference: UUID) -> str:
        return "hidden"


def while_open(text: str) -> str:
    assert RULES["is_open"]
    return text.upper()


class Booking(BaseModel):
    check_in: FutureDatetime
    guests: list[Annotated[str, AfterValidator(while_open)]]


@pytest.fixture
async def shop() -> AsyncIterator[Shop]:
    RULES["is_open"] = True
    async with open_shop() as found:
        yield found


async def begin_over_http(shop: Shop, function: Any, payload: Any) -> None:
    await shop.add(function)
    shop.job = await shop.site.client.submit("order", payload)
    await asyncio.sleep(2)


def taking(kind: Any, function: Any) -> Any:
    function.__annotations__["payment"] = kind
    return function


@pytest.mark.parametrize("is_plain", [False, True])
@pytest.mark.parametrize(
    "kind", [Payment, PlainPayment, StructPayment, HiddenPayment, MaskedPayment]
)
async def test_every_replay_gets_the_same_default(shop: Shop, kind: Any, is_plain: bool) -> None:
    seen: list[Any] = []

    async def order(payment: Any, ctx: Context) -> None:
        seen.append(payment)
        await shop.wait()

    def plain(payment: Any, ctx: SyncContext) -> None:
        seen.append(payment)
        ctx.receive("go", timeout="1d")

    await begin_over_http(shop, taking(list[kind], plain if is_plain else order), [{"cents": 9}])
    await shop.send()
    assert await shop.job.status() == "completed"
    assert len(seen) > 1 and all(each == seen[0] for each in seen)
    if kind is Payment:
        (payment,) = seen[-1]
        assert (payment.cents, payment.model_fields_set) == (900, {"cents"})
        assert payment.password.get_secret_value() == "hunter2"
        assert "hunter2" not in str(await shop.jobs.steps(shop.job.id))


async def test_a_new_default_does_not_cut_a_cancellation_short(shop: Shop) -> None:
    def release(kind: Any) -> Any:
        def order(payment: Any, ctx: SyncContext) -> None:
            ctx.with_options(undo=lambda _: shop.done.append("refund")).run("charge", str)
            ctx.receive("go", timeout="1d")

        return taking(kind, order)

    await begin_over_http(shop, release(make_dataclass("Old", [("cents", int)])), {"cents": 9})
    await shop.stop()
    await shop.job.cancel()
    await shop.deploy(release(PlainPayment))
    assert (await shop.job.status(), shop.done) == ("cancelled", ["refund"])


@pytest.mark.parametrize("is_plain", [False, True])
async def test_every_attempt_of_an_ordinary_job_gets_the_same_default(
    shop: Shop, is_plain: bool
) -> None:
    tokens: list[UUID] = []

    def plain(order: int, token: UUID = Field(default_factory=uuid4)) -> None:  # noqa: B008
        tokens.append(token)
        print("attempt", len(tokens))
        assert len(tokens) == 4

    async def order(order: int, token: UUID = Field(default_factory=uuid4)) -> None:  # noqa: B008
        plain(order, token)

    shop.options = {"max_retries": 2}
    await shop.begin(plain if is_plain else order, payload={"order": 7})
    await shop.site.until_all_jobs_end()
    await shop.retry(payload={"order": 8})
    assert await shop.job.status() == "completed"
    assert len(tokens) == 4 and len({*tokens}) == 1


async def test_a_job_that_passes_its_arguments_saves_none(shop: Shop) -> None:
    async def order(payment: PlainPayment, ctx: Context) -> None:
        await shop.step("charge")

    await shop.begin(order, payload=PlainPayment(9))
    assert [each.name for each in await shop.jobs.steps(shop.job.id)] == ["charge"]


async def test_a_changed_default_applies_only_to_new_jobs(shop: Shop) -> None:
    def pricing(price: int) -> Any:
        async def order(item: str, ctx: Context, cents: int = price, tool: Any = print) -> int:
            await shop.wait()
            assert tool is print
            return cents

        return order

    await shop.begin(pricing(900), payload={"item": "tea"})
    await shop.deploy(pricing(1200))
    await shop.send()
    assert await shop.job.result(timeout=1) == 900


async def test_the_default_of_an_added_parameter_is_fixed_too(shop: Shop) -> None:
    async def old(item: str, ctx: Context) -> None:
        await shop.wait("first")

    async def new(item: str, ctx: Context, token: UUID = Field(default_factory=uuid4)) -> None:  # noqa: B008
        tokens.append(token)
        await shop.wait("first")
        await shop.wait("second")

    tokens: list[UUID] = []
    await shop.begin(old, payload="tea")
    await shop.deploy(new)
    await shop.send()
    await shop.send()
    assert await shop.job.status() == "completed" and len({*tokens}) == 1


async def test_arguments_are_not_validated_again(shop: Shop) -> None:
    async def order(booking: Booking, ctx: Context) -> list[str]:
        await shop.wait()
        assert isinstance(booking.check_in, datetime)
        return booking.guests

    check_in = datetime.now(UTC) + timedelta(days=1)
    await begin_over_http(shop, order, {"check_in": check_in, "guests": ["ann"]})
    RULES["is_open"] = False
    assert (await shop.check(order)).verdict == "resumes"
    await shop.send()
    assert await shop.job.result(timeout=1) == ["ANN"]


def test_a_time_that_has_passed_is_restored() -> None:
    booking = restored(Booking | None, {"check_in": "2001-01-01T00:00:00Z", "guests": ["ANN"]})
    assert (booking.check_in, booking.guests) == (datetime(2001, 1, 1, tzinfo=UTC), ["ANN"])


@pytest.mark.parametrize("payload", [{"item": "tea"}, {"item": "tea", "note": "hot"}])
async def test_a_function_outlives_a_removed_parameter(shop: Shop, payload: Any) -> None:
    async def old(item: str, ctx: Context, note: str = "", cups: int = 1) -> str:
        await shop.wait()
        return note

    async def new(item: str, ctx: Context, cups: int = 1) -> str:
        await shop.wait()
        return item

    await shop.begin(old, payload=payload)
    assert not (await plan_deploy(shop.app(new), shop.site.client)).affected
    await shop.deploy(new)
    await shop.send()
    assert await shop.job.result(timeout=1) == "tea"


@pytest.mark.parametrize("change", ["name", "type"])
async def test_an_argument_that_cannot_be_passed_stops_the_job(shop: Shop, change: str) -> None:
    async def old(item: str, ctx: Context, cents: int = 900) -> None:
        await shop.wait()

    async def renamed(item: str, ctx: Context, price: int = 900) -> None:
        await shop.wait()

    async def retyped(item: list[str], ctx: Context, cents: int = 900) -> None:
        await shop.wait()

    new = renamed if change == "name" else retyped
    await shop.begin(old, payload={"item": "tea", "cents": 5})
    assert (await shop.check(new)).verdict == "stops"
    await shop.deploy(new)
    await shop.send()
    assert await shop.job.status() != "completed"


async def test_a_new_payload_is_validated_and_keeps_the_defaults(shop: Shop) -> None:
    seen: list[Payment] = []

    async def order(payment: Payment, ctx: Context) -> None:
        seen.append(payment)
        await shop.step("charge")
        if payment.cents != 500:
            raise NonRetryable("the payload is wrong")

    shop.options = {"max_retries": 0}
    await begin_over_http(shop, order, {"cents": 9})
    await shop.retry(payload={"cents": 5}, keep_steps=True)
    assert await shop.job.status() == "completed"
    assert [each.cents for each in seen] == [900, 500] and seen[0].reference == seen[1].reference


async def test_a_clone_with_a_payload_binds_it_anew(shop: Shop) -> None:
    seen: list[int] = []

    async def order(payment: Payment, ctx: Context) -> None:
        seen.append(payment.cents)
        await shop.step("charge")
        await shop.step("ship")

    await begin_over_http(shop, order, {"cents": 9})
    await shop.jobs.clone(shop.job.id, from_step="ship", payload={"cents": 5}, confirm="yes")
    await asyncio.sleep(2)
    assert (seen, shop.done) == ([900, 500], ["charge", "ship", "ship"])


@pytest.mark.parametrize("is_field", [False, True])
@pytest.mark.parametrize(
    "later", [None, {}, {"fee": 2, "text": Decimal(1), "parts": [[]], "tax": 1}]
)
async def test_values_without_an_annotation_keep_their_types(
    shop: Shop, later: dict[str, Any] | None, is_field: bool
) -> None:
    seen: list[Any] = []

    def make() -> dict[str, Any]:
        if seen and later is not None:
            return later
        return {"fee": Decimal("1.50"), "text": "1.50", "parts": [(uuid4(), datetime.now(UTC))]}

    class Bill(BaseModel):
        terms: dict[str, Any] = Field(default_factory=make)

    async def order(
        payment: Any,
        ctx: Context,
        terms: dict[str, Any] = Field(default_factory=make),  # noqa: B008
    ) -> None:
        seen.append(payment.terms if is_field else terms)
        await shop.wait()

    await begin_over_http(shop, taking(Bill, order), {"payment": {}})
    await shop.send()
    assert (seen[0]["fee"], seen[0]["text"]) == (Decimal("1.50"), "1.50")
    assert [*map(type, seen[0]["parts"][0])] == [UUID, datetime]
    assert len(seen) > 1 and all(each == seen[0] for each in seen)


async def test_the_test_kit_fixes_the_arguments_too() -> None:
    async def order(item: str, ctx: Context, token: UUID = Field(default_factory=uuid4)) -> None:  # noqa: B008
        await ctx.run("charge", str, token)

    await survives_interruptions(Scheduler(name="kit").task()(order), "tea")


# -- in a pool process -----------------------------------------------------------------------------

apart = Scheduler(name="apart")


@apart.task(kind="process", on_error="stop")
def pay_apart(payment: PlainPayment, log: Path, ctx: SyncContext) -> None:
    ctx.with_options(undo=lambda _: log.unlink()).run("charge", log.touch)
    with log.open("a") as file:
        print(payment.reference, file=file)
    assert len(log.read_text().split()) > 1


@pytest.mark.real
async def test_a_function_in_a_process_stops_for_a_bug_and_keeps_its_arguments(
    tmp_path: Path,
) -> None:
    log = tmp_path / "log"
    async with local_node() as url:
        apart.use_nodes(url)
        async with Worker(apart, nodes=url), asyncio.timeout(120):
            job = await apart.client.submit("pay_apart", {"payment": {"cents": 9}, "log": log})
            while (view := await job.job()).error_type != "ReplayDiverged":
                assert view.status in ("pending", "running")
                await asyncio.sleep(0.05)
            await job.result()
        await apart.close()
    first, second = log.read_text().split()
    assert first == second
