"""Compares the arguments in a job's payload with search terms such as `order=42`."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.workflows.output_conditions import STORED_KEY
from quorate.wire.broker import MessagePayload
from quorate.wire.contracts import Contract

MARKED_VALUE = "$quorate_value"
MESSAGE_FIELDS = frozenset(MessagePayload.__struct_fields__)
CONSTANTS = {True: "true", False: "false", None: "null"}
VALUES_PER_YIELD = 200

Path = tuple[str, ...]

# Numbers stay text, so that 42 and "42" are the same, and long ids keep all their digits.
_decode = json.JSONDecoder(parse_int=str, parse_float=str).decode


class Term(NamedTuple):
    """A wanted value, and the names with which its path must end. Lists add no name to a path."""

    names: Path
    value: str

    @classmethod
    def parse(cls, text: str) -> Term:
        name, separator, value = text.partition("=")
        if not separator:
            return cls((), text)
        return cls(tuple(name.split(".")) if name else (), value)

    def matches(self, path: Path, value: str) -> bool:
        return value == self.value and (not self.names or path[-len(self.names) :] == self.names)


def has_arguments(payload: bytes, contract: str, terms: Sequence[Term]) -> Yielding[bool | None]:
    """Returns whether all terms match. Returns None if that depends on something that the node
    cannot read, such as a pickle or a file in the store for large payloads."""
    if not terms:
        return True
    try:
        arguments = _arguments_of(_decode(payload.decode() or "null"), contract)
    except (ValueError, RecursionError):
        return None
    missing = [*terms]
    wanted = {term.value for term in terms}
    is_readable = True
    for count, (path, value) in enumerate(_walk(arguments), 1):
        if isinstance(value, dict):
            is_readable = is_readable and STORED_KEY not in value
        elif not isinstance(value, list) and (text := CONSTANTS.get(value, value)) in wanted:
            missing = [term for term in missing if not term.matches(path, text)]
            if not missing:
                return True
        if count % VALUES_PER_YIELD == 0:
            yield
    return False if is_readable else None


def _arguments_of(payload: Any, contract: str) -> Any:
    """Names positional arguments, and unwraps a Celery message. Raises ValueError."""
    if isinstance(payload, dict) and payload.keys() == MESSAGE_FIELDS and not contract:
        body = payload["body"]
        if isinstance(body, str):
            raise ValueError("the message is not JSON")
        return body[:2] if isinstance(body, list) else body  # The third part is the canvas.
    names = Contract.parse(contract).names
    if len(names) == 1:
        return {names[0]: payload}
    if isinstance(payload, list) and len(payload) <= len(names):
        return dict(zip(names, payload, strict=False))
    return payload


def _walk(root: Any) -> Iterator[tuple[Path, Any]]:
    """Yields every value with its path, without recursion."""
    stack = [_children((), [root])]
    while stack:
        if (item := next(stack[-1], None)) is None:
            stack.pop()
            continue
        yield item
        if isinstance(item[1], dict | list):
            stack.append(_children(*item))


def _children(path: Path, value: Any) -> Iterator[tuple[Path, Any]]:
    if isinstance(value, list):
        return ((path, each) for each in value)
    return ((path if key == MARKED_VALUE else (*path, key), each) for key, each in value.items())
