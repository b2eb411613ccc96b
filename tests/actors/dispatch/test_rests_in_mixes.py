"""Rests and retries work together with limits, keys, priorities and kept places."""

import asyncio
from collections import Counter

import pytest
from limit_mixes import Mix, grant_with_result

from cluster.actors.time.timekeeper import Timekeeper
from cluster.actors.workers.connection_types import AttemptError
from tests.nightly import size


class MixWithBrokenWorkers(Mix):
    """Each pool has an additional worker, which fails every job."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.broken: dict[int, int] = {}  # The worker's id by pool.
        self.failures = Counter[int]()
        self.probes = 0

    async def _add_worker(self, pool: int, slots: int) -> None:
        if not self.broken:
            self._time = Timekeeper(self.rig.raft, self.rig.proposer, self.rig.clock)
            self._tasks.append(asyncio.create_task(self._time.run()))
        if pool not in self.broken:
            await super()._add_worker(pool, 4)
            self.broken[pool] = max(self.rig.registry.sessions)
        await super()._add_worker(pool, slots)

    async def _run_job(self, worker_id: int, job_id: int, attempt: int) -> None:
        if worker_id not in self.broken.values():
            await super()._run_job(worker_id, job_id, attempt)
            return
        registry = self.rig.registry
        backlog = self._jobs[job_id]
        streak = registry.rests.streak_of((backlog.queue, backlog.task), worker_id)
        if streak is not None and streak.probe_id == job_id:
            self.probes += 1
            assert not self.failures[job_id]
        self.failures[job_id] += 1
        await asyncio.sleep(1)
        grant_with_result(self.rig, worker_id, job_id, attempt)
        await registry.fail(worker_id, [AttemptError(job_id, attempt, "OSError", "")])


@pytest.mark.timeout(600)
def test_limits_hold_and_work_goes_on() -> None:
    probes = 0
    for seed in range(size(1, 30)):
        mix = MixWithBrokenWorkers(seed).run()
        assert not [task for task in mix._tasks if not task.cancelled() and task.exception()]
        assert not mix.exceeded
        assert mix.work
        probes += mix.probes
    assert probes
