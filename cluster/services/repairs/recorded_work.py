"""Reads a step journal as a worker does: which steps and calls it has, and which keys they get."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.tenant_key_cache import DataKeyMissing
from cluster.history.step_journals import OmittedValue
from cluster.machine.reducers.journals.steps_kept_on_retry import is_key_use, is_random, is_undone
from cluster.machine.stored.durable import rows as journal
from cluster.machine.stored.durable.rows import Function, Record, Repair
from cluster.services.access.decryption import decrypt_payload
from cluster.services.jobs.step_journal_queries import decode_step_name
from cluster.services.repairs.attempt_facts import error_text
from quorate.wire import decoders
from quorate.wire.durable import ERROR_OUTSIDE_STEPS, UNDO, UNDOING, name_text
from quorate.wire.durable_values import (
    CLEANED_UP,
    DECISIONS,
    HAS_UNDO,
    IN_HANDLER,
    KEY_USED,
    REFUSED_RESULT,
    RENAMED,
    TASK_RESULT,
)

STATUSES = {
    journal.COMPLETED: "completed",
    journal.ENDED: "completed",
    journal.FAILED: "failed",
    journal.JOB_UNSUCCESSFUL: "failed",
    journal.TRIED: "unfinished",
}
KEYLESS_MARKS = (*journal.NO_KEY_READ_MARKS, journal.KEYLESS_MARK)


class Note(msgspec.Struct):
    """The fields that matter here, of a worker's decision or of a `RepeatState`."""

    of: Any = None
    source: Any = None
    key: Any = None
    key_round: int | None = None
    is_call: bool = False
    restarts: int = 0
    type: str = ""  # of a saved error
    message: str = ""
    is_lost: bool = False  # of a refused result


@dataclass(slots=True)
class Work:
    """A step, call or random value. `record` is its latest record, at `index`."""

    name: str
    index: int
    record: Record
    kind: str = "step"
    status: str = "unfinished"
    key_use: str = ""  # "key_read", "key_unknown", or empty if it has used no key
    own_round: int | None = None  # The round of its key, if that is not the job's.
    undone_at: int | None = None
    follows_public_id: bool = False  # The job had read its public id when the step completed.
    is_renewed: bool = False  # An earlier repair has given it a key that it has not used yet.


def name_of(node: NodeParts, stored: bytes) -> Any:
    """A job can be repaired although the key of its encrypted names is missing."""
    try:
        return decode_step_name(decrypt_payload(node, stored))
    except DataKeyMissing:
        return "(encrypted)"


def value_of(node: NodeParts, record: Record) -> bytes:
    """Returns b"" for a value that cannot be read."""
    value: object = record.value
    if isinstance(value, OmittedValue):
        return b""
    try:
        return decrypt_payload(node, bytes(record.value))
    except DataKeyMissing:
        return b""


def has_saved_result(node: NodeParts, row: Function) -> bool:
    """Returns whether the job has stopped with its own result, so that its code is not called."""
    if not row.records or row.cancellation() is not None:
        return False
    last = row.records[-1]
    if name_of(node, last.name) != [TASK_RESULT, REFUSED_RESULT]:
        return False
    try:
        return not decoders.decode(value_of(node, last), type=Note).is_lost
    except msgspec.DecodeError:
        return False


def reserved_part(name: Any) -> str:
    """Returns the last part of the name of a decision or an undo, and "" for other names."""
    if isinstance(name, list) and len(name) > 1 and name[-1] in (UNDO, *DECISIONS):
        return str(name[-1])
    return ""


def key_round_of(repair: Repair | None, restarts: int) -> int:
    return restarts if repair is None or repair.key_round is None else repair.key_round


