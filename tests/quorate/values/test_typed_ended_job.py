"""`EndedJob[T]` gives an undo or a follow-up job the result as a `T`. `EndedJob` gives its JSON."""

import asyncio
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

import pytest
from pydantic import BaseModel

from quorate import Context, EndedJob, NonRetryable, PayloadInvalid, Scheduler, Worker
from quorate.testing import eager, local_node

PRICE = Decimal("19.99")


@dataclass
class Receipt:
    amount: Decimal


@dataclass
class Voucher:
    amount: Decimal


class Invoice(BaseModel):
    amount: Decimal


CASES = [
    (Decimal, PRICE),
    (Receipt, Receipt(PRICE)),
    (Invoice, Invoice(amount=PRICE)),
    (list[Invoice], [Invoice(amount=PRICE)]),
    (Receipt | Voucher, Voucher(PRICE)),
    (tuple[bytes, int], (b"\x00", 1)),
]
RECEIVERS = ("call", "on_success", "outcome", "step")


async def submit_all(app: Scheduler, flow: Any) -> None:
    await app.submit("order")
    await app.tasks["pay"].submit(on_success=app.tasks["notify"].job("team"))
    await flow.submit()


def declare(app: Scheduler, returns: Any, result: Any, ended: Any) -> tuple[Any, dict[str, Any]]:
    """Returns the workflow, and the output that each receiver has got."""
    outputs: dict[str, Any] = {}
    flow = app.workflow("checkout")

    @app.task(name="pay")
    async def pay() -> returns:
        return result

    @pay.undo
    async def refund(job: ended) -> None:
        outputs["call"] = job.output

    @app.task(name="notify")
    async def notify(team: str, job: ended) -> None:
        outputs["on_success"] = job.output

    @app.task(name="order")
    async def order(ctx: Context) -> None:
        await ctx.call("pay", pay)
        raise NonRetryable("sold out")

    @flow.task()
    async def charge() -> returns:
        return result

    @charge.undo
    async def charge_back(job: ended) -> None:
        outputs["step"] = job.output

    @flow.task()
    async def ship(charge: ended) -> None:
        outputs["outcome"] = charge.output
        raise NonRetryable("sold out")

    return flow, outputs


async def outputs_on_a_node(returns: Any, result: Any, ended: Any) -> dict[str, Any]:
    async with local_node() as url:
        app = Scheduler(url, name="shop")
        flow, outputs = declare(app, returns, result, ended)
        async with Worker(app):
            await submit_all(app, flow)
            await asyncio.sleep(5)
        await app.close()
    return outputs


@pytest.mark.parametrize(("kind", "result"), CASES)
async def test_the_output_has_the_annotated_type(kind: Any, result: Any) -> None:
    outputs = await outputs_on_a_node(kind, result, EndedJob[kind])
    assert outputs == dict.fromkeys(RECEIVERS, result)


async def test_without_a_type_the_output_is_json() -> None:
    outputs = await outputs_on_a_node(Receipt, Receipt(PRICE), EndedJob)
    assert outputs == {receiver: {"amount": "19.99"} for receiver in RECEIVERS}


@pytest.mark.parametrize(("kind", "result"), CASES)
async def test_the_test_kit_converts_the_output_too(kind: Any, result: Any) -> None:
    app = Scheduler(name="shop")
    flow, outputs = declare(app, kind, result, EndedJob[kind])
    with eager(app):
        await submit_all(app, flow)
        await asyncio.sleep(1)
    assert outputs == dict.fromkeys(RECEIVERS, result)


@pytest.mark.parametrize("ended", [EndedJob[Decimal], "EndedJob[Decimal]", EndedJob[Invoice]])
async def test_a_failed_step_has_no_output(ended: Any) -> None:
    app, outcomes = Scheduler(name="shop"), []
    flow = app.workflow("checkout")

    @flow.task()
    async def charge() -> Decimal:
        raise NonRetryable("declined")

    @flow.task()
    async def report(charge: ended) -> None:
        outcomes.append((charge.status, charge.output))

    with eager(app):
        await (await flow.submit()).wait()
    assert outcomes == [("failed", None)]


def declare_unannotated(app: Scheduler, seen: dict[str, Any]) -> Any:
    flow = app.workflow("checkout")

    @app.task(name="pay")
    async def pay():
        return PRICE

    @pay.undo
    async def refund(job):
        seen["call"] = job.output

    @app.task(name="notify")
    async def notify(team, job):
        seen["on_success"] = job.output

    @app.task(name="alert")
    def alert(job):
        seen["on_failure"] = job.status

    @app.task(name="order", on_failure=alert)
    async def order(ctx):
        await ctx.call("pay", pay)
        raise NonRetryable("sold out")

    @flow.task()
    async def charge():
        return PRICE

    @charge.undo
    async def charge_back(ctx, job):
        seen["step"] = job.output

    @flow.task(after=charge)
    async def ship():
        raise NonRetryable("sold out")

    return flow


UNANNOTATED = {"call": PRICE, "on_success": PRICE, "on_failure": "failed", "step": PRICE}


async def test_an_unannotated_job_parameter_gets_the_ended_job() -> None:
    seen: dict[str, Any] = {}
    async with local_node() as url:
        app = Scheduler(url, name="shop")
        flow = declare_unannotated(app, seen)
        async with Worker(app):
            await submit_all(app, flow)
            await asyncio.sleep(5)
        await app.close()
    assert seen == UNANNOTATED


async def test_the_test_kit_fills_an_unannotated_job_parameter_too() -> None:
    seen: dict[str, Any] = {}
    app = Scheduler(name="shop")
    flow = declare_unannotated(app, seen)
    with eager(app):
        await submit_all(app, flow)
        await asyncio.sleep(1)
    assert seen == UNANNOTATED


async def test_an_unannotated_job_parameter_after_a_failed_step_gets_the_ended_job() -> None:
    app = Scheduler(name="shop")
    seen = []
    flow = app.workflow("checkout")

    @flow.task()
    async def charge(order):
        raise NonRetryable("declined")

    @flow.task(after=charge.failed)
    async def alert(job):
        seen.append(job.status)

    @flow.task(after=charge.failed)
    async def apologise(job, order):
        seen.append(job.status)

    with eager(app):
        await flow.submit(order=7)
        await asyncio.sleep(1)
    assert seen == ["failed", "failed"]


OUTCOME = dict.fromkeys(EndedJob.__struct_fields__, "1")


@pytest.mark.parametrize("value", [7, {"id": "1"}, {"job": OUTCOME}])
async def test_a_callers_own_job_argument_stays_as_it_is(value: Any) -> None:
    app = Scheduler(name="shop")

    @app.task
    async def alone(job):
        return job == value

    @app.task
    async def second(team, job):
        return job == value

    with eager(app):
        assert await (await alone.submit(value)).result()
        assert await (await second.submit("ops", value)).result()
        with pytest.raises(PayloadInvalid):
            await second.submit("ops")
