"""Declares the resource type of applications, with its commands."""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Literal

from msgspec import Struct

from cluster.machine.applications.own_calls import OwnCalls, follow_versions
from cluster.machine.applications.tables import (
    BYTES_MAX,
    BYTES_SHARE,
    Applications,
    ChosenGraphs,
    Owned,
    Version,
    Versions,
    WorkerVersions,
)
from cluster.machine.base.feature_levels import LEVEL_14, LEVEL_15, LEVEL_16, LEVEL_17
from cluster.machine.base.named_resources import Delete, ResourceName
from cluster.machine.base.reducer_registry import tenant_deletion
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.base.schedule_timing_types import Count
from cluster.machine.command_results import Rejected
from cluster.machine.event_rules import DeleteRule, PutRule
from cluster.machine.schedules.commands import (
    PauseSchedule,
    PutOpenSchedule,
    PutPipelineSchedule,
    ResumeSchedule,
)
from cluster.machine.task_declarations import DeleteDeclaration, PutDeclaration
from cluster.machine.templates import StoreTemplate

if TYPE_CHECKING:
    from cluster.machine.effects import Effects
    from cluster.machine.state import State

Change = (
    PutOpenSchedule | PutPipelineSchedule | PauseSchedule | ResumeSchedule
    | PutRule | DeleteRule | StoreTemplate | PutDeclaration | DeleteDeclaration
)  # fmt: skip
ReadKind = Literal["schedule", "rule", "template", "task"]


class StoreVersion(Struct, array_like=True, frozen=True, gc=False, tag=350):
    """Store a version, and create its application if it is new. If the version exists, only its
    `served` and `allowed` queues grow, and the row needs no manifest.

    With `private`, the leader has found that all new queues are private and need no switch. If the
    version is current, they are added to its application too."""

    row: Version
    private: tuple[str, ...] = ()

    @property
    def name(self) -> str:
        return self.row.name


class ReadRow(Struct, array_like=True, frozen=True, gc=False):
    """A row as the leader has read it. `stamp` comes from `reducers.stamp_of`."""

    kind: ReadKind
    name: str
    stamp: int


class SwitchVersion(Struct, array_like=True, frozen=True, gc=False, tag=351):
    """Make `to` the current version of the application `name`, by applying all `changes` or none.
    The command is rejected if the application or a row in `read` has changed."""

    name: ResourceName
    expected_version: Count
    to: str
    served: tuple[str, ...] = ()
    owned: tuple[Owned, ...] = ()
    read: tuple[ReadRow, ...] = ()
    changes: tuple[Change, ...] = ()
    private: tuple[str, ...] = ()
    pools: tuple[str, ...] = ()


class DeployRelease(Struct, array_like=True, frozen=True, gc=False, tag=357):
    """Apply a switch, and record that its version's release is current. `accepted` has the ids of
    the plan's findings that the operator has accepted."""

    switch: SwitchVersion
    accepted: tuple[str, ...] = ()

    @property
    def name(self) -> str:
        return self.switch.name


class PromoteRelease(DeployRelease, array_like=True, frozen=True, gc=False, tag=369):
    """Like `DeployRelease`, but no release is retired."""


class AdmitCanary(Struct, array_like=True, frozen=True, gc=False, tag=358):
    """Let a release share the work of the current one, without changing a definition."""

    name: ResourceName
    release: str


class RetireReleases(Struct, array_like=True, frozen=True, gc=False, tag=359):
    """Limit releases to the work that does not fit the current one."""

    name: ResourceName
    releases: tuple[str, ...]


class PinVersion(Struct, array_like=True, frozen=True, gc=False, tag=352):
    """Pin the version with the name `to`. An empty name removes the pin."""

    name: ResourceName
    to: str = ""


class DeleteApplication(Delete, array_like=True, frozen=True, gc=False, tag=353):
    """Forget an application that has no workers. Its definitions stay, without an owner."""


class CountAttempts(Struct, array_like=True, frozen=True, gc=False, tag=354):
    """Add to the completed and failed attempts of the version `name`."""

    name: ResourceName
    completed: Count
    failed: Count


class ChooseGraphs(Struct, array_like=True, frozen=True, gc=False, tag=355):
    """Record whether an operator has chosen the graph of these runs. See `ChosenGraphs`."""

    workflow_ids: tuple[int, ...]
    is_chosen: bool


def forget_application(state: State, name: str) -> None:
    tables = state.tables
    follow_versions(state, tables.versions.of(name), [])
    for version in tables.versions.of(name):
        tables.versions.drop(version.name)
    tables[WorkerVersions].forget(name)
    tables.applications.drop(name)


def _audit_fields(row: Any) -> dict[str, str]:
    fields = {name: getattr(row, name).rpartition("@")[2] for name in ("current", "pinned")}
    fields.update({f"release {each.name}": each.state for each in row.releases})
    if row.accepted:
        fields["accepted"] = ", ".join(row.accepted)
    return fields


APPLICATION_TYPE = ResourceType(
    name="application",
    level=LEVEL_14,
    later={
        LEVEL_15: (
            "TaskCode.contract",
            "Application.private",
            "StoreVersion.private",
            "SwitchVersion.private",
            DeployRelease,
            AdmitCanary,
            RetireReleases,
            "Application.releases",
            "Application.accepted",
            "Application.pools",
            "Application.dropped_ranks",
            "SwitchVersion.pools",
            "Owned.kept_for",
            "Version.crashes",
        ),
        LEVEL_16: (PromoteRelease,),
        LEVEL_17: ("Outline.continuing", "Outline.limits", OwnCalls),
    },
    counts_as="definitions",
    tables=(Applications, Versions, WorkerVersions, ChosenGraphs, OwnCalls),
    commands=(StoreVersion, CountAttempts, ChooseGraphs),
    audited={
        SwitchVersion: "deploy",
        DeployRelease: "deploy",
        PromoteRelease: "promote",
        AdmitCanary: "canary",
        RetireReleases: "retire",
        PinVersion: "pin",
        DeleteApplication: "delete",
    },
    shown=_audit_fields,
    of_tenants=("application",),
    sealed={StoreVersion: ("manifest",)},
    refusals={
        Rejected.UNKNOWN: ("unknown_application", "no application or version has this name"),
        Rejected.CONFLICT: (
            "conflict",
            "Another request has just changed the releases of this application. Check which "
            "release is current, and try again.",
        ),
        Rejected.IN_USE: (
            "conflict",
            "The application still has workers. Nothing was deleted. Stop its workers first.",
        ),
        Rejected.FULL: (
            "conflict",
            f"The cluster holds {Applications.rows_max:,} applications, whose versions have "
            f"{BYTES_MAX >> 20} MiB in all. Beyond that, each tenant has a guaranteed share of "
            f"{Applications.rows_share} applications with {BYTES_SHARE >> 20} MiB. The tables of "
            "rules, templates and task defaults are limited too. Nothing was changed. Delete an "
            "application or a definition first.",
        ),
    },
)


@tenant_deletion(APPLICATION_TYPE)
def _delete_application_rows(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    applications = state.tables.applications
    for row in applications.page(f"{tenant}.", "", len(applications)):
        forget_application(state, row.name)
        yield
