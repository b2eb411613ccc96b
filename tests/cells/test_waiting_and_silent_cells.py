"""A restored cell waits until its pauses and secrets agree, and a silent cell is a problem."""

import asyncio
import shlex
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import pytest
from msgspec.structs import replace

from cluster.machine.stored.cells.rows import UNCONFIRMED
from cluster.machine.stored.cells.tables import Identities
from cluster.services.problems.survey import critical_problems
from quorate.cli.command_line import run
from tests.cells.cell_rig import ADMIN, until
from tests.cells.sharded_shop import Shop, running_shop

pytest.importorskip("cryptography", reason="encryption needs the package cryptography")

Quorate = Callable[[str], Awaitable[None]]
OTHER = {"home": "c2", "c2": "home"}


@pytest.fixture
async def shop(tmp_path: Path) -> AsyncIterator[Shop]:
    async with running_shop(tmp_path, "c2", has_workers=False) as running:
        yield running


@pytest.fixture
def quorate(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> Quorate:
    monkeypatch.setenv("QUORATE_NODES", shop.cells.url("home"))
    monkeypatch.setenv("QUORATE_KEY", ADMIN)

    async def run_line(line: str) -> None:
        monkeypatch.setenv("QUORATE_CELL", "")
        assert await asyncio.to_thread(run, shlex.split(line)) == 0, line

    return run_line


async def become_unconfirmed(shop: Shop, cell: str) -> None:
    """Does to a cell what a restore does, which needs real time."""
    node = shop.cells.nodes[cell]
    table = node.raft.state.tables[Identities]
    table.own = replace(table.own, confirmed_incarnation=UNCONFIRMED)
    node._on_directory()
    await asyncio.sleep(10)


async def is_ready(shop: Shop, cell: str) -> bool:
    await asyncio.sleep(5)
    return bool(shop.cells.nodes[cell].parts.cells.is_ready)


async def critical_in(shop: Shop, cell: str) -> dict[str, str]:
    """Returns what the alert condition `problems` pages for."""
    found = await critical_problems(shop.cells.nodes[cell].parts)
    return dict(map(tuple, found.values()))


@pytest.mark.parametrize("cell", ["c2", "home"])
@pytest.mark.parametrize(
    "pause", ["limits pause customer {}", "tasks pause ship", "queues pause default"]
)
async def test_a_cell_that_lacks_a_pause_starts_no_job_until_it_has_it(
    shop: Shop, quorate: Quorate, cell: str, pause: str
) -> None:
    customer, other = shop.customer_in(cell), OTHER[cell]
    await shop.start_worker(cell)
    await shop.web.ship.submit(customer, 1, delay="5s")
    await quorate(f"{pause.format(customer)} --cell {other}")
    await become_unconfirmed(shop, cell)
    assert not await is_ready(shop, cell)
    text = (await critical_in(shop, other))[f"cell_differs {cell}"]
    assert f"{pause.format(customer).split()[-1]} is paused in {other}" in text

    await quorate(f"{pause.format(customer)} --cell all")
    assert await is_ready(shop, cell)
    assert f"cell_differs {cell}" not in await critical_in(shop, other)
    await asyncio.sleep(30)
    assert not shop.effects("shipped")
    await quorate(pause.format(customer).replace("pause", "resume"))
    await until(lambda: shop.effects("shipped"))


async def test_a_cell_waits_for_the_secrets_of_sharded_tasks(shop: Shop) -> None:
    home, c2 = (shop.admin.in_cell(each).secrets for each in ("home", "c2"))
    await home.set("smtp", "only for home", tasks=["receipt"])
    await home.set("new", "a new secret", tasks=["ship"])
    await home.set("rotated", "the new value", tasks=["*"])
    await c2.set("rotated", "the old value", tasks=["*"])
    await c2.set("deleted", "a leaked value", tasks=["ship"])
    await become_unconfirmed(shop, "c2")
    answer = await shop.cells.call("c2", "GET", "/v1/jobs", key=f"{ADMIN}@c2")
    assert answer.refusal == (503, "not_ready")
    assert (
        "cells: the secret deleted does not exist in home; the secret new exists in home; the "
        "secret rotated has another value or other tasks in home. "
    ) in answer.json["detail"]

    await c2.delete("deleted")
    await c2.set("new", "a new secret", tasks=["ship"])
    assert not await is_ready(shop, "c2")
    await c2.set("rotated", "the new value")
    assert await is_ready(shop, "c2")


async def test_an_operator_may_start_a_cell_that_differs(shop: Shop, quorate: Quorate) -> None:
    await quorate("tasks pause ship --cell c2")
    await become_unconfirmed(shop, "c2")
    assert "ship is not paused in home" in (await critical_in(shop, "home"))["cell_differs c2"]
    await quorate("cells confirm --cell c2")
    assert await is_ready(shop, "c2")
    assert not await critical_in(shop, "home")


async def test_settings_that_concern_only_home_keep_no_cell_waiting(shop: Shop) -> None:
    await shop.cells.tenant("red", "home")
    home = shop.admin.in_cell("home")
    await home.queues.pause("red.default")
    await home.limits.pause("region", "eu")
    await become_unconfirmed(shop, "c2")
    assert await is_ready(shop, "c2")

    await shop.shard("home")
    await home.limits.pause("customer", "ann")
    await home.secrets.set("token", "a long secret value", tasks=["*"])
    await become_unconfirmed(shop, "c2")
    assert await is_ready(shop, "c2")


@pytest.mark.real
@pytest.mark.parametrize("cell", ["c2", "home"])
async def test_a_restored_cell_gets_a_later_pause_before_it_starts(shop: Shop, cell: str) -> None:
    customer = shop.customer_in(cell)
    job = await shop.web.ship.submit(customer, 1)
    backup = await shop.cells.backup(cell)
    await shop.admin.limits.pause("customer", customer)
    restored = (await shop.cells.restore(cell, backup)).parts.cells
    await until(lambda: customer in restored.differences_of(cell))
    assert not restored.is_ready
    await shop.admin.in_cell(cell).limits.pause("customer", customer)
    await until(lambda: restored.is_ready)
    obstacles = (await shop.admin.jobs.why(job.id)).obstacles
    assert any(customer in each.detail and "paused" in each.detail for each in obstacles), obstacles


@pytest.mark.parametrize("cell", ["c2", "home"])
async def test_a_cell_that_is_silent_for_a_minute_is_critical(shop: Shop, cell: str) -> None:
    await shop.cells.nodes[cell].stop()
    await asyncio.sleep(50)
    assert not await critical_in(shop, OTHER[cell])
    await asyncio.sleep(15)
    assert [*await critical_in(shop, OTHER[cell])] == [f"cell_silent {cell}"]
    await shop.cells.nodes[cell].start()
    await asyncio.sleep(10)
    assert not await critical_in(shop, OTHER[cell])
