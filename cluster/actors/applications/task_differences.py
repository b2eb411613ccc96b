"""Says what another version of a task can read, and this version cannot, from their manifests."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import Any, NamedTuple

from msgspec import UNSET, DecodeError, Struct, json

from cluster.actors.applications.call_comparison import are_comparable, call_problem
from cluster.actors.payloads.tenant_key_cache import DataKeys
from cluster.machine.applications.tables import Version
from quorate.wire import decoders
from quorate.wire.applications import DeclaredTaskRequest
from quorate.wire.contracts import ANY_KEYS

DIFFERENCES_CACHED = 4_096
NODES_MAX = 5_000  # of the schemas of one task
FIELD_CONTAINERS = ("anyOf", "oneOf", "allOf", "prefixItems", "items")

Path = tuple[str, ...]


class TaskDifference(NamedTuple):
    """`fields` has the dotted paths of the fields that only the other version declares."""

    takes_other_calls: bool = False
    fields: frozenset[str] = frozenset()


class _Manifest(Struct):
    tasks: dict[str, DeclaredTaskRequest] = {}


class TaskDifferences:
    def __init__(self, data_keys: DataKeys) -> None:
        self._data_keys = data_keys
        self._known: dict[tuple[str, str, str], TaskDifference] = {}

    def between(self, own: Version, other: Version, task: str) -> TaskDifference:
        """Compare a task that both versions have. Raises DataKeyMissing."""
        if own.outline.tasks[task].contract == other.outline.tasks[task].contract:
            return TaskDifference()
        key = own.name, other.name, task
        if key not in self._known:
            if len(self._known) >= DIFFERENCES_CACHED:
                self._known.clear()
            self._known[key] = _compare(self._declared(own, task), self._declared(other, task))
        return self._known[key]

    def _declared(self, version: Version, task: str) -> DeclaredTaskRequest | None:
        keys, text = self._data_keys, version.manifest
        if keys.is_on:
            text = keys.decrypt(text, keys.owner_of(version.name))
        if not text.startswith(b"{"):  # Its key was deleted.
            return None
        return decoders.decode(text, type=_Manifest).tasks.get(task)


def _compare(own: DeclaredTaskRequest | None, other: DeclaredTaskRequest | None) -> TaskDifference:
    if own is None or other is None or not are_comparable(own, other):
        return TaskDifference(takes_other_calls=True)
    paths = {path for path in _field_paths(other) if path[-1] != ANY_KEYS} - {*_field_paths(own)}
    names = {each.name for each in own.parameters}
    fields = frozenset(".".join(each) for path in paths for each in _own_paths(path, names))
    return TaskDifference(bool(call_problem(own, other)), fields)


def _own_paths(path: Path, parameters: set[str]) -> list[Path]:
    """A parameter that this version lacks may have another name here, or be a model's field."""
    if path[0] in parameters:
        return [path]
    tails = path, path[1:]
    return [path[1:] or path, *((name, *tail) for name in parameters for tail in tails)]


def _field_paths(task: DeclaredTaskRequest) -> Iterator[Path]:
    """Yield the paths of all parameters and fields. The schemas are not validated."""
    pending = deque[tuple[Path, Any, Any, frozenset[str]]]()
    for parameter in task.parameters:
        root = {} if parameter.schema is UNSET else _object(_parsed(bytes(parameter.schema)))
        pending.append(((parameter.name,), root, _object(root.get("$defs")), frozenset()))
    for _ in range(NODES_MAX):
        if not pending:
            return
        path, node, definitions, entered = pending.popleft()
        yield path
        if len(pending) > NODES_MAX:
            continue
        schema = _object(node)
        parts = [schema[key] for key in FIELD_CONTAINERS if key in schema]
        for part in node if isinstance(node, list) else parts:
            pending.append((path, part, definitions, entered))
        for name, part in _object(schema.get("properties")).items():
            pending.append(((*path, name), part, definitions, entered))
        if values := _object(schema.get("additionalProperties")):
            pending.append(((*path, ANY_KEYS), values, definitions, entered))
        target = str(schema.get("$ref", "")).rpartition("/")[2]
        if target in definitions and target not in entered:
            pending.append((path, definitions[target], definitions, entered | {target}))
        elif target in definitions and ANY_KEYS not in path:  # a recursive model
            pending.append(((*path, ANY_KEYS), node, definitions, frozenset()))


def _parsed(text: bytes) -> Any:
    try:
        return json.decode(text)
    except (DecodeError, ValueError, RecursionError):
        return None


def _object(value: Any) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}
