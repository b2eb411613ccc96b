"""Stores the options that a canary's workers announce for tasks that no declaration covers.

Without them, a new task would get the general defaults between the admission and the promotion.
These variants yield to every other declaration, and are deleted when their release is promoted, or
is no longer a canary and has no worker left. Callers hold `Deployments.lock`.

If several canaries have a task, the one that was admitted last decides. Each cell takes the options
from its own canary workers. With shards, `home` decides where a job goes, so a canary should start
in the other cells first.
"""

from collections import defaultdict
from contextlib import suppress

from msgspec.structs import replace

from cluster.actors.errors import Overloaded
from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.tenant_key_cache import DataKeyMissing, TenantsMixed
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.reducers.deploys.versions import workers_of
from cluster.machine.reducers.tasks.views import declarations
from cluster.machine.reducers.workers.remembered_pools import is_or_was_served
from cluster.machine.stored.applications.rows import Application, Version
from cluster.machine.stored.applications.tables import WorkerVersions
from cluster.machine.stored.tasks.commands import DeleteDeclaration, PutDeclaration
from cluster.machine.stored.tasks.rows import DEFINITION_BYTES_MAX
from cluster.machine.stored.tasks.tables import row_name
from cluster.services.access.principals import prefix_for_tenant
from cluster.services.access.queue_scope import ANY
from cluster.services.applications.manifest import acting_for, read_declared
from cluster.services.applications.task_defaults import AnnouncedOptions
from cluster.services.base.errors import ProblemError
from cluster.services.jobs.declared_task_defaults import (
    DEFAULT_QUEUE,
    DeclaredVariant,
    DeclaredVariants,
    declared_variants,
    find_declaration,
)
from cluster.services.manifests.stored_manifests import readable_manifest
from cluster.services.tasks import declarations as unnamed
from quorate.wire.applications import ManifestRequest

Offers = dict[tuple[str, str], list[DeclaredVariant]]  # by tenant and task, newest canary first


async def sync_canary_defaults(node: NodeParts, name: str) -> None:
    """Makes the stored variants match the application's canaries. The keeper calls this in every
    round, so it returns at once if nothing has changed."""
    state = node.raft.state
    row = state.tables.applications.find(name)
    if row is None or not row.releases:
        return
    canaries = _canary_versions(node, row)
    synced = node.registry.deployments.canary_defaults
    basis = [(each.name, each.served, each.allowed) for each in canaries], row.current
    writes = declarations(state).writes if canaries else 0
    if synced.get(row.name) != (basis, writes):
        synced.pop(row.name, None)
        with suppress(Overloaded, DataKeyMissing, TenantsMixed):  # The next round tries again.
            await store_canary_defaults(node, row, canaries)
            synced[row.name] = basis, writes


def _canary_versions(node: NodeParts, row: Application) -> list[Version]:
    """Returns the versions that workers have announced, newest first. A CI runner's version may
    have other settings. Former releases come last, and count while their workers take jobs."""
    tables = node.raft.state.tables
    stored = tables.versions.of(row.name)
    live = {each.release_name for each in stored if workers_of(node.raft.state, each.name)}
    former = (each.name for each in row.releases if each.state in ("earlier", "retired"))
    order = [name for name in former if name in live]
    order += [each.name for each in row.releases if each.state == "canary"]
    now_ms = node.clock.monotonic_ms()
    versions = [
        each
        for each in stored
        if each.release_name in order
        if tables[WorkerVersions].last_worker_id(each.name)
        or node.registry.deployments.expects_worker(each, now_ms)
    ]
    return sorted(versions, key=lambda each: -order.index(each.release_name))


async def store_canary_defaults(node: NodeParts, row: Application, canaries: list[Version]) -> None:
    """Replaces the application's variants by those of these versions."""
    tables = node.raft.state.tables
    slicer = TimeSlicer(node.clock)
    offers = await _offers(node, row, canaries)
    for version in tables.versions.of(row.name):
        queues = (row.name, *version.served, *version.outline.queues)
        for tenant in set(map(prefix_owner, queues)):
            for task in version.outline.tasks:
                offers.setdefault((tenant, task), [])
        await slicer.step()
    commands = []
    for (tenant, task), offered in offers.items():
        with suppress(DataKeyMissing):
            if command := _change(node, row.name, tenant, task, offered):
                commands.append(command)
        await slicer.step()
    if commands:
        await node.proposer.propose_all(commands)


