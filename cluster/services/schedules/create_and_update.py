"""Creates, replaces and patches schedules with optimistic concurrency control.

Storing an unchanged definition does nothing, so code may declare its schedules at every start. An
update is a compare-and-set on the version that it was computed from, and is retried after a
conflict.
"""

import asyncio
from collections.abc import Callable, Collection
from contextlib import nullcontext
from functools import partial
from typing import Any, Literal, NamedTuple

import msgspec
from msgspec import UNSET, Raw
from msgspec.structs import asdict, replace

from cluster.actors.errors import NotLeader, OutcomeUnknown
from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.encryption_envelopes import escape_plaintext
from cluster.actors.proposals.audit_context import audit_old_definition
from cluster.actors.schedules.interval_planning import IntervalPlanner, gaps_of
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine import views
from cluster.machine.base.command_results import Rejected, Result, ScheduleVersioned
from cluster.machine.base.schedule_timing_types import MissedRange
from cluster.machine.commands import PauseSchedule, PutSchedule, ResumeSchedule
from cluster.machine.reducers.templates.versions import templates
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.schedules.commands import (
    NoteOmissions,
    PutOpenSchedule,
    PutPipelineSchedule,
)
from cluster.machine.stored.schedules.rows import Omissions, ScheduledWorkflow
from cluster.machine.views import ScheduleView
from cluster.policy.timing import Occurrence, TimingError
from cluster.services.access.payload_redaction import require_readable_payloads
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.proposing import propose
from cluster.services.access.queue_scope import require_queue_access
from cluster.services.access.quota_enforcement import reserve_schedule_quota
from cluster.services.access.tenant_name_prefixes import with_tenant, without_tenant
from cluster.services.base.decoding import BodyDecoder, decode_any_numbers, encode_json
from cluster.services.base.errors import ProblemError, problem_from_rejection
from cluster.services.base.name_validation import validation_error
from cluster.services.base.times import to_ms
from cluster.services.jobs.declared_task_defaults import (
    FOLLOW_UPS,
    OPTIONS,
    given_options,
    with_defaults,
)
from cluster.services.jobs.job_options import render_callback, spec_of
from cluster.services.jobs.own_retries import without_own_retries
from cluster.services.jobs.request_to_job_groups import (
    ADVICE_SEND_ADDRESS,
    definition_payload,
    to_epoch_ms,
)
from cluster.services.jobs.shard_placement import require_unsharded
from cluster.services.manifests.ownership import declaring_application, require_replaceable
from cluster.services.schedules.callback_and_lock_conversion import (
    decrypt_schedule,
    depends_on_past,
    keep_runs_of,
    links_of,
    max_active_runs_of,
    with_callbacks_and_requirements,
    workflow_of,
)
from cluster.services.schedules.inherited_task_options import (
    acting_as_author,
    nothing_omitted,
    omissions_after_change,
    omitted_options,
    with_current_defaults,
    with_defaults_and_omissions,
    with_omissions,
)
from cluster.services.schedules.render import cache_time_texts, full_definition, schedule_definition
from cluster.services.schedules.request_to_plan import (
    adopt_anchors,
    plan_of,
    refuse_past_times,
    timing_problem,
)
from cluster.services.workflows.failure_rules import with_default_rule
from quorate.wire import schedules as wire
from quorate.wire.applications import DECLARED
from quorate.wire.parsing.encoded_attributes import NO_PAYLOAD
from quorate.wire.parsing.schedule_fields import KEEP_RUNS_DEFAULT
from quorate.wire.parsing.stored_secret_references import restore_secret_escapes
from quorate.wire.parsing.value_types import types_after_edit
from quorate.wire.schedule_logical_time import PLACEHOLDER

TRIES_MAX = 8  # The most tries of an update that conflicts with concurrent updates.
TRIGGER_FIELDS = ("schedule", "every_seconds", "at", "any_of")
WORK_FIELDS = ("name", "command", "workflow", "template")
WORKFLOW_RUN_OPTIONS = ("tags", *FOLLOW_UPS)  # the job options that a schedule of workflows has too
MERGED_FIELDS = ("dst", "retry")  # changed field by field; everything else is replaced as a whole

