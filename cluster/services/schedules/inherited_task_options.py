"""Keeps the job options that a schedule's request omitted in step with its task's declaration.

A schedule holds its final options, so that starting a run needs no declaration. The state also
records which options the request gave, and which queues its key could use. When a declaration
changes, the leader computes the other options again on behalf of that key, and stores the schedule
with the same plan and the same next run. The steps of a scheduled workflow follow their tasks'
declarations and their template in the same way.

The request that changes a declaration does this at once. `TaskDefaultsSyncer` finishes the work
after a change of leader, and catches schedules that were stored or restored at the same time.
"""

import asyncio
import logging
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Any

from msgspec import UNSET
from msgspec.structs import asdict, replace

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.tenant_key_cache import DataKeyMissing
from cluster.actors.proposals.audit_context import SIGNER
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine import views
from cluster.machine.base.command_results import Rejected
from cluster.machine.commands import PutSchedule
from cluster.machine.reducers.templates.versions import templates
from cluster.machine.stored.jobs.rows import Callback
from cluster.machine.stored.schedules.commands import PutOpenSchedule, PutPipelineSchedule
from cluster.machine.stored.schedules.rows import Omissions, ScheduledWorkflow
from cluster.machine.stored.schedules.tables.side_tables import ScheduleOmissionTable
from cluster.machine.views import ScheduleView
from cluster.services.access.principals import ANYBODY, PRINCIPAL, prefix_for_tenant
from cluster.services.access.queue_scope import ANY, require_queue_access
from cluster.services.base.decoding import BodyDecoder, encode_json
from cluster.services.base.errors import ProblemError
from cluster.services.base.times import to_ms
from cluster.services.jobs.declared_task_defaults import (
    FOLLOW_UPS,
    OPTIONS,
    find_declaration,
    given_options,
    with_defaults,
)
from cluster.services.jobs.job_options import spec_of
from cluster.services.schedules.callback_and_lock_conversion import (
    decrypt_schedule,
    depends_on_past,
    keep_runs_of,
    links_of,
    max_active_runs_of,
    with_callbacks_and_requirements,
    workflow_of,
)
from cluster.services.schedules.render import schedule_definition
from quorate.wire import schedules as wire
from quorate.wire.parsing.encoded_attributes import ORIGIN_TAGS
from quorate.wire.parsing.job_fields import CallbackRequest

log = logging.getLogger("quorate.schedules")

REASON = "declaration"
PROPOSALS_AT_ONCE = 100
IN_REQUEST_MAX = 1_000  # The most schedules that are updated while the declaring worker waits.
# Follow-up jobs beyond this depth keep the options that they have. The record of given options has
# a path for each, so its size would otherwise grow with the square of a chain's length.
RECORDED_DEPTH_MAX = 8
OMITTED_VALUES = {name: getattr(CallbackRequest(), name) for name in OPTIONS}
# A stored definition does not tell an empty value of these options from an omitted one.
EMPTY_VALUES: dict[str, Any] = {
    "tags": [],
    "locks": [],
    "keys": {},
    "costs": {},
    "resources": {},
    "requires": {},
    "avoids": {},
    "prefers": {},
    "metadata": {},
    "description": "",
}
_decode: BodyDecoder[wire.ScheduleRequest] = BodyDecoder(wire.ScheduleRequest, False)

# For each schedule, a hash of everything that its options were last computed from.
InputHashes = dict[str, int]


def omitted_options(node: NodeParts, schedule_id: str) -> Omissions | None:
    return node.raft.state.tables[ScheduleOmissionTable].find(schedule_id)


def explicit_request(definition: ScheduleView | PutSchedule) -> wire.ScheduleRequest:
    """Converts a stored definition into a request that gives every option explicitly."""
    return _decode.decode_json(encode_json(schedule_definition(definition)))


# -- requests --------------------------------------------------------------------------------------


def with_defaults_and_omissions(
    node: NodeParts, request: wire.ScheduleRequest
) -> tuple[wire.ScheduleRequest, Omissions | None]:
    """Returns the request with its task's declared defaults, and the record of what it omitted."""
    complete = with_defaults(node, request)
    return complete, _of_current_key(
        {*_explicit_options(request)}, has_defaults=complete is not request
    )


def _of_current_key(given: set[str], *, has_defaults: bool) -> Omissions:
    principal = PRINCIPAL.get()
    return Omissions(
        tuple(sorted(given)), principal.tenant, tuple(sorted(principal.queues)), has_defaults
    )


def nothing_omitted(request: wire.ScheduleRequest) -> Omissions:
    return _of_current_key({*_all_options(request)}, has_defaults=False)


def _recorded_follow_ups(job: Any, path: str) -> Iterator[tuple[str, Any]]:
    """Yields the field name and request of each follow-up job whose options are recorded."""
    if path.count("/") < RECORDED_DEPTH_MAX:
        for name in FOLLOW_UPS:
            if (follow_up := getattr(job, name)) is not None:
                yield name, follow_up


