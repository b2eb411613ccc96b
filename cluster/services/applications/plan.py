"""Works out what deploying a version would change, and which stored work is incompatible."""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from cluster.actors.applications.call_comparison import (
    are_comparable,
    basic_form,
    has_same_parameters,
)
from cluster.actors.applications.fit_verdicts import Tasks
from cluster.actors.applications.graph_differences import describe_change
from cluster.actors.applications.live_versions import active_workers
from cluster.actors.applications.replaced_releases import other_running_versions
from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.reducers.applications.standing import is_deployed
from cluster.machine.state import State
from cluster.machine.stored.applications.rows import Application, Outline, StepCode, Version
from cluster.machine.stored.applications.standing import current_versions
from cluster.machine.stored.applications.tables import WorkerVersions
from cluster.policy.timing import Occurrence
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.tenant_name_prefixes import without_tenant
from cluster.services.applications.affected_work import Survey
from cluster.services.applications.caller_record import CallerRecord
from cluster.services.applications.future_calls import FutureCalls
from cluster.services.applications.limit_changes import (
    limit_changes,
    override_notes,
    removed_key_notes,
)
from cluster.services.applications.manifest import (
    outline_of,
    read_declared,
    version_without_outline,
)
from cluster.services.applications.plan_warnings import (
    alert_warnings,
    caller_warnings,
    event_warnings,
    new_rule_warnings,
    removed_rule_warnings,
    result_warnings,
    schedule_warnings,
    workflow_warnings,
)
from cluster.services.applications.shard_declarations import require_same_sharding, shard_findings
from cluster.services.applications.shared_tasks import sharing_findings
from cluster.services.applications.skipped_steps import runs_that_skip_steps
from cluster.services.applications.switch import Switch
from cluster.services.applications.unowned_definitions import unowned_definitions
from cluster.services.applications.unstarted_runs import Graphs
from cluster.services.base.errors import ProblemError
from cluster.services.base.times import time_field
from cluster.services.manifests.stored_manifests import stored_manifest
from quorate.wire import applications as wire
from quorate.wire.applications import PlannedChangeView

NEXT_RUNS = 3
DETAILS_MAX = 5  # for each changed declaration
TENANTS_NAMED_MAX = 50
OTHER_SDK = (
    "only one of the two versions has contracts, so their parameters were not compared, and only "
    "readable payloads were checked"
)


