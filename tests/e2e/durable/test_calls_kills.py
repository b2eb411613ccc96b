"""Tests that each `ctx.call` creates one job and is undone once, while workers and leaders die."""

from collections import defaultdict
from pathlib import Path

import pytest

from chaos.live.processes import Child, LocalCluster
from quorate import Client
from tests.e2e.conftest import SHORT_TTL, go_into
from tests.e2e.durable.call_tasks import PART

pytestmark = [pytest.mark.counts_work, pytest.mark.real, pytest.mark.timeout(180)]

TRIPS, CALLS = 4, 3 * PART


@pytest.fixture
def flags() -> list[str]:
    return SHORT_TTL


async def test_each_call_is_one_job_and_is_undone_once(
    cluster: LocalCluster, client: Client, tmp_path: Path
) -> None:
    async def worker(name: str) -> Child:
        tasks, env = "tests.e2e.durable.call_tasks:app", {"E2E_FOLDER": str(tmp_path)}
        return await cluster.worker(name, tasks, slots=2 * TRIPS, env=env)

    def runs(kind: str) -> list[list[str]]:
        lines = (tmp_path / "executions").read_text().splitlines()
        return [line.split()[1:] for line in lines if line.startswith(kind)]

    await client.upgrade()
    workers = [await worker("a"), await worker("b")]
    trips = [
        await client.submit("trip", {"number": n, "calls": CALLS, "fails": n % 2 == 1})
        for n in range(TRIPS)
    ]
    await go_into(cluster, tmp_path, 0, TRIPS * PART)

    async def have_all_called() -> bool:
        """A trip has no retries, so it survives its worker only once it has saved a step."""
        return len({trip for trip, *_ in runs("book")}) == TRIPS

    await cluster.until(have_all_called, "the first call of every trip")
    await workers[0].kill()
    await worker("c")
    await go_into(cluster, tmp_path, 1, TRIPS * PART)
    leader = await cluster.leader()
    await leader.kill()
    await go_into(cluster, tmp_path, 2, TRIPS * PART)
    await leader.start()

    ends = [await trip.wait(90) for trip in trips]
    assert [end.status for end in ends] == ["completed", "failed"] * (TRIPS // 2)
    assert {end.output for end in ends[::2]} == {sum(range(CALLS))}
    jobs = defaultdict[tuple[str, str], set[str]](set)
    for trip, number, job_id in runs("book"):
        jobs[trip, number].add(job_id)
    assert len(jobs) == TRIPS * CALLS
    assert {len(ids) for ids in jobs.values()} == {1}, "a call was doubled"

    async def are_undone() -> bool:
        views = [each async for each in client.jobs.iterate(name="give_back")]
        assert len(views) <= TRIPS // 2 * CALLS
        return len(views) == TRIPS // 2 * CALLS and all(each.finished for each in views)

    await cluster.until(are_undone, "all undos")
    undone = dict.fromkeys(job_id for job_id, *_ in runs("undo"))
    failed = {job_id for (trip, _), ids in jobs.items() if int(trip) % 2 for job_id in ids}
    assert {*undone} == failed
