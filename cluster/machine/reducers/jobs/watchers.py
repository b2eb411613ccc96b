"""Notifies the watchers of a job, such as dependents and workflows, in the log entry that ends it.

A crash therefore cannot separate a job's end from its consequences. A dead letter stays watched,
because it may be replayed and end again.

A watcher is a row of some table. The table adds its watchers, adds them again when it is loaded
from a snapshot, and registers its handler with `on_end`.
"""

from collections.abc import Callable

from cluster.machine.base.cold_values import ColdBytes
from cluster.machine.base.command_results import Rejected
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.effects import Effects, Finished
from cluster.machine.state import State
from cluster.machine.stored.jobs.rows import JobWatcher
from cluster.machine.stored.jobs.tables.stopping_jobs import Stopping

WATCHERS_PER_YIELD = 100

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