async def plan_deploy(
    node: NodeParts, name: str, request: wire.VersionRequest
) -> wire.DeployPlanView:
    """Raises ProblemError if a worker of this version would be refused."""
    state, version = node.raft.state, version_without_outline(name, request)
    declared = await read_declared(node, request.manifest)
    outline, notes = await outline_of(node, version, request.manifest, declared)
    row = state.tables.applications.find(version.application) or Application(version.application)
    current = state.tables.versions.find(row.current)
    version = _as_stored(node, request, replace(version, outline=outline), current)
    switch = Switch(node, row, version)
    await switch.build(declared)
    tasks = request.manifest.tasks
    current_manifest = _manifest_of(node, current)
    current_tasks = current_manifest.tasks
    retyped = {
        key
        for key, old in current_tasks.items()
        if not has_same_parameters(tasks.get(key, old), old)
    }
    changes = [*_code_changes(Outline() if current is None else current.outline, outline, retyped)]
    changes += [await _with_next_runs(node, switch, each) for each in switch.described]
    slicer = TimeSlicer(node.clock)
    live = [each for each in state.tables.versions.of(row.name) if any(active_workers(state, each))]
    others = other_running_versions(state, current, node.registry.is_connected) if current else []
    # An idle canary may be abandoned, so its stored work counts, and its callers do not.
    protected = [*others, *_idle_canaries(state, row, version)]
    other_tasks = [_manifest_of(node, each).tasks for each in protected]
    calls = FutureCalls(node, tasks, current_tasks, other_tasks)
    await slicer.run(
        calls.compare_with(_manifest_of(node, each).tasks for each in (current, *live))
    )
    graphs = Graphs(node, {version.name: request.manifest})
    survey = Survey(
        node,
        row,
        version,
        tasks=tasks,
        schedules=declared.schedules,
        calls=calls,
        callers=[*filter(None, (current, *live))],
        also_running=protected,
    )
    await survey.find_moving_runs(graphs)
    await slicer.run(survey.run())
    worker_ids = _worker_ids(state, row, current_versions(state, row.name))
    before = await read_declared(node, wire.ManifestRequest(rules=current_manifest.rules))
    require_same_sharding(node, row, request.manifest)
    unowned, unowned_notes = await slicer.run(
        unowned_definitions(node, version, switch.command.owned, is_first=current is None)
    )
    warnings = [
        *unowned,
        *sharing_findings(state, version, accepted=()),
        *schedule_warnings(state, row, changes),
        *shard_findings(node, row, request.manifest),
    ]
    strict: list[wire.FindingView] = []
    record = CallerRecord(state, row.name)
    if current is not None:
        # Reverting a release that has never had a worker leaves all results as they are.
        earlier = {} if worker_ids else _manifest_of(node, _predecessor(state, row)).tasks
        compare = partial(_task_warnings, state, record, current, version, earlier)
        stopping, strict = await slicer.run(_stopping_and_strict(compare, current_tasks, tasks))
        warnings += stopping
        warnings += await workflow_warnings(graphs, record, current, version)
        warnings += await slicer.run(event_warnings(before.rules, declared.rules))
        warnings += alert_warnings(state, current, version)
    for other in others:
        if other.release_name != version.release_name:
            known_findings = {(each.id, each.can_wait) for each in (*warnings, *strict)}
            found = await _warnings_for_other(node, graphs, record, other, version, tasks)
            strict += [each for each in found if (each.id, each.can_wait) not in known_findings]
    worker_ids += _worker_ids(state, row, [each.name for each in protected])
    if not all(are_comparable(task, current_tasks.get(key, task)) for key, task in tasks.items()):
        notes.append(OTHER_SDK)
    notes += [
        *switch.warnings,
        *unowned_notes,
        *override_notes(state, prefix_owner(row.name), tasks),
        *removed_key_notes(state, prefix_owner(row.name), current_tasks, tasks),
        *record.notes,
        *_when_it_takes_effect(node, row, version, current),
    ]
    tenants = _tenants_with_application(state, name)
    return wire.DeployPlanView(
        application=name,
        version=version.id,
        release=version.release or None,
        current=None if current is None else current.id,
        changes=[*changes, *limit_changes(state, prefix_owner(row.name), current_tasks, tasks)],
        affected=[
            *survey.affected,
            *await runs_that_skip_steps(node, graphs, current, version),
            *switch.doubts,
        ],
        notes=[*notes, *_unchecked_tenants_notes(tenants), *(each.text for each in strict)],
        lanes=survey.lanes,
        following_job_ids=survey.following,
        moving_job_ids=survey.moving,
        findings=warnings,
        strict_findings=strict,
        calls=calls.views,
        live_releases=sorted({each.release for each in live if each.release}),
        already_unfit=survey.already_unfit,
        refused_job_ids=survey.refused,
        current_release=None if current is None else current.release,
        current_worker_ids=None if current is None else worker_ids,
        also_running=sorted({each.release for each in protected if each.release}),
        before_promotion=[
            *await slicer.run(new_rule_warnings(before.rules, declared.rules)),
            *await slicer.run(removed_rule_warnings(before.rules, declared.rules)),
        ],
        unchecked_tenants=tenants,
        excused_findings=record.excused_ids,
        silent_findings=record.silent_ids,
    )


