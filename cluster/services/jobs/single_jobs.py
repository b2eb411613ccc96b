"""Lists jobs, and submits, shows, waits for or cancels a single job."""

from collections.abc import Awaitable, Callable
from contextlib import suppress

from msgspec import UNSET
from msgspec.structs import replace

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.encryption_envelopes import parent_tenant, sharing_tenants
from cluster.actors.payloads.tenant_key_cache import (
    IS_CHILD_OF_TENANT,
    KEY_DELETED,
    SOURCE_TENANT,
)
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine import views
from cluster.machine.base.command_results import PerJobCodes, Rejected, Submitted
from cluster.machine.base.yielding_generators import run_to_end
from cluster.machine.commands import CancelJobs, JobGroup, RetryJobs
from cluster.machine.reducers.ledgers.updates import ledger_of
from cluster.machine.reducers.mailboxes.delivery import addressee
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import CancelWithoutCleanUp, DatedGroup
from cluster.machine.stored.jobs.rows import LinkedGroup, changed_spec
from cluster.machine.stored.workflows.job_tags import without_workflow_tags
from cluster.machine.views import JobFilter, JobView
from cluster.services.access.decryption import decrypt_payload
from cluster.services.access.payload_redaction import require_readable_payloads
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.proposing import propose
from cluster.services.access.queue_scope import require_queue_access, restrict_to_visible
from cluster.services.access.tenant_name_prefixes import with_tenant
from cluster.services.base.errors import (
    ProblemError,
    problem_from_rejection,
)
from cluster.services.base.parameters import JobsQuery, WaitQuery, WhileConnected
from cluster.services.base.times import to_ms
from cluster.services.jobs.description_and_metadata import build_notes_search, keys_and_notes_of
from cluster.services.jobs.job_options import job_changes_of
from cluster.services.jobs.keys_and_worker_requirements import requested_release
from cluster.services.jobs.keys_in_shared_queues import private_holders
from cluster.services.jobs.keys_of_changed_payloads import with_kept_types
from cluster.services.jobs.lookup_and_listing import (
    build_keys_and_dates,
    count_fitting_page,
    cut_to_preview,
    decode_cursor,
    describe_job,
    encode_cursor,
    find_and_describe_job,
    find_job,
    find_job_on_any_node,
    list_jobs_page,
    parse_worker_id,
    public_id_of,
    require_visible,
)
from cluster.services.jobs.people_in_timeline import add_actions
from cluster.services.jobs.rendering import output_json, timeline, total_timeout_seconds
from cluster.services.jobs.request_to_job_groups import check_payload, payload_of, single_job_group
from cluster.services.jobs.shard_placement import Shards
from cluster.services.jobs.step_journal_queries import add_waited_event, find_step_journal
from cluster.services.jobs.stored_repairs_in_timeline import add_stored_repairs
from cluster.services.jobs.submission import (
    CAPACITY_ERRORS,
    KeyReader,
    earlier_result,
    queues_named,
    submit,
)
from cluster.services.jobs.submission_warnings import payload_warnings, warnings_of
from cluster.services.jobs.tenant_placement import placed
from cluster.services.jobs.unique_key_scoping import unique_key_holders
from cluster.services.manifests.job_versions import version_of_attempt
from cluster.services.undo.records import UndoHandle
from cluster.settings import Settings
from quorate.wire import jobs as wire
from quorate.wire.base import Page
from quorate.wire.jobs import JobChangesRequest, JobRequest
from quorate.wire.parsing.encoded_attributes import WORKFLOW_TAG
from quorate.wire.parsing.stored_secret_references import mentions_secret, restore_secret_escapes
from quorate.wire.schedule_logical_time import LogicalTime

# Errors that a repeated request can hit although the original request was accepted.
TIME_DEPENDENT_ERRORS = CAPACITY_ERRORS | {"validation"}


