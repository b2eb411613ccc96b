"""Applies `SendMessage`: stores a message, and first submits its recipient job if necessary."""

from __future__ import annotations

from cluster.machine.base.reducer_registry import reduces
from cluster.machine.base.tenant_table_shares import prefix_owner
from cluster.machine.base.yielding_generators import at_once
from cluster.machine.command_results import Rejected, Result, Submitted
from cluster.machine.commands import ON_CONFLICT_REPLACE, JobGroup, SubmitJobs
from cluster.machine.effects import Effects
from cluster.machine.jobs.ending.failed_attempts import cancelled_for
from cluster.machine.jobs.keys.unique_and_idempotency_keys import find_request, remember_request
from cluster.machine.jobs.links.commands import SubmitLinked
from cluster.machine.jobs.links.dependencies_and_callbacks import submit_linked
from cluster.machine.mailboxes import table as limits
from cluster.machine.mailboxes.delivery import (
    deliver,
    mailbox_limit_refusal,
    mailbox_of,
    open_mailbox,
)
from cluster.machine.mailboxes.resource_type import SendMessage
from cluster.machine.mailboxes.table import Message
from cluster.machine.state import NO_JOBS, State


@reduces(SendMessage)
def send_message(state: State, command: SendMessage, effects: Effects) -> Result:
    """Store and deliver a message. A rejected command changes nothing and creates no job."""
    request = SubmitJobs([], command.request_key, command.fingerprint, command.request_ttl_ms)
    if command.request_key and (answered := find_request(state, request)) is not None:
        return answered
    job_id = recipient(state, command.groups[0]) if command.groups else command.job_id
    is_new = bool(command.groups) and not job_id
    size = Message(0, command.topic, command.payload, False, 0).size
    if is_new:
        fault = mailbox_limit_refusal(state, None, command.queue, size)
    else:
        fault = _refusal(state, job_id, command.queue, size)
    if fault:
        return fault
    if is_new:
        job_id = _create(state, command, effects)
        if isinstance(job_id, Rejected):
            return job_id
    now_ms, box = state.now_ms, open_mailbox(state, job_id, command.queue)
    message = Message(
        state.next_job_id, command.topic, command.payload, command.expects_reply, now_ms
    )
    state.next_job_id += 1
    box.unread[message.id] = message
    state.tables.mailboxes.grow(box, size)
    deliver(state, job_id, effects)
    result = Submitted(job_id, int(is_new), [job_id, message.id])
    if command.request_key:
        remember_request(state, request, result)
    return result


def recipient(state: State, group: JobGroup) -> int:
    """Return the job that holds the group's unique key, or 0 if a new job is to be created.

    With ON_CONFLICT_REPLACE, a job that has completed or was cancelled gives its key up. A dead
    letter does not, because it may have unread messages for its retry.
    """
    tables = state.tables
    held = tables.uniques.get(group.unique_keys[0]) if group.unique_keys else None
    if held is None:
        return 0
    is_over = held.job_id not in tables.jobs and held.job_id not in tables.dead
    return 0 if is_over and group.on_conflict == ON_CONFLICT_REPLACE else held.job_id


def _refusal(state: State, job_id: int, queue: str, size: int) -> Rejected | None:
    """Return why an existing job cannot take a message of this size, or None."""
    job = state.tables.jobs.get(job_id)
    if job is None:
        return Rejected.FINISHED if 0 < job_id < state.next_job_id else Rejected.UNKNOWN_JOB
    if prefix_owner(job.kind.spec.queue) != prefix_owner(queue):
        return Rejected.STALE_VERSION  # The payload may be encrypted for another tenant.
    box = mailbox_of(state, job_id)
    if (box is not None and box.is_closed) or cancelled_for(state, job) is not None:
        return Rejected.MAILBOX_CLOSED
    if box is not None and len(box.unread) >= limits.UNREAD_MAX:
        return Rejected.MAILBOX_FULL
    return mailbox_limit_refusal(state, box, queue, size)


def _create(state: State, command: SendMessage, effects: Effects) -> int | Rejected:
    """Submit the recipient job and return its id. No live job may hold its unique key."""
    (group,) = command.groups
    if len(group.payloads) != 1 or group.depends_on or group.on_conflict > ON_CONFLICT_REPLACE:
        return Rejected.UNDECODABLE  # The API proposes no such command.
    result = at_once(submit_linked(state, SubmitLinked([group]), effects))
    state.new_jobs, state.submitted = NO_JOBS, None
    assert isinstance(result, Submitted)
    if command.notes:
        state.tables.job_notes.put(result.first, command.notes)
    if command.keys is not None:
        state.tables.job_keys.put(result.first, command.keys)
    return result.first
