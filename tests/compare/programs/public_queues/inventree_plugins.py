"""Modelled on InvenTree: each change to a table is an event, which starts a job for each plugin.

Version 2 has another plugin instead of the label printer.
"""

from decimal import Decimal
from typing import Any

from tests.compare.incidents import OPTIONS, provider, undergo
from tests.compare.program import application, effect, scenario, setting
from tests.compare.stage import Stage

app = application()
PLUGIN = "labels" if setting("version", 1) == 1 else "prices"


@app.on("stock.*", key="id")
@app.task(**OPTIONS)
async def mirror(event: str, body: dict[str, Any]) -> None:
    effect("mirror", event, body)
    if event == "stock.created":
        await provider()


@app.on("stock.*", when={"moved": True})
@app.task(name=PLUGIN)
async def optional_plugin(event: str, body: dict[str, Any]) -> None:
    effect(PLUGIN, event, body["id"])


@scenario(incident=["automatic_retry", "dlq_merge", "deploy", "plan"])
async def stock_changes(stage: Stage, incident: str) -> None:
    await stage.start_worker(release="v1")
    await stage.stop_workers()
    await app.client.events.send("stock.created", {"id": 1, "amount": Decimal("2.50")})
    [job] = await stage.jobs()
    await app.client.events.send("stock.saved", {"id": 1, "moved": False})
    await undergo(stage, incident, job.id, body={"id": 1, "amount": "3"})
    await app.client.events.send("stock.saved", {"id": 1, "moved": True})
    await stage.settle(10)
