"""Tests that a new user can fix and replay the failures of a bad deploy in a few clicks."""

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest
from browser import IN_SHARED_BROWSER, browsing, expect
from dashboard_shop import ask

from cluster import Node, Settings
from cluster.actors.workers.connection_types import AttemptError
from cluster.services.bulk import cancel_retry_status
from cluster.services.dead_letters import operations
from cluster.services.jobs import bulk_selection
from quorate import Client
from quorate.testing import free_port
from quorate.wire.bulk_operations import IDS_MAX
from tests import nightly

pytestmark = [
    pytest.mark.counts_work,
    pytest.mark.real,
    pytest.mark.needs_program("chromium"),
    *IN_SHARED_BROWSER,
]

CLICKS_MAX = 10
BATCH, AT_ONCE = 5_000, 1_000
DIVISOR = nightly.size(10, 1)  # It divides the numbers of jobs.
CAUSES = {
    "CardUnknown": (25_000, {"card": "vsa"}, "order {}: there is no card called vsa"),
    "BankTimeout": (10_000, {"card": "visa"}, "bank-{}.example did not answer within 30.0 s"),
    "KeyError": (5_000, {"crad": "visa"}, "'card' of order {}"),
}


@asynccontextmanager
async def node_of(folder: Path) -> AsyncIterator[tuple[Node, str]]:
    raft, http = (f"127.0.0.1:{free_port()}" for _ in range(2))
    async with Node(Settings(http=http, listen=raft, data=folder, fsync=False)) as node:
        await node.ready()
        yield node, f"http://{http}"


def orders() -> list[dict[str, Any]]:
    return [
        {"name": "charge", "max_retries": 0, "payload": {"order": order, "by": cause, **fields}}
        for cause, (count, fields, _) in CAUSES.items()
        for order in range(count // DIVISOR)
    ]


async def fail_all(node: Node, client: Client, count: int) -> None:
    """Fails `count` jobs, as a worker with the bad release would."""
    body = {
        "speaks": [],
        "name": "bad",
        "slots": AT_ONCE,
        "queues": ["default"],
        "tasks": ["charge"],
    }
    worker = msgspec.json.decode((await ask(client, "POST", "/v1/workers", body)).body)["worker_id"]
    while count:
        answer = await ask(client, "POST", f"/v1/workers/{worker}/poll", {"max": AT_ONCE})
        jobs = msgspec.json.decode(answer.body)["jobs"]
        errors = [
            AttemptError(
                int(job["job_id"]), job["attempt"], cause := job["payload"]["by"],
                CAUSES[cause][2].format(job["payload"]["order"]),
            )
            for job in jobs
        ]  # fmt: skip
        assert await node.registry.fail(int(worker.removeprefix("w")), errors) == []
        count -= len(jobs)


async def test_one_cause_of_many_is_found_fixed_and_replayed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # At either size, the replay takes more than one request.
    for module in (operations, cancel_retry_status, bulk_selection):
        monkeypatch.setattr(module, "IDS_MAX", nightly.size(2_000, IDS_MAX))
    fixed, others = 25_000 // DIVISOR, 15_000 // DIVISOR
    async with node_of(tmp_path) as (node, url), Client([url]) as client:
        every = orders()
        for at in range(0, len(every), BATCH):
            await ask(client, "POST", "/v1/jobs/batch", every[at : at + BATCH])
        await fail_all(node, client, len(every))
        async with browsing(url) as at:
            await at.open()
            await at.click("Failures", "link")
            await at.sees(f"{fixed + others:,} jobs failed permanently, from 3 causes.")
            await at.click("CardUnknown", "row")
            await at.click(f"Fix and replay {fixed:,} jobs")
            payload = at.page.locator("textarea")
            await expect(payload).to_have_value(re.compile("vsa"))
            await payload.fill((await payload.input_value()).replace("vsa", "visa"))
            await at.sees('card: "visa"')
            await at.click(f"Replay {fixed:,} jobs")
            await at.sees(f"{others:,} jobs failed permanently, from 2 causes.")
            assert at.clicks <= CLICKS_MAX
        counts = msgspec.json.decode((await client.transport.request("GET", "/v1/jobs/count")).body)
        assert counts["pending"] + counts["running"] == fixed
        page = await client.transport.request("GET", "/v1/jobs?status=pending&limit=1")
        (mended,) = msgspec.json.decode(page.body)["items"]
        assert mended["payload"]["card"] == "visa" and mended["payload"]["by"] == "CardUnknown"
