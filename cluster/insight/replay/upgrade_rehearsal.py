"""Checks before an upgrade that this release replays a cluster's log with the same results.

The replayed digests are compared with those that nodes report, those in later snapshots, and those
stored with the log. A digest covers only results and counts, so the cluster's last snapshot is also
compared field by field, and each difference is traced to the command that caused it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import islice, zip_longest
from typing import Any, NamedTuple
from zlib import crc32

import msgspec
from msgspec import Struct

from cluster.machine import snapshot
from cluster.machine.apply import Strictness, apply
from cluster.machine.audit.trail import Signed
from cluster.machine.base.reducer_registry import RecordTable
from cluster.machine.commands import Batch, Unreadable, decode_batch, decode_command
from cluster.machine.jobs.storage.rows import Job
from cluster.machine.schedules.snapshot_format import schedule_entry
from cluster.machine.state import State
from cluster.timerwheel import Timer

from .recorded_log import RecordedLog, StartingState, Step, replay

COMMANDS_MAX = 10


TIMER = "a timer"


class DigestMark(Struct, frozen=True):
    """A state digest that the replay must match: the one that `who` had after log entry `index`."""

    who: str
    index: int
    digest: int


class Field(Struct, frozen=True):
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
    fields: list[Field] = []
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

    def pass_by(self, index: float, digest: int) -> None:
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


def rehearse(record: RecordedLog, reported: Iterable[DigestMark]) -> RehearsalResult:
    """Replays from the oldest snapshot to the end, or to the first snapshot after a mismatch.
    Raises BackupError."""
    start, later = record.starts[0], record.starts[1:]
    reported = [*reported]
    state, result = start.load(), RehearsalResult(start.index, start.index)
    snapshots = [DigestMark("a snapshot", each.index, each.digest()) for each in later]
    marks = _DigestComparison(
        [*(each for each in reported if each.index >= start.index), *snapshots], result
    )
    comparison = _SnapshotComparison(later, result)
    bugs: list[str] = []
    Strictness.report = lambda bug: bugs.append(f"{type(bug).__name__}: {bug}")

    def observe(step: Step) -> None:
        if not result.differs:
            marks.pass_by(step.index, state.digest)
        comparison.pass_by(step.index, state)

    reached = start.index
    for step in replay(record._replace(is_strict=False), start, state, observe):
        reached = step.index
        if comparison.found or bugs or (result.differs and not comparison.has_remaining):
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
        marks.pass_by(float("inf"), state.digest)
        comparison.pass_by(float("inf"), state)
        known = [*(mark.index for mark in reported), *(each.index for each in later)]
        result.is_short = max(known, default=0) > reached
    result.bugs = bugs[:1]
    result.level, result.at_ms = state.level, state.now_ms
    if comparison.found:
        result.fields = _fields(record, start, result, comparison.found)
    return result


class _SnapshotComparison:
    """Compares the full state with the cluster's last snapshot, or with the first one after a
    digest mismatch."""

    def __init__(self, later: Sequence[StartingState], result: RehearsalResult) -> None:
        self._later = [*later]
        self._result = result
        self.found: list[Difference] = []

    @property
    def has_remaining(self) -> bool:
        return bool(self._later)

    def pass_by(self, index: float, state: State) -> None:
        """Compares the replayed `state` with a snapshot from before entry `index`, if that snapshot
        is the last one or a digest has already differed. Other snapshots are skipped."""
        while self._later and self._later[0].index < index:
            reported = self._later.pop(0)
            if self._result.differs or not self._later:
                self.found = [*differences(state, reported.load())]
                self._result.states += 1
                self._later = []


def _commands(step: Step) -> list[str]:
    return [*dict.fromkeys(map(name_of, step.batch.commands))][:COMMANDS_MAX]


def _fields(
    record: RecordedLog, start: StartingState, result: RehearsalResult, found: Sequence[Difference]
) -> list[Field]:
    """Returns the fields in which the replayed state differs from the cluster's, each with the
    commands that changed it. The most recently changed field comes first."""
    last = result.differs.index if result.differs else result.last
    made = origins(record, start, last, [each.place for each in found])
    fields = [
        Field(*each.place, each.here, each.there, *made.get(each.place, ())) for each in found
    ]
    return sorted(fields, key=lambda each: -(each.entry or 0))


class Origin(NamedTuple):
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


def origins(
    record: RecordedLog, start: StartingState, last: int, places: Sequence[StateLocation]
) -> dict[StateLocation, Origin]:
    """Finds the commands that changed fields whose replayed values differ from the cluster's. It
    replays from `start` through entry `last`, and omits places that did not change."""
    state, found = start.load(), dict[StateLocation, Origin]()
    known = {place: value(state, place) for place in places}
    for index, _, entry in record.entries(start.index):
        if index > last:
            break
        batch = decode_batch(entry)
        watched = _ObservedCommands(batch.commands, partial(_note, state, known, found, index))
        apply(state, Batch(batch.epoch, batch.now_ms, watched, batch.setbacks))
    return found


def _note(
    state: State,
    known: dict[StateLocation, str | None],
    found: dict[StateLocation, Origin],
    entry: int,
    command: str,
) -> None:
    for place, before in known.items():
        now = value(state, place)
        if now != before:
            first = found[place][2:] if place in found else (entry, command)
            known[place], found[place] = now, Origin(entry, command, *first)


# -- state diff ------------------------------------------------------------------------------------
# Lists the differences between the state that this release replayed and the cluster's state.

EACH_MAX = 3  # differences per kind; further ones usually follow from these
CHARACTERS_MAX = 200


class StateLocation(NamedTuple):
    """A location in the state, such as field `priority` of `job` 17. An empty field means the whole
    row."""

    kind: str
    name: str
    field: str


class Difference(NamedTuple):
    """The value at a place in this release's state (`here`) and in the cluster's (`there`)."""

    place: StateLocation
    here: str
    there: str


def differences(here: State, there: State) -> Iterator[Difference]:
    """Yields where the replayed state differs from the cluster's, at most EACH_MAX times per kind
    of row. Comparing equal states takes a second per million jobs."""
    if _checksum(here) == _checksum(there):
        return
    for kind in ("cluster", "job", "schedule", "request", "unique", *here.tables.standalone):
        yield from islice(_of_kind(kind, here, there), EACH_MAX)


def value(state: State, place: StateLocation) -> str | None:
    """Returns one row or field of the state as text, or None if the row does not exist."""
    row = _row(state, place.kind, place.name)
    if row is None:
        return None
    for step in filter(None, place.field.split(".")):
        if isinstance(row, (list, tuple)):
            row = row[int(step)] if int(step) < len(row) else None
        else:
            row = row.get(step) if isinstance(row, dict) else getattr(row, step, None)
    return _as_text(row)


def _checksum(state: State) -> int:
    found = 0
    for record in snapshot.dump(state):
        found = crc32(record, found)
    return found


def _of_kind(kind: str, here: State, there: State) -> Iterator[Difference]:
    for one, other in zip_longest(_rows(here, kind), _rows(there, kind)):
        if one is None or other is None or one[0] != other[0]:
            name, is_here = (one or other)[0], one is not None
            if one is not None and _row(there, kind, one[0]) is not None:
                name, is_here = (other or one)[0], False
            texts = ("is there", "is missing")
            yield Difference(StateLocation(kind, name, ""), *(texts if is_here else texts[::-1]))
            return  # later rows are no longer aligned
        for field, *values in _differing_fields(one[1], other[1], ""):
            yield Difference(StateLocation(kind, one[0], field), *map(_as_text, values))


def _differing_fields(here: Any, there: Any, path: str) -> Iterator[tuple[str, Any, Any]]:
    """Recursively yields the path and both values of each field that differs."""
    if type(here) is not type(there):
        yield path, here, there
    elif isinstance(here, Struct):
        for name in here.__struct_fields__:
            yield from _differing_fields(
                getattr(here, name), getattr(there, name), _child_path(path, name)
            )
    elif isinstance(here, dict) and here.keys() == there.keys():
        for name, each in here.items():
            yield from _differing_fields(each, there[name], _child_path(path, str(name)))
    elif isinstance(here, (list, tuple)) and len(here) == len(there):
        for place, each in enumerate(here):
            yield from _differing_fields(each, there[place], _child_path(path, str(place)))
    elif here != there:
        yield path, here, there


def _child_path(path: str, name: str) -> str:
    return f"{path}.{name}" if path else name


def _as_text(found: Any) -> str:
    try:
        text = found.decode() if isinstance(found, bytes) else str(found)
    except UnicodeDecodeError:
        text = found.hex()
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
        return ((str(place), record) for place, record in enumerate(table.records()))
    return ((_as_text(getattr(row, row.__struct_fields__[0])), row) for row in table.rows())


def _row(state: State, kind: str, name: str) -> Any:
    tables = state.tables
    if kind == "cluster":
        names = (
            "now_ms", "epoch", "next_job_id", "next_worker_id", "next_schedule_id", "totals",
            "releases", "missed", "level", "setbacks", "leaps", "version_gone",
        )  # fmt: skip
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
    }


def _comparable_fields(row: Struct | None) -> dict[str, Any]:
    """Returns a row's fields, with timers as due times and without `spec_row` and `extra`."""
    if row is None:
        return {}
    fields = ((name, getattr(row, name)) for name in row.__struct_fields__ if name != "spec_row")
    return {
        name: each.due_ms if isinstance(each, Timer) else each
        for name, each in fields
        if name != "extra"
    }
