"""Finds the commands that changed a field whose replayed value differs from the cluster's."""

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
from .recorded_log import Record, Start

TIMER = "a timer"


class Origin(NamedTuple):
    """The log entry and command that changed a field last, and those that changed it first."""

    entry: int
    command: str
    first_entry: int
    first_command: str


class _Watched(list[Any]):
    """An entry's commands. Iterating calls `look` with each command's name after it has been
    applied."""

    def __init__(self, commands: Iterable[Any], look: Callable[[str], None]) -> None:
        super().__init__(commands)
        self._look = look

    def __iter__(self) -> Iterator[Any]:
        applied = TIMER
        for command in super().__iter__():
            self._look(applied)
            yield command
            applied = name_of(command)
        self._look(applied)


def name_of(command: object) -> str:
    """Returns a command's class name, unwrapping a `Signed` command."""
    if isinstance(command, Signed):
        command = decode_command(msgspec.Raw(command.command))
    return type(command).__name__


def origins(
    record: Record, start: Start, last: int, places: Sequence[Place]
) -> dict[Place, Origin]:
    """Replays from `start` through entry `last` and returns what changed each place. Omits places
    that did not change."""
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
