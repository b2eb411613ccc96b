"""Corrects the timestamps of a job's attempts when replicated time is set back."""

from collections.abc import Iterable

from msgspec.structs import replace

from cluster.machine.base.clock_correction import ClockCorrection, is_user_chosen
from cluster.machine.stored.jobs.rows import Attempt
from cluster.machine.stored.jobs.storage.rows import JobExtra


def set_extra_back(
    extra: JobExtra, created_ms: int, waits_since_ms: int, shift: ClockCorrection
) -> None:
    if not is_user_chosen(extra.expires_at_ms):
        extra.expires_at_ms = shift.correct_due(extra.expires_at_ms, waits_since_ms)
    extra.deadline_ms = shift.correct_due(extra.deadline_ms, created_ms)
    extra.stop_by_ms = shift.correct_due(extra.stop_by_ms, shift.from_ms)
    if extra.attempts is not None:
        extra.attempts = _corrected_attempts(extra.attempts, shift)


def _corrected_attempts(attempts: Iterable[Attempt], shift: ClockCorrection) -> list[Attempt]:
    return [
        replace(
            attempt,
            started_ms=shift.correct_past(attempt.started_ms),
            ended_ms=shift.correct_past(attempt.ended_ms),
        )
        for attempt in attempts
    ]