def _tenants_with_application(state: State, name: str) -> list[str]:
    """Returns this cell's tenants that have an application of this name. A tenant's key learns
    nothing about other tenants."""
    if PRINCIPAL.get().tenant:
        return []
    suffix = f".{name}"
    stored_names = state.tables.applications.by_name
    return [each.removesuffix(suffix) for each in stored_names if each.endswith(suffix)]


def _unchecked_tenants_notes(tenants: list[str]) -> Iterator[str]:
    if not tenants:
        return
    names = ", ".join(tenants[:TENANTS_NAMED_MAX])
    if len(tenants) > TENANTS_NAMED_MAX:
        names += f" and {len(tenants) - TENANTS_NAMED_MAX:,} more"
    yield (
        f"these tenants have their own application of this name, which was not checked: {names}. "
        "Run the plan with the API key of each tenant"
    )


def _as_stored(
    node: NodeParts, request: wire.VersionRequest, version: Version, current: Version | None
) -> Version:
    if current is not None and not request.queues:  # The workers' flags are not in the code.
        beyond_code = (each for each in current.served if each not in current.outline.queues)
        version = replace(version, served=tuple(beyond_code))
    known = node.raft.state.tables.versions.find(version.name)
    created_ms = node.clock.now_ms() if known is None else known.created_ms
    return replace(version, created_ms=created_ms)


def _idle_canaries(state: State, row: Application, planned: Version) -> list[Version]:
    return [
        each
        for each in state.tables.versions.of(row.name)
        if row.current and row.state_of(each.release_name) == "canary"
        if each.name != planned.name and not any(active_workers(state, each))
    ]


def _stopping_and_strict(
    compare: Callable[[Tasks, Tasks], Yielding[list[wire.FindingView]]], old: Tasks, new: Tasks
) -> Yielding[tuple[list[wire.FindingView], list[wire.FindingView]]]:
    """A change that only exact contracts show is often harmless, so it is a strict finding."""
    found = yield from compare(old, new)
    if not found:
        return [], []
    basic_old = yield from _basic_forms(old)
    basic_new = yield from _basic_forms(new)
    basic = yield from compare(basic_old, basic_new)
    ids = {each.id for each in basic}
    stopping = [each for each in found if each.id in ids]
    return stopping, [each for each in found if each.id not in ids]


def _basic_forms(tasks: Tasks) -> Yielding[Tasks]:
    forms = {}
    for name, task in tasks.items():
        forms[name] = basic_form(task)
        yield
    return forms


def _task_warnings(
    state: State,
    record: CallerRecord,
    old: Version,
    new: Version,
    earlier: Tasks,
    old_tasks: Tasks,
    new_tasks: Tasks,
) -> Yielding[list[wire.FindingView]]:
    callers = yield from caller_warnings(state, record, old, old_tasks, new, new_tasks)
    results = yield from result_warnings(old, old_tasks, new_tasks, earlier)
    return callers + results


async def _warnings_for_other(
    node: NodeParts,
    graphs: Graphs,
    record: CallerRecord,
    other: Version,
    version: Version,
    tasks: Tasks,
) -> list[wire.FindingView]:
    """Checks the callers of a release that runs without being current."""
    slicer = TimeSlicer(node.clock)
    old_tasks = _manifest_of(node, other).tasks
    found = await slicer.run(
        _task_warnings(node.raft.state, record, other, version, {}, old_tasks, tasks)
    )
    found += await workflow_warnings(graphs, record, other, version)
    context = f"release {other.release_name} is running, so it counts as current"
    return [replace(each, text=f"{each.text} ({context})") for each in found]


def _worker_ids(state: State, row: Application, names: Collection[str]) -> list[str]:
    """Returns the workers of these versions, including the ones that have left."""
    workers = state.tables[WorkerVersions].of(row.name)
    return [f"w{each.worker_id}" for each in workers if each.version in names]


def _predecessor(state: State, row: Application) -> Version | None:
    names = (f"{row.name}@{each.version_id}" for each in reversed(row.deploys))
    return state.tables.versions.find(next((each for each in names if each != row.current), ""))


