"""Refuses a submission whose unique key is held by a job that no live code can run.

Such a job waits for an operator, as a dead letter does. If it were returned, every submission of
its key would be lost without an error. The check is not part of the state machine, because it
changes only the response.
"""

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from cluster.actors.applications.stuck_jobs import is_stuck, last_error_type
from cluster.machine import views
from cluster.machine.base.command_results import Submitted
from cluster.machine.commands import JobGroup
from cluster.machine.state import State
from cluster.machine.stored.jobs.rows import ON_CONFLICT_RETURN
from cluster.services.access.sending_job import IS_REPLAY
from quorate.wire.contracts import ARGUMENTS_DO_NOT_FIT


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
    return any(is_stuck(state, record.job_id) for record in records)


def stuck_holder_text(job_id: int, error_type: str) -> str:
    if error_type == ARGUMENTS_DO_NOT_FIT:
        cause = "its arguments are incompatible with the code of the live workers"
        repair = f"Correct them with `quorate jobs change {job_id} --payload JSON`"
    else:
        cause = "the durable function has stopped"
        repair = f"Deploy a fix for the cause that `quorate why {job_id}` names"
    return (
        f"Job {job_id} keeps this unique key and cannot run, because {cause}. Nothing was "
        f"submitted. {repair}, or free the key with `quorate jobs cancel {job_id}`."
    )


def _is_refused(state: State, group: JobGroup, job_id: int) -> bool:
    if group.on_conflict != ON_CONFLICT_RETURN or not is_stuck(state, job_id):
        return False
    if last_error_type(state, job_id) != ARGUMENTS_DO_NOT_FIT or not group.spec.contract:
        return True
    # A caller that is deployed before its workers waits for the same code as the job does.
    holder = views.job(state, job_id)
    return holder is not None and holder.spec.contract != group.spec.contract
