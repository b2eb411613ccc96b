"""Stores announced versions, and makes the right one current. Callers hold `Deployments.lock`."""

import logging
from collections.abc import Collection
from typing import Any

from msgspec.structs import replace

from cluster.actors.applications.live_versions import has_workers, keeps_newer_rules
from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.tenant_key_cache import DataKeyMissing, TenantsMixed
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine.base.command_results import Rejected, Result
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.reducers.cells.directory import own_cell
from cluster.machine.reducers.deploys.versions import is_switched_to, widened
from cluster.machine.state import State
from cluster.machine.stored.applications.commands import DeployRelease, StoreVersion, SwitchVersion
from cluster.machine.stored.applications.rows import Application, Version
from cluster.machine.stored.cells.tables import HOME
from cluster.services.access.proposing import propose
from cluster.services.access.tenant_name_prefixes import without_tenant
from cluster.services.applications.canary_defaults import sync_canary_defaults
from cluster.services.applications.manifest import (
    outline_of,
    read_declared,
    version_without_outline,
)
from cluster.services.applications.other_pools import Pool, read_pools
from cluster.services.applications.shard_declarations import require_same_sharding, require_shard_by
from cluster.services.applications.shared_tasks import require_no_new_sharing
from cluster.services.applications.switch import Switch, runs_in_this_cell
from cluster.services.applications.task_defaults import queues_to_record
from cluster.services.applications.worker_warnings import worker_warnings
from cluster.services.base.errors import ProblemError, problem_from_rejection
from cluster.services.manifests.stored_manifests import stored_manifest
from cluster.services.schedules.create_and_update import CONCURRENT_CHANGE_REJECTIONS
from quorate.wire import applications as wire

log = logging.getLogger("quorate.applications")

TRIES_MAX = 8


async def announce(node: NodeParts, name: str, request: wire.AnnounceRequest) -> wire.Announced:
    """Stores a version, and makes it current if it should be. Raises ProblemError if a new version
    could not be deployed, and then stores nothing."""
    version, deployments = version_without_outline(name, request), node.registry.deployments
    known = node.raft.state.tables.versions.find(version.name)
    row = node.raft.state.tables.applications.find(version.application)
    warnings = await store(node, version, request.manifest, row.accepted if row else ())
    if request.starts_worker:
        require_shard_by(node, version, request.manifest)
    await _share_queues(node, version)
    state = node.raft.state
    if request.starts_worker or (known is None and not has_workers(state, version.application)):
        deployments.note_starting(
            version.name, node.clock.monotonic_ms(), has_worker=request.starts_worker
        )
    await reconcile(node, version.application)
    row = node.raft.state.tables.applications.find(version.application)
    row = row or Application(version.application)
    is_current = row.current == version.name
    if not is_current and (problem := deployments.problems.get(row.name)):
        warnings.append(problem)
    warnings += await worker_warnings(node, row, version)
    declared = (each for each in row.owned if each.kind == "schedule" and not each.stopped_ms)
    schedules = [without_tenant(each.stored_as) for each in declared] if is_current else []
    return wire.Announced(version.id, without_tenant(version.name), is_current, schedules, warnings)


async def store(
    node: NodeParts, version: Version, manifest: wire.ManifestRequest, accepted: Collection[str]
) -> list[str]:
    """Stores a new version or the queues of a known one. Returns warnings about a new version.
    `accepted` has the ids of accepted findings. Raises ProblemError."""
    if (known := node.raft.state.tables.versions.find(version.name)) is not None:
        require_no_new_sharing(node.raft.state, replace(version, outline=known.outline), accepted)
        await _add_queues(node, version)
        return []
    version, warnings = await _validated(node, version, manifest)
    require_no_new_sharing(node.raft.state, version, accepted)
    await propose(node, StoreVersion(version))
    return warnings


async def _share_queues(node: NodeParts, announced: Version) -> None:
    """Lets the deployed version's task defaults apply in the queues of all pools of its release."""
    tables = node.raft.state.tables
    row = tables.applications.find(announced.application)
    if row is not None and row.state_of(announced.release_name) == "current":
        await _add_queues(node, replace(announced, name=row.current))


async def _add_queues(node: NodeParts, announced: Version) -> None:
    """Adds a worker's queues to its stored version. At the limit, the oldest queues make room.
    Those that this worker serves too are then added again."""
    for _ in range(TRIES_MAX):
        known = node.raft.state.tables.versions.find(announced.name)
        if known is None or (wider := widened(known, announced)) == known:
            return
        private = queues_to_record(node, known, wider)
        await propose(node, StoreVersion(replace(announced, manifest=b""), private))


async def _validated(
    node: NodeParts, version: Version, manifest: wire.ManifestRequest
) -> tuple[Version, list[str]]:
    """Returns a new version with its outline, and warnings, after a trial of the switch to it."""
    state, declared = node.raft.state, await read_declared(node, manifest)
    outline, warnings = await outline_of(node, version, manifest, declared)
    version = replace(version, outline=outline)
    row = state.tables.applications.find(version.application) or Application(version.application)
    switch = Switch(node, row, version)
    try:
        await switch.build(declared)
    except ProblemError as problem:
        if problem.code != "forbidden":  # Workers with keys for the other queues may follow.
            raise
    return version, [*warnings, *switch.warnings]


def version_to_switch_to(node: NodeParts, row: Application) -> Version | None:
    """Returns the version that should be current and is not, or whose definitions are outdated."""
    state, registry = node.raft.state, node.registry
    wanted = registry.deployments.wanted_version(
        state, row, node.clock.monotonic_ms(), node.clock.now_ms(), registry.is_connected
    )
    return None if wanted is None or _is_settled(node, row, wanted) else wanted