def _explicit_options(job: Any, path: str = "") -> Iterator[str]:
    """Yields the options that a request gives, as `queue` or `on_success/queue`. No declaration
    applies to a shell command, so all of its options count as given."""
    for name in OPTIONS if job.command is not None else given_options(job):
        yield path + name
    for name, follow_up in _recorded_follow_ups(job, path):
        yield from _explicit_options(follow_up, f"{path}{name}/")


def _all_options(job: Any, path: str = "") -> Iterator[str]:
    yield from (path + name for name in OPTIONS)
    for name, follow_up in _recorded_follow_ups(job, path):
        yield from _all_options(follow_up, f"{path}{name}/")


def _option(path: str) -> str:
    return path.partition("/")[0]


def omissions_after_change(
    node: NodeParts, view: ScheduleView, request: wire.ScheduleRequest, names: Collection[str]
) -> Omissions | None:
    """Returns the record of omitted options after a partial change. `request` is the changed
    definition before defaults are filled in, and `names` are the fields that were changed."""
    old, principal = omitted_options(node, view.id), PRINCIPAL.get()
    before = old.given if old is not None else _all_options(request)
    given = {path for path in before if _option(path) not in names}
    given |= {
        path for path in _explicit_options(request) if _option(path) in names or "command" in names
    }
    if old is None:
        gives_all = given.issuperset(_all_options(request))
        return None if gives_all else _of_current_key(given, has_defaults=True)
    is_confined = bool(principal.queues) and not principal.has_tenant
    if not is_confined and not any(name in names for name in ("queue", *FOLLOW_UPS)):
        return replace(old, given=tuple(sorted(given)))  # the limits of the first key still hold
    if (principal.tenant, principal.queues) != (old.tenant, frozenset(old.queues)):
        # The queues that were chosen for another key must not move with the rights of this one.
        given |= {
            path
            for path in _all_options(request)
            if path.endswith("queue") and _option(path) not in names
        }
        given |= {path.removesuffix("/queue") for path in given}  # nor their follow-up jobs
    return _of_current_key(given, has_defaults=True)


def changed_options(view: ScheduleView, request: wire.ScheduleRequest) -> set[str]:
    """Returns the options in which a request differs from the stored schedule."""
    stored = explicit_request(view)
    if request.progress_timeout_seconds is None:
        request = replace(request, progress_timeout_seconds=UNSET)
    names = {name for name in OPTIONS if getattr(request, name) != getattr(stored, name)}
    own_tags = [
        [tag for tag in each.tags or () if not tag.startswith(ORIGIN_TAGS)]
        for each in (request, stored)
    ]
    return names - {"tags"} if own_tags[0] == own_tags[1] else names


def with_omissions(put: PutSchedule, omissions: Omissions) -> PutOpenSchedule:
    fields: dict[str, Any] = {name: getattr(put, name) for name in PutSchedule.__struct_fields__}
    on_success, on_failure, needs = links_of(put)
    command = PutOpenSchedule(
        **fields, on_success=on_success, on_failure=on_failure, needs=needs, omissions=omissions
    )
    return with_ledger(command, workflow_of(put), put)


def with_ledger(
    put: PutOpenSchedule, workflow: ScheduledWorkflow | None, like: PutSchedule | ScheduleView
) -> PutOpenSchedule:
    """Adds the workflow, and the ledger options of `like`, to the command that stores a schedule.
    Without `keep_runs`, the command is returned unchanged."""
    if not (keep_runs := keep_runs_of(like)):
        return put
    options = {
        "workflow": workflow,
        "keep_runs": keep_runs,
        "depends_on_past": depends_on_past(like),
        "max_active_runs": max_active_runs_of(like),
    }
    return PutPipelineSchedule(**{**asdict(put), **options})


# -- computing the options again -------------------------------------------------------------------


@contextmanager
def acting_as_author(omissions: Omissions, creator: str = "") -> Iterator[None]:
    """Makes the enclosed block act with the tenant and queues of the API key that stored the
    schedule.
    """
    queues, tenant = omissions.queues, omissions.tenant
    queue_prefixes = tuple(queue[:-1] for queue in queues if queue.endswith(ANY))
    principal = ANYBODY._replace(
        queues=frozenset(queues),
        beginnings=queue_prefixes,
        tenant=tenant,
        prefix=prefix_for_tenant(tenant),
        label=creator,
    )
    token = PRINCIPAL.set(principal)
    try:
        yield
    finally:
        PRINCIPAL.reset(token)


