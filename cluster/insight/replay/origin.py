"""By which command a field got the value that it should not have."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import msgspec

from cluster.machine.apply import apply
from cluster.machine.audit.trail import Signed
from cluster.machine.commands import Batch, decode_batch, decode_command
from cluster.machine.state import State

from .differences import Place, value
from .record import Record, Start

TIMER = "a timer"


class Origin(NamedTuple):
    """What changed a field last, and what did so first: an entry, and the command in it."""

    entry: int
    command: str
    first_entry: int
    first_command: str


class _Watched(list[Any]):
    """Commands of an entry; `look` is told of each before the next one."""

    def __init__(self, commands: Iterable[Any], look: Callable[[str], None]) -> None:
        super().__init__(commands)
        self._look = look

    def __iter__(self) -> Iterator[Any]:
        said = TIMER
        for command in super().__iter__():
            self._look(said)
            yield command
            said = name_of(command)
        self._look(said)


def name_of(command: object) -> str:
    """As the source calls it; what somebody signed is named itself."""
    if isinstance(command, Signed):
        command = decode_command(msgspec.Raw(command.command))
    return type(command).__name__


def origins(
    record: Record, start: Start, last: int, places: Sequence[Place]
) -> dict[Place, Origin]:
    """Applies the log from `start` on up to the entry `last` once more, and says for each place
    what changed it. Those that nothing changed are left out."""
    state, found = start.load(), dict[Place, Origin]()
    known = {place: value(state, place) for place in places}
    for index, _, entry in record.entries(start.index):
        if index > last:
            break
        batch = decode_batch(entry)
        watched = _Watched(batch.commands, partial(_note, state, known, found, index))
        apply(state, Batch(batch.epoch, batch.now_ms, watched, batch.setbacks))
    return found


def _note(
    state: State,
    known: dict[Place, str | None],
    found: dict[Place, Origin],
    entry: int,
    command: str,
) -> None:
    for place, before in known.items():
        now = value(state, place)
        if now != before:
            first = found[place][2:] if place in found else (entry, command)
            known[place], found[place] = now, Origin(entry, command, *first)
