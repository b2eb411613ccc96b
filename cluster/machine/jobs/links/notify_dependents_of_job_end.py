"""Notifies the watchers of a job, such as dependents and workflows, in the log entry that ends it.

A crash therefore cannot separate a job's end from its consequences. A dead letter stays watched,
because it may be replayed and end again.

A watcher is a row of some table. The table adds its watchers, adds them again when it is loaded
from a snapshot, and registers its handler with `on_end`.
"""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, NamedTuple

from sortedcontainers import SortedDict

if TYPE_CHECKING:
    from cluster.machine.base.cold_values import ColdBytes
    from cluster.machine.base.yielding_generators import Yielding
    from cluster.machine.command_results import Rejected
    from cluster.machine.effects import Effects, Finished
    from cluster.machine.jobs.ending.stopping_jobs_table import Stopping
    from cluster.machine.state import State

WATCHERS_PER_YIELD = 100


class JobWatcher(NamedTuple):
    """A subscriber to a job's end: the row `id` of the table that registered `kind`. `place` tells
    that row which of its jobs has ended."""

    kind: str
    id: int
    place: int = 0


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


EndHandler = Callable[["State", JobWatcher, "Finished", "Effects"], "Yielding[None] | None"]
PurgeHandler = Callable[["State", JobWatcher, int, "ColdBytes"], None]
RevivalHandler = Callable[["State", JobWatcher, int, "Effects | None"], None]
END_HANDLERS: dict[str, EndHandler] = {}
PURGE_HANDLERS: dict[str, PurgeHandler] = {}
REVIVAL_HANDLERS: dict[str, RevivalHandler] = {}
IMMEDIATE_WATCHER_KINDS: set[str] = set()  # kinds that start no work when a job is cancelled
RETRY_VETOES: dict[str, Callable[[State, JobWatcher], Rejected | None]] = {}


def on_end(kind: str) -> Callable[[EndHandler], EndHandler]:
    """Return a decorator that registers this kind's handler for the end of a watched job."""

    def register(function: EndHandler) -> EndHandler:
        END_HANDLERS[kind] = function
        return function

    return register


def on_purge(kind: str) -> Callable[[PurgeHandler], PurgeHandler]:
    """Return a decorator that registers this kind's handler for a purged dead letter."""

    def register(function: PurgeHandler) -> PurgeHandler:
        PURGE_HANDLERS[kind] = function
        return function

    return register


def on_revival(kind: str) -> Callable[[RevivalHandler], RevivalHandler]:
    """Return a decorator that registers this kind's handler for a replayed dead letter."""

    def register(function: RevivalHandler) -> RevivalHandler:
        REVIVAL_HANDLERS[kind] = function
        return function

    return register


def notify_watchers(state: State, finished: Finished, effects: Effects) -> Yielding[None]:
    """Notify a finished job's watchers, yielding because there may be a hundred thousand. If its
    attempt is still stopping, only watchers that start no new work are notified now."""
    stopping = state.tables.stopping.by_job.get(finished.job.id)
    for count, watcher in enumerate(state.tables.watched.of(finished.job.id), 1):
        if stopping is not None and not _is_notified_at_once(watcher, stopping):
            continue
        steps = END_HANDLERS[watcher.kind](state, watcher, finished, effects)
        if steps is not None:
            yield from steps
        if count % WATCHERS_PER_YIELD == 0:
            yield


def notify_stopped(
    state: State, stopped: Stopping, finished: Finished, effects: Effects
) -> Yielding[None]:
    """Notify the remaining watchers of a cancelled job after its attempt has stopped."""
    for watcher in state.tables.watched.of(finished.job.id):
        if not _is_notified_at_once(watcher, stopped):
            steps = END_HANDLERS[watcher.kind](state, watcher, finished, effects)
            if steps is not None:
                yield from steps


def _is_notified_at_once(watcher: JobWatcher, stopping: Stopping) -> bool:
    return watcher.kind in IMMEDIATE_WATCHER_KINDS or watcher.id == stopping.workflow_id


def notify_purged(state: State, job_id: int, payload: ColdBytes) -> None:
    """Notify the watchers of a dead letter that it was purged."""
    for watcher in state.tables.watched.of(job_id):
        if watcher.kind in PURGE_HANDLERS:
            PURGE_HANDLERS[watcher.kind](state, watcher, job_id, payload)


def retry_veto(state: State, job_id: int) -> Rejected | None:
    """Return why a watcher forbids retrying this dead letter, or None."""
    for each in state.tables.watched.of(job_id):
        if each.kind in RETRY_VETOES and (veto := RETRY_VETOES[each.kind](state, each)):
            return veto
    return None


def notify_revived(state: State, job_id: int, effects: Effects | None = None) -> None:
    """Notify the watchers of a dead letter that it was replayed. With `effects`, they may cancel
    pending jobs that its failure had started."""
    for watcher in state.tables.watched.of(job_id):
        if watcher.kind in REVIVAL_HANDLERS:
            REVIVAL_HANDLERS[watcher.kind](state, watcher, job_id, effects)
