"""Applies a JSON Patch (RFC 6902) to a stored payload.

Libraries for JSON Patch decode the whole document. That would lose what a payload records in its
spelling: the digits of numbers, references to secrets, and the marks in its whitespace. Here only
the objects and arrays on a path are taken apart, and every other value keeps its bytes.

An operation fails if its path is missing or leads into the store for large values, if `move` would
overwrite a field, or if `test` finds another value. `1` and `1.0` differ.
"""

import re
from collections.abc import Sequence
from typing import Any, TypeAlias

import msgspec
from msgspec import UNSET, Raw

from cluster.machine.stored.workflows.output_conditions import STORED_KEY
from cluster.services.base.name_validation import validation_error
from quorate.wire.dead_letters import PatchOperation
from quorate.wire.parsing.encoded_attributes import argument_mark_of, with_argument_mark
from quorate.wire.parsing.stored_secret_references import TEXT

Container: TypeAlias = "dict[str, Value] | list[Value]"
Value: TypeAlias = "Raw | Container"

INDEX = re.compile(r"0|[1-9][0-9]{0,8}")
END_OF_ARRAY = "-"
TESTS = ("test", "test_if_present")

_CONTAINERS: msgspec.json.Decoder[Any] = msgspec.json.Decoder(dict[str, Raw] | list[Raw])


class _MisfitError(Exception):
    """An operation does not fit a payload. The message quotes nothing from the payload."""


def patched_payload(job_id: int, payload: bytes, patch: Sequence[PatchOperation]) -> bytes:
    """Returns the payload after all operations. Raises ProblemError if one does not fit."""
    root: Value = Raw(payload.strip())
    for number, operation in enumerate(patch):
        try:
            root = _opened(root)
            _apply(root, operation)
        except _MisfitError as error:
            raise validation_error(
                f"/payload_patch/{number}",
                f"the change of {operation.from_ or operation.path} fails for job {job_id}: "
                f"{error}; nothing was changed",
            ) from None
    try:
        text = msgspec.json.encode(root)
    except RecursionError:
        raise validation_error("/payload_patch", "the result is nested too deeply") from None
    trace_context = payload[len(payload.rstrip()) :]
    return with_argument_mark(text, argument_mark_of(payload)) + trace_context


def failed_tests(payload: bytes, tests: Sequence[PatchOperation]) -> list[int]:
    """Returns the positions of the tests that the payload fails."""
    root: Value = Raw(payload.strip())
    failed = []
    for number, test in enumerate(tests):
        try:
            root = _opened(root)
            _apply(root, test)
        except _MisfitError:
            failed.append(number)
    return failed


def _apply(root: Container, operation: PatchOperation) -> None:
    if operation.op == "move":
        assert operation.from_ is not None
        value = _take(*_locate(root, operation.from_))
        parent, name = _locate(root, operation.path)
        if isinstance(parent, dict) and name in parent:
            raise _MisfitError(f"its payload already has {operation.path}")
        _add(parent, name, value)
        return
    parent, name = _locate(root, operation.path)
    if operation.op == "remove":
        _take(parent, name)
        return
    assert operation.value is not UNSET
    if operation.op == "add":
        _add(parent, name, operation.value)
    elif operation.op in TESTS:
        if operation.op == "test_if_present" and isinstance(parent, dict) and name not in parent:
            return
        if _canonical(_get(parent, name)) != _canonical(operation.value):
            raise _MisfitError("its payload has another value there")
    else:
        _get(parent, name)
        _replace(parent, name, operation.value)


def _canonical(value: Value) -> bytes:
    """Returns JSON that does not depend on whitespace, escapes or the order of fields."""
    try:
        return msgspec.json.encode(msgspec.json.decode(msgspec.json.encode(value)), order="sorted")
    except msgspec.DecodeError, RecursionError:
        raise _MisfitError("the values there cannot be compared") from None


def _locate(root: Container, path: str) -> tuple[Container, str]:
    """Returns the container that a JSON pointer leads into, and the pointer's last name."""
    names = [each.replace("~1", "/").replace("~0", "~") for each in path.split("/")[1:]]
    parent = root
    for name in names[:-1]:
        child = _opened(_get(parent, name))
        _replace(parent, name, child)
        parent = child
    return parent, names[-1]


def _opened(value: Value) -> Container:
    if not isinstance(value, Raw):
        return value
    try:
        container: Container = _CONTAINERS.decode(value)
    except msgspec.DecodeError:
        raise _MisfitError("its payload has no object or array on this path") from None
    if isinstance(container, dict):
        if STORED_KEY in container:
            raise _MisfitError(
                "its value is in the store for large values, which nodes cannot read"
            )
        for name in container:
            _require_plain_name(name)
    return container


def _require_plain_name(name: str) -> None:
    """Names are encoded again, which could turn quoted text into a reference to a secret."""
    if TEXT.decode() in name:
        raise _MisfitError("the name of a field on this path looks like a reference to a secret")


def _get(parent: Container, name: str) -> Value:
    if isinstance(parent, list):
        return parent[_index(name, len(parent))]
    if name not in parent:
        raise _MisfitError("its payload has no such field")
    return parent[name]


def _index(name: str, count: int) -> int:
    if not INDEX.fullmatch(name) or int(name) >= count:
        raise _MisfitError("its payload has no such item")
    return int(name)


def _replace(parent: Container, name: str, value: Value) -> None:
    if isinstance(parent, list):
        parent[int(name)] = value
    else:
        parent[name] = value


def _take(parent: Container, name: str) -> Value:
    _get(parent, name)
    return parent.pop(int(name)) if isinstance(parent, list) else parent.pop(name)


def _add(parent: Container, name: str, value: Value) -> None:
    if isinstance(parent, dict):
        _require_plain_name(name)
        parent[name] = value
    elif name == END_OF_ARRAY:
        parent.append(value)
    else:
        parent.insert(_index(name, len(parent) + 1), value)
