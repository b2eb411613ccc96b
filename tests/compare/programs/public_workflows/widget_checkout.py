"""Modelled on the DBOS widget store: a checkout reserves stock, and waits for a payment message.

The durable function is a plain function, and publishes its state for the web server.
"""

from enum import StrEnum

from quorate import NonRetryable, SyncContext, current
from tests.compare.incidents import OPTIONS, blocking_provider, undergo
from tests.compare.program import application, effect, scenario
from tests.compare.stage import Stage

app = application()


class Payment(StrEnum):
    ACCEPTED = "accepted"
    DECLINED = "declined"


def take_stock(count: int) -> int:
    effect("stock", -count, current().step_key)
    return count


def return_stock(count: int) -> None:
    effect("stock", count, current().step_key)


def dispatch(address: str) -> None:
    effect("parcel", address, current().step_key)
    blocking_provider()


@app.task(**OPTIONS)
def checkout(count: int, address: str, ctx: SyncContext) -> str:
    ctx.with_options(undo=return_stock).run("stock", take_stock, count)
    ctx.publish("payment", str(ctx.uuid()))
    message = ctx.receive("paid", Payment, topic="payment", timeout=20)
    if message is None or message.payload is Payment.DECLINED:
        raise NonRetryable("the order was not paid")
    ctx.run("dispatch", dispatch, address)
    return address


@scenario(
    incident=["jobs_retry", "dlq_merge", "jobs_change", "jobs_cancel", "killed_worker"],
)
async def paid(stage: Stage, incident: str) -> None:
    job = await checkout.submit(2, "Elm Street", key="cart-1")
    await job.send("accepted", topic="payment")
    await undergo(stage, incident, job.id, address="Oak Street")


@scenario(answer=["accepted", "declined", "garbled"])
async def payment_during_a_deploy(stage: Stage, answer: str) -> None:
    await stage.start_worker(release="v1")
    job = await checkout.submit(2, "Elm Street", key="cart-1")
    effect("payment page", await job.state("payment", wait=10))
    await stage.stop_workers()
    await job.send(answer, topic="payment")
    await stage.start_worker(release="v2")
    await stage.settle()
    effect("payment page", await job.state("payment"))
    with stage.may_refuse("repeated webhook"):
        await job.send(answer, topic="payment")
