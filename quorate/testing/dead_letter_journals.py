"""Shows the in-memory node what its dead letters have done, so that they keep or free their unique
keys as on a real node. The steps of a function that has not failed stay outside that node."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from cluster.machine.reducers.jobs.keys.dead_holders import may_have_had_effects
from cluster.machine.stored.durable.rows import (
    COMPLETED,
    UNDO_MARK,
    CallUndo,
    Function,
    Record,
    Repair,
    Wait,
)
from cluster.services.durable.steps import KINDS, fact_of, mark_of
lazy from cluster.machine.state import State

from ..wire.moves import CompletedMove, StepMove
lazy from .eager_attempt_runner import Run


class DeadLetterJournals:
    def __init__(self, state: State) -> None:
        self._state = state
        self._rows: dict[int, tuple[int, Function]] = {}  # By job id, with the attempt that failed.

    def add(self, run: Run, undo_ids: Sequence[int]) -> None:
        """`undo_ids` are the jobs that undo the function's calls, which the kit runs as steps."""
        job_id = run.assignment.job_id
        known = self._rows.get(job_id)
        if known is not None and known[0] == run.assignment.attempt:
            return
        records = [_record_of(move) for move in run.moves if isinstance(move, StepMove)]
        records += [Record(b"", COMPLETED, event_number=UNDO_MARK) for _ in undo_ids]
        has_failed_effects = any(may_have_had_effects(self._state, each) for each in run.called_ids)
        if run.has_effects_outside_steps or has_failed_effects:
            records = [Record(b"", COMPLETED)]
        if records:
            undos = tuple(CallUndo(Wait(0, b""), each) for each in undo_ids)
            row = Function(job_id, tuple(records), repair=Repair(call_undos=undos))
            self._rows[job_id] = run.assignment.attempt, row
            self._show(row)

    @contextmanager
    def hidden(self) -> Iterator[None]:
        """The node must not see them while it repairs a job, because it cannot change the steps."""
        for job_id in self._rows:
            self._state.tables.functions.drop(job_id)
        try:
            yield
        finally:
            dead = self._state.tables.dead
            self._rows = {job_id: each for job_id, each in self._rows.items() if job_id in dead}
            for _, row in self._rows.values():
                self._show(row)

    def _show(self, row: Function) -> None:
        functions = self._state.tables.functions
        functions.drop(row.job_id)
        shown = Function(row.job_id, repair=row.repair)
        for record in row.records:
            functions.add(shown, record)


def _record_of(move: StepMove) -> Record:
    mark = mark_of(move.name, move.result_mark if isinstance(move, CompletedMove) else 0)
    return Record(move.name, KINDS[type(move)], event=fact_of(move.facts), event_number=mark)