async def checked_submission(node: NodeParts, request: JobRequest) -> tuple[JobRequest, list[str]]:
    """Returns the request for `submit_placed`, and its warnings. Raises ProblemError if the job
    belongs to another shard."""
    request = placed(node, request)
    if (shards := Shards.of(node)) is not None:
        await shards.require_job_here(request)
    warnings = warnings_of(node, request)
    return request, warnings + run_to_end(payload_warnings(node, [request]))


async def submit_one_job(
    node: NodeParts, request: JobRequest, read_key: KeyReader, limits: Settings
) -> Submitted:
    return await submit_placed(node, placed(node, request), read_key, limits)


async def submit_placed(
    node: NodeParts, request: JobRequest, read_key: KeyReader, limits: Settings
) -> Submitted:
    key = read_key(queues_named([request]))
    try:
        group = single_job_group(request, node.clock.now_ms(), limits)
        result = await submit(node, [group], key, [keys_and_notes_of(request)])
    except ProblemError as problem:
        earlier = await earlier_result(node, key) if problem.code in TIME_DEPENDENT_ERRORS else None
        if earlier is None:
            raise
        result = earlier
    return result


async def list_jobs(node: NodeParts, query: JobsQuery) -> Page[wire.JobView]:
    notes_search = build_notes_search(query.metadata, query.description)
    is_by_key = bool(query.unique_key and query.name)
    if is_by_key and (shards := Shards.of(node)) is not None and not PRINCIPAL.get().is_pinned:
        shards.require_here(shards.cell_of_unique_key(query.name, query.queue, query.unique_key))
    job_filter = JobFilter(
        query.status,
        with_tenant(query.queue),
        query.name,
        query.tag,
        notes=notes_search,
        keys_and_dates=build_keys_and_dates(query),
        created_by=query.created_by,
    )
    if is_of_workflow := query.tag.startswith(WORKFLOW_TAG):
        from cluster.services.jobs import items_of_map_steps

        if (
            page := await items_of_map_steps.jobs_in_item_order(node, job_filter, query)
        ) is not None:
            return page
    found, before_id = list[JobView](), 0
    if is_by_key and not query.cursor:
        found = await _jobs_with_unique_key(node, job_filter, query.unique_key)
        cut_to_preview(node, found, query.preview)
    if not found:
        found, before_id = await list_jobs_page(
            node, job_filter, decode_cursor(query.cursor), query.limit, query.preview
        )
    if (count := count_fitting_page(found)) < len(found):
        found, before_id = found[:count], found[count - 1].id
    if is_of_workflow and not before_id:
        await items_of_map_steps.require_all_items(node, job_filter)
    views.add_gate_facts(node.raft.state, found)
    items = []
    slicer = TimeSlicer(node.clock)
    for view in found:
        items.append(describe_job(node, view))
        await slicer.step()
    return Page(items, encode_cursor(before_id) if before_id else None)


async def _jobs_with_unique_key(node: NodeParts, job_filter: JobFilter, key: str) -> list[JobView]:
    found, private = [], private_holders(node, job_filter, key)
    holders = private or [*unique_key_holders(node, key, job_filter.name, job_filter.queue)]
    state = node.raft.state
    for job_id in [i for each in holders for i in dict.fromkeys((each, addressee(state, each)))]:
        with suppress(ProblemError):  # The key may outlive the job's history entry.
            view = await find_job_on_any_node(node, job_id)
            found += (
                [view]
                if restrict_to_visible(job_filter).matches_spec(view.spec)
                and job_filter.queue in ("", view.spec.queue)
                and job_filter.matches_notes(view.notes)
                and job_filter.matches_keys_and_dates(view, view.keys)
                else []
            )
    return [view for view in found if job_filter.status in ("", lifecycle.STATUS[view.state])]


async def wait_for_job(
    node: NodeParts, job_id: int, query: WaitQuery, while_connected: WhileConnected
) -> JobView:
    """Waits up to `wait` seconds for the job to finish, then returns it. Raises unknown_job."""
    wait_s = query.wait
    view = await find_job(node, job_id)
    if wait_s and not lifecycle.is_finished(view.state):
        async with while_connected():
            await node.waiters.finished(job_id, wait_s)
        view = await find_job(node, job_id)
    return view


