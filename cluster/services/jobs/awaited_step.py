"""Finds the end of the step with which a reader's stream ends (`until`)."""

from cluster.actors.node_parts import NodeParts
from cluster.machine.reducers.journals.steps_kept_on_retry import is_completed_undo
from cluster.machine.stored.durable.rows import ENDED, FAILED, JOB_UNSUCCESSFUL, Function, Record
from cluster.machine.stored.jobs import lifecycle
from cluster.services.access.decryption import decrypt_payload
from cluster.services.jobs.lookup_and_listing import find_job
from cluster.services.jobs.step_journal_queries import (
    decode_step_name,
    find_step_journal,
    load_records,
)
from quorate.wire.durable import UNDO, name_text
from quorate.wire.step_streams import LaterPieces, StepEnd, failure_in

FAILURES = (FAILED, JOB_UNSUCCESSFUL)


class AwaitedStep:
    """Follows a job's journal, and reads each record once. `end` is set when the step has ended."""

    def __init__(self, node: NodeParts, job_id: int, name: str) -> None:
        self.end: StepEnd | None = None
        self.ended_ms = 0
        self.later_pieces = LaterPieces()
        self._node = node
        self._job_id = job_id
        self._name = name
        self._records_read = 0
        self._restarts = 0
        self._has_read_history = False

    async def refresh(self) -> None:
        if self.end is not None or (row := await self._journal()) is None:
            return
        if (record := self._find_in_new_records(row)) is None:
            return
        self.ended_ms = record.at_ms
        if record.kind in FAILURES:
            view = await find_job(self._node, self._job_id)
            (record,) = await load_records(self._node, view, [record])
            self.end = failure_in(decrypt_payload(self._node, bytes(record.value)), record.attempt)
        else:
            self.end = StepEnd("completed")

    async def _journal(self) -> Function | None:
        tables = self._node.raft.state.tables
        row = tables.functions.find(self._job_id)
        if row is not None or self._job_id in tables.jobs or self._has_read_history:
            return row
        view = await find_job(self._node, self._job_id)
        self._has_read_history = lifecycle.is_finished(view.state)
        return await find_step_journal(self._node, view)

    def _find_in_new_records(self, row: Function) -> Record | None:
        if row.restarts != self._restarts:  # A retry or `BeginAgain` has removed records.
            self._restarts = row.restarts
            self._records_read = 0
            self.later_pieces = LaterPieces()
        will_repeat_undone = row.restarts and self._job_id in self._node.raft.state.tables.jobs
        found = None
        for record in row.records[self._records_read :]:
            if is_completed_undo(record):
                is_own = name_text(self._name_of(record)) == name_text((self._name, UNDO))
                if is_own and will_repeat_undone:
                    found = None
            elif found is None and (record.is_result or record.kind in FAILURES):
                name = self._name_of(record)
                self.later_pieces.note_saved(name, is_call=record.kind in (ENDED, JOB_UNSUCCESSFUL))
                if name_text(name) == self._name:
                    found = record
        self._records_read = len(row.records)
        return found

    def _name_of(self, record: Record) -> object:
        return decode_step_name(decrypt_payload(self._node, record.name))
