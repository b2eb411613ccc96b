"""An operator's scripts use an API key without a tenant, in a cluster that has a tenant."""

import json
import os
from contextlib import AbstractContextManager
from unittest.mock import patch

from quorate import Client
from tests.compare.program import application, effect, scenario
from tests.compare.stage import Stage

app = application()


@app.task()
async def ship(order: int) -> None:
    effect("shipped", order)


def using(key: str) -> AbstractContextManager[object]:
    return patch.dict(os.environ, QUORATE_KEY=key)


@scenario(lists_jobs=False)
async def plan(stage: Stage) -> None:
    first = await stage.client.access.init()
    async with Client(key=first.key) as admin:
        red = await admin.access.create("lead", "admin", tenant="red")
    with using(red.key):
        await stage.record_deploy("1")
    with using(first.key):
        result = await stage.command("apps plan", stage.target, "--json")
    printed = json.loads(result.output.splitlines()[0])
    effect("findings", printed["affected"], printed["findings"])


@scenario(lists_jobs=False, cell=["", "home", "all"])
async def scrub_proof(stage: Stage, cell: str) -> None:
    first = await stage.client.access.init()
    with using(first.key):
        result = await stage.command("cluster scrub --wait --json --cell", cell)
    objects = [json.loads(line) for line in result.output.splitlines() if line.startswith("{")]
    effect("fields of the proof", [sorted(each) for each in objects])


@scenario(lists_jobs=False, cell=["home", "c2"])
async def key_with_cell(stage: Stage, cell: str) -> None:
    first = await stage.client.access.init()
    async with Client(key=f"{first.key}@{cell}") as client:
        with stage.may_refuse("submission"):
            job = await client.submit("ship", {"order": 7}, keys={"customer": "ann"})
            effect("status", (await client.jobs.get(job.id)).status)
