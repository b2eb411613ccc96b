"""Submits the child jobs that durable functions start with `ctx.call`. They pass the same checks as
any submission, under the tenant of the calling job."""

from collections.abc import Iterator
from contextlib import contextmanager

from msgspec import Raw
from msgspec.structs import replace

from cluster.actors.history.cluster_reads import (
    MemberSilentError,
)
from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.tenant_key_cache import NO_TENANT
from cluster.actors.proposals.quota_reservations import QuotaDemand
from cluster.machine import views
from cluster.machine.base.command_results import PerJobCodes, Rejected
from cluster.machine.reducers.gates import wait_reasons
from cluster.machine.reducers.jobs.ending.outcome_json_for_dependents import (
    JobEnd,
    encode_outcome,
    output_as_json,
)
from cluster.machine.reducers.locks.cycles import ancestor_lock_of_call
from cluster.machine.stored.durable.commands import AdvanceFunctions, Call
from cluster.machine.stored.durable.rows import ENDED, JOB_UNSUCCESSFUL, Record, Wait
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.tables.notes import decode_notes
from cluster.services.access.decryption import decrypt_payload
from cluster.services.access.principals import PRINCIPAL, within_tenant
from cluster.services.access.proposing import propose
from cluster.services.access.tenant_name_prefixes import without_tenant
from cluster.services.base.decoding import BodyDecoder
from cluster.services.base.errors import (
    ProblemError,
    enforce_rules,
    problem_from_rejection,
)
from cluster.services.jobs.admission import admit_call, ahead_of_backlog, count_by_queue, quotas_of
from cluster.services.jobs.declared_task_defaults import with_defaults
from cluster.services.jobs.description_and_metadata import notes_of
from cluster.services.jobs.job_dependencies import LOOKUP_TRIES_MAX, with_resolved_dependencies
from cluster.services.jobs.keys_and_worker_requirements import keys_of
from cluster.services.jobs.lookup_and_listing import find_job_on_any_node
from cluster.services.jobs.request_to_job_groups import callback_of, single_job_group
from cluster.services.jobs.step_journal_queries import other_names
from cluster.services.jobs.submitting_job import call_with_parent
from cluster.services.jobs.unique_key_scoping import scope_unique_keys
from quorate.wire import durable as wire
from quorate.wire.moves import CallMove, MoveId, ValueMove
from quorate.wire.parsing.encoded_attributes import caller_as_creator
from quorate.wire.parsing.job_fields import METADATA_MAX
from quorate.wire.parsing.stored_secret_references import escape_text_refs
from quorate.wire.schedule_logical_time import quote_placeholders

REJECTION_ERRORS = {
    Rejected.NOT_READY: (
        "news",
        "something that the function waits for has ended; read the new steps first",
    ),
    Rejected.FULL: (
        "steps_full",
        "the cluster has no room for results of steps until other functions have ended",
    ),
    Rejected.CONFLICT: (
        "conflict",
        "the unique key of the called job is held by another job or by the calling function. "
        'Use another key, or submit a successor with `ctx.submit(..., on_conflict="after")`',
    ),
    Rejected.TOO_MANY: ("too_many_steps", f"a job has at most {wire.STEPS_MAX} steps and waits"),
    Rejected.TOO_LARGE: (
        "payload_too_large",
        f"the step results of one job may have at most {wire.JOB_BYTES_MAX} bytes in "
        "total: store them elsewhere",
    ),
    Rejected.MAILBOX_FULL: (
        "payload_too_large",
        "The mailbox has no room for more replies or state. Raise BeginAgain more often.",
    ),
    Rejected.LOCK_CYCLE: ("again", "the called job needs a retained lock; send the call again"),
    Rejected.MAILBOXES_FULL: ("steps_full", "The cluster has no room for replies or state now."),
    Rejected.AFTER_REFUSED: (
        "again",
        "an earlier step in this request was refused; send this one again",
    ),
}
_decode_call_request = BodyDecoder(wire.CallRequest, optional=False).decode