UpdateOutcome = Literal["created", "changed", "unchanged"]
REQUEST_FIELDS = frozenset(
    field.encode_name for field in msgspec.structs.fields(wire.ScheduleRequest)
)
_decode_request: BodyDecoder[wire.ScheduleRequest] = BodyDecoder(wire.ScheduleRequest, False)
_decode_fields = msgspec.json.Decoder(dict[str, Raw]).decode


class VersionPrecondition(NamedTuple):
    """The precondition that the headers If-Match and If-None-Match express."""

    version: int = 0  # 0: any
    must_exist: bool = False
    must_be_new: bool = False

    def check(self, view: ScheduleView | None) -> None:
        """Raises the problem `version_mismatch` if the schedule does not meet the precondition."""
        if view is None:
            if self.must_exist:
                raise version_mismatch_error(
                    "there is no such schedule, so it cannot match If-Match"
                )
        elif self.must_be_new:
            raise version_mismatch_error(
                "the schedule exists already, and the request has If-None-Match: *"
            )
        elif self.version and view.version != self.version:
            raise version_mismatch_error(
                f"the schedule is at version {view.version}, which is not the version in If-Match"
            )


def version_mismatch_error(detail: str) -> ProblemError:
    return ProblemError("version_mismatch", f"{detail}; nothing was changed")


class UpdateResult(NamedTuple):
    """The result of an update, with the schedule after and before it."""

    outcome: UpdateOutcome
    view: ScheduleView
    before: ScheduleView | None


class RequestedSchedule(NamedTuple):
    """A definition with its defaults filled in, and the record of the options that were left out.
    `is_partial`: the request changed only some fields of the stored definition. `author` has the
    tenant and the queues with which the workflow is built, if those are not the caller's."""

    request: wire.ScheduleRequest
    omissions: Omissions | None
    is_partial: bool = False
    author: Omissions | None = None


def requested_schedule(node: NodeParts, request: wire.ScheduleRequest) -> RequestedSchedule:
    if request.name is not UNSET and len(templates(node.raft.state)):
        from cluster.services.schedules.scheduled_workflows import with_template_named

        request = request if starts_workflow(request) else with_template_named(node, request)
    if not starts_workflow(request):
        return RequestedSchedule(*with_defaults_and_omissions(node, request))
    complete, omissions = with_defaults_and_omissions(node, replace(request, name=UNSET))
    return RequestedSchedule(replace(complete, name=request.name), omissions)


def with_default_failure_rule(request: wire.ScheduleRequest) -> wire.ScheduleRequest:
    """Call this only for a workflow that a client has sent, never for a stored one."""
    if request.workflow is None:
        return request
    return replace(request, workflow=with_default_rule(request.workflow))


def starts_workflow(request: wire.ScheduleRequest) -> bool:
    return request.workflow is not None or request.template is not None


def partial_update(
    node: NodeParts, view: ScheduleView, request: wire.ScheduleRequest, names: Collection[str]
) -> RequestedSchedule:
    """Prepares a partial update. `request` is the stored definition with the fields `names`
    changed."""
    omissions = omissions_after_change(node, view, request, names)
    return RequestedSchedule(with_defaults(node, request, only=names), omissions, True)


async def put_schedule_command(
    node: NodeParts,
    requested: RequestedSchedule,
    schedule_id: str,
    stored: ScheduleView | None = None,
) -> PutSchedule:
    """Builds the command like `draft_command`, and adds the record of omitted options. Raises
    ProblemError."""
    command = await draft_command(node, requested.request, schedule_id, stored, requested.author)
    if requested.omissions is None:
        is_open = isinstance(command, PutOpenSchedule)
        return with_omissions(command, nothing_omitted(requested.request)) if is_open else command
    if requested.is_partial and not starts_workflow(requested.request):
        # Another task or queue may have other defaults.
        return with_current_defaults(node, command, requested.omissions, stored)
    return with_omissions(command, requested.omissions)


