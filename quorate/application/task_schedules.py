"""Builds the schedule of a task, for `app.cron`, `app.every` and `schedules.put`."""

from collections.abc import Mapping
from functools import partial
from typing import Any

from msgspec import UNSET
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
    return ScheduleSpec(
        id=schedule_id,
        name=task.name,
        payload=payload,
        options={**task.known_options(arguments), **options},
        bind=partial(_stored_payload, task, schedule_id),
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


def _stored_payload(task: Task[Any], schedule_id: str, payload: Any) -> Any:
    arguments = _arguments(task, schedule_id, payload)
    return task.signature().payload_for_none(task.name) if arguments is None else arguments


def _check(task: Task[Any], schedule_id: str, arguments: Any) -> None:
    try:
        task.request(with_sample_time(arguments), {})
    except PayloadInvalid as error:
        if arguments is UNSET:
            message = f"schedule {schedule_id}: {error}. Pass the task's arguments as payload="
            raise PayloadInvalid(message) from None
        if SECRET_MARK not in payloads.encode_payload(arguments):  # Only workers know a secret.
            raise PayloadInvalid(f"schedule {schedule_id}: {error}") from None
