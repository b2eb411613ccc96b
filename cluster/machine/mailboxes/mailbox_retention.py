"""Keeps the mailbox of a job that has ended for some days, within a limit."""

from __future__ import annotations

from typing import TYPE_CHECKING

from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.links.notify_dependents_of_job_end import (
    IMMEDIATE_WATCHER_KINDS,
    Watcher,
    on_end,
)
from cluster.machine.mailboxes import table as limits
from cluster.machine.mailboxes.table import PREFIX, WATCHER, Mailbox

if TYPE_CHECKING:
    from cluster.machine.effects import Effects, Finished
    from cluster.machine.state import State

IMMEDIATE_WATCHER_KINDS.add(WATCHER)


@on_end(WATCHER)
def job_ended(state: State, watcher: Watcher, finished: Finished, effects: Effects) -> None:
    """Retire the mailbox of a job that has ended. A dead letter keeps its mailbox for a retry."""
    if finished.job.state != lifecycle.FAILED:
        table = state.tables.mailboxes
        table.release_unclaimed(table.by_job[watcher.id], finished.job.attempt)
        retire(state, watcher.id)


def retire(state: State, job_id: int) -> None:
    """Start the retention period of a mailbox whose job has ended and is not a dead letter."""
    table = state.tables.mailboxes
    box = table.by_job.get(job_id)
    if box is None:
        return
    table.set_expiry(box, state.now_ms + limits.ENDED_KEPT_MS)
    state.timers.expire_key(f"{PREFIX}{job_id}", box.expires_ms)
    while table.ended_bytes.total > limits.ENDED_BYTES_MAX:
        _forget(state, table.first_to_forget())


def expire(state: State, job_id: str, due_ms: int, effects: Effects) -> None:
    """Delete the mailbox if its retention period has passed. This is a timer handler."""
    box = state.tables.mailboxes.by_job.get(int(job_id))
    if box is not None and 0 < box.expires_ms <= due_ms:
        _forget(state, box)


def _forget(state: State, box: Mailbox) -> None:
    """Delete a retired mailbox, unless an undo has restored its job."""
    tables = state.tables
    if box.job_id in tables.jobs or box.job_id in tables.dead:
        tables.mailboxes.set_expiry(box, 0)
    else:
        tables.mailboxes.drop(box)
