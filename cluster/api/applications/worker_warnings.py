"""Tells a starting worker where the cluster does not follow the worker's code."""

from __future__ import annotations

from collections.abc import Iterator

from cluster.actors.services_for_api import Services
from cluster.machine.applications.tables import Application, Version
from cluster.machine.cells import HOME, own_cell
from quorate.wire.applications import ManifestRequest


def standing_warnings(
    services: Services, row: Application, version: Version, manifest: ManifestRequest
) -> Iterator[str]:
    release = version.release_name
    state = row.state_of(release)
    if row.releases and state is None:
        yield (
            f"release {release} has not been deployed, so its definitions do not apply, and its "
            "workers get only the jobs that name it: run `quorate apps deploy`"
        )
    if state == "retired":
        yield (
            f"release {release} is retired, so its workers get only the jobs that the current "
            "release cannot run"
        )
    kept = ", ".join(f"the {each.kind} {each.name}" for each in row.owned if each.kept_for)
    if kept and version.name == row.current:
        yield (
            f"this code does not declare {kept:.300}. These definitions stay, because other "
            "workers declare them. To choose the definitions yourself, run `quorate apps deploy`"
        )
    is_other_pool = state == "current" and version.name != row.current
    if is_other_pool and (missing := _not_in_force(services, row, manifest)):
        yield (
            f"the deploy of release {release} did not include {missing:.300}: deploy a module "
            "that declares the definitions of all pools"
        )
    if is_other_pool and (changed := _with_other_calls(services, row, version)):
        yield (
            f"the deploy of release {release} has another task or payload for {changed:.300}, and "
            "the deployed definition applies: deploy with the same settings as the workers"
        )


def _with_other_calls(services: Services, row: Application, version: Version) -> str:
    versions = services.raft.state.tables.versions
    own, deployed = versions.find(version.name), versions.find(row.current)
    if own is None or deployed is None:
        return ""
    return ", ".join(
        f"the schedule {name}"
        for name, call in own.outline.schedules.items()
        if deployed.outline.schedules.get(name, call) != call
    )


def _not_in_force(services: Services, row: Application, manifest: ManifestRequest) -> str:
    in_force = {(each.kind, each.name) for each in row.owned if not each.stopped_ms}
    declared = {"rule": manifest.rules, "template": manifest.templates}
    if own_cell(services.raft.state) == HOME or "." in row.name:
        declared["schedule"] = manifest.schedules
    return ", ".join(
        f"the {kind} {name}"
        for kind, names in declared.items()
        for name in names
        if (kind, name) not in in_force
    )
