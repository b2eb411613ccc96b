"""Whoever watches a job is told of its end in the log entry that ends it, whatever ended it.

So no crash can stand between the end of a job and what follows from it. A job that failed for good
is watched for as long as it is a dead letter: it may live again, and end again.

A watcher is a row of some table. The table adds it for each job, does so again when its rows are
loaded from a snapshot, and registers with `on_end` what is called.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, NamedTuple

from sortedcontainers import SortedDict

if TYPE_CHECKING:
    from cluster.machine.base.steps import Steps
    from cluster.machine.effects import Effects, Finished
    from cluster.machine.jobs.ending.stopping import Stopping
    from cluster.machine.state import State

TOLD_AT_ONCE = 100


class Watcher(NamedTuple):
    """Somebody who is told when a job ends: the row `id` of the table that registered `kind`.
    `place` is for that row to find what the job is to it."""

    kind: str
    id: int
    place: int = 0


class Watched:
    """Which jobs are watched, and by whom: single ones, and jobs that were created together."""

    __slots__ = ("_runs", "_single")

    def __init__(self) -> None:
        self._single: dict[int, dict[Watcher, None]] = {}
        self._runs: SortedDict = SortedDict()  # id of the first job -> (id after the last, who)

    def __bool__(self) -> bool:
        return bool(self._single or self._runs)

    def add(self, job_id: int, watcher: Watcher) -> None:
        self._single.setdefault(job_id, {})[watcher] = None

    def drop(self, job_id: int, watcher: Watcher) -> None:
        watchers = self._single.get(job_id)
        if watchers is not None:
            watchers.pop(watcher, None)
            if not watchers:
                del self._single[job_id]

    def add_run(self, first: int, count: int, watcher: Watcher) -> None:
        """Watch `count` jobs that were created together, and that nobody else watches as a run."""
        self._runs[first] = (first + count, watcher)

    def drop_run(self, first: int) -> None:
        self._runs.pop(first, None)

    def of(self, job_id: int) -> list[Watcher]:
        """The watchers of a job, sorted: a replica that was restored from a snapshot tells them in
        the same order."""
        found = list(self._single.get(job_id, ()))
        at = self._runs.bisect_right(job_id)
        if at:
            end, watcher = self._runs.peekitem(at - 1)[1]
            if job_id < end and watcher not in found:
                found.append(watcher)
        return sorted(found) if len(found) > 1 else found

    def has_any(self, job_ids: Sequence[int]) -> bool:
        """Whether any of these jobs is watched, or as one of a run any between them."""
        if self._single and not self._single.keys().isdisjoint(job_ids):
            return True
        at = self._runs.bisect_right(max(job_ids)) if self._runs else 0
        return bool(at and self._runs.peekitem(at - 1)[1][0] > min(job_ids))

    def run_of(self, job_id: int) -> int:
        """The first job of the run that this one is in."""
        first: int = self._runs.peekitem(self._runs.bisect_right(job_id) - 1)[0]
        return first


EndHandler = Callable[["State", Watcher, "Finished", "Effects"], "Steps[None] | None"]
PurgeHandler = Callable[["State", Watcher, int, bytes], None]
RevivalHandler = Callable[["State", Watcher, int], None]
END_HANDLERS: dict[str, EndHandler] = {}
PURGE_HANDLERS: dict[str, PurgeHandler] = {}
REVIVAL_HANDLERS: dict[str, RevivalHandler] = {}
HEAR_AT_ONCE: set[str] = set()  # kinds that begin nothing when a job is cancelled
RETRY_VETOES: dict[str, Callable[[State, Watcher], bool]] = {}


def on_end(kind: str) -> Callable[[EndHandler], EndHandler]:
    """Register who listens for watchers of this kind."""

    def register(function: EndHandler) -> EndHandler:
        END_HANDLERS[kind] = function
        return function

    return register


def on_purge(kind: str) -> Callable[[PurgeHandler], PurgeHandler]:
    """Register who wants to know that a dead letter was purged, and will never live again."""

    def register(function: PurgeHandler) -> PurgeHandler:
        PURGE_HANDLERS[kind] = function
        return function

    return register


def on_revival(kind: str) -> Callable[[RevivalHandler], RevivalHandler]:
    """Register who wants to know that a dead letter lives again."""

    def register(function: RevivalHandler) -> RevivalHandler:
        REVIVAL_HANDLERS[kind] = function
        return function

    return register


def tell(state: State, finished: Finished, effects: Effects) -> Steps[None]:
    """A job ended. A hundred thousand may have waited for it. While its attempt is still being
    stopped, only those hear of it who begin nothing upon that."""
    stopping = state.tables.stopping.by_job.get(finished.job.id)
    for count, watcher in enumerate(state.tables.watched.of(finished.job.id), 1):
        if stopping is not None and not _hears_at_once(watcher, stopping):
            continue
        steps = END_HANDLERS[watcher.kind](state, watcher, finished, effects)
        if steps is not None:
            yield from steps
        if count % TOLD_AT_ONCE == 0:
            yield


def tell_stopped(
    state: State, stopped: Stopping, finished: Finished, effects: Effects
) -> Steps[None]:
    """The attempt of a cancelled job has ended: now the others hear of it."""
    for watcher in state.tables.watched.of(finished.job.id):
        if not _hears_at_once(watcher, stopped):
            steps = END_HANDLERS[watcher.kind](state, watcher, finished, effects)
            if steps is not None:
                yield from steps


def _hears_at_once(watcher: Watcher, stopping: Stopping) -> bool:
    return watcher.kind in HEAR_AT_ONCE or watcher.id == stopping.workflow_id


def purged(state: State, job_id: int, payload: bytes) -> None:
    """A dead letter is gone for good."""
    for watcher in state.tables.watched.of(job_id):
        if watcher.kind in PURGE_HANDLERS:
            PURGE_HANDLERS[watcher.kind](state, watcher, job_id, payload)


def must_stay_dead(state: State, job_id: int) -> bool:
    """Whether a watcher forbids to retry this dead letter, as the work that it was part of was
    undone."""
    watchers = state.tables.watched.of(job_id)
    return any(
        each.kind in RETRY_VETOES and RETRY_VETOES[each.kind](state, each) for each in watchers
    )


def revived(state: State, job_id: int) -> None:
    """A dead letter lives again."""
    for watcher in state.tables.watched.of(job_id):
        if watcher.kind in REVIVAL_HANDLERS:
            REVIVAL_HANDLERS[watcher.kind](state, watcher, job_id)
