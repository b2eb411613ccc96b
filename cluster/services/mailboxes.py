"""The mailbox of a job: sends messages to it, and reads replies and published state."""

import heapq
from collections.abc import Callable, Iterable, Sequence
from itertools import chain
from operator import attrgetter
from typing import Annotated, Literal, NamedTuple

from msgspec import UNSET, Meta, Raw
from msgspec.structs import asdict, replace

from cluster.actors.node_parts import NodeParts
from cluster.actors.proposals.quota_reservations import QuotaDemand
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine import views
from cluster.machine.base.command_results import Rejected, Result, Submitted
from cluster.machine.base.tenant_row_quotas import table_full_message
from cluster.machine.commands import ON_CONFLICT_REPLACE, JobGroup, SubmitJobs
from cluster.machine.reducers.jobs.keys.unique_and_idempotency_keys import find_prior_result
from cluster.machine.reducers.mailboxes.delivery import (
    addressee,
    is_receive,
    recipient,
    state_signal,
)
from cluster.machine.reducers.tenants.views import has_tenants
from cluster.machine.stored.jobs.rows import KeySet, LinkedGroup
from cluster.machine.stored.mailboxes import tables as limits
from cluster.machine.stored.mailboxes.commands import SendMessage
from cluster.machine.stored.mailboxes.rows import Mailbox, Message, Published, SendersJob
from cluster.machine.stored.mailboxes.tables import TOPIC_PREFIX
from cluster.machine.stored.stable_encoding import encode_stable
from cluster.services.access.finished_jobs import queue_of_finished
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.queue_scope import require_queue_access
from cluster.services.access.tenant_name_prefixes import with_tenant
from cluster.services.base.errors import ProblemError, problem_from_rejection
from cluster.services.base.job_ids import job_id_of
from cluster.services.base.name_validation import validation_error
from cluster.services.base.pagination import make_cursor, parse_cursor
from cluster.services.base.parameters import PageQuery, Query, WaitQuery, WhileConnected
from cluster.services.base.times import time_field, to_ms
from cluster.services.jobs.admission import admit, ahead_of_backlog, count_by_queue, quotas_of
from cluster.services.jobs.description_and_metadata import notes_of
from cluster.services.jobs.job_dependencies import with_resolved_dependencies
from cluster.services.jobs.job_options import require_valid_types
from cluster.services.jobs.keys_and_worker_requirements import keys_of
from cluster.services.jobs.keys_in_shared_queues import separated_jobs
from cluster.services.jobs.lookup_and_listing import find_job
from cluster.services.jobs.moving_keys import require_staying_key, require_staying_keys
from cluster.services.jobs.request_to_job_groups import payload_of, single_job_group
from cluster.services.jobs.shard_placement import Shards
from cluster.services.jobs.submission import KeyReader, queues_named
from cluster.services.jobs.submitting_job import with_parent
from cluster.services.jobs.tenant_placement import placed
from cluster.services.jobs.unique_key_scoping import unique_key_holders
from quorate.wire import mailboxes as wire
from quorate.wire.base import WAIT_SECONDS_MAX, Page
from quorate.wire.jobs import JobRequest
from quorate.wire.parsing.encoded_attributes import EXPLICIT_NULL, NO_PAYLOAD
from quorate.wire.parsing.stored_secret_references import escape_secret_refs

PAGE_BYTES = 4 << 20
SENDERS_JOB_BYTES = 800  # overhead of a sender's job in memory
TRIES = 5  # attempts at submit-or-send while the unique key keeps passing to another job


class SendQuery(Query, forbid_unknown_fields=True, frozen=True):
    """`wait`: seconds to wait for the reply. It implies `expects_reply`."""

    wait: Annotated[float, Meta(ge=0, le=WAIT_SECONDS_MAX)] = 0.0


async def send_message(
    node: NodeParts,
    job_id: int,
    request: wire.MessageRequest,
    query: SendQuery,
    read_key: KeyReader,
    while_connected: WhileConnected,
) -> Sent:
    queue = views.queue_of(node.raft.state, job_id)
    if queue is None and PRINCIPAL.get().id:  # A repeat must find the namespace of its key.
        queue = await queue_of_finished(node, job_id)
    command = _command(node, request, query, read_key, [queue] if queue else [])
    result = _earlier_result(node, command)
    if result is None:
        view = await find_job(node, job_id)
        command = replace(command, job_id=view.id, queue=view.spec.queue)
        result = await node.proposer.propose(command)
    return await _answer(node, query, while_connected, command, result)


