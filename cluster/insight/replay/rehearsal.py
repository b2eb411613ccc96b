"""Whether this release books the log of a cluster as that does: asked before anybody upgrades.

The log is applied once more, beside the cluster, and the digests of the states are compared: with
those that nodes tell of themselves, that stand in later snapshots, and that are kept with the log.
A digest covers answers and counts. So the last state that the cluster has told is compared as a
whole, too, and a difference is followed back to the command that made it.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec import Struct

from cluster.machine.apply import Strictness
from cluster.machine.commands import Unreadable
from cluster.machine.state import State

from .differences import Difference, differences
from .origin import name_of, origins
from .record import Record, Start, Step, replay

COMMANDS_MAX = 10


class Mark(Struct, frozen=True):
    """The digest that `who` has after the entry at `index`."""

    who: str
    index: int
    digest: int


class Field(Struct, frozen=True):
    """What is not as in the cluster. `entry` and `command` changed it last before that was seen,
    and `first_entry` and `first_command` first; none of them if nothing in the log did."""

    kind: str
    name: str
    field: str
    here: str
    there: str
    entry: int | None = None
    command: str | None = None
    first_entry: int | None = None
    first_command: str | None = None


class Rehearsed(Struct):
    """`differs`: the first digest that was another one, with the last entry known to be `equal`,
    and the `commands` of the entry. `bugs` are what reducers raised; `unread`: so many commands are
    not known to this release. `states`: so many were compared as a whole. `is_short`: the log ended
    before something that it was held against."""

    first: int
    last: int = 0
    entries: int = 0
    compared: int = 0
    states: int = 0
    equal: int = 0
    unread: int = 0
    bugs: list[str] = []
    differs: Mark | None = None
    commands: list[str] = []
    fields: list[Field] = []
    level: int = 0
    at_ms: int = 0
    is_short: bool = False

    @property
    def is_good(self) -> bool:
        is_bad = self.differs or self.bugs or self.unread or self.fields
        return not is_bad and self.compared > 0


class _Marks:
    """Compares them in the order of their entries."""

    def __init__(self, marks: Iterable[Mark], result: Rehearsed) -> None:
        self._left = sorted(marks, key=lambda mark: -mark.index)
        self._result = result

    def pass_by(self, index: float, digest: int) -> None:
        """The state has this digest from the last entry on until that at `index`."""
        while self._left and self._left[-1].index < index:
            self.compare(self._left.pop(), digest)

    def compare(self, mark: Mark, digest: int) -> None:
        result = self._result
        result.compared += 1
        if mark.digest == digest and result.differs is None:
            result.equal = mark.index
        elif mark.digest != digest:
            result.differs = result.differs or mark


def rehearse(record: Record, told: Iterable[Mark]) -> Rehearsed:
    """From the oldest state on: to the end, or to the first difference and the next state that the
    cluster has told. BackupError."""
    start, later = record.starts[0], record.starts[1:]
    told = [*told]
    state, result = start.load(), Rehearsed(start.index, start.index)
    snapshots = [Mark("a snapshot", each.index, each.digest()) for each in later]
    marks = _Marks([*(each for each in told if each.index >= start.index), *snapshots], result)
    whole = _Whole(later, result)
    bugs: list[str] = []
    Strictness.report = lambda bug: bugs.append(f"{type(bug).__name__}: {bug}")

    def look(step: Step) -> None:
        if not result.differs:
            marks.pass_by(step.index, state.digest)
        whole.pass_by(step.index, state)

    reached = start.index
    for step in replay(record._replace(is_strict=False), start, state, look):
        reached = step.index
        if whole.found or bugs or (result.differs and not whole.is_left):
            break
        if result.differs:  # on to the next state that is known
            continue
        result.entries += 1
        result.last = step.index
        result.unread += sum(isinstance(each, Unreadable) for each in step.batch.commands)
        if step.digest:
            marks.compare(Mark("the kept log", step.index, step.digest), state.digest)
        if bugs or result.differs:
            result.commands = _commands(step)
    else:
        marks.pass_by(float("inf"), state.digest)
        whole.pass_by(float("inf"), state)
        known = [*(mark.index for mark in told), *(each.index for each in later)]
        result.is_short = max(known, default=0) > reached
    result.bugs = bugs[:1]
    result.level, result.at_ms = state.level, state.now_ms
    if whole.found:
        result.fields = _fields(record, start, result, whole.found)
    return result


class _Whole:
    """Compares the last state that the cluster has told; after a difference of digests the next."""

    def __init__(self, later: Sequence[Start], result: Rehearsed) -> None:
        self._later = [*later]
        self._result = result
        self.found: list[Difference] = []

    @property
    def is_left(self) -> bool:
        return bool(self._later)

    def pass_by(self, index: float, state: State) -> None:
        """The state has been like this from the last entry on until that at `index`."""
        while self._later and self._later[0].index < index:
            told = self._later.pop(0)
            if self._result.differs or not self._later:
                self.found = [*differences(state, told.load())]
                self._result.states += 1
                self._later = []


def _commands(step: Step) -> list[str]:
    return [*dict.fromkeys(map(name_of, step.batch.commands))][:COMMANDS_MAX]


def _fields(
    record: Record, start: Start, result: Rehearsed, found: Sequence[Difference]
) -> list[Field]:
    """Those first that the entry made whose digest is another one."""
    last = result.differs.index if result.differs else result.last
    made = origins(record, start, last, [each.place for each in found])
    fields = [
        Field(*each.place, each.here, each.there, *made.get(each.place, ())) for each in found
    ]
    return sorted(fields, key=lambda each: -(each.entry or 0))
