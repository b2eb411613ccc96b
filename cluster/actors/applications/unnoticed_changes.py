"""Recognizes the changes of a task after which a worker may misread a job instead of refusing it.

In doubt, a change counts as unnoticed. The only cost is that `--let-wait` does not cover it.
"""

from typing import Any

import msgspec

from cluster.actors.applications.call_comparison import (
    ANY_KEYWORD,
    call_problem,
    in_common_form,
    position_problem,
    reads_bytes_as_text,
)
from cluster.actors.applications.schema_comparison import UNIONS
from quorate.wire.applications import DeclaredTaskRequest
from quorate.wire.contracts import ALIASES_KEYWORD, ORDER_KEYWORD, Contract

Path = tuple[str | int, ...]

DEPTH_MAX = 50


def may_go_unnoticed(new: DeclaredTaskRequest, old: DeclaredTaskRequest) -> bool:
    if position_problem(new, old):
        return True
    if not call_problem(new, old, trusts_annotations=True):
        return False
    new, old = in_common_form(new, old)
    try:
        after = _Facts(new)
        before = _Facts(old)
    except msgspec.MsgspecError, ValueError, TypeError, AttributeError, RecursionError:
        return True  # A schema is malformed, or too deep.
    if ANY_KEYWORD in after.parameters and before.parameters - after.parameters:
        return True
    # A value that equals its default is dropped, and a new field may have replaced it.
    if before.optional_fields - after.fields and after.fields - before.fields:
        return True
    lost_keys = {key for key, _ in before.keys - after.keys}
    if any(key in lost_keys for key, _ in after.keys - before.keys):
        return True
    if before.orders and before.orders != after.orders and before.hides_numbers:
        return True
    return bool(after.encoded - before.encoded) or reads_bytes_as_text(new, old)


class _Facts:
    """What the schemas of a task's parameters say about the meaning of values."""

    def __init__(self, task: DeclaredTaskRequest) -> None:
        self.parameters = {each.name for each in task.parameters}
        self.fields: set[Path] = {(each,) for each in self.parameters}
        self.optional_fields: set[Path] = set()
        self.keys: set[tuple[str, str]] = set()  # each key of an object, and the field that it sets
        self.encoded: set[Path] = set()  # the strings that stand for bytes
        self.orders: list[Any] = []
        self.hides_numbers = not Contract.parse(task.contract).shapes
        for parameter in task.parameters:
            if isinstance(parameter.schema, msgspec.Raw):
                self._read(msgspec.json.decode(parameter.schema), (parameter.name,))

    def _read(self, schema: Any, path: Path) -> None:
        if len(path) > DEPTH_MAX:
            raise ValueError("the schema is too deep")
        if isinstance(schema, list):
            for position, member in enumerate(schema):
                self._read(member, (*path, position))
        elif isinstance(schema, dict):
            self._note(schema, path)
            for keyword, value in schema.items():
                if keyword != "properties":
                    self._read(value, (*path, keyword))
            for name, value in schema.get("properties", {}).items():
                self._read(value, (*path, name))

    def _note(self, schema: dict[str, Any], path: Path) -> None:
        required = {*schema.get("required", ())}
        for name in schema.get("properties", ()):
            self.fields.add((*path, name))
            self.keys.add((name, name))
            if name not in required:
                self.optional_fields.add((*path, name))
        self.keys.update(schema.get(ALIASES_KEYWORD, {}).items())
        self.orders += schema.get(ORDER_KEYWORD, [])
        if "contentEncoding" in schema:
            self.encoded.add(path)
        members = (each for keyword in UNIONS for each in schema.get(keyword, ()))
        is_mapping = schema.get("type") == "object" and "properties" not in schema
        if is_mapping or sum(each != {"type": "null"} for each in members) > 1:
            self.hides_numbers = True
