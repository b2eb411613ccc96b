"""Finds where the current release's workers declare other definitions than were deployed.

A missing definition counts only while the workers declare all deployed tasks, because an idle pool
may have that definition.
"""

from cluster.actors.applications.live_versions import POOLS_MAX, active_workers
from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.tenant_key_cache import DataKeyMissing
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.stored.applications.rows import Application, Version
from cluster.services.applications.definitions import (
    DefinitionKey,
    Definitions,
    are_same,
    definitions_of,
    describe,
)
from cluster.services.applications.key_limits import key_limits_of
from cluster.services.base.errors import ProblemError
from cluster.services.manifests.stored_manifests import stored_manifest
from quorate.wire.limits import DeclaredLimit


def deploy_differences(node: NodeParts, row: Application, starting: str = "") -> Yielding[str]:
    """Describes the differences, or returns "". The version `starting` counts as live."""
    state = node.raft.state
    versions = state.tables.versions.of(row.name)
    in_force = {row.current, *row.pools}
    live = [
        each
        for each in versions
        if row.state_of(each.release_name) == "current"
        if each.name == starting or any(active_workers(state, each))
    ]
    if all(each.name in in_force for each in live):
        return ""
    deployed = [each for each in versions if each.name in in_force]
    deployed.sort(key=lambda each: each.name == row.current)  # The last definition applies.
    try:
        return (yield from _compare(node, deployed, live[:POOLS_MAX]))
    except ProblemError, DataKeyMissing:
        return ""  # Without the tenant's key, no definition can start a job either.


def _compare(node: NodeParts, deployed: list[Version], live: list[Version]) -> Yielding[str]:
    in_force: Definitions = {}
    for version in deployed:
        in_force |= definitions_of(stored_manifest(node, version))
        yield
    declared = set[DefinitionKey]()
    changed = set[DefinitionKey]()
    for version in live:
        for key, definition in definitions_of(stored_manifest(node, version)).items():
            declared.add(key)
            if key in in_force and not are_same(definition, in_force[key]):
                changed.add(key)
            yield
    undeclared = in_force.keys() - declared
    if any(each.kind == "task" for each in undeclared):
        undeclared.clear()  # A pool has no worker, and may declare any of them.
    else:
        changed |= yield from _changed_key_limits(node, deployed, live)
    parts = (
        ("did not include {}", declared - in_force.keys()),
        ("differs from its workers in {}", changed),
        ("includes {}, which no worker declares", undeclared),
    )
    differences = [text.format(describe(keys)) for text, keys in parts if keys]
    if not differences:
        return ""
    return f"the deploy of release {live[0].release_name} {'; it '.join(differences)}"


def _changed_key_limits(
    node: NodeParts, deployed: list[Version], live: list[Version]
) -> Yielding[set[DefinitionKey]]:
    """Returns the key limits that only one side has, or whose deployed values no worker has."""
    declared: dict[str, list[DeclaredLimit]] = {}
    for version in live:
        for limit in key_limits_of(stored_manifest(node, version)).values():
            declared.setdefault(limit.title, []).append(limit)
        yield
    changed = set(declared)
    in_force: list[DeclaredLimit] = []
    for version in deployed:
        in_force += key_limits_of(stored_manifest(node, version)).values()
        yield
    changed -= {each.title for each in in_force}
    changed |= {each.title for each in in_force if each not in declared.get(each.title, ())}
    return {DefinitionKey("limit", f"of {title}") for title in changed}
