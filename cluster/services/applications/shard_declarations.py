"""Checks a version of an application against the shard map, and against the current version."""

import shlex
from collections.abc import Collection, Iterator, Set
from operator import attrgetter

from cluster.actors.node_parts import NodeParts
from cluster.machine import views
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.reducers.cells.directory import own_cell
from cluster.machine.reducers.shards.shard_map import shard_map
from cluster.machine.stored.applications.rows import Application, Version
from cluster.machine.stored.cells.tables import HOME
from cluster.machine.stored.limits.rows import LimitSubject
from cluster.machine.stored.shards.rows import ShardMap
from cluster.services.base.errors import ProblemError
from cluster.services.jobs.declared_task_defaults import DEFAULT_QUEUE, stored_variants
from cluster.services.manifests.sharded_tasks import options_with_shards, sharded_tasks
from cluster.services.manifests.stored_manifests import readable_manifest
from quorate.wire.applications import FindingView, ManifestRequest
from quorate.wire.shard_rules import (
    SPANS_SHARDS,
    Paths,
    manifest_faults,
    sharded_paths,
)

_rank_of = attrgetter("rank")


def shard_key_of(manifest: ManifestRequest) -> str:
    return next((each.shard_by or "" for each in options_with_shards(manifest).values()), "")


def shard_warnings(node: NodeParts, version: Version, manifest: ManifestRequest) -> list[str]:
    """Returns the declarations that a shard map would forbid. If there is such a map, raises
    ProblemError instead."""
    if not (key := shard_key_of(manifest)):
        return []
    if prefix_owner(version.name):
        return []
    found = manifest_faults(manifest, options_with_shards(manifest), key)
    faults = [f"{subject}: {fault}" for subject, fault in found]
    row = shard_map(node.raft.state)
    if row is not None and row.key == key and faults:
        raise ProblemError(SPANS_SHARDS, faults[0])
    warnings = [f"with a shard map, the cluster refuses {each}" for each in faults]
    if row is not None and row.key != key:
        warnings.append(f"the cluster's shard key is {row.key}, so shard_by={key!r} has no effect")
    return warnings


def require_shard_by(node: NodeParts, version: Version, manifest: ManifestRequest) -> None:
    """Refuses a worker that would keep the events, locks and workflows of its jobs in this cell,
    although the application's current version is sharded."""
    state = node.raft.state
    row = shard_map(state)
    cell = own_cell(state)
    if row is None or cell == HOME or cell not in row.cells or prefix_owner(version.name):
        return
    application = state.tables.applications.find(version.application)
    if application is None or shard_key_of(_current_manifest(node, application)) != row.key:
        return
    if shard_key_of(manifest) != row.key:
        raise ProblemError(
            SPANS_SHARDS,
            f"The application {application.name} is sharded by {row.key}, and this worker's code "
            f"lacks shard_by, so the work that its jobs create would stay in the cell {cell}. Add "
            f'shard_by="{row.key}" to its Scheduler, or run this worker in home. To roll back to '
            f"such code, run `quorate cells shard {shlex.quote(row.key)} home` first.",
        )


def _current_manifest(node: NodeParts, row: Application) -> ManifestRequest:
    current = node.raft.state.tables.versions.find(row.current)
    return ManifestRequest() if current is None else readable_manifest(node, current)


def _divided_map(node: NodeParts, row: Application) -> ShardMap | None:
    """Returns the map if it covers the application, and lists other cells than `home`."""
    shards = shard_map(node.raft.state)
    return None if shards is None or shards.cells == (HOME,) or prefix_owner(row.name) else shards


def require_same_sharding(node: NodeParts, row: Application, manifest: ManifestRequest) -> None:
    """Raises ProblemError if a task's new jobs would go to other cells than its stored jobs. Only a
    change of the map may cause that, because it checks the stored work of all cells."""
    if (shards := _divided_map(node, row)) is None:
        return
    if change := sharding_change(node, row, manifest, shards.key):
        raise ProblemError(
            SPANS_SHARDS,
            f"{change}, so its new jobs would not meet its stored ones. Give the changed task a "
            f"new name, or run `quorate cells shard {shlex.quote(shards.key)} home` first.",
        )


def sharding_change(node: NodeParts, row: Application, manifest: ManifestRequest, key: str) -> str:
    """Describes the first task that this code would shard differently, or returns ""."""
    sharded = sharded_tasks(manifest, key)
    for task, before in sorted(_paths_so_far(node, row, manifest.tasks.keys(), key).items()):
        after = sharded.get(task, ())
        if after and not before:
            return f"The task {task} would become sharded by {key}"
        if before and not after:
            return f"The task {task} would no longer be sharded by {key}"
        if before and _argument_of(before) != _argument_of(after):
            return f"The task {task} would take its {key} from another argument"
    return ""


def _paths_so_far(node: NodeParts, row: Application, tasks: Set[str], key: str) -> dict[str, Paths]:
    """Returns the paths by which these tasks were last sharded, which are empty for an unsharded
    task. It includes the tasks of other pools, those that a deploy has removed, and those of
    which a canary has left jobs."""
    found = {
        task: sharded_paths(variant.options, key)
        for task in tasks
        for variant in stored_variants(node, "", task)
        if variant.application == row.name
    }
    earlier = (f"{row.name}@{each.version_id}" for each in reversed(row.deploys))
    names = (row.current, *row.pools, *earlier)
    tables = node.raft.state.tables
    sources = [(each, tasks) for each in map(tables.versions.find, names) if each is not None]
    with_jobs = {task for task in tasks if task in tables.task_names}
    sources += [(each, with_jobs) for each in sorted(tables.versions.of(row.name), key=_rank_of)]
    for version, wanted in sources:
        if missing := (wanted - found.keys()) & version.outline.tasks.keys():
            sharded = sharded_tasks(readable_manifest(node, version), key)
            found |= {task: sharded.get(task, ()) for task in missing}
    return found


def _argument_of(paths: Paths) -> Collection[str]:
    """The longest path names the parameter. The others depend on the remaining parameters."""
    return max(paths, key=len)


def shard_findings(
    node: NodeParts, row: Application, manifest: ManifestRequest
) -> Iterator[FindingView]:
    """Yields the new sharded tasks that would escape a limit from before they were sharded."""
    if (shards := _divided_map(node, row)) is None:
        return
    before = _subjects_by_task(_current_manifest(node, row), shards.key)
    known = {subject for subjects in before.values() for subject in subjects}
    for task, subjects in _subjects_by_task(manifest, shards.key).items():
        for subject in subjects:
            limit = views.limit(node.raft.state, subject)
            if subject not in known and (limit.concurrency or limit.rate.count):
                text = (
                    f"the new task {task} is sharded, so each cell applies the limit of the "
                    f"{subject.kind} {subject.name} by itself. Give each cell its share with "
                    "`--cell all`, and accept this finding"
                )
                yield FindingView(f"shard:{task}", "warning", text)


def _subjects_by_task(manifest: ManifestRequest, key: str) -> dict[str, list[LimitSubject]]:
    return {
        task: [LimitSubject("task", task), LimitSubject("queue", options.queue or DEFAULT_QUEUE)]
        for task, options in options_with_shards(manifest).items()
        if sharded_paths(options, key)
    }