def with_data_quoted[M: ValueMove](move: M) -> M:
    """Quotes the text in a durable function's request to call a job or to begin again, so that it
    neither refers to a secret nor is filled in with a run's time."""
    if not isinstance(move.value, Raw):
        return move
    text = escape_text_refs(bytes(move.value))
    return replace(move, value=Raw(quote_placeholders(text) if b"{{" in text else text))


async def build_child_call(
    node: NodeParts, queue: str, move_id: MoveId, move: CallMove
) -> tuple[Call, list[QuotaDemand]]:
    """Validates a durable function's request to start a child job, and builds its `Call` for the
    log. `queue` is the parent's queue. Also returns the quotas to reserve until the call is
    committed. Raises ProblemError.
    """
    with acting_as_job(node, queue, move_id.job_id):
        try:
            command = await _call_command(node, move_id, move)
        except ProblemError as problem:  # The function gets only the text, so add the field to it.
            field = (problem.pointer or "").removeprefix("/job").removeprefix("/")
            raise ProblemError(problem.code, f"{field}: {problem.detail}".lstrip(": ")) from None
        return command, quotas_of(node, 1, count_by_queue(command.groups))


@contextmanager
def acting_as_job(node: NodeParts, queue: str, caller: int) -> Iterator[None]:
    """Sets the current principal to act for the job `caller`. A shared worker runs the jobs of
    several tenants, and each job's calls, events and questions must stay within its own tenant."""
    principal = PRINCIPAL.get()
    job_principal = principal._replace(label=caller_as_creator(caller))
    tenant = node.data_keys.owner_of(queue)
    if not principal.tenant and tenant != NO_TENANT:
        job_principal = within_tenant(job_principal, tenant)
    token = PRINCIPAL.set(job_principal)
    try:
        yield
    finally:
        PRINCIPAL.reset(token)


async def _call_command(node: NodeParts, move_id: MoveId, move: CallMove) -> Call:
    settings = node.settings
    request = _decode_call_request(bytes(move.value) if isinstance(move.value, Raw) else b"", None)
    enforce_rules(request.job, "/job")
    request.job = with_defaults(node, request.job)
    request.undo = request.undo and with_defaults(node, request.undo)
    own_names = {*(request.job.metadata or ())}
    _inherit(node, move_id.job_id, request)
    inherited = [name for name in request.job.metadata or () if name not in own_names]
    groups = [single_job_group(request.job, node.clock.now_ms(), settings)]
    if request.detached:
        _require_detachable(request)
    admit_call(node, groups[0].spec.queue)
    groups = ahead_of_backlog(node, groups, is_awaited=True)
    await scope_unique_keys(node, groups)
    linked = await with_resolved_dependencies(node, groups[0], {})
    wait = Wait(number=move.wait_number, name=move.name, began=move.began)
    undo = callback_of(request.undo, "/undo", settings)
    notes = notes_of(request.job)
    call = Call(*move_id, wait, [linked], keys_of(request.job), undo, notes=notes)
    call = call_with_parent(node, call, inherited)
    if request.detached:
        return replace(call, is_detached=True)
    if request.must_finish:
        if undo is None:
            raise ProblemError("validation", "`must_finish` needs an `undo`")
        call = replace(call, must_finish=True)
    if request.stream:
        next_number = node.live.streams.next_chunk_number(call.job_id, move_id.attempt)
        call = replace(call, streams_after=next_number - 1)
    if request.reads_json:
        call = replace(call, reads_json=True)
    if move.stops_for_locks:
        _require_no_lock_cycle(node, call)
        call = replace(call, stops_for_locks=True)
    return replace(call, other_names=await other_names(node, call.job_id, wait.name))


def _require_detachable(request: wire.CallRequest) -> None:
    if request.undo is not None or request.must_finish or request.stream:
        raise ProblemError("validation", "a detached job has no `undo`, `must_finish` or `stream`")


