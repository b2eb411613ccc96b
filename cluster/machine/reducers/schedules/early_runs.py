"""Keeps the occurrences that ran early, while the clock was ahead, from running again."""

from collections.abc import Iterator

from cluster.machine.stored.schedules.rows import ScheduleRow

# Adjusts schedules when time is set back, so that occurrences that ran early do not run again.
#
# The leader recomputes the next occurrences (`State.needs_replan`), because the state machine does
# not evaluate plans.

EARLY_RUN_RETENTION_MS = 31 * 86_400_000


def split_off_early_runs(row: ScheduleRow, occurrences: list[int]) -> tuple[list[int], list[int]]:
    """Split the occurrences into those that must still run and those that already ran early."""
    to_run: list[int] = []
    ran_early: list[int] = []
    for nominal_ms in occurrences:
        (ran_early if _has_run(row, nominal_ms) else to_run).append(nominal_ms)
    return to_run, ran_early


def early_run_spans(row: ScheduleRow) -> Iterator[tuple[int, int]]:
    spans = iter(row.ran_ahead or ())
    return zip(spans, spans, strict=True)


def _has_run(row: ScheduleRow, nominal_ms: int) -> bool:
    return any(first_ms <= nominal_ms <= last_ms for first_ms, last_ms in early_run_spans(row))


def forget_old_early_runs(row: ScheduleRow) -> None:
    """Forget early runs 31 days after their nominal time. Until then time may be set back again."""
    spans = row.ran_ahead
    while spans and spans[1] <= row.accounted_ms - EARLY_RUN_RETENTION_MS:
        del spans[:2]
    row.ran_ahead = spans or None
