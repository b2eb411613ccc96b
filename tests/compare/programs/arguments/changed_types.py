"""A job from HTTP waits while the next release is deployed."""

import asyncio
from enum import IntEnum
from typing import Literal

from pydantic import BaseModel, Field

from tests.compare.program import application, effect, scenario, setting
from tests.compare.stage import Stage

app = application()
CHANGE = setting("changed", "")

State = IntEnum("State", "NEW REFUNDED SHIPPED" if CHANGE == "enum" else "NEW SHIPPED", start=0)
Carrier = Literal["post", "air"] if CHANGE == "literal" else Literal["post"]


class Order(BaseModel):
    state: State
    dry_run: bool = Field(False, alias="dry" if CHANGE == "alias" else "dryRun")
    carrier: Carrier = "post"
    count: int = Field(1, ge=0) if CHANGE == "bound" else Field(1, gt=0)


@app.task()
async def update(order: Order) -> None:
    effect("order", order.state.name, order.dry_run)


@scenario(change=["nothing", "malformed", "alias", "enum", "literal", "bound"])
async def next_release(stage: Stage, change: str) -> None:
    await stage.record_deploy("v1")
    await stage.start_worker(release="v1")
    state = "lost" if change == "malformed" else 1
    await stage.client.submit("update", {"state": state, "dryRun": True}, delay=60)
    await stage.record_deploy("v2", {"changed": change})
    await stage.start_worker({"changed": change}, release="v2")
    await stage.command("apps retire", "shop", "--wait", "5s")
    await asyncio.sleep(70)
