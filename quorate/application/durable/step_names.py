"""Step names. A saved step is found by its name, never by its position in the code."""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import date
from enum import Enum
from uuid import UUID

import msgspec

from ...errors import NonRetryable
from ...wire.durable import NAME_BYTES_MAX, name_text
from .mistakes import as_bug

Name = str | int | UUID | date | Enum | tuple["Name", ...]  # As code gives it.

_PARTS: ContextVar[tuple[Name, ...]] = ContextVar("quorate_parts", default=())
_KINDS = {
    "step": "a step",
    "sleep": "a sleep",
    "wait": "a wait",
    "event": "a wait for an event",
    "message": "a wait for a message",
    "question": "a question",
    "job": "a call of a task",
}


class StepNameError(NonRetryable, ValueError):
    """The name of a step is invalid or already in use, or the call is not allowed inside a step."""

    code = "step_name"


@contextmanager
def part(*names: Name) -> Iterator[None]:
    """Prefixes the names of all steps in the block with `names`."""
    token = _PARTS.set((*_PARTS.get(), *names))
    try:
        yield
    finally:
        _PARTS.reset(token)


class Counter:
    """Numbers the unnamed calls of one kind in their order."""

    def __init__(self) -> None:
        self._counts: dict[int, int] = {}  # by branch
        self._taken: set[int] = set()
        self.lowest = 1  # The lowest number that is not taken.

    def skip(self) -> None:
        self._take(self.lowest)

    def _take(self, number: int) -> None:
        self._taken.add(number)
        while self.lowest in self._taken:
            self.lowest += 1

    def next(
        self, branch: int, saved: Mapping[tuple[int, int], int], alive: Iterable[int]
    ) -> tuple[int, int]:
        """Returns how many calls the branch has made, and the number of this one. `saved` has the
        numbers that earlier attempts gave, which stay reserved for the branches that are alive."""
        count = self._counts[branch] = self._counts.get(branch, 0) + 1
        number = saved.get((branch, count))
        if number is None or number in self._taken:
            branches = {*alive} if saved else ()
            reserved = {each for (owner, _), each in saved.items() if owner in branches}
            number = self.lowest
            while number in self._taken or number in reserved:
                number += 1
        self._take(number)
        return count, number


def key_of(name: Name) -> bytes:
    """Returns the step's key: its name, after the prefixes from `part`, as JSON."""
    full_name = name
    if parts := _PARTS.get():
        full_name = (*parts, *(name if isinstance(name, tuple) else (name,)))
    if type(full_name) is not int and not _is_name(full_name):
        full_name = _as_json(full_name)
    key = msgspec.json.encode(full_name)
    if len(key) > NAME_BYTES_MAX:
        raise as_bug(
            StepNameError(
                f"the name of a step has {len(key)} bytes, but at most {NAME_BYTES_MAX} are allowed"
            )
        )
    return key


def _is_name(name: object) -> bool:
    if not isinstance(name, tuple):
        return name != "" if isinstance(name, str) else type(name) is int
    for part in name:
        is_simple = type(part) is int or (type(part) is str and part)  # This saves a call.
        if not (is_simple or _is_name(part)):
            return False
    return name != ()


def _as_json(name: object) -> Name:
    """Returns a name of strings and integers. Raises StepNameError for any other kind of part."""
    if isinstance(name, Enum):
        return _as_json(name.value if _is_name(name.value) else name.name)
    if isinstance(name, tuple) and name:
        return tuple(map(_as_json, name))
    if isinstance(name, date):
        return name.isoformat()
    if isinstance(name, UUID):
        return str(name)
    if isinstance(name, str | int) and _is_name(name):
        return name
    raise as_bug(
        StepNameError(
            f"{name!r:.100} cannot be in the name of a step. Use a non-empty string, an integer, a "
            "UUID, a date or an enum member, or a tuple of them"
        )
    )


def format_key(key: bytes) -> str:
    """Formats a key for display, as in `mail / ann@example.org`."""
    return name_text(msgspec.json.decode(key))


def begins_with(key: bytes, prefixes: Iterable[bytes]) -> bool:
    """Returns whether a name is one of `prefixes`, or continues one with further parts."""
    return any(_parts(key).startswith(_parts(prefix)) for prefix in prefixes)


def _parts(key: bytes) -> bytes:
    return (key[1:-1] if key.startswith(b"[") else key) + b","


def other_kind(key: bytes, saved_kind: str, kind: str) -> str:
    """Returns the message for a name that the code now uses for another kind of call."""
    return (
        f"{format_key(key)!r} was the name of {_KINDS[saved_kind]} in an earlier attempt of this "
        f"job, and is the name of {_KINDS[kind]} now. Give the new call a name of its own."
    )


def read(stored_name: object) -> bytes:
    """Returns the key for a step name that a node has sent."""
    return msgspec.json.encode(stored_name)
