"""Delivers events to the steps of workflows, to durable functions and to rules.

An event counts as one submission. The byte quota counts its body, and its payload again for each
job that it starts.
"""

from collections.abc import Callable, Iterable

from cluster.actors.node_parts import NodeParts
from cluster.machine import views
from cluster.machine.base.command_results import (
    EventAlreadyDelivered,
    EventDelivered,
    Rejected,
    Result,
)
from cluster.machine.base.tenant_row_quotas import table_full_message
from cluster.machine.reducers.durable import event_retention as retention
from cluster.machine.reducers.workflows.event_delivery import has_room, stored_result
from cluster.machine.stored.durable.tables.event_backlogs import Backlogs
from cluster.machine.stored.hooks import tables as hooks_tables
from cluster.machine.stored.hooks.commands import MakeRoomForEvent, PublishEvent, SendEvent
from cluster.machine.stored.hooks.rows import Event
from cluster.services.access.finished_jobs import queue_of_finished
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.tenant_name_prefixes import without_tenant
from cluster.services.base.errors import ProblemError, problem_from_rejection
from cluster.services.base.name_validation import validation_error
from cluster.services.base.times import time_field, to_ms
from cluster.services.hooks.event_rules import (
    match_rules,
    rules_for,
    start_for_new_rules,
    start_jobs,
)
from cluster.services.jobs.job_options import checked_types
from cluster.services.jobs.request_to_job_groups import payload_of
from cluster.services.jobs.submission import IdempotencyKey
from cluster.services.schedules.run_of_request import event_origin
from quorate.wire import events as wire
from quorate.wire.parsing.encoded_attributes import EXPLICIT_NULL, NO_PAYLOAD
from quorate.wire.parsing.stored_secret_references import escape_secret_refs
from quorate.wire.parsing.value_types import PAYLOAD_TYPES_MAX, envelope_types

SHORTER_TTL_ADVICE = (
    "Send events with a shorter ttl, or with ttl 0 if nothing waits for them later."
)


async def publish_event(
    node: NodeParts,
    request: wire.EventRequest,
    name: str,
    key: IdempotencyKey,
    sender: str,
    count_bytes: Callable[[int], None],
) -> tuple[wire.SentEvent, bool]:
    """Delivers an event from the job `sender`, if any, and returns whether it is a repetition.
    `count_bytes` charges the payloads of the jobs that it starts to the caller's quota."""
    state = node.raft.state
    payload = _payload(node, request)
    types = _types(request)
    ttl_ms = to_ms(wire.TTL_SECONDS if request.ttl_seconds is None else request.ttl_seconds)
    # The state machine checks this, too, but a repetition must not start the job of a new rule.
    if key.key and (earlier := stored_result(state, key.key, key.fingerprint)) is not None:
        if isinstance(earlier, Rejected):
            raise problem_from_rejection(earlier)
        return _answer(name, earlier, await _readable(node, earlier.job_ids))
    rules = rules_for(node, name)
    matching_rules = match_rules(node, rules, payload)
    # The jobs start first, because a full queue refuses the event as a whole. If the leader fails
    # after that, the repetition finds the jobs by its key and delivers the event.
    if matching_rules and key.key not in state.tables.requests:
        count_bytes(len(matching_rules) * len(payload))
        if ttl_ms:
            await _require_room(node, name, len(payload) + len(types))
    origin = event_origin(state, request.logical_time, sender)
    started = await start_jobs(
        node, matching_rules, name, payload, types, key, request.logical_time
    )
    job_ids = [*map(int, started)]
    command = PublishEvent(
        name=name,
        payload=payload,
        ttl_ms=ttl_ms,
        request_key=key.key,
        fingerprint=key.fingerprint,
        request_ttl_ms=key.ttl_ms,
        job_ids=job_ids,
        origin=origin,
        sent_by=PRINCIPAL.get().label,
        outlasts_ttl=request.ttl_seconds is None,
        types=types,
    )
    result = await _propose(node, command)
    if isinstance(result, EventAlreadyDelivered):
        return _answer(name, result, await _readable(node, result.job_ids))
    assert isinstance(result, EventDelivered)
    event = Event(name, payload, result.expires_ms - ttl_ms, result.expires_ms, types=types)
    return _answer(name, result, [*job_ids, *await start_for_new_rules(node, rules, event)])


