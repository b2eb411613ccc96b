"""Lists, shows, deploys, pins and deletes named applications. Each change holds the lock of the
deployments."""

import re
from collections import Counter

from msgspec.structs import replace

from cluster.actors.applications.footprint import Footprint
from cluster.actors.applications.live_versions import active_workers
from cluster.actors.applications.stored_work import jobs_by_lane
from cluster.actors.applications.stranded_work import stranded_jobs
from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine.base.command_results import Rejected
from cluster.machine.reducers.deploys.versions import is_in_use, workers_of
from cluster.machine.stored.applications.commands import DeleteApplication, PinVersion
from cluster.machine.stored.applications.rows import Application, Version
from cluster.machine.stored.applications.tables import WorkerVersions
from cluster.services.access.named_rows import named_row, page_of_rows
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.proposing import propose
from cluster.services.access.tenant_name_prefixes import with_tenant, without_tenant
from cluster.services.applications import deploying, promoting, releasing
from cluster.services.applications.canary_defaults import store_canary_defaults
from cluster.services.applications.contract_views import contracts_view
from cluster.services.applications.plan import plan_deploy
from cluster.services.applications.release_views import bound_runs, release_views
from cluster.services.applications.same_code import as_stored
from cluster.services.applications.task_defaults import list_private_queues
from cluster.services.base.errors import ProblemError, problem_from_rejection
from cluster.services.base.name_validation import validation_error
from cluster.services.base.pagination import NamesQuery
from cluster.services.base.times import time_field
from quorate.wire import applications as wire
from quorate.wire.base import Page


async def list_apps(node: NodeParts, query: NamesQuery) -> Page[wire.AppView]:
    lanes = jobs_by_lane(node.raft.state) if node.raft.state.tables.applications else Counter()
    page = await page_of_rows(
        node,
        query,
        node.raft.state.tables.applications,
        lambda row: _view(node, row, lanes),
    )
    return Page([await _with_stranded(node, each) for each in page.items], page.next_cursor)


async def get_app(node: NodeParts, name: str) -> wire.AppView:
    row = _find_application(node, name)
    lanes = jobs_by_lane(node.raft.state)
    view = _view(node, row, lanes)
    view = replace(view, releases=await release_views(node, row))
    return await _with_stranded(node, view)


async def get_contracts(
    node: NodeParts, name: str, id_or_release: str | None
) -> wire.ContractsView:
    _require_visible_task(node, name)
    return await contracts_view(node, _find_version(node, name, id_or_release))


async def announce_version(
    node: NodeParts, name: str, request: wire.AnnounceRequest
) -> wire.Announced:
    """Stores the version of a worker that is about to register."""
    own_name = _own_name(name)
    async with node.registry.deployments.lock:
        return await deploying.announce(node, own_name, as_stored(node, own_name, request))


async def plan_version(
    node: NodeParts, name: str, request: wire.VersionRequest
) -> wire.DeployPlanView:
    """Shows what deploying a version would do, and changes nothing."""
    own_name = _own_name(name)
    return await plan_deploy(node, own_name, as_stored(node, own_name, request))


async def deploy_release(node: NodeParts, name: str, request: wire.DeployRequest) -> wire.AppView:
    own_name = _own_name(name)
    async with node.registry.deployments.lock:
        await releasing.deploy(node, own_name, as_stored(node, own_name, request))
    return await get_app(node, name)


async def promote_release(
    node: NodeParts, name: str, request: wire.PromoteRequest
) -> wire.PromotionView:
    async with node.registry.deployments.lock:
        return await promoting.promote(node, _find_application(node, name), request)


async def retire_release(node: NodeParts, name: str, request: wire.RetireRequest) -> wire.AppView:
    async with node.registry.deployments.lock:
        await releasing.retire(node, _find_application(node, name), request.release)
    return await get_app(node, name)


async def delete_app(node: NodeParts, name: str) -> None:
    stored_name = _find_application(node, name).name
    deployments = node.registry.deployments
    async with deployments.lock:
        if commands := await list_private_queues(node, _find_application(node, name)):
            await node.proposer.propose_all(commands)
        if not is_in_use(node.raft.state, stored_name):
            await store_canary_defaults(node, _find_application(node, name), [])
            deployments.canary_defaults.pop(stored_name, None)
        await propose(node, DeleteApplication(stored_name))
        deployments.problems.pop(stored_name, None)


async def pin_version(node: NodeParts, name: str, id_or_release: str | None) -> wire.AppView:
    version = _find_version(node, name, id_or_release)
    return await _change_pin(node, name, PinVersion(version.application, version.name))


async def unpin_version(node: NodeParts, name: str) -> wire.AppView:
    return await _change_pin(node, name, PinVersion(_find_application(node, name).name))