def _manifest_of(node: NodeParts, version: Version | None) -> wire.ManifestRequest:
    if version is not None:
        with suppress(ProblemError):  # Its key was deleted, together with all payloads.
            return stored_manifest(node, version)
    return wire.ManifestRequest()


def _when_it_takes_effect(
    node: NodeParts, row: Application, version: Version, current: Version | None
) -> list[str]:
    if current is None:
        return [
            "this is the application's first version, so only the jobs of its tasks are checked"
        ]
    if is_deployed(node.raft.state, row.name):
        return []
    if row.pinned not in ("", version.name):
        return [
            f"version {current.id} is pinned until `apps unpin` or `apps deploy` removes the pin"
        ]
    known = node.raft.state.tables.versions.find(version.name)
    if known is not None and known.rank < current.rank:
        return [f"this is a rollback, so it applies when the last worker of {current.id} has left"]
    return []


async def _with_next_runs(
    node: NodeParts, switch: Switch, change: PlannedChangeView
) -> PlannedChangeView:
    if change.kind != "schedule" or change.name not in switch.timings:
        return change
    stored_as, timing = switch.timings[change.name]
    found, _ = await node.planner.preview(timing, stored_as, node.clock.now_ms(), NEXT_RUNS)
    times = (time_field(each.fire_ms) for each in found if isinstance(each, Occurrence))
    return replace(change, next_runs=[*filter(None, times)])


# -- tasks, queues and workflows -------------------------------------------------------------------


def _code_changes(old: Outline, new: Outline, retyped: set[str]) -> Iterator[PlannedChangeView]:
    old_queues, new_queues = ({*map(without_tenant, each.queues)} for each in (old, new))
    yield from _changes_of("queue", old_queues, new_queues, lambda name: ())
    yield from _changes_of(
        "task", {*old.tasks}, {*new.tasks}, partial(_task_changes, old, new, retyped)
    )
    yield from _changes_of(
        "workflow",
        {*old.graphs},
        {*new.graphs},
        partial(_workflow_changes, old, new),
    )


def _changes_of(
    kind: str, before: set[str], after: set[str], compare: Callable[[str], Iterable[str]]
) -> Iterator[PlannedChangeView]:
    yield from (PlannedChangeView(kind, name, "add") for name in sorted(after - before))
    yield from (PlannedChangeView(kind, name, "remove") for name in sorted(before - after))
    for name in sorted(before & after):
        if details := [*compare(name)]:
            yield PlannedChangeView(kind, name, "change", "; ".join(details[:DETAILS_MAX]))


def _task_changes(old: Outline, new: Outline, retyped: set[str], name: str) -> Iterator[str]:
    before, after = old.tasks[name], new.tasks[name]
    if name in retyped:
        names = [", ".join(each.name for each in task.parameters) for task in (before, after)]
        if names[0] != names[1]:
            yield f"({names[0]}) -> ({names[1]})"
        elif bool(before.contract) == bool(after.contract):  # Otherwise the plan notes OTHER_SDK.
            yield "parameter types"
    if before.queue != after.queue:
        yield f"queue: {without_tenant(before.queue)} -> {without_tenant(after.queue)}"
    elif before.options != after.options:
        yield "options"


def _workflow_changes(old: Outline, new: Outline, name: str) -> Iterator[str]:
    if (name in old.continuing) != (name in new.continuing):
        yield f"continue_runs={name in new.continuing}"
    yield from _step_changes(old.graphs[name], new.graphs[name])


def _step_changes(old: Mapping[str, StepCode], new: Mapping[str, StepCode]) -> Iterator[str]:
    yield from (f"step {each} is new" for each in new if each not in old)
    yield from (f"step {each} is gone" for each in old if each not in new)
    for step_id, code in new.items():
        if old.get(step_id, code) != code:
            yield describe_change(step_id, old[step_id], code, "now", "afterwards")