class RecordedWork:
    """`by_name` has the work of some records under its first name, which outlasts renames."""

    def __init__(self, node: NodeParts, row: Function, records: Sequence[Record]) -> None:
        self._node = node
        self._row = row
        self._first_names: dict[str, str] = {}
        self.by_name: dict[str, Work] = {}
        self.undoing_from = len(records)  # From this record on, the function only cleans up.
        self.handlers: set[str] = set()  # These have run while an error was handled.
        for index, record in enumerate(records):
            self._read(index, record)

    def identity(self, stored_name: bytes) -> str:
        return self._identity(name_of(self._node, stored_name))

    def _identity(self, name: Any) -> str:
        text = name_text(name)
        return self._first_names.get(text, text)

    def _read(self, index: int, record: Record) -> None:
        name = name_of(self._node, record.name)
        part = reserved_part(name)
        if record.kind == journal.CANCELLED or name == UNDOING:
            self.undoing_from = min(self.undoing_from, index)
        elif record.kind not in STATUSES or name == ERROR_OUTSIDE_STEPS:
            return
        elif part == UNDO:
            self._read_undo(index, record, name)
        elif part in (KEY_USED, HAS_UNDO, RENAMED, CLEANED_UP, IN_HANDLER):
            self._read_decision(index, record, name)
        elif not part:
            self._read_outcome(index, record, name)

    def _work(self, index: int, record: Record, name: Any) -> Work:
        work = self.by_name.setdefault(self._identity(name), Work("", index, record))
        work.name = name_text(name)
        work.index = index
        work.record = record
        work.undone_at = None
        work.is_renewed = False
        return work

    def _read_undo(self, index: int, record: Record, name: list[Any]) -> None:
        work = self.by_name.get(self._identity(name[:-1]))
        if work is not None and record.kind == journal.COMPLETED:
            work.status = "undone"
            work.undone_at = index
            work.own_round = None
            work.key_use = ""

    def _read_decision(self, index: int, record: Record, name: list[Any]) -> None:
        note = self._note(record)
        subject = name[:-1] if note.of is None else note.of
        known = self.by_name.get(self._identity(subject))
        if name[-1] == RENAMED:
            self._first_names[name_text(subject)] = self._identity(note.source)
        elif name[-1] == KEY_USED and note.is_call:
            if known is None:
                self._work(index, record, subject).kind = "call"
        elif name[-1] == KEY_USED:
            work = self._work(index, record, subject)
            work.status = "unfinished"
            work.key_use = "key_read"
            if isinstance(note.key, list) and note.key:
                work.own_round = note.key[0]
        elif name[-1] == HAS_UNDO:
            is_new = known is None or known.status == "undone"
            if is_new and note.restarts == self._row.restarts and record.attempt:
                work = self._work(index, record, subject)  # Its worker may have been killed.
                work.status = "unfinished"
                work.key_use = "key_unknown"
        elif index >= (self._row.repair or Repair()).kept_count:
            self.handlers.add(self._identity(subject))

    def _read_outcome(self, index: int, record: Record, name: Any) -> None:
        work = self._work(index, record, name)
        work.status = STATUSES[record.kind]
        if record.kind in (journal.ENDED, journal.JOB_UNSUCCESSFUL):
            work.kind = "call"
            if is_undone(record):
                work.status = "undone"
        elif is_key_use(record):
            self._read_repetition(work, self._note(record))
        elif is_random(record):
            work.kind = "value"
            work.key_use = "key_unknown"
        elif record.event_number in journal.KEY_READ_MARKS:
            work.key_use = "key_read"
            work.follows_public_id = record.event_number == journal.PUBLIC_ID_MARK
        elif record.kind == journal.COMPLETED and record.event_number not in KEYLESS_MARKS:
            work.key_use = work.key_use or "key_unknown"  # Its worker did not say.
        elif work.key_use == "key_unknown" and work.own_round is None:
            work.key_use = ""

    def _read_repetition(self, work: Work, note: Note) -> None:
        """An earlier repair has left this record in place of a result."""
        work.key_use = work.key_use or "key_unknown"
        if note.is_call:
            work.kind = "call"
        elif work.own_round is None and note.key_round is not None:
            work.own_round = note.key_round
            work.is_renewed = note.key_round > key_round_of(self._row.repair, self._row.restarts)

    def error_of(self, work: Work) -> str | None:
        """Returns the saved error of a step's last try."""
        if work.kind != "step" or work.record.kind not in (journal.FAILED, journal.TRIED):
            return None
        note = self._note(work.record)
        return error_text(note.type, note.message)

    def _note(self, record: Record) -> Note:
        try:
            return decoders.decode(value_of(self._node, record), type=Note)
        except msgspec.DecodeError, UnicodeError:  # Any worker may save a record of this name.
            return Note()
