"""An encrypted tenant's job submits children, and reads their results."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext

from quorate import outside_tenant
from tests.compare.program import application, effect, scenario
from tests.compare.stage import Stage

app = application()


@app.task()
async def invoice(customer: str) -> dict[str, str]:
    return {"customer": customer, "note": "{{date}} qbox-"}


@app.task()
async def order(is_outside: bool) -> str:
    with outside_tenant() if is_outside else nullcontext():
        child = await invoice.submit("ann")
    effect("the parent reads", await child.result(30))
    return child.id


@scenario(
    is_outside=[False, True],
    lists_jobs=False,
    node_settings={"encryption_key": f"red={'cd' * 32}"},
)
async def read_result(stage: Stage, is_outside: bool) -> None:
    await stage.command("access encrypt red")
    await stage.start_worker(queues=["default", "red.default"])
    with outside_tenant():  # The simulated worker runs in this process.
        parent = await order.submit(is_outside, queue="red.default")
    child_id = await parent.result(30)
    effect("an operator reads", (await stage.client.jobs.get(child_id)).output)
    await asyncio.sleep(1)
    await stage.client.access.delete_tenant("red")
    with stage.may_refuse("reading the child"):
        effect("after the tenant's deletion", (await stage.client.jobs.get(child_id)).output)
