"""A job that waits for a commit reaches the same tenant as a direct submission."""

import asyncio
import contextvars
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, nullcontext
from pathlib import Path
from typing import Any

import pytest

from quorate import Client, Context, outside_tenant
from quorate.contrib.outbox.database_drivers import database_at
from quorate.contrib.outbox.relay import Relay, hand_over
from quorate.contrib.outbox.row_claims import (
    ClaimedBatch,
    OutboxRow,
    Outcome,
    RowClaimer,
    ordering_key_of,
)
from quorate.contrib.outbox.table import TABLE, table_sql
from tests.quorate.tenants.shared_worker_site import Site, running

BATCH_NAMES = f"SELECT batch FROM {TABLE}"


@pytest.fixture
def database(tmp_path: Path) -> Iterator[sqlite3.Connection]:
    with closing(sqlite3.connect(tmp_path / "shop.db")) as connection:
        connection.executescript(table_sql("sqlite"))
        yield connection


async def write(site: Site, database: sqlite3.Connection, text: str, **options: Any) -> None:
    with database:
        await site.app.submit("foreign", text, outbox=database, **options)


def rows_of(database: sqlite3.Connection) -> list[OutboxRow]:
    rows = database.execute(f"SELECT id, job, 0 FROM {TABLE} ORDER BY id")
    return [OutboxRow(*row) for row in rows]


async def relay_all(site: Site, folder: Path) -> None:
    """Does a relay's work without its thread, which would need real time."""
    with closing(RowClaimer(database_at(f"sqlite:///{folder}/shop.db"))) as claims:
        outcome = None
        for number in range(1, 10):
            if (claim := claims.turn(outcome, f"abc.{number}", 100)) is None:
                return
            outcome = await hand_over(site.admin.transport, claim)


async def queues_of_jobs(site: Site) -> list[str]:
    return sorted(
        job.queue for job in (await site.admin.jobs.list()).items if job.name == "foreign"
    )


async def test_rows_keep_the_tenant_its_keys_and_its_encryption(
    tmp_path: Path, database: sqlite3.Connection
) -> None:
    async with running(tmp_path) as site:
        await site.run(lambda _: write(site, database, "plain-text", key="k"), "default")
        await site.run(lambda _: write(site, database, "red-secret", key="k"))
        await site.run(lambda _: write(site, database, "blue-text", key="k"), "blue.default")
        await site.run_outside(lambda _: write(site, database, "red-secret", queue="billing"))
        await relay_all(site, tmp_path)
        assert await queues_of_jobs(site) == ["billing", "blue.default", "default", "red.default"]
    files = [each for each in (tmp_path / "data").rglob("*") if each.is_file()]
    stored = b"".join(each.read_bytes() for each in files)
    assert b"blue-text" in stored
    assert b"red-secret" not in stored


async def test_the_cluster_refuses_the_rows_that_it_would_refuse_directly(
    tmp_path: Path, database: sqlite3.Connection
) -> None:
    async with running(tmp_path) as site:
        await site.run(lambda _: write(site, database, "", queue="blue.default"))
        await asyncio.create_task(write(site, database, ""), context=contextvars.Context())
        await relay_all(site, tmp_path)
        assert await queues_of_jobs(site) == []
    other_tenant, no_job = database.execute(f"SELECT error FROM {TABLE} ORDER BY id")
    assert "only inside" in other_tenant[0]
    assert "outside any job" in no_job[0]


async def test_a_batch_of_an_older_relay_delivers_no_row_to_the_wrong_tenant(
    tmp_path: Path, database: sqlite3.Connection
) -> None:
    async with running(tmp_path) as site:
        for queue in ("red.default", "blue.default"):
            await site.run(lambda _: write(site, database, ""), queue)
        rows = rows_of(database)
        outcome = await hand_over(site.admin.transport, ClaimedBatch("abc.1", rows))
        assert outcome.refused or outcome.needs_smaller_batch
        assert await queues_of_jobs(site) == []
    red, blue = (ordering_key_of(row.job) for row in rows)
    assert red.lane != blue.lane  # A tenant at its quota does not hold up the other.


