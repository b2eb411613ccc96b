"""Declares the tables and commands of applications."""

from typing import Any

from cluster.machine.base.command_results import Rejected
from cluster.machine.base.feature_levels import LEVEL_14, LEVEL_15, LEVEL_16, LEVEL_17
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.stored.applications.commands import (
    AdmitCanary,
    ChooseGraphs,
    CountAttempts,
    DeleteApplication,
    DeployRelease,
    PinVersion,
    PromoteRelease,
    RetireReleases,
    StoreVersion,
    SwitchVersion,
)
from cluster.machine.stored.applications.tables import (
    BYTES_MAX,
    BYTES_SHARE,
    Applications,
    ChosenGraphs,
    OwnCalls,
    Versions,
    WorkerVersions,
)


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
