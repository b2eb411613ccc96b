"""A declared limit on the shard key holds in every cell, and one on a sharded task is refused."""

import asyncio
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from quorate import QuorateError
from tests.cells import sharded_shop
from tests.cells.sharded_shop import CUSTOMER, running_shop

pytest.importorskip("cryptography", reason="encryption needs the package cryptography")


@pytest.fixture
def peak(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Gives the shop the task `export`, and returns the most jobs that each customer has run."""
    make_shop = sharded_shop.make_shop
    running = Counter[str]()
    peak = Counter[str]()

    def with_export(
        ledger: Any, rate: str | None = None, concurrency: int = 2, **options: Any
    ) -> Any:
        shop = make_shop(ledger, **options)
        shop.app.limit("customer", concurrency=concurrency)

        @shop.app.task(keys=CUSTOMER, rate=rate, breaker=5)
        async def export(customer: str) -> None:
            running[customer] += 1
            peak[customer] = max(peak[customer], running[customer])
            await asyncio.sleep(1)
            running[customer] -= 1

        return shop

    monkeypatch.setattr(sharded_shop, "make_shop", with_export)
    return peak


async def test_the_limit_of_the_shard_key_holds_in_every_cell(
    tmp_path: Path, peak: Counter[str]
) -> None:
    async with running_shop(tmp_path, "c2") as shop:
        customers = [shop.customer_in("home"), shop.customer_in("c2"), shop.customer_in("c2", 1)]
        await shop.admin.limits.set("customer", customers[2], concurrency="unlimited")
        export = shop.web.app.tasks["export"]
        for job in [await export.submit(each) for each in customers * 5]:
            await job.result()
    assert [peak[each] for each in customers] == [2, 2, 5]


async def test_a_releases_limit_holds_in_the_cells_where_it_has_workers(
    tmp_path: Path, peak: Counter[str]
) -> None:
    async with running_shop(tmp_path, "c2") as shop:
        await shop.deploy("2", concurrency=4)
        for cell in ("home", "c2"):
            await shop.start_worker(cell, "2", concurrency=4)
        await shop.workers[0].__aexit__()  # release 1 in home
        customers = [shop.customer_in("home"), shop.customer_in("c2")]
        export = shop.web.app.tasks["export"]
        for job in [await export.submit(each) for each in customers * 6]:
            await job.result()
    assert [peak[each] for each in customers] == [4, 2]


@pytest.mark.usefixtures("peak")
async def test_a_rate_on_a_sharded_task_is_refused_before_and_after_the_map(tmp_path: Path) -> None:
    async with running_shop(tmp_path, "c2", is_sharded=False, has_workers=False) as shop:
        await shop.deploy("2", rate="5/s")
        with pytest.raises(QuorateError, match="each cell would apply its concurrency or rate"):
            await shop.shard()
        await shop.deploy("3")
        await shop.start_worker("home", "3")
        await shop.start_worker("c2", "3")
        await shop.shard()
        with pytest.raises(QuorateError, match="each cell would apply its concurrency or rate"):
            await shop.deploy("4", rate="5/s")


async def test_a_budget_is_counted_in_the_values_cell_and_a_new_map_names_it(
    tmp_path: Path,
) -> None:
    async with running_shop(tmp_path, "c2") as shop:
        await shop.admin.limits.set("customer", budget="10/month")
        stays = shop.customer_in("home")
        moves = shop.customer_in("c2")
        for customer in (stays, moves):
            job = await shop.web.ship.submit(customer, 1, costs={"customer": 7})
            await job.result()
            assert (await shop.admin.limits.get("customer", customer)).left == 3
        change = await shop.shard("home")
        assert any(f"budgets of customer {moves} restart" in each for each in change.warnings)
        assert (await shop.admin.limits.get("customer", moves)).left == 10