async def draft_command(
    node: NodeParts,
    request: wire.ScheduleRequest,
    schedule_id: str,
    stored: ScheduleView | None = None,
    author: Omissions | None = None,
) -> PutSchedule:
    """Builds the command that stores the schedule, with its next occurrence. Raises
    ProblemError."""
    now_ms = node.clock.now_ms()
    plan = plan_of(request, now_ms)
    first: Occurrence | None = None
    if stored is not None:
        plan = adopt_anchors(plan, request, stored.plan)
        now_ms = max(now_ms, stored.accounted_ms)
    try:
        plan, first = await node.planner.plan_put(plan, schedule_id, now_ms)
    except TimingError as error:
        # A stored plan may be declared again even if it has no future occurrence now.
        if stored is None or plan != stored.plan:
            raise timing_problem(error, request) from None
    await asyncio.sleep(0)
    await cache_time_texts(node.clock, plan, *([] if stored is None else [stored.plan]))
    next_fire_ms = first.fire_ms if first else 0
    next_nominal_ms = first.nominal_ms if first else 0
    if stored is not None and plan == stored.plan and stored.next_nominal_ms:
        next_fire_ms, next_nominal_ms = stored.next_fire_ms, stored.next_nominal_ms
    queue_s, total_s = request.queue_timeout_seconds, request.total_timeout_seconds
    with nullcontext() if author is None else acting_as_author(author):
        spec, payload, workflow = await work_of(node, request, stored)
    put = PutSchedule(
        schedule_id=schedule_id,
        spec=spec if stored is None else spec.with_creator(stored.spec.created_by),
        payload=payload,
        cron="",
        every_ms=0,
        next_fire_ms=next_fire_ms,
        replace=stored is not None,
        queue_timeout_ms=to_ms(queue_s) if queue_s is not None else 0,
        total_timeout_ms=to_ms(total_s) if total_s is not None else 0,
        plan=plan,
        overlap=request.overlap,
        max_executions=request.max_executions or 0,
        next_nominal_ms=next_nominal_ms,
        paused=bool(request.paused),
        note=request.note or "",
        expected_version=stored.version if stored is not None else 0,
    )
    put = with_callbacks_and_requirements(node, put, request, stored)
    is_ordered = bool(request.depends_on_past)
    if is_ordered and request.overlap not in ("skip", "buffer_all"):
        raise validation_error(
            "/overlap",
            "with `depends_on_past`, each run waits for the previous one: leave `overlap` out",
        )
    max_active_runs = _max_active_runs(request)
    is_pipeline = workflow or is_ordered or max_active_runs
    keep_runs = request.keep_runs or (KEEP_RUNS_DEFAULT if is_pipeline else 0)
    if not keep_runs:
        return put
    fields = asdict(with_omissions(put, Omissions()))
    return PutPipelineSchedule(
        **fields,
        workflow=workflow,
        keep_runs=keep_runs,
        depends_on_past=is_ordered,
        max_active_runs=max_active_runs,
    )


def _max_active_runs(request: wire.ScheduleRequest) -> int:
    """Validates the field `max_active_runs`, and returns it or 0. Raises ProblemError."""
    if request.max_active_runs is None:
        return 0
    if request.depends_on_past and request.max_active_runs > 1:
        raise validation_error(
            "/max_active_runs",
            "with `depends_on_past`, dates run one at a time: leave `max_active_runs` out",
        )
    if request.overlap not in ("skip", "buffer_one", "buffer_all"):
        raise validation_error(
            "/overlap",
            "with `max_active_runs`, a further run waits or is skipped: set `overlap` to "
            "buffer_all, buffer_one or skip",
        )
    return request.max_active_runs


async def work_of(
    node: NodeParts, request: wire.ScheduleRequest, stored: ScheduleView | None
) -> tuple[JobSpec, bytes, ScheduledWorkflow | None]:
    """Returns the spec and the payload of the schedule, and its workflow if it starts one."""
    for name in ("parameters", "template_version") if request.template is None else ():
        if getattr(request, name) is not None:
            raise validation_error(
                f"/{name}", f"`{name}` belongs to a template: give `template` too"
            )
    require_unsharded(node, request)
    if starts_workflow(request):
        from cluster.services.schedules.scheduled_workflows import build

        return await build(node, request, stored)
    spec = spec_of(request, node.settings)
    require_queue_access(spec.queue)
    payload = definition_payload(request, node.settings, ADVICE_SEND_ADDRESS)
    if b"quorate." in payload and PLACEHOLDER.search(payload):
        from cluster.services.schedules.scheduled_workflows import require_known_placeholders

        require_known_placeholders(payload, "/payload" if request.command is None else "/command")
    return (
        spec,
        payload if stored is None else restore_secret_escapes(payload, stored.payload),
        None,
    )


