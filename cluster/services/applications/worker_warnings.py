"""Tells a starting worker where the cluster does not follow the worker's code."""

import shlex
from collections.abc import Iterator

from msgspec.structs import replace

from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine.stored.applications.rows import Application, Version
from cluster.services.access.tenant_name_prefixes import without_tenant
from cluster.services.applications.deploy_differences import deploy_differences
from cluster.services.applications.shared_tasks import sharing_findings


async def worker_warnings(node: NodeParts, row: Application, version: Version) -> list[str]:
    warnings = [*_standing_warnings(node, row, version)]
    if (stored := node.raft.state.tables.versions.find(version.name)) is not None:
        starting = replace(version, outline=stored.outline)
        warnings += [
            each.text for each in sharing_findings(node.raft.state, starting, row.accepted)
        ]
    if row.state_of(version.release_name) != "current" or version.name == row.current:
        return warnings
    comparison = deploy_differences(node, row, starting=version.name)
    if differences := await TimeSlicer(node.clock).run(comparison):
        warnings.append(
            f"{differences}. The deployed definitions apply. To apply those of the workers, run "
            f"{_promote_command(row, version)}"
        )
    return warnings


def _standing_warnings(node: NodeParts, row: Application, version: Version) -> Iterator[str]:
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
            f"release cannot run. To roll back to it, run {_promote_command(row, version)}"
        )
    if not version.release and (expected := _latest_named_release(node, row)):
        yield (
            f"this worker has no release, but the application was deployed as release {expected}: "
            "start its workers with that --release or QUORATE_RELEASE"
        )
    kept = ", ".join(f"the {each.kind} {each.name}" for each in row.owned if each.kept_for)
    if kept and version.name == row.current:
        yield (
            f"this code does not declare {kept:.300}. These definitions stay, because other "
            "workers declare them. To choose the definitions yourself, run `quorate apps deploy`"
        )


def _latest_named_release(node: NodeParts, row: Application) -> str:
    """Returns the latest canary, or else the current release, if it was given a name."""
    named = {each.release for each in node.raft.state.tables.versions.of(row.name)}
    leading = [each.name for each in row.releases if each.state in ("current", "canary")]
    return leading[-1] if leading and leading[-1] in named else ""


def _promote_command(row: Application, version: Version) -> str:
    return f"`quorate apps promote {without_tenant(row.name)} {shlex.quote(version.release_name)}`"
