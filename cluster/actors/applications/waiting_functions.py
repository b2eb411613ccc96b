"""Replays the waiting durable functions of an application on its current release.

Only a replay shows whether the new code still has a sleep, a call or a wait in that form. While
workers of an earlier release remain, they may open further waits, so the search repeats.

Replays start no faster than workers take them, so that no other job has a long line before it.
"""

from collections import Counter, deque
from collections.abc import Iterator
from itertools import islice

from cluster.actors.dispatch.available_worker_index import DispatchPools
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine.reducers.deploys.versions import workers_of
from cluster.machine.reducers.durable.wakeups import may_expire, may_replay_early
from cluster.machine.reducers.jobs.links.priority_inheritance import SHORT_DELAY_MS
from cluster.machine.state import State
from cluster.machine.stored.applications.rows import Application, Version
from cluster.machine.stored.applications.standing import Standing, current_versions
from cluster.machine.stored.applications.tables import WorkerVersions
from cluster.machine.stored.jobs.commands import ChangeJob
from cluster.machine.stored.workers.capability_labels import VALUE, version_label
from cluster.machine.stored.workers.release_restrictions import Code
from cluster.machine.tables import Job

REPLAYS_PER_ROUND = 50
SPARE_REPLAYS = 2  # So many may wait for a slot, so that a busy cluster gets to them too.
SEARCH_INTERVAL_MS = 30_000


class WaitingFunctions:
    """The leader's list of replays. A new leader rebuilds it from the times of the deploys."""

    def __init__(self, pools: DispatchPools) -> None:
        self._pools = pools
        # By application: the deploy and the live versions of the last search, and its time.
        self._searches: dict[str, tuple[tuple[int, list[str]], int]] = {}
        self._due: deque[int] = deque()
        self._attempts: dict[int, int] = {}  # The suspended attempt of each job in `_due`.
        self._queued: dict[int, tuple[int, int]] = {}  # The attempt and workers of each replay.

    async def find(self, state: State, slicer: TimeSlicer) -> None:
        """Add the functions whose waits an earlier release has opened."""
        for row in [*state.tables.applications.rows()]:
            versions = self._to_search(state, row)
            offers = [(each, {*each.outline.queues, *each.served}) for each in versions]
            for function in [*state.tables.functions.by_job.values()] if offers else ():
                job = state.tables.jobs.get(function.job_id)
                if (
                    job is not None
                    and (function.waits or function.away == job.attempt)
                    and any(_may_run(state, *offer, job) for offer in offers)
                    and (function.left_ms <= row.deploys[-1].at_ms or _ran_on_old_code(state, job))
                ):
                    if job.id not in self._attempts:
                        self._due.append(job.id)
                    self._attempts[job.id] = job.attempt
                await slicer.step()

    def _to_search(self, state: State, row: Application) -> list[Version]:
        """Return the live versions of the current release, if a search is due."""
        live = [each for each in state.tables.versions.of(row.name) if workers_of(state, each.name)]
        current = [each for each in live if each.name in current_versions(state, row.name)]
        if not row.deploys or not current:
            return []
        situation = row.deploys[-1].at_ms, [each.name for each in live]
        searched, searched_ms = self._searches.get(row.name, (None, 0))
        repeats = len(live) > len(current) and state.now_ms >= searched_ms + SEARCH_INTERVAL_MS
        if situation == searched and not repeats:
            return []
        self._searches[row.name] = situation, state.now_ms
        return current

    def commands(self, state: State) -> Iterator[ChangeJob]:
        """Yield the commands for the next replays. A replay that would overflow to an earlier
        release, or that could expire, waits for a free slot."""
        pools, jobs = self._pools, state.tables.jobs
        self._queued = {
            job_id: (attempt, workers)
            for job_id, (attempt, workers) in self._queued.items()
            if (job := jobs.get(job_id)) is not None and job.attempt == attempt
            if job.run_at_ms <= state.now_ms + SHORT_DELAY_MS
        }
        started = Counter(workers for _, workers in self._queued.values())
        for _ in range(min(len(self._due), REPLAYS_PER_ROUND)):
            job_id = self._due.popleft()
            job, attempt = jobs.get(job_id), self._attempts.pop(job_id)
            if job is None or job.attempt != attempt or not may_replay_early(state, job):
                continue
            wants = state.tables.job_keys.wants(job_id)
            workers = pools.suitable(wants, pools.serving(job.spec_row.lane, wants))
            free = islice(
                pools.sessions(workers & pools.free & ~pools.superseded), REPLAYS_PER_ROUND
            )
            spare = 0 if workers & pools.superseded or may_expire(job) else SPARE_REPLAYS
            if sum(each.credit for each in free) + spare <= started[workers]:
                self._due.append(job_id)
                self._attempts[job_id] = attempt
                continue
            started[workers] += 1
            self._queued[job_id] = attempt, workers
            yield ChangeJob(job_id, run_at_ms=0)


def _may_run(state: State, version: Version, queues: set[str], job: Job) -> bool:
    queue, task = job.spec_row.lane
    wants = state.tables.job_keys.wants(job.id)
    is_avoided = wants is not None and (version_label(version.name), VALUE) in wants.avoids
    return task in version.outline.tasks and (queue in queues or "*" in queues) and not is_avoided


def _ran_on_old_code(state: State, job: Job) -> bool:
    worker = state.tables[WorkerVersions].find(job.worker_id)
    if worker is None:
        return False
    standing = Code(worker.version, worker.release).standing(state)
    return standing in (Standing.EARLIER, Standing.RETIRED)