async def _readable(node: NodeParts, job_ids: Iterable[int]) -> list[int]:
    """Drops the jobs that the caller may not read. Another API key may have sent the event."""
    principal, state = PRINCIPAL.get(), node.raft.state
    if not principal.queues or principal.has_tenant:
        return [*job_ids]
    return [
        each
        for each in job_ids
        if principal.sees(views.queue_of(state, each) or await queue_of_finished(node, each) or "")
    ]


def _payload(node: NodeParts, request: wire.EventRequest) -> bytes:
    settings = node.settings
    payload = escape_secret_refs(payload_of(request.payload, settings))
    if len(payload) > (bytes_max := settings.output_max_bytes):
        text = (
            f"an event may have at most {bytes_max} bytes, like a job's result: store the data "
            "elsewhere and send a reference"
        )
        raise ProblemError("payload_too_large", text, pointer="/payload")
    return EXPLICIT_NULL if payload == NO_PAYLOAD else payload


def _types(request: wire.EventRequest) -> str:
    if not (types := request.payload_types):
        return ""
    if len(envelope_types(types)) > PAYLOAD_TYPES_MAX:
        text = (
            "The event has too many parts of different types, such as Decimal or datetime. Send "
            "less data, or send those parts as strings."
        )
        raise validation_error("/payload_types", text)
    return checked_types(types, "/payload_types")


async def _require_room(node: NodeParts, name: str, payload_bytes: int) -> None:
    if not has_room(node.raft.state, name, payload_bytes):
        await _propose(node, MakeRoomForEvent(name, payload_bytes))


async def _propose(node: NodeParts, command: SendEvent | MakeRoomForEvent) -> Result:
    result = await node.proposer.propose(command)
    if isinstance(result, Rejected):
        raise _refusal(node, result, command.name)
    return result


def _refusal(node: NodeParts, rejected: Rejected, name: str) -> ProblemError:
    """Converts a rejection into an error. If a limit was reached, the error names the limit."""
    state = node.raft.state
    if rejected is Rejected.FULL and not state.tables.events.has_room_for_name(state, name):
        text = table_full_message(
            "event names",
            hooks_tables.EVENTS_MAX,
            hooks_tables.EVENTS_SHARE,
            SHORTER_TTL_ADVICE,
        )
    elif rejected is Rejected.FULL:
        text = table_full_message(
            "bytes of events",
            hooks_tables.BYTES_MAX,
            hooks_tables.BYTES_SHARE,
            SHORTER_TTL_ADVICE,
        )
    elif rejected is Rejected.BACKLOGS_FULL:
        things = "bytes of events that durable functions have yet to receive"
        advice = f"Let the functions catch up, or cancel them. {SHORTER_TTL_ADVICE}"
        text = table_full_message(things, retention.BYTES_MAX, retention.BYTES_SHARE, advice)
    elif rejected is Rejected.BACKLOG_FULL:
        row = state.tables[Backlogs].by_name.get(name)
        reader = 0 if row is None else retention.slow_reader(state, row)
        advice = f"Let job {reader} catch up, or cancel it." if reader else SHORTER_TTL_ADVICE
        text = (
            f"The events named {without_tenant(name)!r} that durable functions have yet to "
            "receive have "
            f"reached the limit of {retention.NAME_BYTES_MAX:,} bytes. Nothing was stored. {advice}"
        )
    else:
        return problem_from_rejection(rejected)
    return ProblemError("conflict", text)


def _answer(
    name: str, result: EventDelivered, job_ids: Iterable[int | str]
) -> tuple[wire.SentEvent, bool]:
    expires_at = time_field(result.expires_ms)
    answer = wire.SentEvent(without_tenant(name), result.count, expires_at, [*map(str, job_ids)])
    return answer, isinstance(result, EventAlreadyDelivered)
