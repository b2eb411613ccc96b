"""Replays the waiting durable functions of an application once after each deploy.

Only a replay shows whether the new code waits for other events or has another timeout. For an
application without a name, a deploy shows only in the releases of its workers.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from functools import cache, partial

from cluster.actors.time_slicing import TimeSlicer
from cluster.machine.applications.reducers import workers_of
from cluster.machine.applications.tables import Application, Version, WorkerVersions
from cluster.machine.durable.wakeups import may_replay_early
from cluster.machine.jobs.commands import ChangeJob
from cluster.machine.state import State
from quorate.wire.durable import RELEASE_CHARACTERS_MAX
from quorate.wire.parsing.app_release_label import RELEASE_LABEL

REPLAYS_PER_ROUND = 50

Offer = tuple[str, tuple[str, ...], tuple[str, ...]]  # a worker's release, queues and tasks


class WaitingFunctions:
    """The leader's list of replays. A new leader rebuilds it from the times of the deploys."""

    def __init__(self) -> None:
        self._deploys: dict[str, int] = {}  # by application: the time of the last handled deploy
        self._rolling: set[str] = set()  # applications whose old workers have outlived the deploy
        self._due: deque[tuple[int, int]] = deque()  # job ids, with their suspended attempts
        self._offers: set[Offer] = set()  # of the workers of applications without a name

    @property
    def has_replays(self) -> bool:
        return bool(self._due)

    async def find_unnamed(self, state: State, slicer: TimeSlicer) -> None:
        """Add the functions whose workers all have another release than the one that last ran
        them."""
        versions, functions = state.tables[WorkerVersions], state.tables.functions
        offers = {
            (row.spec.labels.get(RELEASE_LABEL, ""), row.spec.queues, row.spec.tasks)
            for row in state.tables.workers.values()
            if versions.find(row.id) is None
        }
        is_changed, self._offers = offers != self._offers, offers
        if not (is_changed and any(release for release, _, _ in offers)):
            return
        releases_of, known = cache(partial(_releases_of, offers)), {*self._due}
        for function in [*functions.by_job.values()]:
            job = state.tables.jobs.get(function.job_id)
            if job is not None and function.waits and (job.id, job.attempt) not in known:
                declared = functions.declarations.by_job.get(job.id)
                releases = releases_of(*job.spec_row.lane)
                if releases and releases.isdisjoint(("", declared and declared.release)):
                    self._due.append((job.id, job.attempt))
            await slicer.step()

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


def _releases_of(offers: set[Offer], queue: str, task: str) -> set[str]:
    """Return the releases that serve this task, as functions declare them."""
    return {
        release[-RELEASE_CHARACTERS_MAX:]
        for release, queues, tasks in offers
        if task in tasks and (queue in queues or "*" in queues)
    }
