"""Functions whose journals an earlier release has stored keep their steps and idempotency keys.

Each archive `asleep/orders-*.tar.xz` is the folder that `stored_orders.py` has left under release
0.7.0, at the feature level in the archive's name, and with or without a name for the application.
"""

import asyncio
import json
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from stored_orders import LISTEN, Orders

from quorate import Context, Scheduler, Worker
from quorate.testing import local_node, replay_jobs

pytestmark = pytest.mark.counts_work


@asynccontextmanager
async def upgraded(archive: str, folder: Path) -> AsyncIterator[tuple[Orders, dict[str, str]]]:
    shutil.unpack_archive(Path(__file__).with_name("asleep") / f"orders-{archive}.tar.xz", folder)
    ids, effects = json.loads((folder / "ledger.json").read_text())
    async with local_node(folder / "data", advertise=LISTEN) as url:
        orders = Orders(url, "shop")
        orders.effects.update(effects)
        await orders.app.client.upgrade()
        yield orders, ids
        await orders.app.close()


@pytest.mark.parametrize("archive", ["14-named", "14-unnamed"])
async def test_a_call_without_recorded_keys_is_charged_once(archive: str, tmp_path: Path) -> None:
    async with upgraded(archive, tmp_path) as (orders, ids), Worker(orders.app):
        await asyncio.sleep(2)
        body = {"ids": [ids["call"]], "payload": "home", "confirm": "yes"}
        answer = await orders.app.client.transport.json("POST", "/v1/dlq/replay", body)
        assert answer["unrecorded_keys"] == 1
        await orders.app.handle(ids["call"]).result(timeout=30)
    first, second = orders.effects["call"]
    assert first == second


@pytest.mark.parametrize(
    ("archive", "order"),
    [("14-named", "random key"), ("14-named", "random key with undo"), ("15-named", "random key")],
)
async def test_a_new_payload_leaves_one_charge_with_a_random_key(
    archive: str, order: str, tmp_path: Path
) -> None:
    async with upgraded(archive, tmp_path) as (orders, ids), Worker(orders.app):
        await asyncio.sleep(2)
        await orders.app.client.jobs.retry(ids[order], payload="home", confirm="yes")
        await orders.app.handle(ids[order]).result(timeout=30)
    effects = orders.effects[order]
    assert len({*effects} - {"refund"}) - effects.count("refund") == 1


@pytest.mark.parametrize("archive", ["13-unnamed", "14-unnamed", "15-named"])
async def test_a_retried_function_repeats_no_step(archive: str, tmp_path: Path) -> None:
    async with upgraded(archive, tmp_path) as (orders, ids), Worker(orders.app):
        before = [*orders.effects["retried"]]
        await orders.app.client.events.send("go")
        await orders.app.handle(ids["retried"]).result(timeout=30)
    assert orders.effects["retried"] == [*before, "ship"]


@pytest.mark.parametrize(
    ("archive", "verdict"), [("13-unnamed", "changes"), ("14-unnamed", "stops")]
)
async def test_another_release_may_skip_work_only_after_a_retry_without_a_record(
    archive: str, verdict: str, tmp_path: Path
) -> None:
    changed = Scheduler(name="shop")

    @changed.task(name="retried")
    async def retried(ctx: Context) -> None:
        await ctx.run("charge", lambda: None)
        await ctx.event("go", timeout="3600d")

    async with upgraded(archive, tmp_path) as (orders, _):
        (replay,) = await replay_jobs(changed, orders.app.client, name="retried")
    assert replay.verdict == verdict
