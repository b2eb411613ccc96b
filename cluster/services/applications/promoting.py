"""Makes current what a release's own workers have announced. Callers hold `Deployments.lock`.

The manifests of split pools are united into one version, as if a module that imports all pools had
been deployed. So the rest of the cluster treats a promoted release like a deployed one.

Each definition needs the rights of the API keys that have announced or admitted it.
"""

from collections import defaultdict
from functools import reduce

import msgspec
from msgspec.structs import replace

from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.reducers.deploys.versions import widened
from cluster.machine.state import State
from cluster.machine.stored.applications.commands import PromoteRelease
from cluster.machine.stored.applications.rows import Application, Version
from cluster.services.access.principals import PRINCIPAL, prefix_for_tenant
from cluster.services.access.tenant_name_prefixes import without_tenant
from cluster.services.applications import deploying
from cluster.services.applications.abandoned_queues import jobs_left_behind
from cluster.services.applications.binding_limits import binding_limit_notes
from cluster.services.applications.canary_defaults import sync_canary_defaults
from cluster.services.applications.definitions import (
    DefinitionKey,
    Definitions,
    are_same,
    definitions_of,
    manifest_with,
)
from cluster.services.applications.keeper import follow_definitions
from cluster.services.applications.key_limits import add_key_limits
from cluster.services.applications.manifest import (
    acting_for,
    outline_of,
    read_declared,
    version_without_outline,
)
from cluster.services.applications.release_readiness import ReadyRelease, ready_release
from cluster.services.applications.shard_declarations import require_same_sharding
from cluster.services.applications.shared_tasks import require_accepted_sharing
from cluster.services.applications.skipped_steps import require_accepted, runs_that_skip_steps
from cluster.services.applications.switch import Switch
from cluster.services.applications.unfit_after_promotion import unfit_work
from cluster.services.applications.unstarted_runs import Graphs
from cluster.services.base.errors import ProblemError
from cluster.services.manifests.stored_manifests import stored_manifest
from quorate.wire import applications as wire
from quorate.wire import decoders


async def promote(
    node: NodeParts, row: Application, request: wire.PromoteRequest
) -> wire.PromotionView:
    """Raises ProblemError, and has then changed no definition and no release."""
    release = _known_release(node.raft.state, row, request.release)
    previous = node.raft.state.tables.versions.find(row.current)
    accepted = tuple(sorted({*request.accept}))
    ready = await TimeSlicer(node.clock).run(ready_release(node, row, release, accepted))
    await _require_rights_of_workers(node, row, ready)
    with acting_for(_with_operators_rights(ready.pools[0])):
        manifest = _united_manifest(node, ready)
        version = version_without_outline(without_tenant(row.name), wire.VersionRequest(manifest))
        declared = await read_declared(node, manifest)
        outline, _ = await outline_of(node, version, manifest, declared)
        require_same_sharding(node, row, manifest)
        version = replace(version, served=reduce(widened, ready.pools).served)
        outlined = replace(version, outline=outline)
        require_accepted_sharing(node.raft.state, outlined, accepted)
        trial = Switch(node, row, outlined)
        await trial.build(declared)
        graphs = Graphs(node, {version.name: manifest})
        require_accepted(await runs_that_skip_steps(node, graphs, previous, outlined), accepted)
        if not request.dry_run:
            await deploying.store(node, version, manifest, accepted)
    if not request.dry_run:
        stored = node.raft.state.tables.versions.find(version.name)
        if stored is None:
            raise ProblemError("conflict", "the application was deleted during the request")
        await deploying.switch_to(node, stored, accepted, PromoteRelease)
        node.registry.deployments.problems.pop(row.name, None)
    left: list[wire.FindingView] = []
    if previous is not None:  # Only the switch stops more jobs from arriving, so it comes first.
        left = await TimeSlicer(node.clock).run(jobs_left_behind(node, previous, outlined))
    findings = [each for each in left if each.id not in accepted]
    unfit = None
    notes: list[str] = []
    if not request.dry_run:
        notes += binding_limit_notes(node.raft.state, row.name)
        await sync_canary_defaults(node, row.name)
        await follow_definitions(node)
        report = unfit_work(node, row.name, ready.pools, accepted)
        unfit = await TimeSlicer(node.clock).run(report)
    return wire.PromotionView(
        application=without_tenant(row.name),
        release=release,
        version=version.id,
        changes=trial.described,
        findings=findings,
        unfit=unfit,
        notes=notes,
    )


def _known_release(state: State, row: Application, wanted: str) -> str:
    versions = state.tables.versions.of(row.name)
    if row.state_of(wanted) or any(each.release == wanted for each in versions):
        return wanted
    if version := state.tables.versions.find(f"{row.name}@{wanted}"):
        return version.release_name
    raise ProblemError(
        "unknown_application",
        f"The application has no release {wanted!r}. Admit it with `quorate apps deploy --canary` "
        f"first. `quorate apps show {without_tenant(row.name)}` lists the releases.",
        pointer="/release",
    )


def _with_operators_rights(version: Version) -> Version:
    """The operator may stop a definition in a queue for which no worker has a key any more."""
    prefix = prefix_for_tenant(prefix_owner(version.name))
    allowed = (f"{prefix}*",) if prefix else ()
    return replace(version, allowed=allowed, created_by=PRINCIPAL.get().label)


def _united_manifest(node: NodeParts, ready: ReadyRelease) -> wire.ManifestRequest:
    """Call it inside `acting_for`."""
    if len(ready.pools) == 1:
        return stored_manifest(node, ready.pools[0])
    manifest = manifest_with(ready.definitions)
    add_key_limits(manifest, [stored_manifest(node, each) for each in ready.pools])
    manifest.release = ready.pools[0].release
    queues = {queue for each in ready.pools for queue in each.outline.queues}
    manifest.queues = sorted(map(without_tenant, queues))
    try:
        return decoders.decode(msgspec.json.encode(manifest), type=wire.ManifestRequest)
    except msgspec.ValidationError as error:
        raise ProblemError(
            "payload_too_large",
            f"The pools together declare more than one application may have: {error}. Nothing was "
            "changed. Split the application.",
        ) from None


async def _require_rights_of_workers(
    node: NodeParts, row: Application, ready: ReadyRelease
) -> None:
    """Checks each definition with the API keys that have sent it. Otherwise a key for some queues
    could start jobs in any queue, with the rights of the operator or of another pool."""
    unlimited = _with_operators_rights(ready.pools[0])
    if all(each.allowed == unlimited.allowed for each in ready.pools):
        return
    slicer = TimeSlicer(node.clock)
    versions = node.raft.state.tables.versions.of(row.name)
    versions = [each for each in versions if each.release_name == unlimited.release_name]
    senders = defaultdict[DefinitionKey, tuple[int, ...]](tuple)  # positions in `versions`
    for position, version in enumerate(versions):
        for key, definition in definitions_of(stored_manifest(node, version)).items():
            if key in ready.definitions and are_same(definition, ready.definitions[key]):
                senders[key] += (position,)
            await slicer.step()
    groups = defaultdict[tuple[int, ...], Definitions](dict)
    for key, positions in senders.items():
        groups[positions][key] = ready.definitions[key]
    for positions, definitions in groups.items():
        sender = reduce(widened, (versions[each] for each in positions))
        declared = await read_declared(node, manifest_with(definitions))
        await Switch(node, row, sender).require_allowed(declared)
