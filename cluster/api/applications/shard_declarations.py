"""Checks a version of an application against the shard map, and against the current version."""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterator

from cluster.actors.services_for_api import Services
from cluster.api.applications.stored_manifests import readable_manifest
from cluster.api.errors import ProblemError
from cluster.machine.applications.tables import Application, Version
from cluster.machine.base.feature_levels import LEVEL_17
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.cells import HOME, own_cell
from cluster.machine.shards import shard_map
from quorate.wire import decoders
from quorate.wire.applications import FindingView, ManifestRequest
from quorate.wire.parsing.job_fields import TaskOptions
from quorate.wire.shard_rules import (
    SHARD_FINDING,
    SPANS_SHARDS,
    Paths,
    manifest_faults,
    sharded_paths,
)

_decode_options = decoders.decoder(TaskOptions).decode


def _options_with_shards(manifest: ManifestRequest) -> dict[str, TaskOptions]:
    """Returns the options of the tasks that have `shard_by`. The manifest must be valid."""
    texts = {name: bytes(task.options) for name, task in manifest.tasks.items()}
    found = {name: _decode_options(text) for name, text in texts.items() if b"shard_by" in text}
    return {name: options for name, options in found.items() if options.shard_by}


def shard_key_of(manifest: ManifestRequest) -> str:
    return next((each.shard_by or "" for each in _options_with_shards(manifest).values()), "")


def sharded_tasks(manifest: ManifestRequest, key: str) -> dict[str, Paths]:
    tasks = _options_with_shards(manifest).items()
    return {name: paths for name, options in tasks if (paths := sharded_paths(options, key))}


def shard_warnings(services: Services, version: Version, manifest: ManifestRequest) -> list[str]:
    """Returns the declarations that a shard map would forbid. If there is such a map, raises
    ProblemError instead."""
    if not (key := shard_key_of(manifest)):
        return []
    if services.raft.feature_level < LEVEL_17:
        # With the code `feature_level`, the SDK would go on without the application's name.
        raise ProblemError(
            "conflict",
            f"shard_by needs feature level {LEVEL_17}. Upgrade all nodes, and run `quorate cluster "
            "upgrade`.",
        )
    if prefix_owner(version.name):
        return []
    found = manifest_faults(manifest, _options_with_shards(manifest), key)
    faults = [f"{subject}: {fault}" for subject, fault in found]
    row = shard_map(services.raft.state)
    if row is not None and row.key == key and faults:
        raise ProblemError(SPANS_SHARDS, faults[0])
    warnings = [f"with a shard map, the cluster refuses {each}" for each in faults]
    if row is not None and row.key != key:
        warnings.append(f"the cluster's shard key is {row.key}, so shard_by={key!r} has no effect")
    return warnings


def require_shard_by(services: Services, version: Version, manifest: ManifestRequest) -> None:
    """Refuses a worker that would keep the events, locks and workflows of its jobs in this cell,
    although the application's current version is sharded."""
    state = services.raft.state
    row = shard_map(state)
    cell = own_cell(state)
    if row is None or cell == HOME or cell not in row.cells or prefix_owner(version.name):
        return
    application = state.tables.applications.find(version.application)
    if application is None or shard_key_of(_current_manifest(services, application)) != row.key:
        return
    if shard_key_of(manifest) != row.key:
        raise ProblemError(
            SPANS_SHARDS,
            f"The application {application.name} is sharded by {row.key}, and this worker's code "
            f"lacks shard_by, so the work that its jobs create would stay in the cell {cell}. Add "
            f'shard_by="{row.key}" to its Scheduler, or run this worker in home.',
        )


def _current_manifest(services: Services, row: Application) -> ManifestRequest:
    current = services.raft.state.tables.versions.find(row.current)
    return ManifestRequest() if current is None else readable_manifest(services, current)


def shard_findings(
    services: Services, row: Application, manifest: ManifestRequest
) -> Iterator[FindingView]:
    """Yields the tasks whose new jobs would go to other cells than their stored jobs."""
    shards = shard_map(services.raft.state)
    if shards is None or prefix_owner(row.name):
        return
    key = shards.key
    current = _current_manifest(services, row)
    before = sharded_tasks(current, key)
    after = sharded_tasks(manifest, key)
    for task in sorted(current.tasks.keys() & manifest.tasks.keys()):
        if task not in before and task in after:
            change = f"becomes sharded by {key}"
        elif task in before and task not in after:
            change = f"is no longer sharded by {key}"
        elif task in before and _argument_of(before[task]) != _argument_of(after[task]):
            change = f"takes its {key} from another argument"
        else:
            continue
        text = (
            f"the task {task} {change}. Its stored jobs finish in their old cell. Unique keys, "
            "order and limits do not hold between them and new jobs, and a message by key no "
            "longer finds them"
        )
        yield FindingView(SHARD_FINDING + task, "warning", text)


def _argument_of(paths: Paths) -> Collection[str]:
    """The longest path names the parameter. The others depend on the remaining parameters."""
    return max(paths, key=len)


def require_accepted_shards(
    services: Services, row: Application, manifest: ManifestRequest, accepted: Collection[str]
) -> None:
    """Raises ProblemError for such a finding, unless the operator has accepted it."""
    findings = [each for each in shard_findings(services, row, manifest) if each.id not in accepted]
    if findings:
        flags = " ".join(f"--accept {shlex.quote(each.id)}" for each in findings)
        text = f"Nothing was changed, because {findings[0].text}. To go ahead, add {flags}"
        raise ProblemError("conflict", text)
