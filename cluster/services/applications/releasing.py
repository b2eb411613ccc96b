"""Records an operator's decisions about releases. Callers hold `Deployments.lock`.

Admitting the current release changes nothing. Admitting an earlier or retired release, as when an
old pipeline runs again, makes it a canary. Retiring is refused for the last workers of a task that
the current release has.
"""

from itertools import product
from typing import NamedTuple

from msgspec.structs import replace

from cluster.actors.applications.footprint import ANY_QUEUE
from cluster.actors.applications.live_versions import active_workers
from cluster.actors.applications.stored_work import Lane
from cluster.actors.node_parts import NodeParts
from cluster.machine.state import State
from cluster.machine.stored.applications.commands import AdmitCanary, RetireReleases
from cluster.machine.stored.applications.rows import Application, Version
from cluster.services.access.proposing import propose
from cluster.services.access.tenant_name_prefixes import with_tenant, without_tenant
from cluster.services.applications import deploying
from cluster.services.applications.canary_defaults import sync_canary_defaults
from cluster.services.applications.manifest import version_without_outline
from cluster.services.applications.shard_declarations import require_same_sharding, shard_warnings
from cluster.services.base.errors import ProblemError
from quorate.wire import applications as wire


async def deploy(node: NodeParts, name: str, request: wire.DeployRequest) -> None:
    """Makes a version and its release current, or admits a canary. Raises ProblemError."""
    state, version = node.raft.state, version_without_outline(name, request)
    row = state.tables.applications.find(version.application)
    current = None if row is None else state.tables.versions.find(row.current)
    if request.canary and current is not None and current.release_name == version.release_name:
        return  # A pipeline runs again, and the release's workers already get jobs.
    if current is not None and not request.queues:
        version = replace(version, served=_inherited_queues(state, current, request.manifest))
    await deploying.store(node, version, request.manifest, request.accept)
    shard_warnings(node, version, request.manifest)  # The map may be newer than the version.
    if row is not None and request.canary:
        require_same_sharding(node, row, request.manifest)
    if request.canary:
        if row is None or row.state_of(version.release_name) != "canary":
            await propose(node, AdmitCanary(version.application, version.release_name))
    elif (stored := node.raft.state.tables.versions.find(version.name)) is not None:
        await deploying.switch_to(node, stored, tuple(sorted({*request.accept})))
    node.registry.deployments.problems.pop(version.application, None)
    await sync_canary_defaults(node, version.application)


def _inherited_queues(
    state: State, current: Version, manifest: wire.ManifestRequest
) -> tuple[str, ...]:
    """Returns the queues of today's workers, except those that have left the code. Task defaults
    must go on applying in these queues until the new workers announce their own."""
    workers = state.tables.workers
    served = {
        queue for each in active_workers(state, current) for queue in workers[each].spec.queues
    }
    removed = set(current.outline.queues).difference(map(with_tenant, manifest.queues))
    return tuple(queue for queue in current.served if queue in served and queue not in removed)


async def retire(node: NodeParts, row: Application, wanted: str | None) -> None:
    """Retires one release, or all earlier ones. Raises ProblemError."""
    if not row.releases:
        raise ProblemError(
            "conflict",
            "This application's current version still follows its workers. Nothing was changed. "
            "Run `quorate apps deploy` with the current code first.",
        )
    if wanted is None:
        names = [each.name for each in row.releases if each.state == "earlier"]
    else:
        names = [_release_to_retire(node.raft.state, row, wanted)]
    if changing := tuple(name for name in names if row.state_of(name) != "retired"):
        _require_other_workers(node.raft.state, row, changing)
        await propose(node, RetireReleases(row.name, changing))
        await sync_canary_defaults(node, row.name)


def _require_other_workers(state: State, row: Application, retiring: tuple[str, ...]) -> None:
    """A retired release leaves jobs to the current release, even if that has no worker for them."""
    versions = state.tables.versions.of(row.name)
    current = [each for each in versions if row.state_of(each.release_name) == "current"]
    leaving: set[_Offer] = set()
    staying: set[_Offer] = set()
    for version in versions:
        if row.state_of(version.release_name) not in (None, "retired"):
            offers = leaving if version.release_name in retiring else staying
            offers.update(_offers(state, version))
    lanes = {lane for offer in leaving for lane in _lanes_handed_over(offer, current)}
    for queue, task in sorted(lanes):
        if not any(each.serves(queue, task) for each in staying):
            raise ProblemError(
                "in_use",
                f"This would retire the last workers for task {task} in queue "
                f"{without_tenant(queue)}. Nothing was changed. Start a worker of the current "
                "release first. If the task needs no worker, stop the old workers first.",
            )


class _Offer(NamedTuple):
    """The queues and tasks of a worker."""

    queues: frozenset[str]
    tasks: frozenset[str]

    def serves(self, queue: str, task: str) -> bool:
        return task in self.tasks and (queue in self.queues or ANY_QUEUE in self.queues)


def _offers(state: State, version: Version) -> set[_Offer]:
    specs = (state.tables.workers[each].spec for each in active_workers(state, version))
    return {_Offer(frozenset(spec.queues), frozenset(spec.tasks)) for spec in specs}


def _lanes_handed_over(offer: _Offer, current: list[Version]) -> list[Lane]:
    """Returns the worker's tasks in their declared queues. Its other queues count only if it has no
    such task, because the queue of a single machine never gets a worker of the next release."""
    declared = [(code.queue, task) for each in current for task, code in each.outline.tasks.items()]
    if lanes := [lane for lane in declared if offer.serves(*lane)]:
        return lanes
    offered = product(offer.queues, offer.tasks)
    return [lane for lane in offered if any(each.has_lane(*lane) for each in current)]


def _release_to_retire(state: State, row: Application, wanted: str) -> str:
    version = state.tables.versions.find(f"{row.name}@{wanted}")
    release = wanted if version is None else version.release_name
    if row.state_of(release) is None:
        raise ProblemError(
            "unknown_application",
            f"the application has no deployed release {wanted!r}: `quorate apps show "
            f"{without_tenant(row.name)}` lists its releases",
            pointer="/release",
        )
    if row.state_of(release) == "current":
        raise ProblemError(
            "conflict",
            f"Release {release} is current. Nothing was changed. To roll back, promote the earlier "
            "release first.",
        )
    return release
