"""The commands for applications."""

from typing import Literal

from msgspec import Struct

from cluster.machine.base.named_resources import Delete, ResourceName
from cluster.machine.base.schedule_timing_types import Count
from cluster.machine.stored.applications.rows import Owned, Version
from cluster.machine.stored.hooks.commands import DeleteRule, PutRule
from cluster.machine.stored.schedules.commands import (
    PauseSchedule,
    PutOpenSchedule,
    PutPipelineSchedule,
    ResumeSchedule,
)
from cluster.machine.stored.tasks.commands import DeleteDeclaration, PutDeclaration
from cluster.machine.stored.templates.commands import StoreTemplate

Change = (
    PutOpenSchedule
    | PutPipelineSchedule
    | PauseSchedule
    | ResumeSchedule
    | PutRule
    | DeleteRule
    | StoreTemplate
    | PutDeclaration
    | DeleteDeclaration
)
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
    """A row as the leader has read it. `stamp` comes from `deploys.versions.stamp_of`."""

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
