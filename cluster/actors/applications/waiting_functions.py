"""Replays the waiting durable functions of an application once after each deploy.

Only a replay shows whether the new code waits for other events or has another timeout.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator

from cluster.actors.time_slicing import TimeSlicer
from cluster.machine.applications.reducers import workers_of
from cluster.machine.applications.tables import Application, Version
from cluster.machine.durable.wakeups import may_replay_early
from cluster.machine.jobs.commands import ChangeJob
from cluster.machine.state import State

REPLAYS_PER_ROUND = 50


class WaitingFunctions:
    """The leader's list of replays. A new leader rebuilds it from the times of the deploys."""

    def __init__(self) -> None:
        self._deploys: dict[str, int] = {}  # by application: the time of the last handled deploy
        self._rolling: set[str] = set()  # applications whose old workers have outlived the deploy
        self._due: deque[tuple[int, int]] = deque()  # job ids, with their suspended attempts

    async def find(self, state: State, slicer: TimeSlicer) -> None:
        """Add the functions of each application whose rollout has just ended."""
        for row in [*state.tables.applications.rows()]:
            if (version := self._rolled_out(state, row)) is None:
                continue
            deployed_ms = self._deploys[row.name] = row.deploys[-1].at_ms
            since_ms = state.now_ms if row.name in self._rolling else deployed_ms
            self._rolling.discard(row.name)
            queues = {*version.outline.queues, *version.served}
            for function in [*state.tables.functions.by_job.values()]:
                job = state.tables.jobs.get(function.job_id)
                if job is not None and function.waits and function.left_ms <= since_ms:
                    queue, task = job.spec_row.lane
                    if task in version.outline.tasks and (queue in queues or "*" in queues):
                        self._due.append((job.id, job.attempt))
                await slicer.step()

    def _rolled_out(self, state: State, row: Application) -> Version | None:
        if not row.deploys or self._deploys.get(row.name) == row.deploys[-1].at_ms:
            return None
        versions = state.tables.versions.of(row.name)
        live = [each for each in versions if workers_of(state, each.name)]
        if [each.name for each in live] == [row.current]:
            return live[0]
        if live:
            self._rolling.add(row.name)
        return None

    def commands(self, state: State) -> Iterator[ChangeJob]:
        """Yield the commands for the next replays."""
        for _ in range(min(len(self._due), REPLAYS_PER_ROUND)):
            job_id, attempt = self._due.popleft()
            job = state.tables.jobs.get(job_id)
            if job is not None and job.attempt == attempt and may_replay_early(state, job):
                yield ChangeJob(job_id, run_at_ms=0)