async def create(
    node: NodeParts, request: wire.ScheduleRequest, schedule_id: str
) -> ScheduleView | Rejected:
    """Creates a schedule and returns it, or the rejection, such as CONFLICT. Raises
    ProblemError."""
    now_ms = node.clock.now_ms()
    await asyncio.sleep(0)  # Yield between steps that are slow for thousands of times.
    refuse_past_times(plan_of(request, now_ms), request, now_ms)
    await asyncio.sleep(0)
    command = await put_schedule_command(node, requested_schedule(node, request), schedule_id)
    async with reserve_schedule_quota(node):
        result: Result = await node.proposer.propose(command)
    if isinstance(result, Rejected):
        return result
    assert isinstance(result, ScheduleVersioned), result
    return _as_stored(find(node, result.schedule_id), command, result.version)


async def update(
    node: NodeParts,
    schedule_id: str,
    build: Callable[[ScheduleView | None], RequestedSchedule],
    condition: VersionPrecondition,
) -> UpdateResult:
    """Stores the definition that `build` derives from the current schedule. Only a partial update
    may change a schedule that an application owns. Raises ProblemError."""
    for _ in range(TRIES_MAX):
        before = find_or_none(node, schedule_id)
        condition.check(before)
        requested = build(before)
        request, command = (
            requested.request,
            await put_schedule_command(node, requested, schedule_id, before),
        )
        if before is not None and not requested.is_partial:
            # A worker from before its application had a name sends the same schedule with a tag.
            is_declared = declaring_application(node, "schedule", schedule_id)
            if is_declared and is_unchanged(before, _without_origin(command)):
                return UpdateResult("unchanged", before, before)
            require_replaceable(node, "schedule", schedule_id)
            if not same_work(before, command):
                require_readable_payloads("/payload" if before.workflow is None else "/workflow")
        if before is not None and is_unchanged(before, command):
            if not await _note_omissions(node, before, command):
                continue
            return await _apply_paused(node, request, UpdateResult("unchanged", before, before))
        stored_before = partial(stored_definition, node, schedule_id)
        async with reserve_schedule_quota(node) if before is None else nullcontext():
            with audit_old_definition(stored_before) if before is not None else nullcontext():
                result: Result = await node.proposer.propose(command)
        if isinstance(result, ScheduleVersioned):
            view = _as_stored(find(node, schedule_id), command, result.version)
            stored = UpdateResult("created" if before is None else "changed", view, before)
            return await _apply_paused(node, request, stored)
        assert isinstance(result, Rejected), result
        if result not in CONCURRENT_CHANGE_REJECTIONS:
            raise problem_from_rejection(result)
    raise ProblemError("conflict", "other requests keep changing this schedule; try again")


def _without_origin(command: PutSchedule) -> PutSchedule:
    tags = tuple(tag for tag in command.spec.tags if not tag.startswith(DECLARED))
    return replace(command, spec=replace(command.spec, tags=tags))


async def _note_omissions(node: NodeParts, view: ScheduleView, command: PutSchedule) -> bool:
    """Records which options were omitted, which can differ even if the definition is unchanged.
    Returns False if a concurrent change came first."""
    if not isinstance(command, PutOpenSchedule):
        return True
    if command.omissions == omitted_options(node, view.id):
        return True
    note = NoteOmissions(view.id, view.version, command.omissions)
    return not isinstance(await node.proposer.propose(note), Rejected)


def stored_definition(node: NodeParts, schedule_id: str) -> bytes:
    view = views.schedule(node.raft.state, schedule_id)
    return full_definition(node.raft.state, view) if view is not None else b""