def _is_settled(node: NodeParts, row: Application, version: Version) -> bool:
    state = node.raft.state
    if not is_switched_to(row, version):
        return False
    if row.releases:
        return True
    if {each.name for each in _pools(node, row, version)} != {*row.pools}:
        return False
    if _has_misplaced_schedule(state, row):
        return False
    if keeps_newer_rules(state, row, version, node.clock.now_ms()):
        return True
    return all(each.kept_for in row.pools for each in row.owned if each.kept_for)


def _has_misplaced_schedule(state: State, row: Application) -> bool:
    """Nodes of earlier releases have stored a shared application's schedules in every cell."""
    if own_cell(state) == HOME or prefix_owner(row.name):
        return False
    names = (o.stored_as for o in row.owned if o.kind == "schedule" and not o.stopped_ms)
    schedules = filter(None, map(state.tables.schedules.get, names))
    return not all(runs_in_this_cell(state, each.spec.queue) for each in schedules)


def _pools(node: NodeParts, row: Application, version: Version) -> list[Version]:
    now_ms = node.clock.monotonic_ms()
    return node.registry.deployments.wanted_pools(node.raft.state, row, version, now_ms)


async def reconcile(node: NodeParts, name: str) -> None:
    """Brings an application's definitions, and the task defaults of its canaries, up to date."""
    await _switch_if_due(node, name)
    await sync_canary_defaults(node, name)


async def _switch_if_due(node: NodeParts, name: str) -> None:
    """Switches an application to the version that should be current. If that version cannot be
    stored, the current one stays, and the problem is recorded and logged."""
    row = node.raft.state.tables.applications.find(name)
    problems = node.registry.deployments.problems
    if row is None or (version := version_to_switch_to(node, row)) is None:
        problems.pop(name, None)
        return
    try:
        await switch_to(node, version, None)
    except (ProblemError, DataKeyMissing, TenantsMixed) as error:
        detail = error.detail if isinstance(error, ProblemError) else str(error)
        problem = f"version {version.id} cannot become current, and nothing was changed: {detail}"
        if problems.get(name) != problem:
            log.error("application %s: %s", name, problem)
        problems[name] = problem
        return
    problems.pop(name, None)


async def switch_to(
    node: NodeParts,
    version: Version,
    accepted: tuple[str, ...] | None,
    record: type[DeployRelease] = DeployRelease,
) -> None:
    """Makes a version current. With the `accepted` findings of a deploy, it also records that
    deploy with a command of the type `record`. Raises ProblemError."""
    for _ in range(TRIES_MAX):
        if (row := node.raft.state.tables.applications.find(version.application)) is None:
            return
        switch = await _built(node, row, version, is_deploy=accepted is not None)
        command = switch.command
        is_recorded = row.releases and row.accepted == accepted and is_switched_to(row, version)
        if is_recorded and not command.changes and (command.owned, ()) == (row.owned, row.pools):
            return
        result = await _propose_with_claims(node, command, accepted, record)
        if not isinstance(result, Rejected):
            _log_switch(row, version, switch)
            return
        if result not in CONCURRENT_CHANGE_REJECTIONS:
            raise problem_from_rejection(result, about=command)
    raise ProblemError("conflict", "other requests keep changing the application's definitions")


async def _built(node: NodeParts, row: Application, version: Version, *, is_deploy: bool) -> Switch:
    switch = Switch(node, row, version)
    manifest = stored_manifest(node, version)
    require_same_sharding(node, row, manifest)
    declared = await read_declared(node, manifest)
    if is_deploy:
        await switch.build(declared)
        return switch
    pools = await read_pools(node, Pool(version, declared), _pools(node, row, version))
    if row.releases:
        await switch.build_for_new_queues(declared, pools)
    else:
        keeps_rules = keeps_newer_rules(node.raft.state, row, version, node.clock.now_ms())
        await switch.build(declared, pools, keeps_newer_rules=keeps_rules)
    return switch


def _log_switch(row: Application, version: Version, switch: Switch) -> None:
    if version.name != row.current:
        log.info("version %s of application %s is now current", version.id, row.name)
    subject = f"version {version.id} of application {row.name}"
    for change in switch.described:
        if change.action == "stop":
            log.warning("%s has stopped the %s %s", subject, change.kind, change.name)
    before = {*row.owned}
    for owned in switch.command.owned:
        if owned.kept_for and owned not in before:
            text = "%s lacks the %s %s, which stays because %s declares it"
            log.warning(text, subject, owned.kind, owned.name, owned.kept_for)
    for problem in switch.pool_problems:
        log.error("application %s: %s", row.name, problem)


async def _propose_with_claims(
    node: NodeParts,
    switch: SwitchVersion,
    accepted: tuple[str, ...] | None,
    record: type[DeployRelease],
) -> Result:
    """An earlier request makes the switch fail, and a later one sees the claims."""
    switch, claims = await _sealed(node, switch), node.registry.deployments.claims
    claims.update({(each.kind, each.stored_as): switch.name for each in switch.owned})
    command = switch if accepted is None else record(switch, accepted)
    try:
        return await node.proposer.propose_all((command,), is_sealed=True)
    finally:
        claims.clear()


async def _sealed(node: NodeParts, command: SwitchVersion) -> SwitchVersion:
    """Encrypts the changes in time slices, because there may be thousands."""
    sealer, slicer, changes = node.proposer.sealer, TimeSlicer(node.clock), list[Any]()
    for change in command.changes:
        changes.append(sealer.command(change) if sealer.is_on else change)
        await slicer.step()
    return replace(command, changes=tuple(changes))
