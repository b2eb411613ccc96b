"""Counts the outage errors of durable steps against circuit breakers and adaptive limits.

A worker counts the tries of a step by itself. If a try has failed above a lowered limit or under an
open breaker, the leader saves the try without counting it, and says so in its answer.
"""

from collections import Counter

from msgspec import UNSET, DecodeError, Struct, UnsetType, json
from msgspec.structs import replace

from cluster.actors.node_parts import NodeParts
from cluster.machine.reducers.attempts.failed_attempts import ATTEMPTS_KEPT_MAX
from cluster.machine.reducers.durable.cleanup_on_cancel import is_cleaning_up
from cluster.machine.reducers.gates import wait_reasons
from cluster.machine.reducers.limits import adaptive_concurrency as adaptive
from cluster.machine.reducers.limits import circuit_breakers as breakers
from cluster.machine.state import State
from cluster.machine.stored.durable.commands import Close, JournalOperation, Save
from cluster.machine.stored.durable.rows import FREE_TRY_MARK, TRIED
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.storage.rows import Job
from cluster.machine.stored.limits.commands import LowerLimits
from cluster.policy.outage_error_detection import is_outage_error
from cluster.services.access.proposing import propose
from quorate.wire import decoders
from quorate.wire import durable as wire
from quorate.wire.durable_values import FailedOn, RetryState
from quorate.wire.moves import FailedMove, FailureMove

# A worker suspends a function whose wait is at least two seconds long. The function then gives up
# its place, and resumes under the lowered limit.
FREE_TRY_PAUSE_MIN_MS = 3_000
# Further probes in a row are not saved, so that a long outage cannot fill the journal.
SAVED_PROBES_MAX = 10


class StepError(Struct):
    """What the leader reads from a `RetryState` or a `SavedError`."""

    type: str = ""
    message: str = ""
    is_outage: bool = False
    keeps_backoff: bool = False
    is_postponed: bool = False
    failed_on: FailedOn | UnsetType = UNSET


def step_error(move: FailureMove) -> StepError:
    """Returns the error of a failed try. It is empty if the worker has sent another value."""
    try:
        return decoders.decode(b"{}" if move.value is UNSET else move.value, type=StepError)
    except DecodeError, UnicodeError:
        return StepError()


def outage_error(move: FailureMove) -> StepError | None:
    """Returns the error of a failed try, if it is retryable and indicates an outage."""
    if not move.failures:
        return None
    error = step_error(move)
    return error if error.is_outage or is_outage_error(error.type) else None


def waits_for_breaker(state: State, job: Job) -> bool:
    """Returns whether an open breaker holds back the retries of this function's steps."""
    if is_cleaning_up(state, job.id):
        return False
    return breakers.has_open_breaker(state.tables, job)


def _ends_with_free_tries(state: State, job: Job) -> bool:
    row = state.tables.functions.find(job.id)
    latest = () if row is None else row.records[-SAVED_PROBES_MAX:]
    return sum(map(adaptive.is_free_try, latest)) == SAVED_PROBES_MAX


class StepOutages:
    """Handles the moves of one request."""

    def __init__(self, node: NodeParts) -> None:
        self._node = node
        self._free_tries = Counter[int]()  # by job, for the moves that are not saved yet

    async def count(
        self, move: FailureMove, save: Save, pause_ms: int
    ) -> tuple[JournalOperation, wire.MoveAnswer]:
        """Counts the move if it reports an outage. Returns the operation to propose, and the answer
        for the case that it is applied. Raises ProblemError."""
        unchanged = save, wire.MoveAnswer(seconds=pause_ms / 1000)
        error = outage_error(move)
        if error is None:
            return unchanged
        await self._propose_counts(save)
        job = self._running_job(save)
        has_no_retries = isinstance(move, FailedMove) and move.failures == 1
        is_undo = save.record.event_number > 0  # An undo has a day's worth of retries.
        if job is None or has_no_retries or is_undo:
            return unchanged
        state = self._node.raft.state
        pause_ms = max(pause_ms, round((move.pause or 0) * 1000), FREE_TRY_PAUSE_MIN_MS)
        if waits_for_breaker(state, job):
            pause_ms = max(pause_ms, breakers.deferred_until_ms(state, job) - state.now_ms)
            if _ends_with_free_tries(state, job):
                saves_nothing = Close(save.job_id, save.attempt, save.number, 0)
                answer = wire.MoveAnswer(seconds=pause_ms / 1000, uses_no_retry=True)
                return saves_nothing, replace(answer, suspends=True)
        elif not self._has_free_try(job):
            return unchanged
        self._free_tries[save.job_id] += 1
        tried = RetryState(move.failures - 1, error.type, error.message, failed_on=error.failed_on)
        record = replace(
            save.record,
            kind=TRIED,
            value=json.encode(tried),
            at_ms=self._node.raft.now_ms + pause_ms,
            event_number=FREE_TRY_MARK,
        )
        return replace(save, record=record), wire.MoveAnswer(seconds=pause_ms / 1000)

    async def _propose_counts(self, save: Save) -> None:
        state = self._node.raft.state
        job = self._running_job(save)
        if job is None or self._node.registry.rests.is_to_blame(job):
            return
        row = state.tables.functions.find(job.id)
        last_applied = (0, 0) if row is None else (row.attempt, row.move_number)
        is_repeated = (save.attempt, save.number) <= last_applied
        for_breakers = breakers.has_breaker(state.tables, job) and not is_repeated
        if for_breakers or adaptive.limits_to_lower(state.tables, job):
            await propose(self._node, LowerLimits(save.job_id, save.attempt, for_breakers))

    def _running_job(self, save: Save) -> Job | None:
        job = wait_reasons.live_row(self._node.raft.state, save.job_id)
        if job is None or job.state != lifecycle.RUNNING or job.attempt != save.attempt:
            return None
        return job

    def _has_free_try(self, job: Job) -> bool:
        tables = self._node.raft.state.tables
        if not adaptive.ran_above_limit(tables, job):
            return False
        left = adaptive.free_retries_left(tables, job, ATTEMPTS_KEPT_MAX)
        return left > self._free_tries[job.id]


def with_free_try(node: NodeParts, job_id: int, answer: wire.MoveAnswer) -> wire.MoveAnswer:
    """Marks the answer for a saved record if that is a free try. The journal decides, because the
    request may repeat one whose response was lost."""
    record = node.raft.state.tables.functions.by_job[job_id].records[answer.number - 1]
    if not adaptive.is_free_try(record):
        return answer
    pause_ms = max(record.at_ms - node.raft.now_ms, 0)
    return replace(answer, seconds=pause_ms / 1000, uses_no_retry=True)
