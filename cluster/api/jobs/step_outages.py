"""Counts the outage errors of durable steps against adaptive concurrency limits.

A worker counts the tries of a step by itself. If a try has failed above a lowered limit, the leader
saves the try without counting it, and says so in its answer.
"""

from __future__ import annotations

from collections import Counter

from msgspec import UNSET, DecodeError, Struct, json
from msgspec.structs import replace

from cluster.actors.services_for_api import Services
from cluster.api.jobs.write_route_helpers import propose
from cluster.machine.durable.step_journal import FREE_TRY_MARK, TRIED, Save
from cluster.machine.jobs import lifecycle, wait_reasons
from cluster.machine.jobs.ending.failed_attempts import ATTEMPTS_KEPT_MAX
from cluster.machine.jobs.storage.rows import Job
from cluster.machine.limits import adaptive_concurrency as adaptive
from cluster.machine.limits.lowered_limits import LowerLimits
from cluster.policy.outage_error_detection import is_outage_error
from quorate.wire import decoders
from quorate.wire import durable as wire
from quorate.wire.durable_values import RetryState

# A worker suspends a function whose wait is at least two seconds long. The function then gives up
# its place, and resumes under the lowered limit.
FREE_TRY_PAUSE_MIN_MS = 3_000


class StepError(Struct):
    """What the leader reads from a `RetryState` or a `SavedError`."""

    type: str = ""
    message: str = ""
    is_outage: bool = False
    keeps_backoff: bool = False


def step_error(move: wire.Move) -> StepError:
    """Returns the error of a failed try. It is empty if the worker has sent another value."""
    try:
        return decoders.decode(b"{}" if move.value is UNSET else move.value, type=StepError)
    except (DecodeError, UnicodeError):
        return StepError()


def _outage_error(move: wire.Move) -> StepError | None:
    """Returns the error of a failed try, if it is retryable and indicates an outage."""
    if move.kind not in ("tried", "failed") or not move.known:
        return None
    error = step_error(move)
    return error if error.is_outage or is_outage_error(error.type) else None


class StepOutages:
    """Handles the moves of one request."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._free_tries = Counter[int]()  # by job, for the moves that are not saved yet

    async def count(self, move: wire.Move, save: Save, pause_ms: int) -> tuple[Save, int]:
        """Lowers the job's limits if the move reports an outage. Returns the operation to propose,
        and the delay before the step's next try. Raises ProblemError."""
        error = _outage_error(move)
        job = None if error is None else self._running_job(save)
        if error is None or job is None:
            return save, pause_ms
        if adaptive.limits_to_lower(self._services.raft.state.tables, job):
            await propose(self._services, LowerLimits(save.job_id, save.attempt))
        has_no_retries = move.kind == "failed" and move.known == 1
        is_undo = save.record.event_number > 0  # An undo has a day's worth of retries.
        if has_no_retries or is_undo or not self._has_free_try(save):
            return save, pause_ms
        self._free_tries[save.job_id] += 1
        pause_ms = max(pause_ms, round((move.pause or 0) * 1000), FREE_TRY_PAUSE_MIN_MS)
        record = replace(
            save.record,
            kind=TRIED,
            value=json.encode(RetryState(move.known - 1, error.type, error.message)),
            at_ms=self._services.raft.now_ms + pause_ms,
            event_number=FREE_TRY_MARK,
        )
        return replace(save, record=record), pause_ms

    def _running_job(self, save: Save) -> Job | None:
        job = wait_reasons.live_row(self._services.raft.state, save.job_id)
        if job is None or job.state != lifecycle.RUNNING or job.attempt != save.attempt:
            return None
        return job

    def _has_free_try(self, save: Save) -> bool:
        tables = self._services.raft.state.tables
        job = self._running_job(save)
        if job is None or not adaptive.ran_above_limit(tables, job):
            return False
        left = adaptive.free_retries_left(tables, job, ATTEMPTS_KEPT_MAX)
        return left > self._free_tries[job.id]


def with_free_try(services: Services, job_id: int, answer: wire.MoveAnswer) -> wire.MoveAnswer:
    """Marks the answer for a saved record if that is a free try. The journal decides, because the
    request may repeat one whose response was lost."""
    record = services.raft.state.tables.functions.by_job[job_id].records[answer.number - 1]
    if not adaptive.is_free_try(record):
        return answer
    pause_ms = max(record.at_ms - services.raft.now_ms, 0)
    return replace(answer, seconds=pause_ms / 1000, uses_no_retry=True)
