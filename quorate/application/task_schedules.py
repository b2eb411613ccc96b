"""Builds the schedule of a task, for `app.cron`, `app.every` and `schedules.put`."""

from collections.abc import Mapping
from functools import partial
from typing import Any

from msgspec import UNSET, json
from msgspec.structs import replace

from ..clients import payloads
from ..clients.resources.schedules import ScheduleSpec
from ..errors import PayloadInvalid
from ..wire.parsing.stored_secret_references import MARK as SECRET_MARK
from .computed_limit_keys import COMPUTED, is_computed
from .option_validation import with_sample_time
from .workflow_validation import is_resolvable
lazy from .tasks import Task


def schedule_of(
    task: Task[Any], schedule_id: str, payload: Any, options: Mapping[str, Any]
) -> ScheduleSpec:
    """Returns a schedule with the task's options. Raises PayloadInvalid if the function does not
    accept the payload. With forward references in its annotations, only workers check that."""
    payload = payloads.with_items(payload)
    arguments = payload
    if is_resolvable(task):
        arguments = _arguments(task, schedule_id, payload)
        _check(task, schedule_id, arguments)
        _payload_fields(task, schedule_id, payload)
    return ScheduleSpec(
        id=schedule_id,
        name=task.name,
        payload=payload,
        options={**task.known_options(arguments), **options},
        bind=partial(_payload_fields, task, schedule_id),
    )


def runtime_schedule_of(
    task: Task[Any], schedule_id: str, payload: Any, options: Mapping[str, Any]
) -> ScheduleSpec:
    """Like `schedule_of`, for a schedule that no deploy updates. It leaves out the options that the
    task declares, so that the schedule follows later declarations."""
    declared = task._original.options
    computed = COMPUTED if is_computed(task.options) else ()
    spec = schedule_of(task, schedule_id, payload, {})
    own = {
        name: value
        for name, value in spec.options.items()
        if name in computed or value is not declared.get(name)
    }
    given = {name: value for name, value in options.items() if value is not None}
    return replace(spec, options=own | given)


def _arguments(task: Task[Any], schedule_id: str, payload: Any) -> Any:
    try:
        return task.signature().written_payload(payload, task.name)
    except TypeError as error:
        raise PayloadInvalid(f"schedule {schedule_id}: {error}") from None


def _payload_fields(task: Task[Any], schedule_id: str, payload: Any) -> dict[str, Any]:
    arguments = _arguments(task, schedule_id, payload)
    if arguments is UNSET:
        return {}
    if arguments is None:
        return {"payload": task.signature().payload_for_none(task.name)}
    types = _types(task, schedule_id, arguments)
    return {"payload": arguments, "payload_types": types} if types else {"payload": arguments}


def _types(task: Task[Any], schedule_id: str, arguments: Any) -> str:
    """Every process must declare the same schedule, but each orders a set differently."""
    if task.signature().arguments.is_safe(arguments):
        return ""
    types = task._deliver(arguments, payloads.encode_payload(arguments)).types
    if types and _has_mixed_set(json.decode(types)):
        raise PayloadInvalid(
            f"schedule {schedule_id}: the payload has a set with items of several types. Use a "
            "list or a tuple"
        )
    return (types or b"").decode()


def _has_mixed_set(description: Any) -> bool:
    match description:
        case ["set" | "frozenset", [_, _, *_]]:
            return True
        case dict():
            return any(map(_has_mixed_set, description.values()))
    return isinstance(description, list) and any(map(_has_mixed_set, description))


def _check(task: Task[Any], schedule_id: str, arguments: Any) -> None:
    try:
        task.request(with_sample_time(arguments), {})
    except PayloadInvalid as error:
        if arguments is UNSET:
            message = f"schedule {schedule_id}: {error}. Pass the task's arguments as payload="
            raise PayloadInvalid(message) from None
        if SECRET_MARK not in payloads.encode_payload(arguments):  # Only workers know a secret.
            raise PayloadInvalid(f"schedule {schedule_id}: {error}") from None
