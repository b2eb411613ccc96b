"""Follows both paths of docs/run/shards.md, with the page's code and commands."""

import asyncio
import re
import shlex
import sqlite3
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, closing
from pathlib import Path
from types import ModuleType

import pytest

from cluster.machine.reducers.shards.shard_map import shard_map
from quorate import Worker
from quorate.cli.command_line import run
from quorate.clients.connection import default_retry_duration
from quorate.outbox import Relay
from tests.cells.cell_rig import ADMIN, Cells, running_cells, until
from tests.cells.sharded_shop import cell_of_job
from tests.nightly import size

pytest.importorskip("cryptography", reason="encryption needs the package cryptography")

PAGE = (Path(__file__).parents[3] / "docs/run/shards.md").read_text(encoding="utf-8")
(CODE,) = re.findall(r"(?ms)^```python\n(.*?)^```", PAGE)
# The commands in the numbered steps, by section.
COMMANDS = {
    section.partition("\n")[0]: re.findall(r"(?m)^ {3}quorate (.*)", section)
    for section in PAGE.split("\n## ")
}
WORKER = re.compile(r"worker shop:app --release (\w+) --cell (\w+)")
ADDED_CELL = re.compile(r"cells add (\w+) (\S+)")
FIRST_DEPLOY = ["apps deploy shop:app --release v1", "worker shop:app --release v1 --cell home"]
FIFTH_CELL = [
    "cells add c5 https://c5-node1:8000",
    "apps deploy shop:app --release v2",
    "worker shop:app --release v2 --cell c5",
]
CUSTOMERS = [f"customer{number}" for number in range(20)]


class Reader:
    """Somebody who follows the guide. `web` is the shop in a web process."""

    def __init__(self, cells: Cells, stack: AsyncExitStack, patch: pytest.MonkeyPatch) -> None:
        self.cells, self._stack, self._patch = cells, stack, patch
        self.receipts: list[int] = []
        self.orders: list[tuple[str, int]] = []
        self.web = self.load_shop(ADMIN)

    def load_shop(self, key: str) -> ModuleType:
        self._patch.setenv("QUORATE_KEY", key)
        self._patch.setenv("QUORATE_CELL", "")
        module = ModuleType("shop")
        self._patch.setitem(sys.modules, "shop", module)
        vars(module)["print"] = lambda _, order: self.receipts.append(order)
        exec(CODE, vars(module))
        self._stack.push_async_callback(module.app.close)
        return module

    async def type_in(self, command: str, exit_code: int = 0) -> None:
        if worker := WORKER.fullmatch(command):
            app = self.load_shop(f"{ADMIN}@{worker[2]}").app
            started = await self._stack.enter_async_context(Worker(app, release=worker[1]))
            await started.registered.wait()
            return
        if added := ADDED_CELL.fullmatch(command):
            await self.cells.cluster(added[1])
            command = command.replace(added[2], self.cells.url(added[1]))
        self.load_shop(ADMIN)
        assert await asyncio.to_thread(run, shlex.split(command)) == exit_code, command
        self._patch.setenv("QUORATE_CELL", "")

    def new_orders(self) -> list[tuple[str, int]]:
        orders = [(each, order) for order, each in enumerate(CUSTOMERS, len(self.orders))]
        self.orders += orders
        return orders

    async def place(self, orders: list[tuple[str, int]], **options: object) -> list[str]:
        jobs = [self.web.ship.job(c, n, key=f"order-{n}/{c}", **options) for c, n in orders]
        return [each.id for each in await self.web.app.submit_many(jobs)]

    async def expect_each_order_once(self) -> None:
        await until(lambda: len(self.receipts) >= len(self.orders))
        assert sorted(self.receipts) == [*range(len(self.orders))]

    def submitted(self) -> list[int]:
        return [node.raft.state.totals.submitted for node in self.cells.nodes.values()]


@pytest.fixture
async def reader(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Reader]:
    """Has adopted shards, and has chosen four cells."""
    async with running_cells(tmp_path, has_tls=False) as cells, AsyncExitStack() as stack:
        monkeypatch.setenv("QUORATE_NODES", cells.url("home"))
        reader = Reader(cells, stack, monkeypatch)
        for command in (
            *FIRST_DEPLOY,
            *COMMANDS["Adopt it on one cluster"],
            *COMMANDS["Choose the cells"],
        ):
            await reader.type_in(command)
        yield reader


async def test_a_cell_moves_to_another_machine_with_its_keyed_jobs(reader: Reader) -> None:
    for customer, order in reader.new_orders() * 2:
        await reader.web.place_order(customer, order)
    await reader.expect_each_order_once()
    waiting = reader.new_orders()
    ids = await reader.place(waiting, delay="10s")
    assert {*map(cell_of_job, ids)} == {"home", "c2", "c3", "c4"}

    cells, old = reader.cells, reader.cells.nodes["c2"]
    new = await cells.start(cells.settings("own", join=True, peers=[old.settings.listen]))
    (command,) = COMMANDS["Grow by moving nodes"]
    command = command.replace("shared1:7002", old.settings.listen)
    await reader.type_in(command.replace("c2-node1:7001", new.settings.listen))
    await old.stop()
    cells.nodes["c2"] = new
    assert await reader.place(waiting, delay="10s") == ids
    assert len(reader.receipts) == len(CUSTOMERS)
    await asyncio.sleep(10)
    await reader.place(reader.orders)
    await reader.expect_each_order_once()
    assert sum(reader.submitted()) == 2 * len(reader.orders)


async def test_the_map_changes_once_the_keyed_jobs_have_drained(reader: Reader) -> None:
    (change,) = COMMANDS["Change the map"]
    for command in FIFTH_CELL:
        await reader.type_in(command)
    await reader.place(reader.new_orders(), delay="10s")
    await reader.type_in(change, exit_code=1)
    await asyncio.sleep(10)
    await reader.expect_each_order_once()
    await reader.type_in(change.removesuffix(" --accept ship"), exit_code=1)
    await reader.type_in(change)
    await reader.place(reader.new_orders() * 2)
    await reader.expect_each_order_once()
    assert all(reader.submitted()) and sum(reader.submitted()) == 2 * len(reader.orders)


@pytest.mark.real
async def test_the_jobs_of_a_stopped_relay_reach_their_new_cells(reader: Reader) -> None:
    path = reader.cells.folder / "shop.db"
    for command in (*FIFTH_CELL, f"outbox create sqlite:///{path}"):
        await reader.type_in(command)
    ship, app = reader.web.ship, reader.web.app
    with closing(sqlite3.connect(path)) as database, database:
        jobs = [ship.job(c, n, key=f"order-{n}/{c}") for c, n in reader.new_orders() * 2]
        await app.submit_many(jobs, outbox=database)
    await reader.type_in(*COMMANDS["Change the map"])
    async with Relay(f"sqlite:///{path}", app):
        await reader.expect_each_order_once()
    assert all(reader.submitted()) and sum(reader.submitted()) == 2 * len(reader.orders)


async def test_the_sharded_task_outlasts_an_outage_of_home(
    reader: Reader, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The outage is longer than the default of three retries would last."""
    monkeypatch.setattr(default_retry_duration, "RETRY_SECONDS", size(1, 30))
    home = reader.cells.nodes["home"]
    shards = shard_map(home.raft.state)
    reader.orders = [(next(each for each in CUSTOMERS if shards.cell_of(each) != "home"), 0)]
    await reader.place(reader.orders, delay="5s")
    await home.stop()
    await asyncio.sleep(size(30, 140))
    await home.start()
    await asyncio.sleep(size(10, 300))
    await reader.expect_each_order_once()