def _require_no_lock_cycle(node: NodeParts, call: Call) -> None:
    """The state machine repeats this check, but its refusal cannot name the lock."""
    row = node.raft.state.tables.functions.find(call.job_id)
    if row is not None and row.attempt == call.attempt and call.number <= row.move_number:
        return  # The call was made, and only the answer was lost.
    if hold := ancestor_lock_of_call(node.raft.state, call.job_id, call):
        raise ProblemError(
            wire.LOCK_CYCLE,
            f"its job needs lock {without_tenant(hold.name)}, which job {hold.job_id} keeps until "
            "this call has ended",
        )


def _inherit(node: NodeParts, caller: int, request: wire.CallRequest) -> None:
    """Adds the caller's metadata and keys to the job, as far as the request asks for them. The
    job's own entries win. Inherited metadata beyond the limit is left out, so that the call does
    not fail because of it."""
    tables, job = node.raft.state.tables, request.job
    inherited = ("metadata",) if request.inherit is None else request.inherit
    if "metadata" in inherited and (notes := tables.job_notes.of(caller)):
        own_metadata = job.metadata or {}
        inherited_entries = [
            each for each in decode_notes(notes).metadata.items() if each[0] not in own_metadata
        ]
        job.metadata = (
            dict(inherited_entries[: METADATA_MAX - len(own_metadata)]) | own_metadata or None
        )
    if "keys" in inherited and (row := tables.job_keys.jobs.get(caller)) is not None:
        keys = {without_tenant(key.name): key.value for key in row.keys.keys}
        job.keys = keys | (job.keys or {}) or None


def rejected_move_answer(code: int) -> wire.MoveAnswer:
    if (found := REJECTION_ERRORS.get(Rejected(code))) is not None:
        return wire.MoveAnswer(*found)
    problem = problem_from_rejection(Rejected(code))
    return wire.MoveAnswer(problem.code, problem.detail)


async def retry_call_with_history(
    node: NodeParts, worker_id: int, move_id: MoveId, move: CallMove
) -> wire.MoveAnswer:
    """Retries a call that refers to finished jobs, after looking up their outcomes in the
    history."""
    for _ in range(LOOKUP_TRIES_MAX):
        caller = wait_reasons.live_row(node.raft.state, move_id.job_id)
        if caller is None:
            return rejected_move_answer(Rejected.STALE_ATTEMPT)
        try:
            move = with_data_quoted(move)
            command, quotas = await build_child_call(
                node, caller.spec_row.spec.queue, move_id, move
            )
            command = replace(command, end=await _key_holder_outcome(node, command))
            async with node.quota_reservations.reserved(quotas):
                result: PerJobCodes = await propose(node, AdvanceFunctions(worker_id, [command]))
        except ProblemError as problem:
            return wire.MoveAnswer(problem.code, problem.detail)
        except MemberSilentError as error:
            return wire.MoveAnswer("overloaded", str(error))  # The worker tries again.
        if (code := result.codes[0]) != Rejected.JOB_OVER:
            return rejected_move_answer(code) if code else wire.MoveAnswer()
    return wire.MoveAnswer(
        "overloaded",
        "jobs that this call refers to kept finishing while it was processed; try again",
    )


async def _key_holder_outcome(node: NodeParts, call: Call) -> Record | None:
    """Returns the outcome of the job that holds the call's unique key, if that job has ended."""
    keys = call.groups[0].unique_keys
    holder = views.key_keeper(node.raft.state, keys[0]) if keys and not call.is_detached else 0
    if not holder:
        return None
    view = await find_job_on_any_node(node, holder)
    if not lifecycle.is_finished(view.state):
        return None
    outcome = encode_outcome(
        JobEnd(
            id=str(view.id),
            name=view.spec.name,
            status=lifecycle.STATUS[view.state],
            attempt=view.attempt,
            error_type=view.error_type or None,
            error_message=view.error_message or None,
            output=Raw(output_as_json(view.output)),
        )
    )
    kind = ENDED if view.state == lifecycle.COMPLETED else JOB_UNSUCCESSFUL
    return Record(b"null", kind, decrypt_payload(node, outcome), types=view.output_types)
