"""Submissions in a transaction, and table loads. The size is the number of jobs or rows."""

import os
import sqlite3
import tempfile
from contextlib import closing

from bench.breadth.application import double
from bench.breadth.interfaces import Sdk
from bench.breadth.subjects.jobs import expect_doubles
from bench.breadth.workload import Interface, Run, Setup, expect, workload

BLOCKING = (Interface.BLOCKING,)
COUNTS = {1: 100, 1000: 2}


async def _wait_for_relay(sdk: Sdk) -> None:
    import psycopg

    with psycopg.connect(os.environ["BREADTH_POSTGRES"], autocommit=True) as connection:

        async def is_relayed() -> bool:
            return not connection.execute("SELECT 1 FROM quorate_outbox LIMIT 1").fetchone()

        await sdk.until(is_relayed)
    await sdk.drain()


def _numbers(run: Run) -> list[range]:
    """Returns the arguments of the jobs of each transaction."""
    return [range(n * run.size, (n + 1) * run.size) for n in range(run.count)]


@workload("outbox.psycopg", "job", COUNTS, BLOCKING, setup=Setup.POSTGRES)
async def outbox(run: Run, sdk: Sdk) -> None:
    import psycopg

    with psycopg.connect(os.environ["BREADTH_POSTGRES"]) as connection:
        with run.timed(run.count * run.size):
            for numbers in _numbers(run):
                await sdk.submit_many(double, numbers, tags=[run.token], outbox=connection)
                connection.commit()
            await _wait_for_relay(sdk)
        await expect_doubles(sdk, run.count * run.size, tag=run.token)


@workload("outbox.sqlalchemy", "job", COUNTS, setup=Setup.POSTGRES)
async def outbox_of_session(run: Run, sdk: Sdk) -> None:
    from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

    engine = create_async_engine(os.environ["BREADTH_POSTGRES"].replace(":", "+psycopg:", 1))
    await (await engine.connect()).close()
    with run.timed(run.count * run.size):
        for numbers in _numbers(run):
            async with AsyncSession(engine) as session, session.begin():
                await sdk.submit_many(double, numbers, tags=[run.token], outbox=session)
        await _wait_for_relay(sdk)
    await engine.dispose()
    await expect_doubles(sdk, run.count * run.size, tag=run.token)


@workload("after-commit.sqlalchemy", "job", COUNTS, BLOCKING)
async def after_commit(run: Run, sdk: Sdk) -> None:
    from sqlalchemy import create_engine, text
    from sqlalchemy.orm import Session

    engine = create_engine("sqlite://")
    with run.timed(run.count * run.size):
        for numbers in _numbers(run):
            with Session(engine) as session, session.begin():
                session.execute(text("SELECT 1"))
                await sdk.submit_many(double.after_commit(session), numbers, tags=[run.token])
        await sdk.drain()
    engine.dispose()
    await expect_doubles(sdk, run.count * run.size, tag=run.token)


@workload("tables.copy", "row", {10: 3, 50_000: 1}, BLOCKING, setup=Setup.NO_SERVER)
async def copy_table(run: Run, sdk: Sdk) -> None:
    from quorate.tables import copy

    with tempfile.TemporaryDirectory() as folder:
        with closing(sqlite3.connect(f"{folder}/shop.db")) as shop, shop:
            shop.execute("CREATE TABLE orders (id INTEGER PRIMARY KEY, email TEXT)")
            shop.executemany(
                "INSERT INTO orders VALUES (?, 'ann@example.org')", zip(range(run.size))
            )
        source = f"sqlite:///{folder}/shop.db#orders"
        targets = [f"duckdb:///{folder}/warehouse.db#orders{n}" for n in range(run.count)]
        with run.timed(run.count * run.size):
            loads = [copy(source, target, by="id") for target in targets]
    expect([load.written for load in loads], [run.size] * run.count)
