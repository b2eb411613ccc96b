"""The index of the rows that watch each job for its end, such as dependents and workflows."""

from collections.abc import Sequence

from sortedcontainers import SortedDict

from cluster.machine.stored.jobs.rows import JobWatcher


class WatcherIndex:
    """The index from job ids to watchers, for single jobs and for ranges of jobs created
    together."""

    __slots__ = ("_in_runs", "_runs", "_single")

    def __init__(self) -> None:
        self._single: dict[int, dict[JobWatcher, None]] = {}
        self._runs: SortedDict = SortedDict()  # first job id -> (id after the last, watcher)
        self._in_runs = 0

    @property
    def job_count(self) -> int:
        """An upper bound of the number of watched jobs."""
        return len(self._single) + self._in_runs

    def __bool__(self) -> bool:
        return bool(self._single or self._runs)

    def add(self, job_id: int, watcher: JobWatcher) -> None:
        self._single.setdefault(job_id, {})[watcher] = None

    def drop(self, job_id: int, watcher: JobWatcher) -> None:
        watchers = self._single.get(job_id)
        if watchers is not None:
            watchers.pop(watcher, None)
            if not watchers:
                del self._single[job_id]

    def add_run(self, first: int, count: int, watcher: JobWatcher) -> None:
        """Watch a range of `count` jobs. The range must not overlap another watched range."""
        self._runs[first] = (first + count, watcher)
        self._in_runs += count

    def drop_run(self, first: int) -> None:
        if (run := self._runs.pop(first, None)) is not None:
            self._in_runs -= run[0] - first

    def of(self, job_id: int) -> list[JobWatcher]:
        """Return a job's watchers, sorted so that every replica notifies them in the same order."""
        found = list(self._single.get(job_id, ()))
        index = self._runs.bisect_right(job_id)
        if index:
            end, watcher = self._runs.peekitem(index - 1)[1]
            if job_id < end and watcher not in found:
                found.append(watcher)
        return sorted(found) if len(found) > 1 else found

    def __contains__(self, job_id: int) -> bool:
        return job_id in self._single or (bool(self._runs) and self.has_any([job_id]))

    def has_any(self, job_ids: Sequence[int]) -> bool:
        """Return whether any of these jobs may be watched. A watched range between the ids also
        counts."""
        if self._single and not self._single.keys().isdisjoint(job_ids):
            return True
        index = self._runs.bisect_right(max(job_ids)) if self._runs else 0
        return bool(index and self._runs.peekitem(index - 1)[1][0] > min(job_ids))

    def run_of(self, job_id: int) -> int:
        """Return the first id of the watched range that contains this job."""
        first: int = self._runs.peekitem(self._runs.bisect_right(job_id) - 1)[0]
        return first
