"""No saved step loses its rows to the transaction of a `job_scope`."""

import asyncio
import sqlite3
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, nullcontext
from typing import Any

import pytest
from observed_nodes import ObservedCluster, simulation

from quorate import Context, Scheduler, SyncContext
from quorate.deploys.plan import plan_deploy
from quorate.errors import QuorateError
from quorate.testing import eager
from tests.quorate.durable.shop_releases import Shop, open_shop


@pytest.fixture
async def shop() -> AsyncIterator[Shop]:
    async with open_shop() as found:
        yield found


@pytest.fixture
def database() -> Iterator[sqlite3.Connection]:
    connection = sqlite3.connect(":memory:", check_same_thread=False)
    connection.execute("CREATE TABLE notes (number)")
    yield connection
    connection.close()


async def start(shop: Shop, app: Scheduler, release: str) -> None:
    await shop.stop()
    await shop.site.start(app, release=release)
    await asyncio.sleep(2)


@pytest.mark.parametrize("kind", ["async", "plain", "async scope"])
async def test_a_transaction_around_steps_stops_the_job_until_it_is_moved(
    shop: Shop, database: sqlite3.Connection, kind: str
) -> None:
    errors = [OSError("down")]

    def insert(number: int) -> None:
        shop.done.append(number)
        database.execute("INSERT INTO notes VALUES (?)", (number,))

    async def notes(ctx: Context) -> None:
        for number in range(3):
            if number == 2 and errors:
                raise errors.pop()
            await ctx.run(number, insert, number)

    def plain_notes(ctx: SyncContext) -> None:
        for number in range(3):
            if number == 2 and errors:
                raise errors.pop()
            ctx.run(number, insert, number)

    @contextmanager
    def transaction() -> Iterator[None]:
        with database:
            yield

    @asynccontextmanager
    async def async_transaction() -> AsyncIterator[None]:
        with database:
            yield

    function = plain_notes if kind == "plain" else notes
    wrong, right = shop.app(function), shop.app(function)
    wrong.hooks.job_scope(async_transaction if kind == "async scope" else transaction)
    right.hooks.step_scope(transaction)
    shop.job = await wrong.submit("order")
    await start(shop, wrong, "1")
    assert "step_scope" in await shop.why()
    assert (shop.done, (await shop.jobs.get(shop.job.id)).failures) == ([], 0)
    await start(shop, right, "2")
    await shop.job.result(timeout=60)
    assert database.execute("SELECT * FROM notes").fetchall() == [(0,), (1,), (2,)]


def order_with_undo(shop: Shop) -> Any:
    async def order() -> None:
        await shop.step("charge", "refund")
        await shop.wait()
        await shop.step("ship")

    return order


async def test_a_new_scope_stops_a_begun_function_without_its_undos(shop: Shop) -> None:
    async def order(ctx: Context) -> None:
        await order_with_undo(shop)()

    await shop.begin(order)
    app = shop.app(order)
    app.hooks.job_scope(nullcontext)
    (finding,) = (await plan_deploy(app, app.client, release="2")).findings
    assert (finding.id, finding.stops_deploy) == ("scope:nullcontext", True)
    await start(shop, app, "2")
    await shop.send()
    assert shop.done == ["charge"] and "it has stopped" in await shop.why()
    await shop.job.cancel()
    await asyncio.sleep(2)
    assert (shop.done, await shop.job.status()) == (["charge", "refund"], "cancelled")


async def test_steps_run_in_a_scope_whose_steps_commit(shop: Shop) -> None:
    app = shop.app(order_with_undo(shop))
    app.hooks.job_scope(nullcontext, steps_commit=True)
    shop.job = await app.submit("order")
    await start(shop, app, "1")
    await shop.send()
    assert (shop.done, await shop.job.status()) == (["charge", "ship"], "completed")


async def with_step(ctx: Context) -> None:
    await ctx.run("charge", int)


async def without_step(ctx: Context) -> None:
    await ctx.uuid()
    await ctx.publish("status", "paid")
    await ctx.sleep("pause", 1)


@pytest.mark.parametrize(
    ("function", "steps_commit", "ids"),
    [(with_step, False, ["scope:nullcontext"]), (with_step, True, []), (without_step, False, [])],
)
async def test_the_plan_names_a_scope_before_any_job_exists(
    shop: Shop, function: Any, steps_commit: bool, ids: list[str]
) -> None:
    app = shop.app(function)
    app.hooks.job_scope(nullcontext, steps_commit=steps_commit)
    assert [each.id for each in (await plan_deploy(app, app.client)).findings] == ids


async def test_the_test_kit_refuses_only_steps() -> None:
    app = Scheduler(name="kit")
    app.hooks.job_scope(nullcontext)
    stepping, waiting = app.task()(with_step), app.task()(without_step)

    @app.task()
    async def calling(ctx: Context) -> None:
        await ctx.call("child", waiting)

    with eager(app):
        await (await calling.submit()).result()
        with pytest.raises(QuorateError, match=r"has stopped: .*steps_commit=True"):
            await (await stepping.submit()).result()


@pytest.mark.parametrize("steps_commit", [False, True])
@pytest.mark.parametrize("way", ["checkpoint", "block"])
@pytest.mark.parametrize("kind", ["plain", "async"])
@simulation()
async def test_a_checkpoint_needs_a_scope_that_commits(
    cluster: ObservedCluster, kind: str, way: str, steps_commit: bool
) -> None:
    done = []

    def load(ctx: Context) -> None:
        if way == "checkpoint":
            ctx.checkpoint(1)
            done.append("rows")
        else:
            with ctx.step("rows"):
                done.append("rows")

    async def load_async(ctx: Context) -> None:
        load(ctx)

    cluster.app.task("load")(load if kind == "plain" else load_async)
    cluster.app.hooks.job_scope(nullcontext, steps_commit=steps_commit)
    await cluster.start_worker()
    job = await cluster.finished((await cluster.app.submit("load")).id)
    assert (job["status"], done) == (("completed", ["rows"]) if steps_commit else ("failed", []))
    assert ("pass steps_commit=True" in str(job)) != steps_commit
