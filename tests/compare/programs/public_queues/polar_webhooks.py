"""Modelled on Polar: the webhooks of one endpoint are delivered in order.

Each delivery sends the job's public id as its idempotency key.
"""

import json

from quorate import Context, RetryLater
from tests.compare.incidents import OPTIONS, provider, undergo
from tests.compare.program import application, effect, scenario
from tests.compare.stage import Stage

app = application()


@app.task(**OPTIONS)
async def deliver(kind: str, body: bytes, ctx: Context) -> None:
    effect("request", kind, body, ctx.public_id)
    if kind == "created":
        await provider()
    if kind == "paid" and ctx.attempt == 1:
        raise RetryLater("3", "status 429")


@scenario(
    order=["in_order", "in_strict_order"],
    incident=["dlq_merge", "jobs_change", "killed_node", "jobs_cancel"],
)
async def one_endpoint(stage: Stage, order: str, incident: str) -> None:
    jobs = [
        await deliver.submit(kind, b"{}", key="endpoint-1", on_conflict=order)
        for kind in ("created", "paid", "refunded")
    ]
    await undergo(stage, incident, jobs[0].id, body="W10=")


@scenario(order=["in_order", "in_strict_order"])
async def cancelled_by_mistake(stage: Stage, order: str) -> None:
    for kind in ("created", "paid", "refunded"):
        await deliver.submit(kind, b"{}", key="endpoint-1", on_conflict=order)
    cancellation = await stage.command("jobs cancel --queue default")
    await stage.command("undo", json.loads(cancellation.output)["undo"])
    await stage.start_worker()
    await stage.settle()
