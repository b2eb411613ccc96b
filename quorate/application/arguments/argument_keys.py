"""Limit keys that name an argument, so that the cluster can read them from any caller's payload."""

from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Any

from ...clients.custom_codecs import is_pydantic_model
from ...clients.payloads import encode_payload
from ...clients.values import type_structure as types
from ...errors import TaskDefinitionError
lazy from ..tasks import Task

NO_KEYS = (type(None), dict, list, tuple, set, frozenset)


class Argument:
    """Declares that a limit key is an argument of the job, or a field of an argument, as in
    `keys={"customer": Argument("page.customer")}`. Unlike a function, it also applies to jobs that
    are submitted over HTTP.

    Args:
        path: The name of a parameter, followed by names of fields, separated by dots.
    """

    def __init__(self, path: str) -> None:
        if not isinstance(path, str) or not all(path.split(".")):
            raise TaskDefinitionError(f'Argument takes a path like "page.customer", not {path!r}')
        self._names = path.split(".")

    def __repr__(self) -> str:
        return f"Argument({'.'.join(self._names)!r})"

    def _has_path_of(self, other: object) -> bool:
        return isinstance(other, Argument) and other._names == self._names

    def __call__(self, arguments: Mapping[str, Any]) -> str | None:
        """Returns the key for these arguments, or None if they have no value at the path."""
        from ...wire.key_paths import key_in

        value: Any = arguments
        for name in self._names:
            value = value.get(name) if isinstance(value, Mapping) else getattr(value, name, None)
        return key_in(encode_payload(value), [()])


@lru_cache(maxsize=1_000)
def require_path(task: Task[Any], argument: Argument) -> None:
    """Raises TaskDefinitionError if the task has no such parameter or field."""
    if task.framework_call is None:
        payload_paths(task, argument)


def payload_paths(task: Task[Any], argument: Argument) -> list[list[str]]:
    """Returns the places at which a payload may hold the value, in the order in which the worker
    prefers them. Raises TaskDefinitionError."""
    signature = task.signature()
    parameter, *fields = argument._names
    title = f"task {task.name}, {argument!r}"
    if parameter not in signature.names and not signature.extra:
        names = ", ".join(signature.names) or "none"
        raise TaskDefinitionError(f"{title}: begin with one of the task's parameters ({names})")
    kind = task._contract.annotations.get(parameter, Any)
    inner = [[*path] for path in dict.fromkeys(_paths_in(kind, fields))]
    if not inner:
        raise TaskDefinitionError(
            f"{title}: the type of {parameter} has no string or number there: name such a field"
        )
    named = [[parameter, *path] for path in inner]
    if not signature.is_named:
        return inner + named
    may_come_alone = signature.does_with_one and parameter in signature.names[:1]
    return named + inner if may_come_alone else named


def _paths_in(kind: Any, names: Sequence[str]) -> Iterator[tuple[str, ...]]:
    for member in types.members_of(kind):
        if names:
            for key, inner_kind in _json_fields(member, names[0]):
                yield from ((key, *rest) for rest in _paths_in(inner_kind, names[1:]))
        elif not _has_fields(member) and types.origin_of(member) not in NO_KEYS:
            yield ()


def _has_fields(kind: Any) -> bool:
    return bool(types.is_record(kind) or types.is_typed_dict(kind))


def _json_fields(kind: Any, name: str) -> Iterator[tuple[str, Any]]:
    """Yields the names that a field may have in JSON, each with the field's type."""
    if not _has_fields(kind):
        if kind is Any or types.is_mapping(kind):
            yield name, (Any, *types.parts_of(kind))[-1]
    elif (field := types.fields_of(kind).get(name)) is not None:
        spellings = [*field.aliases, field.key, name] if is_pydantic_model(kind) else [field.key]
        yield from ((key, field.kind) for key in spellings if isinstance(key, str))
