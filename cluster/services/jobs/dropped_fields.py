"""Finds the fields of a task's payload that another release has, and the current release lacks.

A caller without the SDK may go on sending such a field after a rollback. Its job counts as written
for the current release, so no worker can notice the loss.
"""

import re
from contextlib import suppress
from itertools import islice
from typing import Any

from msgspec import UNSET, json

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.tenant_key_cache import DataKeyMissing
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.reducers.applications.assigned_contracts import lane_owner
from cluster.machine.stored.applications.rows import Version
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.services.base.errors import ProblemError
from cluster.services.manifests.stored_manifests import stored_manifest
from quorate.wire import decoders
from quorate.wire.parsing.nesting_depth import is_too_deep

CONTRACTS_COMPARED_MAX = 3  # Each one needs its manifest decoded.
FIELDS_MAX = 100
TASKS_CACHED = 10_000


def dropped_fields(node: NodeParts, task: str, stored_queue: str) -> re.Pattern[bytes] | None:
    """Returns a pattern whose group finds those fields in JSON text, or None if there are none."""
    state = node.raft.state
    applications = state.tables.applications
    if not applications.by_name:
        return None
    current = state.tables.versions.find(lane_owner(state, JobSpec(task, stored_queue)).version)
    if current is None or prefix_owner(current.name) not in ("", prefix_owner(stored_queue)):
        return None
    known = node.registry.deployments.dropped_fields
    key = current.name, task, applications.by_name[current.application].version
    if key not in known:
        if len(known) >= TASKS_CACHED:
            known.clear()
        known[key] = None
        with suppress(ProblemError, DataKeyMissing, ValueError):  # A warning refuses no job.
            known[key] = _pattern(node, current, task)
    return known[key]


def _pattern(node: NodeParts, current: Version, task: str) -> re.Pattern[bytes] | None:
    tables = node.raft.state.tables
    row = tables.applications.by_name[current.application]
    code = current.outline.tasks[task]
    by_parameters = {
        each.outline.tasks[task].parameters: each
        for each in tables.versions.of(row.name)
        if task in each.outline.tasks and row.state_of(each.release_name)
    }
    by_parameters.pop(code.parameters, None)
    if not by_parameters or (kept := _field_names(node, current, task)) is None:
        return None
    names = set[str]()
    for other in islice(by_parameters.values(), CONTRACTS_COMPARED_MAX):
        names.update(_field_names(node, other, task) or ())
    quoted = [re.escape(json.encode(each)) for each in sorted(names - kept)[:FIELDS_MAX]]
    return re.compile(rb"(%b)\s*:" % b"|".join(quoted)) if quoted else None


def _field_names(node: NodeParts, version: Version, task: str) -> set[str] | None:
    """Returns the names of the parameters and of all their fields, or None if they are unknown."""
    names = set[str]()
    pending: list[Any] = []
    for parameter in stored_manifest(node, version).tasks[task].parameters:
        if parameter.name.startswith("*") or parameter.schema is UNSET:
            return None
        if is_too_deep(bytes(parameter.schema)):
            return None
        names.add(parameter.name)
        pending.append(decoders.decode(parameter.schema, type=dict[str, Any]))
    while pending:
        part = pending.pop()
        if isinstance(part, list):
            pending += part
        elif isinstance(part, dict):
            pending += part.values()
            if isinstance(properties := part.get("properties"), dict):
                names.update(properties)
    return names
