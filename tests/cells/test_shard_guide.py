"""Follows docs/run/shards.md from one cluster to four cells, with the page's code and commands."""

from __future__ import annotations

import asyncio
import re
import shlex
import sys
from contextlib import AsyncExitStack
from pathlib import Path
from types import ModuleType

import pytest
from cell_rig import ADMIN, running_cells, until

from quorate import Worker
from quorate.cli.command_line import run

pytest.importorskip("cryptography", reason="encryption needs the package cryptography")
pytestmark = pytest.mark.slow

PAGE = (Path(__file__).parents[2] / "docs/run/shards.md").read_text(encoding="utf-8")
(CODE,) = re.findall(r"(?ms)^```python\n(.*?)^```", PAGE)
COMMANDS = re.findall(r"(?m)^ {3}quorate (.*)", PAGE)  # They stand in the numbered steps.
WORKER = re.compile(r"worker shop:app --release (\w+) --cell (\w+)")
ADDED_CELL = re.compile(r"cells add (\w+) (\S+)")
FIRST_DEPLOY = ["apps deploy shop:app --release v1", "worker shop:app --release v1 --cell home"]
CUSTOMERS = [f"customer{number}" for number in range(20)]


async def test_orders_ship_once_after_each_step_of_the_guide(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    receipts: list[int] = []

    def load_shop(key: str) -> ModuleType:
        monkeypatch.setenv("QUORATE_KEY", key)
        module = ModuleType("shop")
        monkeypatch.setitem(sys.modules, "shop", module)
        vars(module)["print"] = lambda _, order: receipts.append(order)
        exec(CODE, vars(module))
        stack.push_async_callback(module.app.close)
        return module

    async def type_in(command: str) -> None:
        if worker := WORKER.fullmatch(command):
            app = load_shop(f"{ADMIN}@{worker[2]}").app
            started = await stack.enter_async_context(Worker(app, release=worker[1]))
            await started.registered.wait()
            return
        if added := ADDED_CELL.fullmatch(command):
            await cells.cluster(added[1])
            command = command.replace(added[2], cells.url(added[1]))
        load_shop(ADMIN)
        assert await asyncio.to_thread(run, shlex.split(command)) == 0, command

    async def place_orders() -> None:
        orders = range(len(receipts), len(receipts) + len(CUSTOMERS))
        for customer, order in [*zip(CUSTOMERS, orders, strict=True)] * 2:
            await web.place_order(customer, order)
        await until(lambda: len(receipts) >= orders.stop)
        assert sorted(receipts) == [*range(orders.stop)]

    async with running_cells(tmp_path, has_tls=False) as cells, AsyncExitStack() as stack:
        monkeypatch.setenv("QUORATE_NODES", cells.url("home"))
        web = load_shop(ADMIN)
        for command in FIRST_DEPLOY:
            await type_in(command)
        for command in COMMANDS:
            await type_in(command)
            await place_orders()
        jobs = {name: node.raft.state.totals.submitted for name, node in cells.nodes.items()}
    assert len(jobs) == 4 and all(jobs.values())
    assert sum(jobs.values()) == 2 * len(receipts)