def _as_stored(view: ScheduleView, command: PutSchedule, version: int) -> ScheduleView:
    """Returns the schedule as this command stored it, even if another update followed at once. The
    client may use the response's version in If-Match, so it must see that version's definition.
    """
    if view.version == version and is_unchanged(view, command):
        return view
    assert command.plan is not None
    on_success, on_failure, needs = links_of(command)
    return replace(
        view,
        version=version,
        spec=command.spec,
        payload=command.payload,
        plan=command.plan,
        overlap=command.overlap,
        max_executions=command.max_executions,
        queue_timeout_ms=command.queue_timeout_ms,
        total_timeout_ms=command.total_timeout_ms,
        on_success=on_success,
        on_failure=on_failure,
        needs=needs,
        workflow=workflow_of(command),
        keep_runs=keep_runs_of(command),
        depends_on_past=depends_on_past(command),
        max_active_runs=max_active_runs_of(command),
    )


CONCURRENT_CHANGE_REJECTIONS = (
    Rejected.CONFLICT,
    Rejected.STALE_VERSION,
    Rejected.UNKNOWN_SCHEDULE,
    Rejected.STALE_FIRE,
)


async def _apply_paused(
    node: NodeParts, request: wire.ScheduleRequest, stored: UpdateResult
) -> UpdateResult:
    """Pauses or resumes the schedule if the request's `paused` asks for it."""
    view = stored.view
    if request.paused is None or stored.before is None or request.paused == view.paused:
        return stored
    try:
        if request.paused:
            await propose(node, PauseSchedule(view.id, request.note or ""))
        else:
            await resume(node, view)
    except NotLeader:
        if stored.outcome == "unchanged":
            raise
        # The definition is stored, so the request must not be repeated on another leader.
        raise OutcomeUnknown from None
    current = find(node, view.id)
    if current.version != view.version:
        current = replace(view, paused=request.paused, note=request.note or "")
    return UpdateResult("changed", current, stored.before)


async def resume(node: NodeParts, view: ScheduleView, version: int = 0) -> list[MissedRange]:
    """Resumes the schedule from now, and returns the occurrences that the pause skipped. They are
    recorded but not run. Raises ProblemError."""
    if not view.paused:
        return []
    command = await resume_command(node, view, version)
    await propose(node, command)
    return command.missed


async def resume_command(node: NodeParts, view: ScheduleView, version: int = 0) -> ResumeSchedule:
    """Builds the command that resumes a paused schedule from now. Raises ProblemError."""
    planner, now_ms = node.planner, node.clock.now_ms()
    try:
        decision = await planner.resume(view.plan, view.id, view.accounted_ms, now_ms)
    except TimingError as error:
        raise ProblemError(
            "validation",
            "the schedule was not resumed, because its next run cannot be computed; change the "
            f"schedule first: {error}",
        ) from None
    first = decision.next
    next_fire_ms, next_nominal_ms = (first.fire_ms, first.nominal_ms) if first else (0, 0)
    command = ResumeSchedule(view.id, next_fire_ms, next_nominal_ms, decision.missed, version)
    state = node.raft.state
    if (row := state.tables.schedules.get(view.id)) is not None:
        until_ms = min(now_ms, next_nominal_ms - 1) if next_nominal_ms else now_ms
        paused = await TimeSlicer(node.clock).run(IntervalPlanner(state, row).paused(until_ms))
        command = replace(command, gaps=gaps_of(paused))
    return command


def is_unchanged(view: ScheduleView, command: PutSchedule) -> bool:
    """Returns whether the command's definition equals the stored one."""
    return (
        without_own_retries(view.spec) == without_own_retries(command.spec)
        and same_work(view, command)
        and view.keep_runs == keep_runs_of(command)
        and view.depends_on_past == depends_on_past(command)
        and view.max_active_runs == max_active_runs_of(command)
        and view.plan == command.plan
        and view.overlap == command.overlap
        and view.max_executions == command.max_executions
        and view.queue_timeout_ms == command.queue_timeout_ms
        and view.total_timeout_ms == command.total_timeout_ms
        and without_own_retries(links_of(view)) == without_own_retries(links_of(command))
    )


def same_work(view: ScheduleView, command: PutSchedule) -> bool:
    """Returns whether the stored schedule and the command have the same payload and workflow. The
    stored steps may be encrypted, so their digests are compared.
    """
    old, new = view.workflow, workflow_of(command)
    if old is None or new is None:
        return old is new and escape_plaintext(view.payload) == escape_plaintext(command.payload)
    names = ("digest", "template", "template_version")
    return all(getattr(old, name) == getattr(new, name) for name in names) and (
        view.payload == command.payload
        or decode_any_numbers(view.payload) == decode_any_numbers(command.payload)
    )