async def _offers(node: NodeParts, row: Application, canaries: list[Version]) -> Offers:
    tables = node.raft.state.tables
    current = filter(None, map(tables.versions.find, (row.current, *row.pools)))
    covered = {task for each in current for task in each.outline.tasks}
    offers: Offers = defaultdict(list)
    slicer = TimeSlicer(node.clock)
    for version in canaries:
        manifest = readable_manifest(node, version)
        tasks = {name: each for name, each in manifest.tasks.items() if name not in covered}
        declared = await read_declared(node, ManifestRequest(tasks=tasks))
        with acting_for(version), suppress(ProblemError):
            announced = AnnouncedOptions(node, version, declared.tasks)
            for task in declared.tasks:
                with suppress(ProblemError):  # The promotion reports what its key may not declare.
                    for tenant, variant in announced.variants(task):
                        offers[tenant, task].append(_with_default(node, tenant, task, variant))
                await slicer.step()
    return offers


def _with_default(
    node: NodeParts, tenant: str, task: str, variant: DeclaredVariant
) -> DeclaredVariant:
    """While the task's own queue has no worker, its jobs go to `default`, and need the options
    there. Another program may run a task of this name in that queue."""
    queue = prefix_for_tenant(tenant) + DEFAULT_QUEUE
    if not variant.routes or is_or_was_served(node.raft.state, queue, task):
        return variant
    return replace(variant, queues=tuple({*variant.queues, DEFAULT_QUEUE}))


def _change(
    node: NodeParts, application: str, tenant: str, task: str, offered: list[DeclaredVariant]
) -> PutDeclaration | DeleteDeclaration | None:
    old = declared_variants(node, tenant, task)
    own = tuple(each for each in old if each.canary_of == application)
    if not own and not offered:
        return None
    others = tuple(each for each in old if each.canary_of != application)
    new = _uncovered(node, application, tenant, task, others, offered)
    if _comparable(new) == _comparable(own):
        return None
    name = row_name(tenant, task)
    if len(unnamed.encode((*new, *others))) > DEFINITION_BYTES_MAX:
        new = tuple(map(_without_private_queues, new))
        if len(unnamed.encode((*new, *others))) > DEFINITION_BYTES_MAX:
            new = ()
        if _comparable(new) == _comparable(own):
            return None
    stored = find_declaration(node, tenant, task)
    if not new and not others:
        return DeleteDeclaration(name)
    row = unnamed.declaration_of(tenant, task, (*new, *others))
    return PutDeclaration(row, 0 if stored is None else stored.version)


def _uncovered(
    node: NodeParts,
    application: str,
    tenant: str,
    task: str,
    others: DeclaredVariants,
    offered: list[DeclaredVariant],
) -> DeclaredVariants:
    """Gives each queue that nobody else has declared to the first variant that offers it."""
    prefix = prefix_for_tenant(tenant)
    homes = unnamed.home_queues(node.raft.state, task, application)
    taken = {queue for each in others for queue in each.queues}
    taken.update(each.removeprefix(prefix) for each in homes if prefix_owner(each) == tenant)
    is_contested = bool(taken)
    found = []
    for variant in offered:
        queues = () if ANY in taken else tuple(sorted(set(variant.queues) - taken))
        taken.update(queues)
        if queues and variant.options != unnamed.NO_OPTIONS:
            routes = variant.routes and not is_contested
            found.append(replace(variant, queues=queues, routes=routes, canary_of=application))
    return tuple(reversed(found))


def _without_private_queues(variant: DeclaredVariant) -> DeclaredVariant:
    kept = (DEFAULT_QUEUE, ANY, variant.options.queue)
    return replace(variant, queues=tuple(each for each in variant.queues if each in kept))


def _comparable(variants: DeclaredVariants) -> list[bytes]:
    return [unnamed.encode(replace(each, declared_ms=0)) for each in variants]
