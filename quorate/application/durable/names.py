"""Steps are found by names that the code gives them, never by their place."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

import msgspec

from ...errors import NonRetryable
from ...wire.durable import NAME_BYTES_MAX, name_text
from ...wire.durable import Name as Name  # noqa: PLC0414

_PARTS: ContextVar[tuple[Name, ...]] = ContextVar("quorate_parts", default=())


class StepNameError(NonRetryable, ValueError):
    """A step has no usable name, or that of another one."""

    code = "step_name"


@contextmanager
def part(*names: Name) -> Iterator[None]:
    """All steps within have these names before their own."""
    token = _PARTS.set((*_PARTS.get(), *names))
    try:
        yield
    finally:
        _PARTS.reset(token)


def key_of(name: Name) -> bytes:
    """The name as JSON, with those of the parts around it."""
    whole = name
    if parts := _PARTS.get():
        whole = (*parts, *(name if isinstance(name, tuple) else (name,)))
    if type(whole) is not int and not _is_name(whole):
        raise StepNameError(
            f"a step's name is a text, a number or a tuple of them, not {name!r}: name the item "
            "that it is about, not its place"
        )
    key = msgspec.json.encode(whole)
    if len(key) > NAME_BYTES_MAX:
        raise StepNameError(f"the name of a step has {len(key)} bytes, at most {NAME_BYTES_MAX}")
    return key


def _is_name(name: object) -> bool:
    if isinstance(name, str):
        return name != ""
    if not isinstance(name, tuple):
        return type(name) is int
    for part in name:
        if type(part) is not int and not _is_name(part):
            return False
    return bool(name)


def shown(key: bytes) -> str:
    """For people: mail / ann@example.org."""
    return name_text(msgspec.json.decode(key))


def read(told: object) -> bytes:
    """The key of a name that a node has told."""
    return msgspec.json.encode(told)
