"""Handles the end of a job that has a mailbox.

If a job completes with an unread message from submit-or-send, the message is treated as if it had
come a moment later: it starts the sender's job, and moves to that job's mailbox. The message was
acknowledged, so no limit of a queue, tenant or mailbox applies. The new job takes the place of the
one that has ended.

Only a job that has received something hands messages over. Each job of a chain therefore consumes a
message, and a topic that nobody receives cannot start jobs for ever.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.effects import Effects, Finished
from cluster.machine.reducers.jobs.watchers import IMMEDIATE_WATCHER_KINDS, on_end
from cluster.machine.reducers.mailboxes.delivery import (
    deliver,
    open_mailbox,
    recipient,
    submit_recipient,
    would_lose_types,
)
from cluster.machine.reducers.mailboxes.retention import start_retention
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import JobWatcher
from cluster.machine.stored.mailboxes.rows import Mailbox, Message, SendersJob
from cluster.machine.stored.mailboxes.tables import WATCHER

IMMEDIATE_WATCHER_KINDS.add(WATCHER)


@on_end(WATCHER)
def job_ended(state: State, watcher: JobWatcher, finished: Finished, effects: Effects) -> None:
    """Retire the mailbox of a job that has ended. A dead letter keeps its mailbox for a retry."""
    job = finished.job
    if job.state == lifecycle.FAILED:
        return
    table = state.tables.mailboxes
    mailbox = table.by_job[watcher.id]
    table.release_unclaimed(mailbox, job.attempt)
    if job.state == lifecycle.COMPLETED and (mailbox.received or mailbox.has_received):
        _hand_over(state, mailbox, job.spec_row.spec.queue, effects)
        table.set_last_job(mailbox, None)
    start_retention(state, watcher.id)


def _hand_over(state: State, mailbox: Mailbox, queue: str, effects: Effects) -> None:
    """Needs no check of the level, because no message has `follows_key` below level 19."""
    table = state.tables.mailboxes
    successor: Mailbox | None = None
    moved: list[Message] = []
    for message, senders_job in _unread_with_jobs(mailbox):
        successor = successor or mailbox_for_sender(state, senders_job, queue, effects)
        if successor is not None and not would_lose_types(state, successor.job_id, message):
            moved.append(message if message.job else replace(message, job=senders_job))
    if successor is None or not moved:
        return
    table.remove_unread(mailbox, moved)
    table.add_unread(successor, moved)
    mailbox.moved_to = successor.job_id
    deliver(state, successor.job_id, effects)


def _unread_with_jobs(mailbox: Mailbox) -> Iterator[tuple[Message, SendersJob]]:
    for message in mailbox.unread.values():
        if message.follows_key and (senders_job := message.job or mailbox.last_job):
            yield message, senders_job


def mailbox_for_sender(
    state: State, senders_job: SendersJob, queue: str, effects: Effects
) -> Mailbox | None:
    """Return the mailbox of the live job that has the sender's key, and submit the sender's job if
    the key is free. Return None if an ended job keeps the key, or if the message would leave the
    tenant of `queue`, with whose key it may be encrypted."""
    if prefix_owner(senders_job.options.spec.queue) != prefix_owner(queue):
        return None
    job_id = recipient(state, senders_job.options)
    if not job_id:
        group = senders_job.group_at(state.now_ms)
        job_id = submit_recipient(state, group, senders_job.keys, senders_job.notes, effects)
        state.tables.warm.size += len(senders_job.payload)
    job = state.tables.jobs.get(job_id)
    if job is None or prefix_owner(job.spec_row.spec.queue) != prefix_owner(queue):
        return None
    return open_mailbox(state, job_id, job.spec_row.spec.queue)
