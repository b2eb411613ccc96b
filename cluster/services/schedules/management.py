"""Creates, lists, pauses and deletes schedules, and prepares their changes."""

import hashlib
import re
import secrets
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager
from functools import partial

from msgspec import UNSET, Raw
from msgspec.structs import replace

from cluster.actors.node_parts import NodeParts
from cluster.actors.proposals.audit_context import audit_old_definition
from cluster.actors.schedules.lateness import Lateness
from cluster.actors.schedules.reason_texts import name_of
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine import views
from cluster.machine.base.command_results import Rejected
from cluster.machine.commands import DeleteSchedule, PauseSchedule
from cluster.machine.views import ScheduleView
from cluster.services.access.key_namespaces import earlier_request_key, key_as_given
from cluster.services.access.payload_redaction import require_readable_payloads
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.proposing import propose
from cluster.services.access.resource_owners import acting_for_owner
from cluster.services.access.tenant_name_prefixes import with_tenant, without_tenant
from cluster.services.base.errors import ProblemError, problem_from_rejection
from cluster.services.base.list_search import searched, yielding
from cluster.services.base.name_validation import validation_error
from cluster.services.base.pagination import items_fitting_page
from cluster.services.jobs.declared_task_defaults import declared_since
from cluster.services.jobs.lookup_and_listing import truncated_text
from cluster.services.jobs.submission import IdempotencyKey
from cluster.services.jobs.submission_warnings import schedule_warnings
from cluster.services.manifests.ownership import declaring_application, require_deletable
from cluster.services.schedules.callback_and_lock_conversion import decrypt_schedule
from cluster.services.schedules.create_and_update import (
    WORK_FIELDS,
    RequestedSchedule,
    UpdateResult,
    as_first_stored,
    create,
    draft_command,
    find,
    find_or_none,
    is_unchanged,
    patched_request,
    requested_schedule,
    require_matching_id,
    stored_definition,
    with_default_failure_rule,
)
from cluster.services.schedules.inherited_task_options import omitted_options
from cluster.services.schedules.query_parameters import SchedulesQuery
from cluster.services.schedules.render import render_changed, render_schedule
from cluster.services.schedules.request_to_plan import needs_final_id, plan_of
from cluster.services.schedules.run_of_request import may_use_schedule
from cluster.services.undo.records import UndoHandle, open_undo
from quorate.wire import schedules as wire
from quorate.wire.base import Page
from quorate.wire.parsing.schedule_fields import SCHEDULE_ID, SCHEDULE_ID_RULE

PAYLOAD_FIELDS = ("payload", "command", "parameters", "workflow")  # Each replaces stored payloads.


async def create_idempotently(
    node: NodeParts, request: wire.ScheduleRequest, key: IdempotencyKey
) -> tuple[ScheduleView, bool]:
    """Creates a schedule. Returns it, and whether the same request had already created it.

    With an idempotency key, a retry finds the first request's schedule under the given id, or else
    under an id derived from the key.
    """
    schedule_id = with_tenant(request.id or (_id_of(key.key) if key.key else ""))
    if key.key and not request.id:
        earlier = earlier_request_key(PRINCIPAL.get(), key_as_given(key.key))
        if find_or_none(node, earlier_id := with_tenant(_id_of(earlier))) is not None:
            schedule_id = earlier_id
    if key.key and (known := await _already_created(node, request, schedule_id)):
        return known, True
    if not schedule_id and (PRINCIPAL.get().tenant or needs_final_id(plan_of(request, 0))):
        schedule_id = with_tenant("k-" + secrets.token_hex(9))
    created = await create(node, request, schedule_id)
    if isinstance(created, ScheduleView):
        return created, False
    if created is not Rejected.CONFLICT:
        raise problem_from_rejection(created)
    if key.key and (known := await _already_created(node, request, schedule_id)):
        return known, True  # A concurrent retry has just created it.
    if request.id is None:
        raise problem_from_rejection(Rejected.KEY_MISMATCH)
    detail = "A schedule with this id already exists. Choose another id, or edit that schedule."
    raise ProblemError("conflict", detail, pointer="/id")


async def _already_created(
    node: NodeParts, request: wire.ScheduleRequest, schedule_id: str
) -> ScheduleView | None:
    """Returns the schedule if it exists and matches this request. Call this before validating
    times, because they may have passed since the first request."""
    existing = find_or_none(node, schedule_id)
    if existing is None:
        return None
    command = await draft_command(
        node, requested_schedule(node, request).request, schedule_id, existing
    )
    if not is_unchanged(existing, command) and declared_since(node, request, existing.created_ms):
        command = await draft_command(
            node, as_first_stored(request, existing), schedule_id, existing
        )
    return existing if is_unchanged(existing, command) else None


def _id_of(key: str) -> str:
    return "k-" + hashlib.blake2b(key.encode(), digest_size=9).hexdigest()


def _searched_text(view: ScheduleView) -> str:
    return f"{without_tenant(view.id)} {view.spec.name}"


