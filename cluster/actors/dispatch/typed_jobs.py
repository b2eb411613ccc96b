"""Finds the jobs that only a worker with the capability `types` may run.

Another worker would silently read such a job's values as plain JSON. The leader asks only when it
is about to send a job to such a worker, and then makes the job require `TYPES_LABEL`.
"""

from collections.abc import Iterable
from contextlib import suppress

from cluster.actors.payloads.tenant_key_cache import DataKeyMissing, DataKeys
from cluster.machine.state import State
from cluster.machine.stored.workflows.tables.workflows import WORKFLOWS
from cluster.machine.tables import Job
from quorate.wire.parsing.value_types import EVENT_TYPES_PREFIX
from quorate.wire.workflow_graphs import NOTE_PREFIX


def needs_types(state: State, job: Job, data_keys: DataKeys) -> bool:
    """Return whether the job has a value that is wrong without its types."""
    return (
        _has_typed_arguments(state, job)
        or _has_typed_step(state, job.id)
        or _has_typed_call(state, job.id)
        or _has_typed_message(state, job.id)
        or job.id in state.tables.checkpoints.with_types
        or _has_step_note(state, job.id, data_keys)
    )


def has_typed_payload(jobs: Iterable[Job]) -> bool:
    return any(job.spec_row.spec.payload_types for job in jobs)


def _has_typed_arguments(state: State, job: Job) -> bool:
    """An event may arrive as JSON, unless a durable function has begun with its types."""
    types = job.spec_row.spec.payload_types
    if types.startswith(EVENT_TYPES_PREFIX):
        return job.id in state.tables.functions.by_job
    return types != ""


def _has_step_note(state: State, job_id: int, data_keys: DataKeys) -> bool:
    """The notes of a workflow's step come before its first reference."""
    for watcher in state.tables.watched.of(job_id):
        if watcher.kind == WORKFLOWS and watcher.place >= 0:
            text = state.tables.workflows.by_id[watcher.id].plans[watcher.place].texts[0]
            with suppress(DataKeyMissing):
                return NOTE_PREFIX in (data_keys.decrypt(text) if data_keys.is_on else text)
    return False


def _has_typed_step(state: State, job_id: int) -> bool:
    function = state.tables.functions.by_job.get(job_id)
    return function is not None and any(record.types for record in function.records)


def _has_typed_call(state: State, job_id: int) -> bool:
    """A retried function gets the results of some calls only when it makes them again."""
    caller = state.tables.callers.find(job_id)
    return caller is not None and any(each.output_types for each in caller.calls.values())


def _has_typed_message(state: State, job_id: int) -> bool:
    mailbox = state.tables.mailboxes.by_job.get(job_id)
    return mailbox is not None and any(each.payload_types for each in mailbox.unread.values())
