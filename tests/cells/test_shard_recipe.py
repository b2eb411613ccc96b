"""Follows the recipe in docs/reference/tenant-shards.md that divides customers among tenants."""

from __future__ import annotations

import asyncio
import re
import shlex
import sys
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from cell_rig import ADMIN, Cells, running_cells, until

from quorate import Argument, ByKey, Client, Context, NotFound, Scheduler, Worker
from quorate.cli.command_line import run

pytest.importorskip("cryptography", reason="encryption needs the package cryptography")
pytestmark = pytest.mark.slow

PAGE = (Path(__file__).parents[2] / "docs/reference/tenant-shards.md").read_text(encoding="utf-8")
COMMANDS, ROUTING = re.findall(r"(?ms)^```\w+\n(.*?)^```", PAGE)
COMMAND = re.compile(r"(?:QUORATE_KEY=\$\(cat (\S+)\) )?quorate (.*?)(?: > (\S+))?")
CELL_OF_SHARD = ("home", "c2", "home", "c2")


@dataclass
class Deployment:
    """`ledger` counts side effects, each with the number of the shard whose worker caused it."""

    cells: Cells
    ledger: Counter[tuple[Any, ...]] = field(default_factory=Counter)
    web: ModuleType = field(default_factory=lambda: ModuleType("web"))

    def effects(self, kind: str) -> list[tuple[Any, ...]]:
        return sorted(each[1:] for each in self.ledger.elements() if each[0] == kind)


def shop_module(ledger: Counter[tuple[Any, ...]], shard: int) -> ModuleType:
    app = Scheduler(name="shop")

    @app.task(keys={"customer": Argument("customer")})
    async def ship(customer: str, order: int) -> None:
        ledger["shipped", shard, order] += 1
        await send_receipt.submit(order)

    @app.task()
    async def send_receipt(order: int) -> None:
        ledger["receipt", shard, order] += 1

    @app.on("sale")
    @app.task()
    async def announce(event: str, body: Any) -> None:
        ledger["announced", shard] += 1

    @app.task()
    async def cart(ctx: Context) -> None:
        message = await ctx.receive("item", str, timeout="1h")
        ledger["received", shard, message.payload] += 1

    @app.every("10s")
    @app.task()
    async def report() -> None:
        ledger["reported", shard] += 1

    module = ModuleType("shop")
    vars(module).update(app=app, ship=ship, cart=cart)
    return module


@pytest.fixture
async def deployment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> AsyncIterator[Deployment]:
    async def run_line(line: str, shard: int) -> None:
        key_file, command, output_file = COMMAND.fullmatch(line).groups()
        monkeypatch.setenv("QUORATE_KEY", Path(key_file).read_text().strip() if key_file else ADMIN)
        shop = shop_module(deployed.ledger, shard)
        monkeypatch.setitem(sys.modules, "shop", shop)
        if command == "worker shop:app --release v1":
            stack.push_async_callback(shop.app.close)
            worker = await stack.enter_async_context(Worker(shop.app, release="v1"))
            await worker.registered.wait()
            return
        code = await asyncio.to_thread(run, shlex.split(command))
        printed = capsys.readouterr()
        assert code == 0, printed.err
        if output_file:
            Path(output_file).write_text(printed.out)

    async with running_cells(tmp_path, "c2", has_tls=False) as cells, AsyncExitStack() as stack:
        deployed = Deployment(cells)
        monkeypatch.chdir(tmp_path)
        monkeypatch.setenv("QUORATE_NODES", cells.url("home"))
        for shard, cell in enumerate(CELL_OF_SHARD):
            commands = COMMANDS.replace("shard1", f"shard{shard}").replace("c2", cell)
            for line in commands.splitlines():
                await run_line(line, shard)
        monkeypatch.delenv("QUORATE_KEY")
        exec(ROUTING, vars(deployed.web))
        for app in deployed.web.SHARDS:
            stack.push_async_callback(app.close)
        yield deployed


async def test_the_work_of_a_customer_runs_once_in_its_shard(deployment: Deployment) -> None:
    web = deployment.web
    expected = []
    for order in range(12):
        customer = f"customer{order}"
        expected.append((web.SHARDS.index(web.shard_of(customer)), order))
        await web.place_order(customer, order)
        await web.place_order(customer, order)
    await asyncio.sleep(2)

    assert {shard for shard, _ in expected} == {0, 1, 2, 3}
    assert deployment.effects("shipped") == sorted(expected)
    assert deployment.effects("receipt") == sorted(expected)
    for cell, node in deployment.cells.nodes.items():
        orders = [order for shard, order in expected if CELL_OF_SHARD[shard] == cell]
        assert node.raft.state.totals.submitted >= 2 * len(orders)


async def test_each_row_of_the_table_is_separate_for_each_shard(deployment: Deployment) -> None:
    shop = sys.modules["shop"]
    first, second, *_ = deployment.web.SHARDS
    async with Client(key=ADMIN) as admin:
        await admin.limits.set("shard1.customer", rate="1/h")
    for shard in (first, second):
        await shard.submit_many([shop.ship.job("ann", order, key=str(order)) for order in (1, 2)])

    async with first.lock("stock", ttl=30), second.lock("stock", ttl=30):
        await second.client.events.send("sale", {})

    await second.submit_many([shop.cart.job(key="ann")])
    with pytest.raises(NotFound):
        await first.messages.send(ByKey(shop.cart, "ann"), "coffee")
    await second.messages.send(ByKey(shop.cart, "ann"), "tea")

    await until(lambda: len(set(deployment.effects("reported"))) == len(CELL_OF_SHARD))
    await asyncio.sleep(2)
    assert deployment.effects("shipped") == [(0, 1), (0, 2), (1, 1)]
    assert deployment.effects("announced") == [(1,)]
    assert deployment.effects("received") == [(1, "tea")]
