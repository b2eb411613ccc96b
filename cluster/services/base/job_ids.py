"""Reads the id of a job as a caller has written it."""

from cluster.machine.state import State
from cluster.services.base.errors import (
    IncompleteHistoryError,
    NotInLocalHistoryError,
    ProblemError,
)
from cluster.services.base.request_context import CURRENT_NODE, TASK_JOBS
from quorate.wire.public_ids import cipher_of

UUID_CHARACTERS = 36
ID_DIGITS_MAX = 18  # fits in 64 bits, and no real id is longer
ID_MAX = 10**ID_DIGITS_MAX


def unknown_job(
    job_id: object, *, is_known: bool = False, is_complete: bool = True
) -> ProblemError:
    """Builds the unknown_job error. `is_known` means that the id was once issued, so another node's
    history may have the job. `is_complete` means that this node's history has no gaps."""
    text = f"no job has the id {job_id!s:.40}"
    if not is_known:
        return ProblemError("unknown_job", text)
    if is_complete:
        return NotInLocalHistoryError("unknown_job", text)
    text += ", as far as this node knows: its history is incomplete"
    return IncompleteHistoryError("unknown_job", text)


def job_id_of(text: str | int, state: State | None = None) -> int | None:
    """Parses a job's number, its public id or the id of its Celery task from user input. Returns
    None if it is none of them."""
    if isinstance(text, int):
        return text if 0 < text < ID_MAX else None
    if text.isdigit() and text.isascii() and len(text) <= ID_DIGITS_MAX:
        return int(text)
    if (task_jobs := TASK_JOBS.get()) and text in task_jobs:
        return task_jobs[text]
    if len(text) != UUID_CHARACTERS:
        return None
    if state is None and (node := CURRENT_NODE.get()) is not None:
        state = node.raft.state
    if state is None or not (secret := state.public_id_secret):
        return None
    if (job_id := cipher_of(secret).number_of(text)) is None:
        return None
    return max(state.tables.callers.repeating_jobs.get(job_id, ()), default=job_id)


def parse_job_id(text: str | int) -> int:
    """Parses a job id from user input. Raises unknown_job if the input is not a valid id."""
    job_id = job_id_of(text)
    if job_id is None:
        raise unknown_job(text)
    return job_id
