"""Refuses a submission whose unique key is held by a job that no live code can run.

Such a job waits for an operator, as a dead letter does. If it were returned, every submission of
its key would be lost without an error. The check is not part of the state machine, because it
changes only the response.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from cluster.actors.applications.unfit_arguments import has_worker_to_try
from cluster.machine.command_results import Submitted
from cluster.machine.commands import JobGroup
from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.storage.submit_commands import ON_CONFLICT_RETURN
from cluster.machine.state import State
from cluster.machine.tables import Job
from cluster.services.access.sending_job import IS_REPLAY
from quorate.wire.contracts import ARGUMENTS_DO_NOT_FIT
from quorate.wire.durable import REPLAY_DIVERGED


def refusing_stuck_holders(
    state: State, groups: Sequence[JobGroup], result: Submitted
) -> Submitted:
    """Returns the result with a refusal in place of each stuck job: see `Submitted`."""
    if result.ids is None or result.replayed or IS_REPLAY.get():
        return result
    group_of_each = (group for group in groups for _ in group.payloads)
    ids = [
        -job_id if _is_refused(state, group, job_id) else job_id
        for group, job_id in zip(group_of_each, result.ids, strict=True)
    ]
    return replace(result, ids=ids)


def has_stuck_holder(state: State, stored_keys: Iterable[str]) -> bool:
    records = filter(None, map(state.tables.uniques.plain.get, stored_keys))
    return any(_stuck_job(state, record.job_id) for record in records)


def stuck_holder_text(job: Job) -> str:
    if _last_error(job) == ARGUMENTS_DO_NOT_FIT:
        cause = "its arguments do not fit the code of the live workers"
        repair = f"Correct them with `quorate jobs change {job.id} --payload JSON`"
    else:
        cause = "the durable function has stopped"
        repair = f"Deploy a fix for the cause that `quorate why {job.id}` names"
    return (
        f"Job {job.id} keeps this unique key and cannot run, because {cause}. Nothing was "
        f"submitted. {repair}, or free the key with `quorate jobs cancel {job.id}`."
    )


def _is_refused(state: State, group: JobGroup, job_id: int) -> bool:
    if group.on_conflict != ON_CONFLICT_RETURN or (job := _stuck_job(state, job_id)) is None:
        return False
    # A caller that is deployed before its workers waits for the same code as the job does.
    contract = group.spec.contract
    is_from_same_code = bool(contract) and contract == job.spec_row.spec.contract
    return not (is_from_same_code and _last_error(job) == ARGUMENTS_DO_NOT_FIT)


def _stuck_job(state: State, job_id: int) -> Job | None:
    job = state.tables.jobs.row(job_id)
    if job is None or not job.attempt or job.state == lifecycle.RUNNING:
        return None
    is_handed_back = _last_error(job) in (ARGUMENTS_DO_NOT_FIT, REPLAY_DIVERGED)
    return job if is_handed_back and not has_worker_to_try(state, job) else None


def _last_error(job: Job) -> str:
    return job.extra.attempts[-1].error_type if job.extra and job.extra.attempts else ""
