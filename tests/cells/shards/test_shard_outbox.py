"""A relay submits each row of the outbox once, in the cell in which its job lives."""

import asyncio
import sqlite3
from collections.abc import AsyncIterator, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from quorate import Client, Conflict
from quorate.cli.command_line import run
from quorate.contrib.outbox import relay
from quorate.contrib.outbox.row_claims import ClaimedBatch, OutboxRow
from tests.cells.cell_rig import ADMIN, until
from tests.cells.sharded_shop import Shop, running_shop

pytest.importorskip("cryptography", reason="encryption needs the package cryptography")
pytestmark = [pytest.mark.real, pytest.mark.counts_work]

CUSTOMERS = [f"customer{number}" for number in range(20)]


@pytest.fixture
async def shop(tmp_path: Path) -> AsyncIterator[Shop]:
    async with running_shop(tmp_path, "c2", "c3", is_sharded=False) as running:
        assert await asyncio.to_thread(run, ["outbox", "create", address_of(running)]) == 0
        yield running


def address_of(shop: Shop) -> str:
    return f"sqlite:///{shop.cells.folder / 'shop.db'}"


@contextmanager
def transaction(shop: Shop) -> Iterator[sqlite3.Connection]:
    with closing(sqlite3.connect(shop.cells.folder / "shop.db")) as database, database:
        yield database


def batches(shop: Shop) -> list[str]:
    with transaction(shop) as database:
        return [batch for (batch,) in database.execute("SELECT batch FROM quorate_outbox")]


async def write_orders(shop: Shop, order: int, **options: Any) -> None:
    with transaction(shop) as database:
        jobs = [shop.web.ship.job(each, order, **options) for each in CUSTOMERS]
        await shop.web.app.submit_many(jobs, outbox=database)


async def test_keyed_orders_ship_once_although_each_cell_has_a_relay(shop: Shop) -> None:
    await shop.shard()
    apps = [shop.load(key=f"{ADMIN}@{cell}").app for cell in ("home", "c2")]
    async with (
        relay.Relay(address_of(shop), apps[0]),
        relay.Relay(address_of(shop), apps[1]),
        relay.Relay(address_of(shop), nodes=shop.cells.url("c3"), key=f"{ADMIN}@c3"),
    ):
        for each in CUSTOMERS * 2:
            with transaction(shop) as database:
                await shop.web.ship.submit(each, 1, key=f"1/{each}", key_ttl="1h", outbox=database)
                await shop.web.receipt.submit(each, outbox=database)
            await asyncio.sleep(0.01)
        await until(lambda: not batches(shop))
    await shop.settle()
    assert shop.effects("shipped") == sorted((each, 1, shop.cell_of(each)) for each in CUSTOMERS)
    assert shop.effects("receipt") == sorted((each, "home") for each in CUSTOMERS * 2)


async def test_the_relay_of_a_new_cell_keeps_no_job_before_the_application_is_deployed_there(
    shop: Shop,
) -> None:
    await shop.shard()
    await shop.cells.add("c4")
    async with relay.Relay(address_of(shop), shop.load(key=f"{ADMIN}@c4").app):
        await write_orders(shop, 1)
        await until(lambda: not batches(shop))
    await shop.settle()
    assert shop.effects("shipped") == sorted((each, 1, shop.cell_of(each)) for each in CUSTOMERS)


async def test_a_running_relay_follows_each_change_of_the_map(shop: Shop) -> None:
    expected = []
    async with relay.Relay(address_of(shop), shop.web.app):
        for order, cells in enumerate((["home"], ["home", "c2"], ["c2", "c3"], ["home"])):
            await shop.shard(*cells)
            await write_orders(shop, order)
            await until(lambda: not batches(shop))
            await shop.settle()
            expected += [(each, order, shop.cell_of(each)) for each in CUSTOMERS]
    assert shop.effects("shipped") == sorted(expected)


async def test_a_running_relay_goes_on_after_a_cell_was_removed(shop: Shop) -> None:
    await shop.shard()
    expected = [(each, 0, shop.cell_of(each)) for each in CUSTOMERS]
    async with relay.Relay(address_of(shop), shop.web.app):
        await write_orders(shop, 0)
        await until(lambda: not batches(shop))
        await shop.settle()
        await shop.shard("home", "c2")
        await shop.admin.cells.remove("c3")
        await shop.cells.nodes.pop("c3").stop()
        await write_orders(shop, 1)
        await until(lambda: not batches(shop))
    await shop.settle()
    expected += [(each, 1, shop.cell_of(each)) for each in CUSTOMERS]
    assert shop.effects("shipped") == sorted(expected)


@pytest.mark.parametrize("cells", [["home"], ["home", "c2"]])
async def test_a_batch_that_is_taken_over_after_the_map_has_changed_is_stored_once(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, cells: list[str]
) -> None:
    await shop.shard(*cells)
    expected = sorted((each, order, shop.cell_of(each)) for each in CUSTOMERS for order in (0, 1))
    hand_over = relay.hand_over

    async def lose_acceptance(*arguments: Any) -> Any:
        outcome = await hand_over(*arguments)
        if not outcome.is_misplaced:
            await asyncio.Event().wait()
        return outcome

    with monkeypatch.context() as patches:
        async with relay.Relay(address_of(shop), shop.web.app):
            await write_orders(shop, 0)  # A relay's first batches are small.
            await until(lambda: not batches(shop))
            patches.setattr(relay, "hand_over", lose_acceptance)
            await write_orders(shop, 1)
            await until(lambda: len(shop.effects("shipped")) == len(expected))
    assert len({*batches(shop)}) == len(cells)

    await shop.settle()
    await shop.shard()
    async with relay.Relay(address_of(shop), shop.load().app):
        await until(lambda: not batches(shop))
    await shop.settle()
    assert shop.effects("shipped") == expected


async def test_a_batch_with_a_job_of_another_cell_is_refused(shop: Shop) -> None:
    await shop.shard()
    job = f'{{"name":"ship","payload":{{"customer":"{shop.customer_in("c2")}","order":1}}}}'
    async with Client(shop.cells.url("home"), key=ADMIN) as client:
        outcome = await relay.hand_over(
            client.transport, ClaimedBatch("ab.1", [OutboxRow(1, job, 0)])
        )
    assert "does not belong to the cell home" in outcome.no_room
    assert not any(shop.submitted().values())


async def test_a_job_that_would_cross_a_shard_is_refused_before_it_is_written(shop: Shop) -> None:
    await shop.shard("home")
    with pytest.raises(Conflict, match="Append it"):
        await write_orders(shop, 1, key="order-1")

    def write() -> None:
        with transaction(shop) as database:
            shop.web.ship.submit_sync("ann", 1, locks=["stock"], outbox=database)

    with pytest.raises(Conflict, match="cannot have locks"):
        await asyncio.to_thread(write)
    assert not batches(shop)
