"""Picks an incident's condition when the user gives none, based on long waits or failed jobs."""

from __future__ import annotations

from collections import Counter

from cluster.backup import BackupError
from cluster.machine.jobs import lifecycle
from cluster.machine.state import State

from .bisect import Range
from .condition_language import ConditionError
from .recorded_log import RecordedLog, replay

LONG_MS = 10_000  # shorter waits are not a problem
SAMPLE_INTERVAL_MS = 5_000  # minimum time between samples, as each scans all jobs
SAMPLES = 60  # samples in a bounded range; in an open range the interval grows


class _Worst:
    """The longest wait per queue and the dead letters per task, at the first sample and at their
    peak."""

    def __init__(self, state: State) -> None:
        self.first_waits, self.first_dead = _waits_ms(state), _dead(state)
        self.waits, self.dead = self.first_waits.copy(), self.first_dead.copy()

    def observe(self, state: State) -> None:
        self.waits |= _waits_ms(state)
        self.dead |= _dead(state)

    def trouble(self) -> str:
        """Returns a condition for the worst problem, preferring one that began within the range.
        Its threshold is halfway to the peak, so that a fix that helps only a little does not
        pass."""
        long = [queue for queue, ms in self.waits.most_common() if ms >= LONG_MS]
        new = [queue for queue in long if self.first_waits[queue] < LONG_MS]
        failing = (self.dead - self.first_dead).most_common(1)
        if failing and not new:
            ((task, more),) = failing
            return f"failed({task}) > {self.first_dead[task] + more // 2}"
        if not long:
            raise ConditionError(
                "`quorate incident export` found no problem to record, because no job waited "
                "long or failed in that time range: describe the problem, e.g. --until "
                "'workers(mail) < 3'"
            )
        queue = (new or long)[0]
        return f"oldest({queue}) > {(self.first_waits[queue] + self.waits[queue]) // 2_000}s"


def guess(record: RecordedLog, wanted: Range) -> str:
    """Returns a condition that describes the worst problem in the range. Raises BackupError and
    ConditionError."""
    before = [each for each in record.starts if each.at_ms <= wanted.from_ms]
    start = before[-1] if before else record.starts[0]
    state, worst = start.load(), None
    began_ms = next_ms = 0.0
    for _ in replay(record, start, state):
        if state.now_ms > wanted.to_ms:
            break
        if state.now_ms < max(wanted.from_ms, next_ms):
            continue
        if worst is None:
            worst, began_ms = _Worst(state), state.now_ms
        else:
            worst.observe(state)
        end_ms = wanted.to_ms if wanted.to_ms < float("inf") else state.now_ms
        next_ms = state.now_ms + max(SAMPLE_INTERVAL_MS, (end_ms - began_ms) / SAMPLES)
    else:
        if worst is not None:
            worst.observe(state)
    if worst is None:
        raise BackupError(
            f"the log in {record.where} has no entries in that time range: choose another time "
            "range"
        )
    return worst.trouble()


def _waits_ms(state: State) -> Counter[str]:
    jobs, found = state.tables.jobs, Counter[str]()
    for each in jobs.entries():
        if each.state == lifecycle.READY:
            queue = each.kind.spec.queue
            found[queue] = max(found[queue], state.now_ms - each.run_at_ms)
    return found


def _dead(state: State) -> Counter[str]:
    return Counter(letter.job.kind.spec.name for letter in state.tables.dead.values())
