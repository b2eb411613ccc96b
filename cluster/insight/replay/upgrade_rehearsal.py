"""Checks before an upgrade that this release replays a cluster's log with the same results.

The replayed digests are compared with those that nodes report, those in later snapshots, and those
stored with the log. A digest covers only results and counts, so the cluster's last snapshot is also
compared field by field, and each difference is traced to the command that caused it.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import islice, zip_longest
from typing import Any, NamedTuple
from zlib import crc32

import msgspec
from msgspec import Struct

from cluster.machine import snapshot
from cluster.machine.apply import Strictness, apply
from cluster.machine.base.table_protocols import RecordTable
from cluster.machine.commands import Batch, Unreadable, decode_batch, decode_command
from cluster.machine.state import State
from cluster.machine.stored.audit.commands import Signed
from cluster.machine.stored.jobs.storage.rows import Job
from cluster.machine.stored.schedules.snapshot_format import schedule_entry
from cluster.state_memory.spilling import in_memory
from cluster.timerwheel import Timer

from .recorded_log import AppliedEntry, RecordedLog, StartingState, replay

COMMANDS_MAX = 10


TIMER = "a timer"


class DigestMark(Struct, frozen=True):
    """A state digest that the replay must match: the one that `who` had after log entry `index`."""

    who: str
    index: int
    digest: int


class DivergedField(Struct, frozen=True):
    """A field whose replayed value differs from the cluster's. `entry` and `command` changed it
    last, and `first_entry` and `first_command` first. They are None if the log did not change
    it."""

    kind: str
    name: str
    field: str
    here: str
    there: str
    entry: int | None = None
    command: str | None = None
    first_entry: int | None = None
    first_command: str | None = None


class RehearsalResult(Struct):
    """The result of a rehearsal.

    `differs` is the first mismatching digest, `commands` are that entry's commands, and `equal` is
    the last entry known to match. `bugs` are exceptions from reducers. `unread` counts commands
    that this release does not know, and `states` counts full comparisons. `is_short` means that the
    log ended before a digest or snapshot that was to be compared.
    """

    first: int
    last: int = 0
    entries: int = 0
    compared: int = 0
    states: int = 0
    equal: int = 0
    unread: int = 0
    bugs: list[str] = []
    differs: DigestMark | None = None
    commands: list[str] = []
    fields: list[DivergedField] = []
    level: int = 0
    at_ms: int = 0
    is_short: bool = False

    @property
    def is_good(self) -> bool:
        is_bad = self.differs or self.bugs or self.unread or self.fields
        return not is_bad and self.compared > 0


class _DigestComparison:
    """Compares the cluster's digests with the replayed ones, in log order."""

    def __init__(self, marks: Iterable[DigestMark], result: RehearsalResult) -> None:
        self._remaining_marks = sorted(marks, key=lambda mark: -mark.index)
        self._result = result

    def compare_before(self, index: float, digest: int) -> None:
        """Compares the replayed `digest` with the cluster's unchecked digests from before entry
        `index`."""
        while self._remaining_marks and self._remaining_marks[-1].index < index:
            self.compare(self._remaining_marks.pop(), digest)

    def compare(self, mark: DigestMark, digest: int) -> None:
        result = self._result
        result.compared += 1
        if mark.digest == digest and result.differs is None:
            result.equal = mark.index
        elif mark.digest != digest:
            result.differs = result.differs or mark