async def _change_pin(node: NodeParts, name: str, command: PinVersion) -> wire.AppView:
    async with node.registry.deployments.lock:
        if _find_application(node, name).releases:
            raise ProblemError(
                "conflict",
                "This application's current release is chosen by `quorate apps deploy`, so it has "
                "no pin. Nothing was changed. To roll back, deploy the earlier release.",
            )
        await propose(node, command)
        await deploying.reconcile(node, command.name)
    return await get_app(node, name)


def _own_name(name: str) -> str:
    """Returns a valid name without the caller's tenant prefix. Raises ProblemError."""
    name = name.removeprefix(PRINCIPAL.get().prefix)
    if not re.match(wire.APPLICATION_NAME, name):
        raise validation_error("/name", f"an application's name has {wire.APPLICATION_NAME_RULE}")
    return name


def _find_application(node: NodeParts, name: str) -> Application:
    return named_row(name, node.raft.state.tables.applications)


def _require_visible_task(node: NodeParts, name: str) -> None:
    """Hides an application from a key that may use none of its tasks' queues."""
    tables = node.raft.state.tables
    versions = tables.versions.of(_find_application(node, name).name)
    queues = {task.queue for each in versions for task in each.outline.tasks.values()}
    if not any(map(PRINCIPAL.get().sees, queues or [with_tenant("default")])):
        raise problem_from_rejection(Rejected.UNKNOWN, about=tables.applications)


def _find_version(node: NodeParts, name: str, id_or_release: str | None) -> Version:
    """Returns a version of an application, by default the current one."""
    row = _find_application(node, name)
    wanted = id_or_release or row.current.rpartition("@")[2]
    versions = node.raft.state.tables.versions.of(row.name)
    if row.releases:  # A release also has the versions of its pools and of the CI runner.
        versions.sort(key=lambda each: each.name != row.current)
    found = next((each for each in versions if wanted in (each.id, each.release or None)), None)
    if found is None:
        raise ProblemError(
            "unknown_application",
            f"the application has no version or release {wanted!r}: `quorate apps show "
            f"{name}` lists its versions",
            pointer="/version",
        )
    return found


async def _with_stranded(node: NodeParts, view: wire.AppView) -> wire.AppView:
    name = PRINCIPAL.get().prefix + view.name
    search = stranded_jobs(node.raft.state, node.ready, node.registry.code_fit, name)
    found = await TimeSlicer(node.clock).run(search)
    return replace(view, stranded=[each.text for each in found])


def _view(node: NodeParts, row: Application, lanes: Counter[tuple[str, str]]) -> wire.AppView:
    state = node.raft.state
    versions = [_version_view(node, row, each) for each in state.tables.versions.of(row.name)]
    footprint = Footprint(state, row.name)
    own_lanes = (lane for lane in lanes if lane[1] in footprint.tasks and footprint.has(*lane))
    return wire.AppView(
        name=without_tenant(row.name),
        current=row.current.rpartition("@")[2] or None,
        pinned=row.pinned.rpartition("@")[2] or None,
        workers=sum(each.workers for each in versions),
        unfinished_jobs=sum(lanes[lane] for lane in own_lanes),
        problem=node.registry.deployments.problems.get(row.name),
        versions=versions,
        deployed=bool(row.releases),
        accepted=[*row.accepted],
        deploys=_deploy_views(row),
        declarations=[
            wire.OwnedView(
                each.kind,
                each.name,
                without_tenant(each.stored_as),
                time_field(each.stopped_ms),
                each.kept_for.rpartition("@")[2] or None,
            )
            for each in row.owned
        ],
    )


def _version_view(node: NodeParts, row: Application, version: Version) -> wire.AppVersionView:
    state = node.raft.state
    workers, worker_ids = state.tables.workers, workers_of(state, version.name)
    completed, failed = version.completed, version.failed
    for worker_id, tally in node.registry.completions.tallies.items():
        if (ran := state.tables[WorkerVersions].find(worker_id)) and ran.version == version.name:
            completed, failed = completed + tally.completed, failed + tally.failed
    is_live = any(active_workers(state, version))
    return wire.AppVersionView(
        id=version.id,
        release=version.release or None,
        state="current" if version.name == row.current else "live" if is_live else "inactive",
        workers=len(worker_ids),
        running_jobs=sum(len(workers[each].running) for each in worker_ids),
        bound_runs=bound_runs(node, row, version),
        crashes=version.crashes,
        completed=completed,
        failed=failed,
        failure_rate=failed / (completed + failed) if completed + failed else None,
        first_seen_at=time_field(version.created_ms),
    )


def _deploy_views(row: Application) -> list[wire.DeployView]:
    """Returns the newest first."""
    ids = [each.version_id for each in row.deploys]
    views = []
    for position, each in enumerate(row.deploys):
        is_rollback = position > 0 and ids.index(each.version_id) < ids.index(ids[position - 1])
        at = time_field(each.at_ms)
        views.append(wire.DeployView(each.version_id, each.release or None, at, is_rollback))
    return views[::-1]