async def get_result(
    node: NodeParts, job_id: int, query: WaitQuery, while_connected: WhileConnected
) -> wire.ResultAnswer:
    view = await wait_for_job(node, job_id, query, while_connected)
    return wire.ResultAnswer(
        job_id=str(view.id),
        status=lifecycle.STATUS[view.state],
        finished=lifecycle.is_finished(view.state),
        output=output_json(view.output),
        error_type=view.error_type or None,
        error_message=view.error_message or None,
    )


async def get_timeline(node: NodeParts, job_id: int) -> wire.Timeline:
    view = await find_job(node, job_id)
    events = timeline(view)
    function = await find_step_journal(node, view)
    add_waited_event(events, function)
    await add_actions(node, events, view, function)
    add_stored_repairs(events, view, function)
    return wire.Timeline([_with_version(node, each) for each in events])


async def get_public_id(node: NodeParts, job_id: int) -> wire.PublicIdAnswer:
    view = await find_job(node, job_id)
    if (public_id := public_id_of(node, view.id)) is None:
        raise ProblemError("not_ready", "the cluster is about to enable public ids: try again")
    return wire.PublicIdAnswer(str(view.id), public_id)


def _with_version(node: NodeParts, event: wire.TimelineEvent) -> wire.TimelineEvent:
    version = event.worker_id and version_of_attempt(node, parse_worker_id(event.worker_id))
    return replace(event, app_version=version) if version else event


async def get_logs(node: NodeParts, job_id: int) -> wire.Logs:
    texts = log_texts(node, await find_job(node, job_id))
    return wire.Logs([wire.LogEntry(attempt, texts[attempt]) for attempt in sorted(texts)])


def log_texts(node: NodeParts, view: JobView) -> dict[int, str]:
    """Returns each attempt's stored log or, if there is none, the live log received so far."""
    texts = {a.number: a.log for a in view.attempts or () if a.log}
    if view.log:
        texts[view.attempt] = view.log
    for attempt, text in node.live.log_text(view.id):
        texts.setdefault(attempt, text)
    for a in view.attempts or ():
        if a.outcome == "lost":  # The lost worker could not log why the attempt ended.
            texts[a.number] = f"{texts.get(a.number, '')}\n[{a.error_message}]".lstrip()
    return texts


async def cancel_job(
    node: NodeParts,
    job_id: int,
    request: wire.JobCancelRequest,
    open_record: Callable[[], Awaitable[UndoHandle]],
) -> tuple[wire.JobView, UndoHandle]:
    """Cancels a job. `open_record` creates the undo record, if the caller wants one."""
    await require_visible(node, job_id)
    command_type = cancel_command_type(clean_up=request.clean_up)
    undo = await open_record()
    require_accepted(await propose(node, command_type([job_id], "cancelled by a client", undo.id)))
    return await find_and_describe_job(node, job_id), undo


def cancel_command_type(*, clean_up: bool) -> type[CancelJobs]:
    return CancelJobs if clean_up else CancelWithoutCleanUp


def require_accepted(result: PerJobCodes) -> None:
    """Raises the problem of the only job in the command, if it was refused."""
    if result.codes[0]:
        raise problem_from_rejection(Rejected(result.codes[0]))


def retry_command(
    node: NodeParts, job_ids: list[int], changes: JobChangesRequest, old: JobView | None = None
) -> RetryJobs:
    """Builds a `RetryJobs` command with these changes. `old` is the job that they apply to, if
    `job_ids` does not name it. Raises ProblemError if a change is not possible."""
    if changes.payload is not UNSET:
        require_readable_payloads("/payload")
    payload = None if changes.payload is UNSET else payload_of(changes.payload, node.settings)
    if payload is not None and mentions_secret(payload):
        old = views.job(node.raft.state, job_ids[0]) if job_ids else old
        if old is not None:
            payload = restore_secret_escapes(payload, decrypt_payload(node, old.payload))
    if changes.queue is not None:
        require_queue_access(with_tenant(changes.queue))
    delay_s = changes.delay_seconds
    run_at_ms = node.clock.now_ms() + to_ms(delay_s) if delay_s else 0
    return RetryJobs(
        job_ids,
        run_at_ms,
        job_changes_of(changes, payload),
        release=requested_release(changes),
    )


