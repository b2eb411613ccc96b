"""Tests that durable functions resume after crashes, and repeat only the interrupted steps."""

import signal
from collections import Counter, defaultdict
from pathlib import Path

import pytest

from chaos.live.processes import Child, LocalCluster
from quorate import Client
from tests.e2e.conftest import SHORT_TTL, go_into
from tests.e2e.durable.function_tasks import PART

pytestmark = [pytest.mark.counts_work, pytest.mark.real, pytest.mark.timeout(180)]

TASKS = "tests.e2e.durable.function_tasks:app"
JOBS, PARTS = 6, 6
STEPS = PARTS * PART


@pytest.fixture
def flags() -> list[str]:
    return SHORT_TTL


async def test_only_steps_interrupted_by_a_lost_worker_run_twice(
    cluster: LocalCluster, client: Client, tmp_path: Path
) -> None:
    async def worker(name: str) -> Child:
        return await cluster.worker(name, TASKS, slots=JOBS, env={"E2E_FOLDER": str(tmp_path)})

    async def is_given_up() -> bool:
        return len(await client.workers.list()) < len(workers)

    async def have_all_saved() -> bool:
        """The loss of a worker counts as a failure of a function that has saved nothing yet."""
        return all([await client.jobs.steps(job.id) for job in jobs])

    workers = [await worker("a"), await worker("b")]
    jobs = [await client.submit("long_way", STEPS) for _ in range(JOBS)]
    for part in range(2):
        await go_into(cluster, tmp_path, part, JOBS * PART)
        await cluster.until(have_all_saved, "the first step of every job")
        victim = workers.pop(0)  # a worker dies
        await victim.kill()
        workers.append(await worker(f"heir-{part}"))
    await go_into(cluster, tmp_path, 2, JOBS * PART)
    leader = await cluster.leader()  # the leader dies
    await leader.kill()
    await go_into(cluster, tmp_path, 3, JOBS * PART)
    await leader.start()
    stalled = workers[0]  # a worker stalls until it is declared lost, and registers again
    stalled.signal(signal.SIGSTOP)
    await cluster.until(is_given_up, "the end of a worker that stands still")
    stalled.signal(signal.SIGCONT)
    await go_into(cluster, tmp_path, 4, JOBS * PART)
    await cluster.kill_all_nodes()  # all nodes die, while steps end
    (tmp_path / "part-5").touch()
    await cluster.start_nodes()
    for job in jobs:
        await client.events.send(f"paid:{job.id}", 1)
    results = [await job.result(timeout=90) for job in jobs]
    assert results == [sum(range(STEPS)) + 1] * JOBS

    attempts = defaultdict[str, list[str]](list)  # for each step, the attempts that ran it
    keys = defaultdict[str, set[str]](set)
    for line in (tmp_path / "executions").read_text().splitlines():
        step, attempt, key = line.split()
        attempts[step].append(attempt)
        keys[step].add(key)
    assert len(attempts) == JOBS * STEPS
    assert {len(each) for each in keys.values()} == {1}
    # A lost attempt was running at most one step in each of the two branches.
    cut_off = Counter(
        (step.split(":")[0], attempt) for step, tried in attempts.items() for attempt in tried[:-1]
    )
    assert cut_off and max(cut_off.values()) <= 2, cut_off
    views = [await job.job() for job in jobs]
    assert [view.failures for view in views] == [0] * JOBS
    assert max(view.attempt for view in views) <= 6, "more attempts than faults"
