"""A sharded shop on several cells, with TLS, API keys, an outbox and mailboxes."""

import asyncio
import math
import sqlite3
from collections import Counter, defaultdict
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing
from datetime import timedelta
from pathlib import Path

import pytest

from chaos.live.api_keys import requiring_keys
from chaos.live.processes import WORKER, Child
from quorate import ByKey, Client
from quorate.utils.child_processes import stop_children
from quorate.wire.public_ids import CELL_SHIFT
from tests.e2e.conftest import FLAGS, quorate
from tests.e2e.shards import sharded_tasks
from tests.nightly import size

pytest.importorskip("cryptography", reason="encryption needs the package cryptography")
pytestmark = pytest.mark.real

TARGET = "tests.e2e.shards.sharded_tasks:app"
CUSTOMERS = [f"customer{number}" for number in range(12)]
NODES = {"home": size(1, 3), "c2": 3, "c3": size(1, 3)}  # The test kills the leader of c2.
# With more traffic, the nodes of a busy machine fall behind until requests time out.
ORDERS_PER_SECOND = size(2, 20)


class Shop:
    def __init__(self, folder: Path, stack: AsyncExitStack) -> None:
        from quorate.cli.access.certificates import make_authority

        self.folder, self._stack = folder, stack
        self.authority = make_authority(timedelta(days=730))
        self.database = f"sqlite:///{folder / 'shop.db'}"
        self.cells = {}
        self.workers: list[Child] = []
        self.worker_key = ""
        self.orders = 0
        self.deposits = Counter[str]()

    async def start_cell(self, name: str) -> None:
        from bench.secured_cluster import SecuredCluster

        cluster = SecuredCluster(self.folder / name, FLAGS, self.authority, NODES[name])
        self.cells[name] = await self._stack.enter_async_context(cluster)
        if name != "home":
            await quorate("cells", "add", name, cluster.nodes[0].url)

    async def start_worker(self, cell: str, release: str, *, relays: bool = True) -> None:
        argv = [*WORKER, TARGET, "--cell", cell, "--release", release]
        argv += ["--outbox", self.database] if relays else []
        name = f"{cell}-{release}-{len(self.cells[cell].workers)}"
        worker = Child(name, argv, self.folder, {"QUORATE_KEY": self.worker_key})
        self.cells[cell].workers.append(worker)
        self.workers.append(worker)
        await worker.start()

    async def deploy(self, release: str) -> None:
        """Follows the recipe of docs/use/deploys.md."""
        await quorate("apps", "deploy", TARGET, "--release", release, "--canary")
        earlier, self.workers = self.workers, []
        for cell in self.cells:
            await self.start_worker(cell, release)
        await quorate("apps", "promote", "shop", release)
        await stop_children(earlier)

    async def _order(self, times: int) -> None:
        customer = CUSTOMERS[self.orders % len(CUSTOMERS)]
        job = sharded_tasks.ship.job(
            customer, self.orders, key=f"{self.orders}/{customer}", key_ttl="1h"
        )
        with closing(sqlite3.connect(self.folder / "shop.db", timeout=30)) as database, database:
            await sharded_tasks.app.submit_many([job] * times, outbox=database)
        self.orders += 1

    async def _deposit(self) -> None:
        customer = CUSTOMERS[self.deposits.total() % len(CUSTOMERS)]
        await sharded_tasks.app.messages.send(sharded_tasks.account.job(customer, key=customer), 1)
        self.deposits[customer] += 1

    @asynccontextmanager
    async def traffic(self, *, has_accounts: bool) -> AsyncIterator[None]:
        """While the map stays the same, each order is written twice. Every customer orders once
        more after the block."""

        async def go_on() -> None:
            while self.orders < last_order:
                await self._order(2 if has_accounts else 1)
                if has_accounts:
                    await self._deposit()
                if last_order == math.inf:
                    await asyncio.sleep(1 / ORDERS_PER_SECOND)

        last_order = math.inf
        async with asyncio.TaskGroup() as group:
            group.create_task(go_on())
            yield
            last_order = self.orders + len(CUSTOMERS)

    def jobs_by_order(self, effect: str) -> dict[int, set[int]]:
        jobs = defaultdict(set)
        for line in (self.folder / "ledger").read_text().splitlines():
            kind, order, job_id = line.split()
            if kind == effect:
                jobs[int(order)].add(int(job_id))
        return jobs

    async def wait_for_receipts(self) -> None:
        async def are_complete() -> bool:
            return len(self.jobs_by_order("receipt")) == self.orders

        await self.cells["home"].until(are_complete, "all receipts", 120)


@pytest.fixture
async def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Shop]:
    async with AsyncExitStack() as stack:
        stack.enter_context(requiring_keys())
        shop = Shop(tmp_path, stack)
        (tmp_path / "ledger").touch()
        await shop.start_cell("home")
        monkeypatch.setenv("LEDGER", str(tmp_path / "ledger"))
        monkeypatch.setenv("QUORATE_NODES", shop.cells["home"].urls)
        monkeypatch.setenv("QUORATE_TLS_CA", str(tmp_path / "home/ca.pem"))
        sharded_tasks.app.use_nodes(shop.cells["home"].urls)
        await shop.start_cell("c2")
        async with Client() as admin:
            shop.worker_key = (await admin.access.create("workers", "worker")).key
        await quorate("outbox", "create", shop.database)
        stack.push_async_callback(sharded_tasks.app.close)
        yield shop


@pytest.mark.timeout(400)
async def test_a_shop_grows_from_two_cells_to_three(shop: Shop) -> None:
    async def is_grown() -> bool:
        try:
            await quorate(*grow)
        except AssertionError as error:
            assert "cannot be accepted" in str(error)
            return False
        return True

    await shop.deploy("1")
    await quorate("cells", "shard", "customer", "home,c2")
    grow = "cells", "shard", "customer", "home,c2,c3", "--accept", "ship", "--accept", "account"
    async with shop.traffic(has_accounts=True):
        await shop.deploy("2")
        leader = await shop.cells["c2"].leader()
        await leader.kill()
        await shop.cells["c2"].leader(but=leader)
        await leader.start()
        await shop.start_cell("c3")
        await shop.deploy("3")
        assert shop.deposits
        with pytest.raises(AssertionError, match=r"The task account .* cannot be accepted"):
            await quorate(*grow)
    await shop.wait_for_receipts()

    async with Client() as client:
        for customer in CUSTOMERS:
            sent = await client.messages.send(ByKey("account", customer), 0)
            assert await client.handle(sent.job_id).result() == shop.deposits[customer]
    async with shop.traffic(has_accounts=False):
        await stop_children(shop.workers)  # They are the relays.
        shop.workers = []
        for cell in shop.cells:
            await shop.start_worker(cell, "3", relays=False)
        await shop.cells["home"].until(is_grown, "the keyed jobs to end", 120)
        await shop.start_worker("home", "3")
    await shop.wait_for_receipts()

    shipped, receipts = shop.jobs_by_order("shipped"), shop.jobs_by_order("receipt")
    assert [len(shipped[order]) for order in range(shop.orders)] == [1] * shop.orders
    assert {job >> CELL_SHIFT for jobs in shipped.values() for job in jobs} == {0, 1, 2}
    assert [job >> CELL_SHIFT for jobs in receipts.values() for job in jobs] == [0] * shop.orders
    assert "misplaced_jobs" not in await quorate("problems")