async def serve(site: Site, folder: Path, key: str | None) -> None:
    """Runs a relay's loop for a while, without its thread."""

    async def call(function: Callable[..., Any], *values: Any) -> Any:
        return function(*values)

    relay = Relay(f"sqlite:///{folder}/shop.db")
    async with Client(site.url, key=key) as client:
        client.transport.acts_for_jobs = False
        serving = asyncio.create_task(relay._serve(client, call))
        await asyncio.sleep(1)
        relay.stop()
        await asyncio.wait_for(serving, 5)
    # A later batch of the same name would make a batch that was left look settled.
    assert not any(relay._name in name for (name,) in relay._claims._query(BATCH_NAMES))
    relay._close()


@pytest.mark.parametrize("was_accepted", [False, True])
async def test_only_the_rows_of_a_tenant_that_the_key_does_not_cover_wait(
    tmp_path: Path, database: sqlite3.Connection, was_accepted: bool
) -> None:
    async with running(tmp_path) as site:
        for queue in ("blue.default", "default") * 3:
            await site.run(lambda _: write(site, database, ""), queue)
        if was_accepted:  # A relay with a wider key dies before it records the outcome.
            with closing(RowClaimer(database_at(f"sqlite:///{tmp_path}/shop.db"))) as claims:
                claim = claims.turn(None, "abc.1", 1)
                assert claim is not None
                await hand_over(site.admin.transport, claim)
                claims.abandon(claim.batch)
        narrow = await site.admin.access.create("narrow", role="submitter", queues=["default"])
        await serve(site, tmp_path, narrow.key)
        assert (await queues_of_jobs(site)).count("default") == 3
        assert len(rows_of(database)) == 3
        await serve(site, tmp_path, site.app.key)
        assert await queues_of_jobs(site) == ["blue.default"] * 3 + ["default"] * 3
        assert rows_of(database) == []


def claimed_batches(
    folder: Path, database: sqlite3.Connection, jobs: list[tuple[str, str]]
) -> list[list[int]]:
    """Writes a row for each tenant and key. Returns the rows' positions, one list per request."""
    id_step = 100  # The gaps put skipped rows far behind the last scanned row.
    with database:
        for position, (tenant, key) in enumerate(jobs, 1):
            job = f'{{"job_tenant":"{tenant}; strict","name":"mail","unique_key":"{key}"}}'
            insert = f"INSERT INTO {TABLE} (id, job, size) VALUES (?, ?, ?)"
            database.execute(insert, (position * id_step, job, len(job)))
    batches: list[list[int]] = []
    with closing(RowClaimer(database_at(f"sqlite:///{folder}/shop.db"))) as claims:
        outcome = None
        while claim := claims.turn(outcome, f"abc.{len(batches)}", 500):
            batches.append([row.id // id_step for row in claim.rows])
            assert claims._floor_id < min(
                (row.id for row in rows_of(database) if row.id // id_step not in batches[-1]),
                default=claim.rows[-1].id,
            )
            outcome = Outcome(claim)
    return batches


def test_interleaved_tenants_need_one_request_each(
    tmp_path: Path, database: sqlite3.Connection
) -> None:
    jobs = [(tenant, f"{tenant}{number}") for number in range(40) for tenant in "abcde"]
    assert [len(each) for each in claimed_batches(tmp_path, database, jobs)] == [40] * 5


def test_a_row_does_not_overtake_a_skipped_row_of_its_key(
    tmp_path: Path, database: sqlite3.Connection
) -> None:
    jobs = [("a", "x"), ("b", "y"), ("a", "y"), ("a", "z")]
    assert claimed_batches(tmp_path, database, jobs) == [[1, 4], [2], [3]]


@pytest.mark.parametrize("is_outside", [False, True])
async def test_after_commit_acts_for_the_tenant_of_the_submission(
    tmp_path: Path, is_outside: bool
) -> None:
    sessions = pytest.importorskip("sqlalchemy.ext.asyncio")
    async with running(tmp_path) as site:

        async def submit(_: Context) -> None:
            session = sessions.AsyncSession()
            await session.begin()
            deferred = site.where.after_commit(session)
            await deferred.submit(queue="own")
            with outside_tenant():
                await deferred.submit(queue="shared")
            with outside_tenant() if is_outside else nullcontext():
                await session.commit()

        await site.run(submit)
        queues = {job.queue for job in (await site.admin.jobs.list()).items if job.name == "where"}
        assert queues == {"red.own", "shared"}