async def send_addressed_message(
    node: NodeParts,
    body: wire.AddressedMessageRequest,
    query: SendQuery,
    read_key: KeyReader,
    while_connected: WhileConnected,
) -> Sent:
    job = body.job and placed(node, body.job, is_mailbox=True)
    if (shards := Shards.of(node)) is not None:
        if job is not None:
            await shards.require_job_here(job)
        elif body.task and body.unique_key:
            shards.require_here(
                shards.cell_of_unique_key(body.task, body.queue or "", body.unique_key)
            )
    named = [with_tenant(body.queue)] if body.queue else []
    command = _command(node, body, query, read_key, named if job is None else queues_named([job]))
    result = _earlier_result(node, command)
    if result is None and job is not None:
        groups = [_group_of(node, job)]
        async with separated_jobs(node, groups):
            group = await with_resolved_dependencies(node, groups[0], {})
            command, result = await _submit_or_send(node, command, job, group)
    elif result is None:
        command = _address_to_live_job(node, command, body)
        result = await node.proposer.propose(command)
    return await _answer(node, query, while_connected, command, result)


def _command(
    node: NodeParts,
    body: wire.MessageRequest,
    query: SendQuery,
    read_key: KeyReader,
    queues: Iterable[str],
) -> SendMessage:
    """Builds the `SendMessage` command, without a recipient yet. Raises ProblemError."""
    payload = payload_of(body.payload, node.settings)
    if len(payload) > wire.VALUE_BYTES_MAX:
        text = (
            f"The message has {len(payload):,} bytes, and {wire.VALUE_BYTES_MAX:,} are allowed. "
            "Store the data elsewhere and send its address."
        )
        raise ProblemError("payload_too_large", text, pointer="/payload")
    payload = EXPLICIT_NULL if payload == NO_PAYLOAD else escape_secret_refs(payload)
    if body.payload_types:
        require_valid_types(body.payload_types, "/payload_types")
    key = read_key(queues)
    return SendMessage(
        job_id=0,
        queue="",
        topic=body.topic,
        payload=payload,
        expects_reply=body.expects_reply or query.wait > 0,
        request_key=key.key,
        fingerprint=key.fingerprint,
        request_ttl_ms=key.ttl_ms,
        sent_by=PRINCIPAL.get().label,
        payload_types=body.payload_types,
    )


def _earlier_result(node: NodeParts, command: SendMessage) -> Result | None:
    """Returns the original result if the request is a repeat, even if the job has ended since."""
    request = SubmitJobs([], command.request_key, command.fingerprint)
    return find_prior_result(node.raft.state, request) if command.request_key else None


def _address_to_live_job(
    node: NodeParts, command: SendMessage, body: wire.AddressedMessageRequest
) -> SendMessage:
    assert body.task is not None and body.unique_key is not None  # validated earlier
    require_staying_key(node, body.task, body.queue or "", body.unique_key)
    named = with_tenant(body.queue or "")
    holders = [*unique_key_holders(node, body.unique_key, body.task, named, in_tenants=False)]
    job_by_queue = {
        view.spec.queue: view.id
        for job_id in reversed(holders)  # An earlier release may have left two in one queue.
        if job_id in node.raft.state.tables.jobs
        and (view := views.job(node.raft.state, job_id)) is not None
        and view.spec.name == body.task
        and PRINCIPAL.get().sees(view.spec.queue)
        and named in ("", view.spec.queue)
    }
    if not job_by_queue:
        text = (
            f"No live job of task {body.task!r} has this unique key, so the message was not stored."
        )
        if not (named or PRINCIPAL.get().queues) and has_tenants(node.raft.state):
            text += " If the job belongs to a tenant, name its queue."
        raise ProblemError("unknown_job", text)
    if len(job_by_queue) > 1:
        raise validation_error(
            "/queue", "Jobs in several queues have this unique key. Name the queue."
        )
    ((queue, job_id),) = job_by_queue.items()
    begun = views.job(node.raft.state, addressee(node.raft.state, job_id))
    if begun is not None and PRINCIPAL.get().sees(begun.spec.queue):
        queue, job_id = begun.spec.queue, begun.id
    return replace(command, job_id=job_id, queue=queue)


