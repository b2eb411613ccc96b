"""The mailbox of a job: send messages to it, and read replies and published state."""

from functools import partial
from typing import Any

from aiohttp import web

from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, Routes, respond
from cluster.api.http.idempotency import REPLAYED
from cluster.api.http.submission_keys import FROM_JOB, IDEMPOTENCY_KEY, KEY_TTL, unnumbered_key
from cluster.services import mailboxes as service
from cluster.services.access.role_permissions import READ_QUEUE, READ_QUEUE_PAYLOADS, SUBMIT_JOBS
from cluster.services.base.job_ids import parse_job_id
from cluster.services.base.parameters import PageQuery, ReadQuery, WaitQuery
from cluster.services.mailboxes import MessagesQuery, SendQuery, Sent
from quorate.wire import mailboxes as wire
from quorate.wire.base import Page

routes = Routes("mailboxes", path_parameters={"name": wire.Name})
SEND_ROUTE_OPTIONS: dict[str, Any] = {
    "need": SUBMIT_JOBS,
    "answer": wire.SentMessage,
    "status": 201,
    "headers": (IDEMPOTENCY_KEY, KEY_TTL, FROM_JOB),
    "forward_timeout_s": 330.0,
    "problems": (
        "unknown_job",
        "job_ended",
        "mailbox_closed",
        "mailbox_full",
        "idempotency_mismatch",
        "spans_shards",
    ),
}


@routes.add("POST", "/v1/jobs/{job_id}/messages", "Send a message to a job", **SEND_ROUTE_OPTIONS)
async def send_to_job(call: ApiRequest[wire.MessageRequest, SendQuery]) -> web.Response:
    """The function receives the message once, with `ctx.receive`."""
    return _response(
        await service.send_message(
            call.node,
            parse_job_id(call.path("job_id")),
            call.body,
            call.query,
            partial(unnumbered_key, call, "message"),
            call.while_connected,
        )
    )


@routes.add(
    "POST",
    "/v1/messages",
    "Send a message to the job that has a key, or submit that job with the message",
    cells=Cells.NAMED,
    **SEND_ROUTE_OPTIONS,
)
async def send_by_key(call: ApiRequest[wire.AddressedMessageRequest, SendQuery]) -> web.Response:
    """Give either `task` and `unique_key`, or `job`."""
    return _response(
        await service.send_addressed_message(
            call.node,
            call.body,
            call.query,
            partial(unnumbered_key, call, "message"),
            call.while_connected,
        )
    )


def _response(sent: Sent) -> web.Response:
    headers = {"Location": f"/v1/jobs/{sent.message.job_id}/messages/{sent.message.id}"}
    if sent.is_replay:
        headers |= REPLAYED
    return respond(sent.message, 201, headers)


@routes.add(
    "GET",
    "/v1/jobs/{job_id}/messages/{message_id}",
    "Show a message; with `wait`, once it has a reply or its job has ended",
    need=READ_QUEUE_PAYLOADS,
    forward_timeout_s=330.0,
    problems=("unknown_message",),
)
async def get_message(call: ApiRequest[None, WaitQuery]) -> wire.MessageView:
    return await service.get_message(
        call.node,
        parse_job_id(call.path("job_id")),
        call.path("message_id"),
        call.query,
        call.while_connected,
    )


@routes.add(
    "GET", "/v1/jobs/{job_id}/messages", "List the messages of a job, oldest first", need=READ_QUEUE
)
async def list_messages(call: ApiRequest[None, MessagesQuery]) -> Page[wire.MessageView]:
    return await service.list_messages(call.node, parse_job_id(call.path("job_id")), call.query)


@routes.add(
    "GET",
    "/v1/messages/undelivered",
    "List the messages whose jobs ended without receiving them, oldest first",
    need=READ_QUEUE,
)
async def list_undelivered(call: ApiRequest[None, PageQuery]) -> Page[wire.MessageView]:
    return await service.list_undelivered(call.node, call.query)


@routes.add(
    "GET",
    "/v1/jobs/{job_id}/mailbox",
    "Show the mailbox of a job and the state that its function has published",
    need=READ_QUEUE,
)
async def get_mailbox(call: ApiRequest[None, ReadQuery]) -> wire.MailboxView:
    return await service.get_mailbox(call.node, parse_job_id(call.path("job_id")))


@routes.add(
    "GET",
    "/v1/jobs/{job_id}/state/{name}",
    "Show a value that a function has published; with `wait`, once it exists or the job has ended",
    need=READ_QUEUE_PAYLOADS,
    forward_timeout_s=330.0,
)
async def get_state(call: ApiRequest[None, WaitQuery]) -> wire.StateView:
    return await service.get_state(
        call.node,
        parse_job_id(call.path("job_id")),
        call.path("name"),
        call.query,
        call.has_disconnected,
        call.while_connected,
    )