async def list_schedules(node: NodeParts, query: SchedulesQuery) -> Page[wire.ScheduleView]:
    limit, visible_queues = query.limit, PRINCIPAL.get().visible_queues
    if query.search and (query.late or query.order != "id"):
        raise validation_error("/search", "`search` cannot be combined with `late` or `order`")
    if query.late:
        return await _late_pipelines(node, query)
    if query.order == "next_run":
        if query.cursor:
            raise validation_error(
                "/cursor",
                "a list of schedules in the order next_run has only one page: use a larger limit "
                "instead of a cursor",
            )
        search = views.next_schedules(node.raft.state, limit, visible_queues)
        soonest = await TimeSlicer(node.clock).run(search)
        return Page(await items_fitting_page(node, _answers(node, query, soonest)), None)
    read = partial(views.schedules, node.raft.state, queues=visible_queues)
    find_page = searched(yielding(read), query.search, lambda view: view.id, _searched_text)
    found = await TimeSlicer(node.clock).run(find_page(query.cursor, limit + 1))
    items = await items_fitting_page(node, _answers(node, query, found[:limit]))
    return Page(items, found[len(items) - 1].id if len(items) < len(found) else None)


async def _late_pipelines(node: NodeParts, query: SchedulesQuery) -> Page[wire.ScheduleView]:
    state = node.raft.state
    if query.order != "id":
        raise validation_error("/late", "`late` cannot be combined with `order`")
    slicer, found = TimeSlicer(node.clock), list[tuple[ScheduleView, wire.LateDates]]()
    for schedule_id in sorted(each for each in state.tables.run_index.by_id if each > query.cursor):
        await slicer.step()
        if len(found) > query.limit:
            break
        if not may_use_schedule(state, schedule_id):
            continue
        lateness = Lateness(state, state.tables.schedules[schedule_id], node.planner.now_ms)
        late = await slicer.run(lateness.all_dates())
        if late and (view := views.schedule(state, schedule_id)) is not None:
            dates = wire.LateDates(lateness.count(late), name_of(late[0]), name_of(late[-1]))
            found.append((view, dates))
    answers = _answers(node, query, [view for view, _ in found[: query.limit]])
    items = await items_fitting_page(
        node,
        (replace(each, late_dates=dates) for each, (_, dates) in zip(answers, found, strict=False)),
    )
    return Page(items, found[len(items) - 1][0].id if len(items) < len(found) else None)


def _answers(
    node: NodeParts, query: SchedulesQuery, found: list[ScheduleView]
) -> Iterator[wire.ScheduleView]:
    for each in found:
        view = decrypt_schedule(node, each)
        if query.preview and view.workflow is None:
            view.payload = truncated_text(node, view.payload, query.preview)
        yield render_schedule(node.raft.state, view)


def describe_change(node: NodeParts, stored: UpdateResult) -> wire.ScheduleChange:
    change: wire.ScheduleChange = render_changed(
        node.raft.state, stored.outcome, stored.view, stored.before
    )
    change = replace(change, warnings=schedule_warnings(node, stored.view) or UNSET)
    if change.changes:
        change = replace(change, warning=_revert_warning(node, stored))
    return change


def _revert_warning(node: NodeParts, stored: UpdateResult) -> str | None:
    """Returns a warning if an application declares the schedule."""
    if owner := declaring_application(node, "schedule", stored.view.id):
        return (
            f"This schedule is declared in the code of {without_tenant(owner)}. The next deploy "
            "will revert this change, so make it in the code too."
        )
    return None


async def delete_schedule(node: NodeParts, schedule_id: str, version: int) -> UndoHandle:
    view = views.schedule(node.raft.state, schedule_id)
    require_deletable(node, "schedule", schedule_id)
    undo = await open_undo(node, "delete schedule", view is not None)
    require_deletable(node, "schedule", schedule_id)  # It may have been adopted since.
    with audit_old_definition(partial(stored_definition, node, schedule_id)):
        await propose(node, DeleteSchedule(schedule_id, version, undo.id))
    return undo


async def pause_schedule(
    node: NodeParts, schedule_id: str, request: wire.PauseRequest, version: int
) -> ScheduleView:
    note = request.note
    if note is None:
        note = find(node, schedule_id).note  # empty unless it is paused already
    await propose(node, PauseSchedule(schedule_id, note, version))
    return find(node, schedule_id)


def requested_with_id(
    node: NodeParts, given: wire.ScheduleRequest, schedule_id: str
) -> RequestedSchedule:
    if not re.match(SCHEDULE_ID, schedule_id):
        raise validation_error(
            "/id", f"{schedule_id!r:.130} is not a valid schedule id: write {SCHEDULE_ID_RULE}"
        )
    request = with_default_failure_rule(require_matching_id(given, schedule_id))
    return requested_schedule(node, request)


def replacing_work(
    node: NodeParts, schedule_id: str, given: Collection[str]
) -> AbstractContextManager[None]:
    """Returns the context for a request that gives these fields. A workflow that replaces a
    tenant's work, and work that replaces a tenant's workflow, are read within that tenant."""
    author = omitted_options(node, schedule_id)
    was_workflow = node.raft.state.tables.schedule_workflows.find(schedule_id) is not None
    fields = WORK_FIELDS if was_workflow else ("workflow", "template")
    is_replaced = any(name in given for name in fields)
    return acting_for_owner(node, author.tenant if author is not None and is_replaced else "")


def patch_builder(
    node: NodeParts, schedule_id: str, fields: dict[str, Raw]
) -> Callable[[ScheduleView | None], RequestedSchedule]:
    """Returns the function with which `update` applies these fields to the stored schedule. Raises
    ProblemError if they replace a payload that the caller may not read."""
    for name in PAYLOAD_FIELDS:
        if name in fields:
            require_readable_payloads(f"/{name}")

    def build(before: ScheduleView | None) -> RequestedSchedule:
        return patched_request(node, before or find(node, schedule_id), fields)

    return build