def find(node: NodeParts, schedule_id: str) -> ScheduleView:
    """Returns the schedule with decrypted payloads. Raises the problem `unknown_schedule`."""
    view = find_or_none(node, schedule_id)
    if view is None:
        raise unknown_schedule(schedule_id)
    return view


def find_or_none(node: NodeParts, schedule_id: str) -> ScheduleView | None:
    """Returns the schedule with decrypted payloads, or None if it does not exist."""
    view = views.schedule(node.raft.state, schedule_id)
    return view and decrypt_schedule(node, view)


def unknown_schedule(schedule_id: str) -> ProblemError:
    return ProblemError(
        "unknown_schedule", f"no schedule has the id {without_tenant(schedule_id):.128}"
    )


def require_matching_id(request: wire.ScheduleRequest, schedule_id: str) -> wire.ScheduleRequest:
    """Returns the request. Raises ProblemError if its `id` differs from the id in the URL."""
    if request.id is not None and with_tenant(request.id) != schedule_id:
        raise validation_error(
            "/id",
            f"the URL has the schedule id {schedule_id!r:.130}: leave this field out, or use the "
            "same id",
        )
    return request


def as_first_stored(request: wire.ScheduleRequest, view: ScheduleView) -> wire.ScheduleRequest:
    """Fills a retried request's omitted options from the stored schedule, because the declaration
    that supplied them has changed since."""
    stored = _decode_request.decode_json(encode_json(schedule_definition(view)))
    original: wire.ScheduleRequest = _with_omitted(request, stored)
    return original


def _with_omitted(request: Any, stored: Any) -> Any:
    explicit_options = given_options(request)
    changes = {name: getattr(stored, name) for name in OPTIONS if name not in explicit_options}
    for name in explicit_options.intersection(FOLLOW_UPS):
        if getattr(stored, name) is not None:
            changes[name] = _with_omitted(getattr(request, name), getattr(stored, name))
    return replace(request, **changes)


def patched_request(
    node: NodeParts, view: ScheduleView, fields: dict[str, Raw]
) -> RequestedSchedule:
    """Applies a PATCH to the stored definition. Null resets a field to its default, which is the
    task's declared option if there is one."""
    unknown = next((name for name in fields if name not in REQUEST_FIELDS), None)
    if unknown is not None:
        fields = {unknown: fields[unknown]}  # One unknown field is enough for the error.
    stored = _decode_fields(encode_json(schedule_definition(view)))
    stored.pop("payload_types", None)
    if view.payload in (b"", NO_PAYLOAD):
        del stored["payload"]
    _drop_replaced_work(stored, fields, was_workflow=view.workflow is not None)
    _drop_replaced_trigger(stored, fields)
    if "calendars" in fields and "on_holiday" not in fields:
        stored.pop("on_holiday", None)  # Its default depends on whether there are calendars.
    if "command" in fields:
        stored.pop("name", None)
        stored.pop("payload", None)
    for name, value in fields.items():
        if bytes(value) == b"null" and name in REQUEST_FIELDS:
            stored.pop(name, None)
        elif name in MERGED_FIELDS and name in stored and bytes(stored[name]) != b"null":
            stored[name] = _merged(stored[name], value)
        else:
            stored[name] = value
    request = _decode_request.decode_json(encode_json(_kept_types(view, stored) | stored))
    if "workflow" in fields:
        request = with_default_failure_rule(request)
    if "start_at" in fields and not {"anchor", "any_of"} & fields.keys():
        _follow_start(request, view.plan.start_ms)
    requested = partial_update(node, view, require_matching_id(request, view.id), fields.keys())
    return requested if view.workflow is None else _with_author(node, view, requested, fields)


def without_stale_types(
    requested: RequestedSchedule, view: ScheduleView | None
) -> RequestedSchedule:
    """Drops the types of the changed parts, if a request repeats the stored types of a payload."""
    if view is None or view.workflow is not None:
        return requested
    request = _without_stale_types(requested.request, view.spec.payload_types, view.payload)
    for name in FOLLOW_UPS:
        if (new := getattr(request, name)) and (old := getattr(view, name)):
            shown = render_callback(old)
            follow_up = _without_stale_types(new, shown.payload_types, encode_json(shown.payload))
            request = replace(request, **{name: follow_up})
    return requested._replace(request=request)