def rehearse(recorded_log: RecordedLog, reported: Iterable[DigestMark]) -> RehearsalResult:
    """Replays from the oldest snapshot to the end, or to the first snapshot after a mismatch.
    Raises BackupError."""
    start, later_starts = recorded_log.starts[0], recorded_log.starts[1:]
    reported = [*reported]
    state, result = start.load(), RehearsalResult(start.index, start.index)
    snapshots = [DigestMark("a snapshot", each.index, each.digest()) for each in later_starts]
    marks = _DigestComparison(
        [*(each for each in reported if each.index >= start.index), *snapshots], result
    )
    comparison = _SnapshotComparison(later_starts, result)
    bugs: list[str] = []
    Strictness.report = lambda bug: bugs.append(f"{type(bug).__name__}: {bug}")

    def observe(step: AppliedEntry) -> None:
        if not result.differs:
            marks.compare_before(step.index, state.digest)
        comparison.compare_before(step.index, state)

    last_index = start.index
    for step in replay(recorded_log._replace(is_strict=False), start, state, observe):
        last_index = step.index
        if comparison.differences or bugs or (result.differs and not comparison.has_remaining):
            break
        if result.differs:  # continue to the next snapshot
            continue
        result.entries += 1
        result.last = step.index
        result.unread += sum(isinstance(each, Unreadable) for each in step.batch.commands)
        if step.digest:
            marks.compare(DigestMark("the kept log", step.index, step.digest), state.digest)
        if bugs or result.differs:
            result.commands = _commands(step)
    else:
        marks.compare_before(float("inf"), state.digest)
        comparison.compare_before(float("inf"), state)
        expected_indexes = [
            *(mark.index for mark in reported),
            *(each.index for each in later_starts),
        ]
        result.is_short = max(expected_indexes, default=0) > last_index
    result.bugs = bugs[:1]
    result.level, result.at_ms = state.level, state.now_ms
    if comparison.differences:
        result.fields = _fields(recorded_log, start, result, comparison.differences)
    return result


class _SnapshotComparison:
    """Compares the full state with the cluster's last snapshot, or with the first one after a
    digest mismatch."""

    def __init__(self, later_starts: Sequence[StartingState], result: RehearsalResult) -> None:
        self._remaining_snapshots = [*later_starts]
        self._result = result
        self.differences: list[StateDifference] = []

    @property
    def has_remaining(self) -> bool:
        return bool(self._remaining_snapshots)

    def compare_before(self, index: float, state: State) -> None:
        """Compares the replayed `state` with a snapshot from before entry `index`, if that snapshot
        is the last one or a digest has already differed. Other snapshots are skipped."""
        while self._remaining_snapshots and self._remaining_snapshots[0].index < index:
            reported = self._remaining_snapshots.pop(0)
            if self._result.differs or not self._remaining_snapshots:
                self.differences = [*diff_states(state, reported.load())]
                self._result.states += 1
                self._remaining_snapshots = []


def _commands(step: AppliedEntry) -> list[str]:
    return [*dict.fromkeys(map(name_of, step.batch.commands))][:COMMANDS_MAX]


def _fields(
    recorded_log: RecordedLog,
    start: StartingState,
    result: RehearsalResult,
    field_differences: Sequence[StateDifference],
) -> list[DivergedField]:
    """Returns the fields in which the replayed state differs from the cluster's, each with the
    commands that changed it. The most recently changed field comes first."""
    last_index = result.differs.index if result.differs else result.last
    field_origins = find_field_origins(
        recorded_log, start, last_index, [each.place for each in field_differences]
    )
    fields = [
        DivergedField(*each.place, each.here, each.there, *field_origins.get(each.place, ()))
        for each in field_differences
    ]
    return sorted(fields, key=lambda each: -(each.entry or 0))


class FieldOrigin(NamedTuple):
    """The log entry and command that changed a field last, and those that changed it first."""

    entry: int
    command: str
    first_entry: int
    first_command: str


class _ObservedCommands(list[Any]):
    """An entry's commands. Iterating calls `observe` with each command's name after it has been
    applied."""

    def __init__(self, commands: Iterable[Any], observe: Callable[[str], None]) -> None:
        super().__init__(commands)
        self._observe = observe

    def __iter__(self) -> Iterator[Any]:
        applied = TIMER
        for command in super().__iter__():
            self._observe(applied)
            yield command
            applied = name_of(command)
        self._observe(applied)


