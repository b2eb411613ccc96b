"""Measures the transactional outbox: the delay from a database commit until the cluster has the
job, and how fast a relay drains a backlog.

    python -m bench.outbox postgresql://localhost/test --rate 200 --seconds 10 --backlog 100000

It creates the table `quorate_outbox` in the database, and deletes all rows of that table.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any

from chaos.live.processes import LocalCluster
from quorate import Client, Scheduler
from quorate.outbox.databases import Database, database_at
from quorate.outbox.table import TABLE, create_table

ROWS_AT_ONCE = 10_000

app = Scheduler("http://127.0.0.1:1", name="bench")


@app.task()
def noop(number: int) -> None: ...


def connect(database: Database) -> Any:
    """Connect with a busy timeout for SQLite, as an application would. A relay has its own way."""
    link = database.connect()
    if database.dialect.name == "sqlite":
        link.execute("PRAGMA busy_timeout = 5000")
    return link


def commit_steadily(database: Database, rate: float, seconds: float) -> dict[int, float]:
    """Commit jobs at about `rate` per second, and return each job's commit time."""
    committed: dict[int, float] = {}
    with closing(connect(database)) as link:
        cursor = link.cursor()
        due = end = time.time()
        end += seconds
        while due < end:
            time.sleep(max(0.0, due - time.time()))
            cursor.execute(database.dialect.begin)
            noop.submit_sync(len(committed), outbox=link)
            cursor.execute("COMMIT")
            committed[len(committed)] = time.time()
            due += random.expovariate(rate)
    return committed


def fill(database: Database, count: int) -> None:
    with closing(connect(database)) as link:
        cursor = link.cursor()
        for start in range(0, count, ROWS_AT_ONCE):
            cursor.execute(database.dialect.begin)
            noop.submit_many_sync(range(start, min(count, start + ROWS_AT_ONCE)), outbox=link)
            cursor.execute("COMMIT")


async def emptied(database: Database) -> None:
    with closing(connect(database)) as link:
        cursor = link.cursor()
        while True:
            cursor.execute(f"SELECT 1 FROM {TABLE} LIMIT 1")
            if not cursor.fetchall():
                return
            await asyncio.sleep(0.05)


@asynccontextmanager
async def relay(address: str, nodes: str) -> AsyncIterator[None]:
    argv = [sys.executable, "-m", "quorate", "outbox", "relay", address, "--nodes", nodes]
    process = await asyncio.create_subprocess_exec(*argv)
    try:
        yield
    finally:
        process.terminate()
        await process.wait()


async def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.outbox", description=__doc__)
    parser.add_argument("database")
    parser.add_argument("--rate", type=float, default=200.0, help="transactions per second")
    parser.add_argument("--seconds", type=float, default=10.0)
    parser.add_argument("--backlog", type=int, default=100_000, help="jobs for the relay to drain")
    args = parser.parse_args()
    database = database_at(args.database, creates=True)
    create_table(database)
    with closing(connect(database)) as link:
        link.cursor().execute(f"DELETE FROM {TABLE}")
    with tempfile.TemporaryDirectory() as folder:
        async with LocalCluster(Path(folder), nodes=1) as cluster, Client(cluster.urls) as client:
            async with relay(args.database, cluster.urls):
                fill(database, 1)
                await emptied(database)  # The relay has started now.
                committed = await asyncio.to_thread(
                    commit_steadily, database, args.rate, args.seconds
                )
                await emptied(database)
            late = sorted(
                [
                    job.created_at.timestamp() - committed[job.payload]
                    async for job in client.jobs.iterate(limit=500)
                    if int(job.id) > 1
                ]
            )
            at = [1000 * late[int(len(late) * share)] for share in (0.5, 0.9, 0.99)]
            print(f"{len(late)} jobs after their commits: {at[0]:.1f} ms (p50), {at[1]:.1f} ms "
                  f"(p90), {at[2]:.1f} ms (p99)")  # fmt: skip
            await asyncio.to_thread(fill, database, args.backlog)
            started = time.perf_counter()
            async with relay(args.database, cluster.urls):
                await emptied(database)
            seconds = time.perf_counter() - started
            print(f"{args.backlog} jobs that waited: {args.backlog / seconds:,.0f} a second")


if __name__ == "__main__":
    asyncio.run(main())
