"""Incoming webhooks: URLs at which a delivery from another service starts a job."""

from typing import TYPE_CHECKING, Annotated, Any

from msgspec import Meta, Struct

from cluster.machine.base.feature_levels import LEVEL_10, LEVEL_12
from cluster.machine.base.named_resources import (
    Delete,
    NamedTable,
    Put,
    ResourceName,
    named_resource_type,
)
from cluster.machine.base.reducer_registry import audit_view
from cluster.machine.base.resource_type import SEALED_GROWTH
from cluster.machine.base.schedule_timing_types import Count, Ms
from cluster.machine.event_rules import job_for_audit

if TYPE_CHECKING:
    from cluster.machine.state import State

SECRET_CHARACTERS_MAX = 2_200
Text = Annotated[str, Meta(max_length=2_200)]
Secret = Annotated[str, Meta(max_length=SECRET_CHARACTERS_MAX * SEALED_GROWTH)]


class Hook(Struct, array_like=True, frozen=True, gc=False):
    """A webhook. `secrets` holds the current signing secret and optionally the previous one. `job`
    is the job request as JSON, without a payload. `events` lists the event types that start a job;
    empty means all."""

    name: ResourceName
    sender: ResourceName
    secrets: Annotated[tuple[Secret, ...], Meta(min_length=1, max_length=2)]
    job: bytes
    events: tuple[Text, ...] = ()
    tenant: Annotated[str, Meta(max_length=250)] = ""
    version: Count = 0
    changed_ms: Ms = 0


class PutHook(Put[Hook], array_like=True, frozen=True, gc=False, tag=133):
    pass


class DeleteHook(Delete, array_like=True, frozen=True, gc=False, tag=134):
    pass


class Hooks(NamedTable[Hook]):
    section, row, rows_max = "hooks", Hook, 10_000


def hooks(state: State) -> Hooks:
    return state.tables[Hooks]


HOOK_TYPE = named_resource_type(
    "hook",
    LEVEL_10,
    Hooks,
    PutHook,
    DeleteHook,
    sealed={PutHook: ("secrets", "job")},
)


@audit_view(HOOK_TYPE)
def _describe_hook(state: State, command: Any) -> tuple[str, Any]:
    row = hooks(state).find(command.name)
    if row is None:
        return f"hook {command.name}", None
    details: dict[str, Any] = {"sender": row.sender, "job": row.job, "events": row.events}
    if state.level >= LEVEL_12:
        details |= {"job": job_for_audit(row.job), "version": row.version}
    return f"hook {command.name}", details