def name_of(command: object) -> str:
    """Returns a command's class name, unwrapping a `Signed` command."""
    if isinstance(command, Signed):
        command = decode_command(msgspec.Raw(command.command))
    return type(command).__name__


def find_field_origins(
    recorded_log: RecordedLog,
    start: StartingState,
    last_index: int,
    locations: Sequence[StateLocation],
) -> dict[StateLocation, FieldOrigin]:
    """Finds the commands that changed fields whose replayed values differ from the cluster's. It
    replays from `start` through entry `last_index`, and omits places that did not change."""
    state, found = start.load(), dict[StateLocation, FieldOrigin]()
    values = {location: value_at(state, location) for location in locations}
    for index, _, entry in recorded_log.entries(start.index):
        if index > last_index:
            break
        batch = decode_batch(entry)
        watched = _ObservedCommands(
            batch.commands, partial(_record_changes, state, values, found, index)
        )
        apply(state, Batch(batch.epoch, batch.now_ms, watched, batch.setbacks))
    return found


def _record_changes(
    state: State,
    values: dict[StateLocation, str | None],
    field_origins: dict[StateLocation, FieldOrigin],
    entry: int,
    command: str,
) -> None:
    for location, before in values.items():
        current = value_at(state, location)
        if current != before:
            first = field_origins[location][2:] if location in field_origins else (entry, command)
            values[location], field_origins[location] = current, FieldOrigin(entry, command, *first)


# -- state diff ------------------------------------------------------------------------------------
# Lists the differences between the state that this release replayed and the cluster's state.

DIFFERENCES_PER_KIND_MAX = 3  # differences per kind; further ones usually follow from these
CHARACTERS_MAX = 200


class StateLocation(NamedTuple):
    """A location in the state, such as field `priority` of `job` 17. An empty field means the whole
    row."""

    kind: str
    name: str
    field: str


class StateDifference(NamedTuple):
    """The value at a place in this release's state (`here`) and in the cluster's (`there`)."""

    place: StateLocation
    here: str
    there: str


def diff_states(replayed: State, recorded: State) -> Iterator[StateDifference]:
    """Yields where the replayed state differs from the cluster's, at most DIFFERENCES_PER_KIND_MAX
    times per kind of row. Comparing equal states takes a second per million jobs."""
    if _checksum(replayed) == _checksum(recorded):
        return
    for kind in ("cluster", "job", "schedule", "request", "unique", *replayed.tables.standalone):
        yield from islice(_differences_of_kind(kind, replayed, recorded), DIFFERENCES_PER_KIND_MAX)


def value_at(state: State, location: StateLocation) -> str | None:
    """Returns one row or field of the state as text, or None if the row does not exist."""
    row = _row(state, location.kind, location.name)
    if row is None:
        return None
    for segment in filter(None, location.field.split(".")):
        if isinstance(row, (list, tuple)):
            row = row[int(segment)] if int(segment) < len(row) else None
        else:
            row = row.get(segment) if isinstance(row, dict) else getattr(row, segment, None)
        row = in_memory(row)
    return _as_text(row)


def _checksum(state: State) -> int:
    checksum = 0
    for record in snapshot.dump(state):
        checksum = crc32(record, checksum)
    return checksum


def _differences_of_kind(kind: str, replayed: State, recorded: State) -> Iterator[StateDifference]:
    for replayed_row, recorded_row in zip_longest(_rows(replayed, kind), _rows(recorded, kind)):
        if replayed_row is None or recorded_row is None or replayed_row[0] != recorded_row[0]:
            name, is_replayed = (replayed_row or recorded_row)[0], replayed_row is not None
            if replayed_row is not None and _row(recorded, kind, replayed_row[0]) is not None:
                name, is_replayed = (recorded_row or replayed_row)[0], False
            texts = ("is there", "is missing")
            yield StateDifference(
                StateLocation(kind, name, ""), *(texts if is_replayed else texts[::-1])
            )
            return  # later rows are no longer aligned
        for field, *values in _differing_fields(replayed_row[1], recorded_row[1], ""):
            yield StateDifference(
                StateLocation(kind, replayed_row[0], field), *map(_as_text, values)
            )


