"""The outcomes of a schedule's last runs, packed into one array of integers for each schedule."""

from array import array
from collections.abc import Iterator

from cluster.machine.base.clock_correction import ClockCorrection
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.schedules.rows import ScheduleRow

OUTCOMES_MAX = 20

_FIELDS = 3  # integers per outcome: job id with state, nominal time, end time
_STATE_BITS = 3


def record_outcome(
    row: ScheduleRow,
    run_id: int,
    outcome: int,
    nominal_ms: int,
    ended_ms: int,
    *,
    keeps_success: bool,
) -> None:
    """Record the end of a run, replacing an earlier end if the job was retried. With
    `keeps_success`, the last success is never evicted, because users ask how long ago it was."""
    if row.recent is None:
        row.recent = array("q")
    recent = row.recent
    code = run_id << _STATE_BITS | (outcome - lifecycle.COMPLETED)
    is_new = max(recent[::_FIELDS], default=0) >> _STATE_BITS < run_id
    for index in () if is_new else range(0, len(recent), _FIELDS):
        if recent[index] >> _STATE_BITS == run_id:
            recent[index], recent[index + 2] = code, ended_ms
            return
    recent.extend((code, nominal_ms, ended_ms))
    if len(recent) > OUTCOMES_MAX * _FIELDS:
        states = (each & ((1 << _STATE_BITS) - 1) for each in recent[::_FIELDS])
        first = _FIELDS if keeps_success and not next(states) and all(states) else 0
        del recent[first : first + _FIELDS]


def shift_outcomes(recent: array[int], shift: ClockCorrection) -> None:
    """Adjust the end times after the cluster's time was set back."""
    for index in range(_FIELDS - 1, len(recent), _FIELDS):
        recent[index] = shift.correct_past(recent[index])


def outcomes(row: ScheduleRow) -> Iterator[tuple[int, int, int, int]]:
    """Yield `(job id, state, nominal_ms, ended_ms)` for the last finished runs, oldest first."""
    recent = tuple(row.recent or ())  # Copy, because another thread may be the reader.
    for index in range(0, len(recent), _FIELDS):
        code = recent[index]
        state = lifecycle.COMPLETED + (code & ((1 << _STATE_BITS) - 1))
        yield code >> _STATE_BITS, state, recent[index + 1], recent[index + 2]