def _only_given(job: Any, given: Collection[str], path: str = "") -> Any:
    """Turns a stored definition back into a request that has only the options in `given`."""
    changes = {name: value for name, value in OMITTED_VALUES.items() if path + name not in given}
    if job.name is not UNSET:  # A schedule that starts a workflow has no task, and no such options.
        for name, empty in EMPTY_VALUES.items():
            if getattr(job, name) is None:
                changes.setdefault(name, empty)
    origins = [tag for tag in dict.fromkeys(job.tags or ()) if tag.startswith(ORIGIN_TAGS)]
    if "tags" in changes and origins:
        changes["tags"] = origins
    for name, follow_up in _recorded_follow_ups(job, path):
        if name not in changes:
            changes[name] = _only_given(follow_up, given, f"{path}{name}/")
    return replace(job, **changes)


def _with_recorded_defaults(node: NodeParts, bare: wire.ScheduleRequest) -> Any:
    """Applies `with_defaults`, except to follow-up jobs whose options are not recorded. A default
    that was added there could never be removed again."""

    def restore_unrecorded(after: Any, before: Any, depth: int) -> Any:
        if after is before or depth > RECORDED_DEPTH_MAX:
            return before
        follow_ups = {
            name: restore_unrecorded(getattr(after, name), follow_up, depth + 1)
            for name in FOLLOW_UPS
            if (follow_up := getattr(before, name)) is not None
        }
        return replace(after, **follow_ups)

    return restore_unrecorded(with_defaults(node, bare), bare, 0)


def with_current_defaults(
    node: NodeParts, put: PutSchedule, omissions: Omissions, stored: ScheduleView | None
) -> PutOpenSchedule:
    """Returns the command with the declared options in place of those that were left out. Raises
    ProblemError and DataKeyMissing."""
    with acting_as_author(omissions, put.spec.created_by or ""):
        bare = _only_given(explicit_request(put), omissions.given)
        request = _with_recorded_defaults(node, bare)
        spec = spec_of(request, node.settings).with_creator(put.spec.created_by)
        owner_of = node.data_keys.owner_of
        if not PRINCIPAL.get().sees(spec.queue) or owner_of(spec.queue) != owner_of(put.spec.queue):
            # The key may not use `default`, or the queue is another tenant's: stay in the queue.
            in_same_queue = replace(bare, queue=explicit_request(put).queue)
            request = _with_recorded_defaults(node, in_same_queue)
            spec = spec_of(request, node.settings).with_creator(put.spec.created_by)
        require_queue_access(spec.queue)
        fields = {name: getattr(put, name) for name in PutSchedule.__struct_fields__}
        changed = replace(
            PutSchedule(**fields),
            spec=spec,
            queue_timeout_ms=to_ms(request.queue_timeout_seconds or 0),
            total_timeout_ms=to_ms(request.total_timeout_seconds or 0),
        )
        changed = with_callbacks_and_requirements(node, changed, request, stored)
    command = with_omissions(changed, replace(omissions, has_defaults=request is not bare))
    return with_ledger(command, None, put)


async def _with_current_workflow(
    node: NodeParts, put: PutOpenSchedule, omissions: Omissions, stored: ScheduleView
) -> PutOpenSchedule:
    """Returns the command with the workflow built from the current template and declarations.
    Raises ProblemError and DataKeyMissing."""
    from cluster.services.schedules.scheduled_workflows import build, without_job_options

    with acting_as_author(omissions, put.spec.created_by or ""):
        bare = _only_given(without_job_options(explicit_request(put)), omissions.given)
        request = _with_recorded_defaults(node, bare)
        spec, _, workflow = await build(node, request, stored)
        changed = with_callbacks_and_requirements(node, replace(put, spec=spec), request, stored)
    return with_ledger(with_omissions(changed, omissions), workflow, stored)


def _options(definition: ScheduleView | PutSchedule) -> tuple[object, ...]:
    timeouts = definition.queue_timeout_ms, definition.total_timeout_ms
    workflow = workflow_of(definition)
    digest = workflow and workflow.digest
    return definition.spec, timeouts, links_of(definition), digest, own_retries_of(definition)


def own_retries_of(definition: ScheduleView | PutSchedule) -> list[bool]:
    """Returns `has_own_retries` of each job of a schedule."""
    workflow = workflow_of(definition)
    pending: list[Any] = [*links_of(definition)[:2], *(workflow.steps if workflow else ())]
    found = [definition.spec.has_own_retries]
    while pending:
        if (job := pending.pop()) is not None:
            found.append(job.spec.has_own_retries)
            pending += getattr(job, "undo", None), job.on_success, job.on_failure
    return found