async def group_for_clone(node: NodeParts, view: JobView, changes: JobChangesRequest) -> JobGroup:
    """Builds the group for a clone of `view`. The unique key, start time, expiry, dependencies and
    follow-up jobs are not copied. The total timeout starts anew."""
    command = retry_command(node, [], changes, view)
    job_changes = with_kept_types(node, command.changes, view)
    owner_of = node.data_keys.owner_of
    tenant = owner_of(view.spec.queue)
    leaves_tenant = job_changes.queue is not None and owner_of(job_changes.queue) != tenant
    if leaves_tenant and node.data_keys.find(tenant) is not None:
        raise ProblemError(
            "conflict",
            f"The payloads of {tenant} are encrypted, so its jobs cannot be cloned into a queue "
            f"outside that tenant. Choose a queue of {tenant}, or submit a new job.",
            pointer="/queue",
        )
    if job_changes.payload is None and node.data_keys.needs_deleted_key(view.payload):
        raise ProblemError("conflict", f"{KEY_DELETED} Give the clone a new payload.")
    if sources := sharing_tenants(view.payload):  # The copy must be encrypted too.
        SOURCE_TENANT.set(min(sources))
        IS_CHILD_OF_TENANT.set(bool(parent_tenant(view.payload)))
    payload = (
        job_changes.payload
        if job_changes.payload is not None
        else decrypt_payload(node, view.payload)
    )
    check_payload(payload, node.settings)
    spec = changed_spec(without_workflow_tags(view.spec), job_changes, node.raft.feature_level)
    group = JobGroup(
        spec.with_creator(PRINCIPAL.get().label),
        [payload],
        command.run_at_ms,
        deadline_ms=_clone_deadline_ms(view, node.clock.now_ms(), command.run_at_ms),
    )
    logical = await _logical_time_of(node, view)
    if not view.locks and logical is None:
        return group
    fields = {name: getattr(group, name) for name in JobGroup.__struct_fields__}
    if logical is not None:
        return DatedGroup(**fields, locks=view.locks, logical=logical)
    return LinkedGroup(**fields, locks=view.locks)


def _clone_deadline_ms(view: JobView, now_ms: int, run_at_ms: int) -> int:
    """Returns the end of a clone's total timeout, or 0. Raises ProblemError."""
    if (seconds := total_timeout_seconds(view)) is None:
        return 0
    if (deadline_ms := now_ms + max(to_ms(seconds), 1)) <= run_at_ms:
        raise ProblemError(
            "validation",
            f"The job's total timeout of {seconds:g} seconds would expire before its clone is due. "
            "Choose a shorter delay, or submit a new job.",
            pointer="/delay_seconds",
        )
    return deadline_ms


async def _logical_time_of(node: NodeParts, view: JobView) -> LogicalTime | None:
    """Returns a job's logical time. The history does not store it, so the time of a finished run
    comes from its schedule."""
    tables = node.raft.state.tables
    job, dead = tables.jobs.get(view.id), tables.dead.get(view.id)
    job = dead.job if job is None and dead is not None else job
    if job is not None:
        return None if job.extra is None else job.extra.logical
    row = tables.schedules.get(view.schedule_id) if view.schedule_id else None
    if row is None:
        return None
    ledger = ledger_of(node.raft.state, row)
    run = ledger.find_run(view.id, view.nominal_ms) or ledger.find(view.nominal_ms)
    if run is not None:
        return LogicalTime(
            run.nominal_ms, run.start_ms, run.timezone, row.id, run.facts.start_timezone
        )
    start_ms = await node.planner.interval_start(row.plan, row.id, view.nominal_ms)
    return LogicalTime(view.nominal_ms, start_ms, row.plan.timezone, row.id)