async def _submit_or_send(
    node: NodeParts, command: SendMessage, job: JobRequest, group: LinkedGroup
) -> tuple[SendMessage, Result]:
    """Sends the message to the job that holds the unique key, or submits `job` with the message.

    The state machine decides which happens. The key is checked here only so that a full queue does
    not reject a message for an existing job.
    """
    keys = keys_of(job)
    notes = with_parent(node, notes_of(job))
    command = replace(command, senders_job=_senders_job(job, group, keys, notes))
    for _ in range(TRIES):
        state = node.raft.state
        holder = recipient(state, group)
        view = views.job(state, holder) if holder else None
        quotas: Sequence[QuotaDemand] = ()
        if holder:
            queue = group.spec.queue if view is None else view.spec.queue
            if view is None and PRINCIPAL.get().queues:
                queue = await queue_of_finished(node, holder) or queue
            if not PRINCIPAL.get().sees(queue):
                raise validation_error(
                    "/job/unique_key",
                    "The job with this unique key was moved to a queue that your API key may not "
                    "use.",
                )
            addressed = replace(command, job_id=holder, queue=queue)
        else:
            admit(node, count_by_queue([group]))
            quotas = quotas_of(node, 1, count_by_queue([group]))
            groups = ahead_of_backlog(node, [group])
            addressed = replace(
                command, queue=group.spec.queue, groups=groups, keys=keys, notes=notes
            )
        async with node.quota_reservations.reserved(quotas):
            require_staying_keys(node, [group])
            result = await node.proposer.propose(addressed)
        current_holder = recipient(node.raft.state, group)
        if not isinstance(result, Rejected) or current_holder == holder:
            return replace(addressed, job_id=current_holder), result
    raise ProblemError(
        "overloaded",
        "The message was not stored, because the job with this unique key kept changing while "
        "the request was handled. Send the message again.",
    )


def _senders_job(
    job: JobRequest, group: LinkedGroup, keys: KeySet | None, notes: bytes
) -> SendersJob:
    """Builds the form of `job` that can be submitted later, with its durations starting then."""
    options = replace(
        group,
        payloads=[b""],
        run_at_ms=0 if job.run_at is None else group.run_at_ms,
        expires_at_ms=0 if job.expires_at is None else group.expires_at_ms,
        deadline_ms=0,
    )
    has_queue_timeout = group.expires_at_ms and job.expires_at is None
    return SendersJob(
        options,
        group.payloads[0],
        keys,
        notes,
        options_bytes=len(encode_stable((options, keys, notes))) + SENDERS_JOB_BYTES,
        delay_ms=to_ms(job.delay_seconds or 0) if job.run_at is None else 0,
        queue_timeout_ms=to_ms(job.queue_timeout_seconds or 0) if has_queue_timeout else 0,
        total_timeout_ms=to_ms(job.total_timeout_seconds or 0),
    )


def _group_of(node: NodeParts, job: JobRequest) -> JobGroup:
    """Builds the group for the job that submit-or-send may create. Raises ProblemError."""
    try:
        group = single_job_group(job, node.clock.now_ms(), node.settings)
    except ProblemError as problem:
        raise problem.with_pointer_prefix("/job") from None
    require_queue_access(group.spec.queue)
    if not job.unique_ttl_seconds:  # A finished job keeps its key only with an explicit TTL.
        group = replace(group, on_conflict=ON_CONFLICT_REPLACE)
    return group


async def _answer(
    node: NodeParts,
    query: SendQuery,
    while_connected: WhileConnected,
    command: SendMessage,
    result: Result,
) -> Sent:
    if isinstance(result, Rejected):
        raise _refusal(node, command, result)
    assert isinstance(result, Submitted)
    job_id, message_id = result.ids or (0, 0)
    view = await _wait_for_reply(node, query, while_connected, job_id, message_id)
    if view is None:  # It was received, and the function has begun again since.
        view = wire.MessageView(str(message_id), str(job_id), command.topic, "received")
    return Sent(wire.SentMessage(**asdict(view), is_new_job=result.count > 0), result.replayed)


class Sent(NamedTuple):
    message: wire.SentMessage
    is_replay: bool