def _without_stale_types(request: Any, types: str, payload: bytes) -> Any:
    if not types or request.payload_types != types:
        return request
    edited = b"null" if request.payload is UNSET else bytes(request.payload)
    return replace(request, payload_types=types_after_edit(types, payload, edited) or UNSET)


def _kept_types(view: ScheduleView, patched: dict[str, Raw]) -> dict[str, Raw]:
    """Returns the field with the types of those parts of the payload that a patch has left."""
    if not view.spec.payload_types or "payload" not in patched:
        return {}
    types = types_after_edit(view.spec.payload_types, view.payload, bytes(patched["payload"]))
    return {"payload_types": Raw(encode_json(types))}


def _with_author(
    node: NodeParts, view: ScheduleView, requested: RequestedSchedule, fields: dict[str, Raw]
) -> RequestedSchedule:
    """Decides in which tenant the names in a patched workflow are read. Raises ProblemError.

    A workflow's definition is stored as it was written, so `mail` means `red.mail` only to a key of
    red. Reading it with the key of a cluster admin would move the steps out of their tenant.
    """
    author, principal = omitted_options(node, view.id), PRINCIPAL.get()
    if author is None or requested.omissions is None or author.tenant == principal.tenant:
        return requested
    if _given_work(fields):
        queues = tuple(sorted(principal.queues))
        return requested._replace(
            omissions=replace(requested.omissions, tenant=principal.tenant, queues=queues)
        )
    # Parameters can choose queues, so a restricted key must not set them with the author's rights.
    may_gain_rights = principal.queues and fields.keys() & {"parameters", "template_version"}
    if may_gain_rights or requested.omissions.tenant != author.tenant:
        key = f"a key of the tenant {author.tenant}" if author.tenant else "a key without a tenant"
        raise ProblemError(
            "conflict",
            f"The workflow of this schedule was stored with {key}, and its names would refer to "
            f"other queues for your key. Nothing was changed. Use {key}, or also give `workflow` "
            "or `template`.",
        )
    return requested._replace(author=author)


def _given_work(fields: dict[str, Raw]) -> set[str]:
    return {name for name in WORK_FIELDS if name in fields and bytes(fields[name]) != b"null"}


def _drop_replaced_trigger(stored: dict[str, Raw], fields: dict[str, Raw]) -> None:
    """A new trigger replaces the old one, whatever its kind. A new interval keeps the anchor."""
    given = {name for name in TRIGGER_FIELDS if name in fields and bytes(fields[name]) != b"null"}
    if not given:
        return
    for name in TRIGGER_FIELDS:
        stored.pop(name, None)
    if "every_seconds" not in given:
        stored.pop("anchor", None)


def _drop_replaced_work(
    stored: dict[str, Raw], fields: dict[str, Raw], *, was_workflow: bool
) -> None:
    """Removes the stored fields that do not fit what the schedule starts after the change. A new
    `name`, `command`, `workflow` or `template` replaces any of the others."""
    work_fields = _given_work(fields)
    dropped: list[str] = []
    if was_workflow or work_fields & {"workflow", "template"}:
        dropped += [
            "name",
            "payload",
            *(each for each in OPTIONS if each not in WORKFLOW_RUN_OPTIONS),
        ]
    if work_fields:
        dropped += ["workflow", "template", "template_version"]
    if work_fields - {"template"}:
        dropped.append("parameters")
    for name in dropped:
        stored.pop(name, None)


def _follow_start(request: wire.ScheduleRequest, old_start_ms: int) -> None:
    """Makes intervals that were anchored at the old `start_at` count from the new one."""
    for each in (request, *(request.any_of or ())):
        if each.anchor is not None and to_epoch_ms(each.anchor, "/anchor") == old_start_ms:
            each.anchor = None


def _merged(stored: Raw, change: Raw) -> Raw:
    try:
        fields = _decode_fields(change)
    except msgspec.DecodeError:
        return change  # It is not an object. Validation reports that later.
    merged_fields = {**_decode_fields(stored), **fields}
    return Raw(encode_json({k: v for k, v in merged_fields.items() if bytes(v) != b"null"}))
