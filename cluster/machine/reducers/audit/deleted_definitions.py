"""Deletes the copies of a tenant's definitions together with the tenant."""

from collections.abc import Iterator
from typing import Any

from msgspec import DecodeError, Struct, json

from cluster.machine.base.feature_levels import LEVEL_16
from cluster.machine.effects import Effects
from cluster.machine.state import State
from cluster.machine.stored.audit.tables import AuditDefinitions


class _Step(Struct):
    queue: str | None = None


class _Workflow(Struct):
    steps: list[_Step] = []


class _Schedule(Struct):
    """The fields of a definition that can name a tenant."""

    id: str = ""
    queue: str | None = None
    workflow: _Workflow | str | list[Any] | None = None  # An encrypted workflow is no object.


_decode_schedule = json.Decoder(_Schedule).decode


def _names_in(text: bytes) -> list[str | None]:
    try:
        schedule = _decode_schedule(text)
    except DecodeError, UnicodeError:
        return []
    steps = schedule.workflow.steps if isinstance(schedule.workflow, _Workflow) else ()
    return [schedule.id, schedule.queue, *(step.queue for step in steps)]


def forget_tenant(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    """Delete the copies of a tenant's schedules, and of other schedules for its queues."""
    if state.level < LEVEL_16:
        return
    table = state.tables[AuditDefinitions]
    numbers = set()
    for row in table.rows():
        if any(name and name.startswith(f"{tenant}.") for name in _names_in(row.text)):
            numbers.add(row.number)
        yield
    table.drop_all(numbers)