async def _refresh_command(node: NodeParts, schedule_id: str) -> PutOpenSchedule | None:
    """Returns the command that brings a schedule up to date, or None if it is up to date."""
    view = views.schedule(node.raft.state, schedule_id)
    omissions = omitted_options(node, schedule_id)
    assert view is not None and omissions is not None
    with acting_as_author(omissions):
        view = decrypt_schedule(node, view)
    stored = PutOpenSchedule(
        schedule_id=view.id,
        spec=view.spec,
        payload=view.payload,
        cron="",
        every_ms=0,
        next_fire_ms=view.next_fire_ms,
        replace=True,
        queue_timeout_ms=view.queue_timeout_ms,
        total_timeout_ms=view.total_timeout_ms,
        plan=view.plan,
        overlap=view.overlap,
        max_executions=view.max_executions,
        next_nominal_ms=view.next_nominal_ms,
        expected_version=view.version,
        reason=REASON,
        on_success=view.on_success,
        on_failure=view.on_failure,
        needs=view.needs,
    )
    stored = with_ledger(stored, view.workflow, view)
    if view.workflow is None:
        command = with_current_defaults(node, stored, omissions, view)
    else:
        command = await _with_current_workflow(node, stored, omissions, view)
    if _options(command) == _options(view):
        return None
    return replace(command, expected_omissions=omissions)


def _tasks(name: str, *follow_ups: Callback | None) -> Iterator[str]:
    yield name
    for each in filter(None, follow_ups):
        yield from _tasks(each.spec.name, each.on_success, each.on_failure)


def _input_hash(node: NodeParts, schedule_id: str, only: Collection[str] | None) -> int | None:
    """Returns a hash of the declarations and templates from which a schedule's omitted options are
    derived, to detect changes. Returns None if no declaration concerns the schedule.
    """
    tables = node.raft.state.tables
    row, omissions = tables.schedules.get(schedule_id), omitted_options(node, schedule_id)
    if row is None or omissions is None or ("schedule", schedule_id) in tables.applications.owners:
        return None  # A manifest has all the options of its schedules.
    links = tables.schedule_links.find(schedule_id)
    tasks = [*_tasks(row.spec.name, links.on_success, links.on_failure)]
    workflow, versions = tables.schedule_workflows.find(schedule_id), list[object]()
    if workflow is not None:
        for step in workflow.steps:
            tasks += _tasks(step.spec.name, step.undo, step.on_success, step.on_failure)
        tasks = [*dict.fromkeys(tasks)]
    names = [*tasks]
    if workflow is not None and workflow.template:  # the tenant's own, or a shared one
        names += [prefix_for_tenant(omissions.tenant) + workflow.template, workflow.template]
        rows = map(templates(node.raft.state).find, names[-2:])
        versions = [each and (each.active, each.changed_ms) for each in rows]
    if only is not None and not any(name in only for name in names):
        return None
    tenants = dict.fromkeys(("", omissions.tenant, row.spec.queue.partition(".")[0]))
    task_declarations = tuple(
        find_declaration(node, tenant, task) for task in tasks for tenant in tenants
    )
    if workflow is None and not omissions.has_defaults and not any(task_declarations):
        return None
    if any(task_declarations):
        versions.append(tables.applications.private_writes)
    level = node.raft.feature_level
    return hash((row.version, level, omissions, task_declarations, *versions))


async def sync_task_defaults(
    node: NodeParts, input_hashes: InputHashes, only: Collection[str] | None = None
) -> bool:
    """Stores the schedules again whose options are out of date. With `only`, looks at a limited
    number of schedules of these tasks or templates. Returns False if some must be tried
    again."""
    slicer, is_done, count = TimeSlicer(node.clock), True, 0
    commands: list[PutOpenSchedule] = []
    previous_hashes = input_hashes.copy()
    input_hashes.clear()
    for schedule_id in node.raft.state.tables[ScheduleOmissionTable].ids():
        await slicer.step()
        if (input_hash := _input_hash(node, schedule_id, only)) is None:
            continue
        count += 1
        if only is not None and count > IN_REQUEST_MAX:
            break
        input_hashes[schedule_id] = input_hash
        if previous_hashes.get(schedule_id) == input_hash:
            continue
        try:
            command = await _refresh_command(node, schedule_id)
        except (ProblemError, DataKeyMissing) as error:
            log.warning(
                "schedule %s could not be updated to its task's new options: %s", schedule_id, error
            )
            continue
        if command is not None:
            del input_hashes[schedule_id]
            commands.append(command)
        if len(commands) >= PROPOSALS_AT_ONCE:
            is_done &= await _store(node, commands)
            commands = []
    return await _store(node, commands) and is_done


async def _store(node: NodeParts, commands: list[PutOpenSchedule]) -> bool:
    """Proposes the commands, and returns whether all were accepted. A command is refused if its
    schedule has fired or was changed in the meantime."""
    token = SIGNER.set("")  # the cluster makes this change, not the worker's key
    try:
        results = await asyncio.gather(*map(node.proposer.propose, commands))
    finally:
        SIGNER.reset(token)
    return not any(isinstance(result, Rejected) for result in results)