def _refusal(node: NodeParts, command: SendMessage, rejected: Rejected) -> ProblemError:
    if rejected is Rejected.FINISHED:
        text = f"Job {command.job_id} has ended, so the message was not stored."
        if command.job_id in node.raft.state.tables.dead:
            text += " It is a dead letter: retry or purge it, then send the message again."
        return ProblemError("job_ended", text)
    if rejected is Rejected.STALE_VERSION:
        text = f"Job {command.job_id} has just moved to another tenant. Send the message again."
        return ProblemError("conflict", text)
    if rejected is Rejected.MAILBOX_FULL:
        text = (
            f"The mailbox of job {command.job_id} has reached its limit of {limits.UNREAD_MAX:,} "
            f"unread messages or {limits.MAILBOX_BYTES_MAX:,} bytes. Nothing was stored. Let the "
            "function catch up. Received messages take room until it raises BeginAgain."
        )
        return ProblemError("mailbox_full", text)
    if rejected is Rejected.MAILBOXES_FULL:
        advice = "Let functions end or begin again, or purge dead letters that have mailboxes."
        text = table_full_message(
            "bytes in mailboxes", limits.BYTES_MAX, limits.BYTES_SHARE, advice
        )
        return ProblemError("mailbox_full", text)
    return problem_from_rejection(rejected, about=command)


def _mailbox_of(node: NodeParts, job_id: int) -> Mailbox:
    """Returns the job's mailbox, or an empty mailbox if the job has none."""
    found = node.raft.state.tables.mailboxes.by_job.get(job_id)
    return found or Mailbox(
        job_id=job_id, queue="", tenant="", unread={}, received={}, published={}
    )


def _is_live(node: NodeParts, job_id: int) -> bool:
    return job_id in node.raft.state.tables.jobs


def _status(message: Message, *, is_live: bool) -> str:
    if message.replied_ms:
        return "rejected" if message.is_rejected else "replied"
    if not message.received_ms:
        return "unread" if is_live else "undelivered"
    return "unanswered" if message.expects_reply and not is_live else "received"


def _message_view(node: NodeParts, job_id: int, message: Message) -> wire.MessageView:
    return wire.MessageView(
        id=str(message.id),
        job_id=str(job_id),
        topic=message.topic,
        status=_status(message, is_live=_is_live(node, job_id)),
        payload=Raw(bytes(message.payload)),
        output=Raw(bytes(message.reply) or EXPLICIT_NULL),
        expects_reply=message.expects_reply,
        sent_at=time_field(message.sent_ms),
        received_at=time_field(message.received_ms),
        replied_at=time_field(message.replied_ms),
        sent_by=message.sent_by or None,
        output_types=message.reply_types or UNSET,
    )


async def _wait_for_reply(
    node: NodeParts,
    query: SendQuery | WaitQuery,
    while_connected: WhileConnected,
    job_id: int,
    message_id: int,
) -> wire.MessageView | None:
    """Waits up to `wait` seconds for a reply or the end of the job, then returns the message. If
    the message moves to a later job, the wait continues there."""
    until_ms = node.clock.monotonic_ms() + query.wait * 1000
    awaited_id = 0
    while found := node.raft.state.tables.mailboxes.find_message(job_id, message_id):
        mailbox, message = found
        if mailbox.job_id != job_id and not PRINCIPAL.get().sees(mailbox.queue):
            return None
        job_id = mailbox.job_id
        seconds = (until_ms - node.clock.monotonic_ms()) / 1000
        if seconds <= 0 or job_id == awaited_id or message.replied_ms or not _is_live(node, job_id):
            return _message_view(node, job_id, message)
        awaited_id = job_id
        async with while_connected():
            await node.waiters.signalled((message_id, job_id), seconds)
    return None


async def get_message(
    node: NodeParts,
    job_id: int,
    message_id: str,
    query: WaitQuery,
    while_connected: WhileConnected,
) -> wire.MessageView:
    await find_job(node, job_id)  # Raises unknown_job, also if the caller may not see the job.
    view = await _wait_for_reply(node, query, while_connected, job_id, job_id_of(message_id) or 0)
    if view is None:
        text = f"Job {job_id} has no such message, or the message is no longer kept."
        raise ProblemError("unknown_message", text)
    return view


