"""Decides whether the current release can read a result that another version has cached."""

from cluster.actors.applications.call_comparison import in_common_form, is_narrower
from cluster.actors.applications.live_versions import active_workers
from cluster.actors.node_parts import NodeParts
from cluster.machine.reducers.applications.assigned_contracts import lane_owner
from cluster.machine.state import State
from cluster.machine.stored.applications.rows import Version
from cluster.machine.stored.applications.standing import Standing, current_versions, standing_of
from cluster.machine.stored.applications.tables import WorkerVersions
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.services.base.errors import ProblemError
from cluster.services.manifests.stored_manifests import stored_manifest
from quorate.wire.applications import VERSION_LABEL, DeclaredTaskRequest

COMPARISONS_CACHED = 4_096

_known: dict[tuple[str, str, str], bool] = {}  # A version's name is a digest of its manifest.


def is_result_outdated(node: NodeParts, spec: JobSpec, worker_id: int) -> bool:
    """Returns whether the task's current result type may refuse a result of this worker, or drop
    one of its fields."""
    state = node.raft.state
    if (worker := state.tables[WorkerVersions].find(worker_id)) is None:
        return False
    writer = state.tables.versions.find(worker.version)
    reader = state.tables.versions.find(lane_owner(state, spec).version)
    if writer is None or reader is None or writer is reader:
        return False
    if _replaces_current_release(state, writer):
        return False  # A new job would get its result from the same version.
    writer = _first_with_contract(state, writer, spec.name)
    key = reader.name, writer.name, spec.name
    if key not in _known:
        if len(_known) >= COMPARISONS_CACHED:
            _known.clear()
        try:
            tasks = [_declared(node, each, spec.name) for each in (reader, writer)]
        except ProblemError:  # The key of a manifest was deleted.
            return True
        new, old = in_common_form(*tasks)
        _known[key] = is_narrower(new.result, old.result)
    return _known[key]


def _replaces_current_release(state: State, version: Version) -> bool:
    """Returns whether this version takes new jobs while the current release has no worker."""
    standing = standing_of(state, {VERSION_LABEL: version.name})
    current = map(state.tables.versions.find, current_versions(state, version.application))
    return (
        standing in (Standing.EARLIER, Standing.CANARY)
        and any(active_workers(state, version))
        and not any(any(active_workers(state, each)) for each in filter(None, current))
    )


def _first_with_contract(state: State, writer: Version, task: str) -> Version:
    """An SDK without contracts declares no result type, so the next declaration stands in."""
    declaring = (
        each
        for each in state.tables.versions.of(writer.application)
        if each.rank >= writer.rank
        if task in each.outline.tasks and each.outline.tasks[task].contract
    )
    return min(declaring, key=lambda each: each.rank, default=writer)


def _declared(node: NodeParts, version: Version, task: str) -> DeclaredTaskRequest:
    return stored_manifest(node, version).tasks.get(task, DeclaredTaskRequest())