def _differing_fields(replayed: Any, recorded: Any, path: str) -> Iterator[tuple[str, Any, Any]]:
    """Recursively yields the path and both values of each field that differs."""
    replayed, recorded = in_memory(replayed), in_memory(recorded)
    if type(replayed) is not type(recorded):
        yield path, replayed, recorded
    elif isinstance(replayed, Struct):
        for name in replayed.__struct_fields__:
            yield from _differing_fields(
                getattr(replayed, name), getattr(recorded, name), _child_path(path, name)
            )
    elif isinstance(replayed, dict) and replayed.keys() == recorded.keys():
        for name, each in replayed.items():
            yield from _differing_fields(each, recorded[name], _child_path(path, str(name)))
    elif isinstance(replayed, (list, tuple)) and len(replayed) == len(recorded):
        for index, each in enumerate(replayed):
            yield from _differing_fields(each, recorded[index], _child_path(path, str(index)))
    elif replayed != recorded:
        yield path, replayed, recorded


def _child_path(path: str, name: str) -> str:
    return f"{path}.{name}" if path else name


def _as_text(field_value: Any) -> str:
    try:
        text = field_value.decode() if isinstance(field_value, bytes) else str(field_value)
    except UnicodeDecodeError:
        text = field_value.hex()
    return text if len(text) <= CHARACTERS_MAX else text[: CHARACTERS_MAX - 3] + "..."


# -- rows ------------------------------------------------------------------------------------------


def _rows(state: State, kind: str) -> Iterator[tuple[str, Any]]:
    """Yields (name, row) for all rows of a kind, in a deterministic order."""
    tables = state.tables
    if kind == "cluster":
        return iter([("", _row(state, kind, ""))])
    if kind == "job":
        return ((str(each), _job(tables.jobs[each])) for each in sorted(tables.jobs))
    if kind == "schedule":
        return ((name, schedule_entry(row)) for name, row in tables.schedules.items())
    if kind in ("request", "unique"):
        named = tables.requests if kind == "request" else tables.uniques
        return ((name, _comparable_fields(row)) for name, row in named.items())
    table = tables.standalone[kind]
    if isinstance(table, RecordTable):
        return ((str(index), record) for index, record in enumerate(table.records()))
    return ((_as_text(getattr(row, row.__struct_fields__[0])), row) for row in table.rows())


def _row(state: State, kind: str, name: str) -> Any:
    tables = state.tables
    if kind == "cluster":
        names = (
            "now_ms",
            "epoch",
            "next_job_id",
            "next_worker_id",
            "next_schedule_id",
            "totals",
            "library_releases",
            "missed_occurrences",
            "level",
            "setbacks",
            "forward_jumps",
            "max_deleted_version",
        )
        return {each: getattr(state, each) for each in names}
    if kind == "job":
        return _job(tables.jobs[int(name)]) if int(name) in tables.jobs else None
    if kind == "schedule":
        return schedule_entry(tables.schedules[name]) if name in tables.schedules else None
    return next((row for each, row in _rows(state, kind) if each == name), None)


def _job(job: Job) -> dict[str, Any]:
    return {
        **_comparable_fields(job.spec_row.spec),
        **_comparable_fields(job),
        **_comparable_fields(job.extra),
        **_comparable_fields(job.extra and job.extra.timing),
    }


def _comparable_fields(row: Struct | None) -> dict[str, Any]:
    """Returns a row's fields, with timers as due times and without `spec_row` and `extra`."""
    if row is None:
        return {}
    fields = ((name, getattr(row, name)) for name in row.__struct_fields__ if name != "spec_row")
    return {
        name: each.due_ms if isinstance(each, Timer) else each
        for name, each in fields
        if name not in ("extra", "timing")
    }
