"""Decides whether the current release can read a result that another version has cached."""

from __future__ import annotations

from msgspec import UNSET

from cluster.actors.applications.schema_comparison import SchemaComparer
from cluster.actors.services_for_api import Services
from cluster.api.applications.stored_manifests import stored_manifest
from cluster.api.errors import ProblemError
from cluster.machine.applications.assigned_contracts import lane_owner
from cluster.machine.applications.tables import Version, WorkerVersions
from cluster.machine.shared_value_types import JobSpec

COMPARISONS_CACHED = 4_096

_known: dict[tuple[str, str, str], bool] = {}  # A version's name is a digest of its manifest.


def is_result_outdated(services: Services, spec: JobSpec, worker_id: int) -> bool:
    """Returns whether the task's current result type may refuse a result of this worker, or drop
    one of its fields."""
    state = services.raft.state
    if (worker := state.tables[WorkerVersions].find(worker_id)) is None:
        return False
    writer = state.tables.versions.find(worker.version)
    reader = state.tables.versions.find(lane_owner(state, spec).version)
    if writer is None or reader is None or writer is reader:
        return False
    key = reader.name, writer.name, spec.name
    if key not in _known:
        if len(_known) >= COMPARISONS_CACHED:
            _known.clear()
        try:
            schemas = [_result_schema(services, each, spec.name) for each in (reader, writer)]
        except ProblemError:  # The key of a manifest was deleted.
            return True
        _known[key] = all(schemas) and not SchemaComparer().is_as_wide(*schemas)
    return _known[key]


def _result_schema(services: Services, version: Version, task: str) -> bytes:
    """The result is empty for an SDK without contracts."""
    declared = stored_manifest(services, version).tasks.get(task)
    return b"" if declared is None or declared.result is UNSET else bytes(declared.result)