class MessagesQuery(PageQuery, forbid_unknown_fields=True, frozen=True):
    """`status`: only the messages that the function has not received, or only the others."""

    status: Literal["", "unread", "received"] = ""


async def list_messages(
    node: NodeParts, job_id: int, query: MessagesQuery
) -> Page[wire.MessageView]:
    await find_job(node, job_id)  # Raises unknown_job, also if the caller may not see the job.
    mailbox, status = _mailbox_of(node, job_id), query.status
    messages = chain(
        mailbox.unread.values() if status != "received" else (),
        mailbox.received.values() if status != "unread" else (),
    )
    return _page(
        node,
        query,
        [(each, mailbox.job_id) for each in _messages_after_cursor(query, messages)],
    )


async def list_undelivered(node: NodeParts, query: PageQuery) -> Page[wire.MessageView]:
    principal = PRINCIPAL.get()
    found, slicer = list[tuple[Message, int]](), TimeSlicer(node.clock)
    for mailbox in [*node.raft.state.tables.mailboxes.by_job.values()]:
        if mailbox.unread and not _is_live(node, mailbox.job_id) and principal.sees(mailbox.queue):
            found += [
                (each, mailbox.job_id)
                for each in _messages_after_cursor(query, mailbox.unread.values())
            ]
        await slicer.step()
    return _page(node, query, heapq.nsmallest(query.limit + 1, found, key=lambda pair: pair[0].id))


def _messages_after_cursor(query: PageQuery, messages: Iterable[Message]) -> list[Message]:
    """Returns the messages after the cursor in id order: one page, plus one to detect more."""
    after = parse_cursor(query.cursor, b"m", int) if query.cursor else 0
    later = (each for each in messages if each.id > after)
    return heapq.nsmallest(query.limit + 1, later, key=attrgetter("id"))


def _page(
    node: NodeParts, query: PageQuery, found: list[tuple[Message, int]]
) -> Page[wire.MessageView]:
    items, size = list[wire.MessageView](), 0
    for message, job_id in found[: query.limit]:
        size += message.size
        if items and size > PAGE_BYTES:
            break
        items.append(_message_view(node, job_id, message))
    has_more = len(found) > len(items)
    return Page(items, make_cursor(f"m{items[-1].id}".encode()) if has_more else None)


def _state_view(published: Published, *, is_live: bool) -> wire.StateView:
    return wire.StateView(
        published.name,
        Raw(bytes(published.payload)),
        time_field(published.at_ms),
        not is_live,
        published.payload_types or UNSET,
    )


async def get_mailbox(node: NodeParts, job_id: int) -> wire.MailboxView:
    await find_job(node, job_id)  # Raises unknown_job, also if the caller may not see the job.
    mailbox, is_live = _mailbox_of(node, job_id), _is_live(node, job_id)
    function = node.raft.state.tables.functions.find(job_id)
    waits = filter(is_receive, () if function is None else function.waits)
    topics = sorted({name.removeprefix(TOPIC_PREFIX) for wait in waits for name in wait.events})
    state = [_state_view(each, is_live=is_live) for _, each in sorted(mailbox.published.items())]
    is_open = is_live and not mailbox.is_closed and not (function and function.cancellation())
    return wire.MailboxView(
        job_id=str(job_id),
        is_open=is_open,
        unread=len(mailbox.unread),
        received=len(mailbox.received),
        receiving=topics,
        state=state,
    )


async def get_state(
    node: NodeParts,
    job_id: int,
    name: str,
    query: WaitQuery,
    has_disconnected: Callable[[], bool],
    while_connected: WhileConnected,
) -> wire.StateView:
    await find_job(node, job_id)  # Raises unknown_job, also if the caller may not see the job.
    until_ms = node.clock.monotonic_ms() + query.wait * 1000
    while True:
        published, is_live = (
            _mailbox_of(node, job_id).published.get(name),
            _is_live(node, job_id),
        )
        if published is not None:
            return _state_view(published, is_live=is_live)
        seconds = (until_ms - node.clock.monotonic_ms()) / 1000
        if not is_live or seconds <= 0:
            return wire.StateView(name, is_final=not is_live)
        async with while_connected():
            if not await node.waiters.signalled((state_signal(job_id), job_id), seconds):
                until_ms = 0
        if has_disconnected():
            until_ms = 0
