"""Finds the jobs whose last attempt has failed on the current release of their application.

Jobs prefer the current release. If their automatic retries did too, one worker of a faulty release
would use up all retries beside idle workers of the earlier release.

So such a retry prefers no release. A job that has failed on an earlier release still prefers the
current one, and so does a retry by hand.
"""

from collections.abc import Mapping

from cluster.machine.state import State
from cluster.machine.stored.applications.standing import Standing, standing_of
from quorate.wire.applications import VERSION_LABEL

PAST_WORKERS_MAX = 1_000
FAILURES = ("failed", "timeout", "lost")


class FailedReleases:
    """An attempt names only its worker, so the leader remembers the versions of past workers."""

    def __init__(self) -> None:
        self._past_versions: dict[int, str] = {}

    def remember(self, worker_id: int, labels: Mapping[str, str]) -> None:
        if version := labels.get(VERSION_LABEL):
            self._past_versions[worker_id] = version
        if len(self._past_versions) > PAST_WORKERS_MAX:
            del self._past_versions[next(iter(self._past_versions))]

    def failed_current_worker(self, state: State, job_id: int) -> int:
        """Return the id of the current release's worker on which the job has just failed, or 0."""
        job = state.tables.jobs.row(job_id)
        if job is None or not job.failures:  # A retry by hand resets the count.
            return 0
        if job.extra is None or not job.extra.attempts:
            return 0
        last = job.extra.attempts[-1]
        if last.number != job.attempt or last.outcome not in FAILURES:
            return 0
        version = self._version_of(state, last.worker_id)
        if version and standing_of(state, {VERSION_LABEL: version}) is Standing.CURRENT:
            return last.worker_id
        return 0

    def _version_of(self, state: State, worker_id: int) -> str | None:
        worker = state.tables.workers.get(worker_id)
        if worker is None:
            return self._past_versions.get(worker_id)
        return worker.spec.labels.get(VERSION_LABEL)
