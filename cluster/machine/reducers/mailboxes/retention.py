"""Keeps the mailbox of an ended job for a while, within a limit of size."""

from cluster.machine.effects import Effects
from cluster.machine.state import State
from cluster.machine.stored.mailboxes.rows import Mailbox
from cluster.machine.stored.mailboxes.tables import ENDED_KEPT_MS, PREFIX

ENDED_BYTES_MAX = 64 << 20  # the mailboxes of all finished jobs together


# Keeps the mailbox of a job that has ended for some days, within a limit.


def start_retention(state: State, job_id: int) -> None:
    """Start the retention period of a mailbox whose job has ended and is not a dead letter."""
    table = state.tables.mailboxes
    mailbox = table.by_job.get(job_id)
    if mailbox is None:
        return
    table.set_expiry(mailbox, state.now_ms + ENDED_KEPT_MS)
    state.timers.expire_key(f"{PREFIX}{job_id}", mailbox.expires_ms)
    while table.ended_bytes.total > ENDED_BYTES_MAX:
        _forget(state, table.next_to_evict())


def expire(state: State, job_id: str, due_ms: int, effects: Effects) -> None:
    """Delete the mailbox if its retention period has passed. This is a timer handler."""
    mailbox = state.tables.mailboxes.by_job.get(int(job_id))
    if mailbox is not None and 0 < mailbox.expires_ms <= due_ms:
        _forget(state, mailbox)


def _forget(state: State, mailbox: Mailbox) -> None:
    """Delete a retired mailbox, unless an undo has restored its job."""
    tables = state.tables
    if mailbox.job_id in tables.jobs or mailbox.job_id in tables.dead:
        tables.mailboxes.set_expiry(mailbox, 0)
    else:
        tables.mailboxes.drop(mailbox)
