"""Compares the arguments in a job's payload with search terms such as `order=42`."""

import json
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from decimal import Decimal
from typing import Any, NamedTuple
from uuid import UUID

from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.stored.applications.rows import Version
from cluster.machine.stored.workflows.output_conditions import STORED_KEY
from quorate.wire.broker import MessagePayload
from quorate.wire.contracts import Contract

MARKED_VALUE = "$quorate_value"
MESSAGE_FIELDS = frozenset(MessagePayload.__struct_fields__)
KOMBU_FIELDS = frozenset({"__type__", "__value__"})
NUMBER = re.compile(r"-?(0|[1-9]\d*)(\.\d+)?([eE][-+]?\d{1,9})?")
CONSTANTS = {True: "true", False: "false", None: "null"}
VALUES_PER_YIELD = 200

Path = tuple[str, ...]

# With `Decimal`, 55 equals 55.0, and long ids keep all their digits.
_decode = json.JSONDecoder(parse_int=Decimal, parse_float=Decimal).decode


class Term(NamedTuple):
    """The values that a text stands for, and the names with which their path must end. Lists add no
    name to a path."""

    names: Path
    values: frozenset[object]

    @classmethod
    def parse(cls, text: str) -> Term:
        name, value = text.split("=", 1) if "=" in text else ("", text)
        values: set[object] = {value}
        if NUMBER.fullmatch(value):
            values.add(Decimal(value))
        with suppress(ValueError):
            values.add(UUID(value))
        return cls(tuple(name.split(".")) if name else (), frozenset(values))

    def matches(self, path: Path, value: object) -> bool:
        return value in self.values and (not self.names or path[-len(self.names) :] == self.names)


def parameters_of(versions: Iterable[Version], task: str, contract: str) -> Path:
    """Returns the parameters behind a contract that the cluster has assigned. Unlike the SDK, an
    HTTP caller may send the first of several arguments without its name."""
    assigned = Contract.parse(contract)
    for version in versions if assigned.is_assigned else ():
        code = version.outline.tasks.get(task)
        if code is not None and Contract.parse(code.contract).digest == assigned.digest:
            return tuple(each.name for each in code.parameters)
    return ()


def has_arguments(
    payload: bytes, contract: str, parameters: Path, terms: Sequence[Term]
) -> Yielding[bool | None]:
    """Returns whether all terms match. Returns None if that depends on something that the node
    cannot read, such as a pickle or a file in the store for large payloads."""
    if not terms:
        return True
    try:
        arguments = _arguments_of(_decode(payload.decode() or "null"), contract, parameters)
    except ValueError, ArithmeticError, RecursionError:
        return None
    missing = [*terms]
    wanted = {value for term in terms for value in term.values}
    is_readable = True
    for count, (path, value) in enumerate(_walk(arguments), 1):
        if isinstance(value, dict):
            is_readable = is_readable and STORED_KEY not in value
        elif not isinstance(value, list) and (plain := _comparable(value)) in wanted:
            missing = [term for term in missing if not term.matches(path, plain)]
            if not missing:
                return True
        if count % VALUES_PER_YIELD == 0:
            yield
    return False if is_readable else None


def _comparable(value: object) -> object:
    return CONSTANTS[value] if value is None or isinstance(value, bool) else value


def _arguments_of(payload: Any, contract: str, parameters: Path) -> Any:
    """Names positional arguments, and unwraps a Celery message. Raises ValueError."""
    if isinstance(payload, dict) and payload.keys() == MESSAGE_FIELDS and not contract:
        body = payload["body"]
        if isinstance(body, str):
            raise ValueError("the message is not JSON")
        return body[:2] if isinstance(body, list) else body  # The third part is the canvas.
    names = Contract.parse(contract).names
    named = _with_names(payload, names, parameters)
    if isinstance(payload, dict) and isinstance(payload.get("args"), list):
        # Django's tasks and `quorate.celery` wrap their arguments. A contract does not say so, and
        # an ordinary argument may have such a field too, so both readings are searched.
        return [dict(zip(names, payload["args"], strict=False)), named]
    return named


def _with_names(payload: Any, names: Path, parameters: Path) -> Any:
    if len(names) == 1:
        return {names[0]: payload}
    if isinstance(payload, list) and len(payload) <= len(names):
        return dict(zip(names, payload, strict=False))
    if parameters and not names and not _has_names(payload, parameters):
        return {parameters[0]: payload}
    return payload


def _has_names(payload: Any, parameters: Path) -> bool:
    """Follows the worker's rule in `payload_binding.py`."""
    if not isinstance(payload, dict):
        return False
    takes_any_name = parameters[-1].startswith("**")
    return takes_any_name or parameters[0] in payload or payload.keys() <= {*parameters, "job"}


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
    if value.keys() == KOMBU_FIELDS:
        return iter([(path, _kombu_value(value["__type__"], value["__value__"]))])
    return ((path if key == MARKED_VALUE else (*path, key), each) for key, each in value.items())


def _kombu_value(kind: Any, value: Any) -> Any:
    """Unwraps a value for which JSON has no type. Dates and times stay ISO 8601 text."""
    if kind == "decimal" and isinstance(value, str) and NUMBER.fullmatch(value):
        return Decimal(value)
    if kind == "uuid" and isinstance(value, dict):
        with suppress(ValueError):
            return UUID(str(value.get("hex")))
    return value
