"""Tests that a PostgreSQL restart fails no task that uses Django's ORM, and leaks no connection."""

from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from chaos.live.databases import PostgreSQL
from chaos.live.processes import LocalCluster
from quorate import Client, JobRequest
from tests.databases import skip_without

pytestmark = [pytest.mark.counts_work, pytest.mark.real, pytest.mark.timeout(300)]

SLOTS, JOBS = 4, 40


def connections(server: PostgreSQL) -> int:
    """Counts the client connections, except the one that asks."""
    asked = "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend'"
    with server.connect() as link:
        return int(link.execute(asked).fetchone()[0]) - 1


@pytest.fixture
def postgres() -> Iterator[PostgreSQL]:
    """A separate server, because the test kills it."""
    pytest.importorskip("django")
    skip_without(PostgreSQL)
    with PostgreSQL() as server:
        yield server


async def test_a_restart_of_the_database_costs_no_job_and_leaks_no_connection(
    postgres: PostgreSQL, tmp_path: Path
) -> None:
    async with (
        LocalCluster(tmp_path, nodes=1) as cluster,
        Client(cluster.urls, retry_seconds=60) as client,
    ):
        env = {"SITE_POSTGRES_PORT": str(postgres.port)}
        worker = await cluster.worker("site", "tests.e2e.site_tasks:app", slots=SLOTS, env=env)

        async def ask() -> None:
            # Async tasks share one thread for queries. A broken connection there needs a retry.
            for name, retries in (("ask", 0), ("ask_elsewhere", 0), ("ask_async", 3)):
                requests = [
                    JobRequest(name=name, payload=msgspec.Raw(b"%d" % number), max_retries=retries)
                    for number in range(JOBS)
                ]
                jobs = await client.submit_many(requests)
                assert [await job.result(60) for job in jobs] == [*range(JOBS)]

        await ask()
        assert 0 < connections(postgres) <= 2 * SLOTS + 1
        postgres.kill()
        postgres.start()
        await ask()
        assert 0 < connections(postgres) <= 2 * SLOTS + 1
        assert await worker.stop() == 0

        async def none_left() -> bool:
            return connections(postgres) == 0

        await cluster.until(none_left, "the server to see that they are closed")
