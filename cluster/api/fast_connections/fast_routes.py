"""Runs the handlers of the broker's routes on a fast connection. Celery calls them for each task.

The handlers are those of the ordinary server. Only aiohttp and the middlewares are left out, so a
request is declined if a middleware could refuse, redact, rewrite or forward it.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import Context
from functools import cached_property, partial
from typing import Any

from aiohttp import web

from cluster.actors.errors import NotLeader
from cluster.actors.proposals.leader_check_for_reads import LeadershipProof
from cluster.api.auth.response_decryption import INLINE_BYTES_MAX
from cluster.api.fast_connections.fast_connection import ReplyCallback
from cluster.api.http.consistency import run_with_leader_proof
from cluster.api.http.endpoint_framework import NODE_PARTS, ApiRequest, EndpointHandler
from cluster.api.http.lazy_routes import LazyRoutes
from cluster.api.http.minimal_http import (
    MESSAGES_PATH,
    ROUTED_PATHS,
    SubmissionHead,
    common_headers,
    empty_response,
    json_response,
)
from cluster.services.access.decryption import decrypt_payload
from cluster.services.access.principals import PRINCIPAL, Principal
from cluster.services.base.decoding import encode_json
from cluster.services.base.parameters import Query
from quorate.wire.parsing.stored_secret_references import EXPLICIT_SECRET

ErrorRenderer = Callable[[BaseException, str], bytes]

_NO_QUERY = Query()


class _Call(ApiRequest[Any, Query]):
    """A request without aiohttp's `request`."""

    __slots__ = ("_routes", "is_abandoned", "task")
    task: asyncio.Task[None]

    def __init__(self, routes: FastRoutes, raw: bytes) -> None:
        self.node, self.raw, self.query = routes.node, raw, _NO_QUERY
        self.proof = LeadershipProof(self.node.raft, self.node.proposer)
        self._routes, self.is_abandoned = routes, False

    def has_disconnected(self) -> bool:
        return self.is_abandoned


class FastRoutes:
    """The running requests to `minimal_http.ROUTED_PATHS`. All of them are safe to repeat."""

    def __init__(self, app: web.Application, routes: LazyRoutes) -> None:
        self.node = app[NODE_PARTS]
        self._routes = routes
        self.answered_total = 0
        self._calls: dict[ReplyCallback, _Call] = {}

    @cached_property
    def handlers(self) -> dict[str, EndpointHandler]:
        """The handlers by path. Their routes are registered on first use."""
        return {path: self._routes.handler_of(path) for path in ROUTED_PATHS}

    def try_start(
        self, head: SubmissionHead, body: bytes, reply: ReplyCallback, render_error: ErrorRenderer
    ) -> bool:
        """Starts a request of `PRINCIPAL`. Returns False if the ordinary server must handle it."""
        handler = self.handlers[head.path]
        if not (
            handler.is_loaded
            and handler.fits(head.length)
            and PRINCIPAL.get().may(handler.endpoint.need)
            and self._is_local(head)
            and EXPLICIT_SECRET not in body
            and 0 not in body[:4]  # UTF-16 or UTF-32
        ):
            return False
        call = self._calls[reply] = _Call(self, body)
        run = partial(_handle, handler, call)
        call.task = asyncio.create_task(self._serve(run, head.path, reply, render_error))
        return True

    def _is_local(self, head: SubmissionHead) -> bool:
        return (
            " " not in head.credential  # Otherwise a job acts for its tenant.
            and self.node.raft.is_leader
            and self.node.cells is None
        )

    def takes_message(self, head: SubmissionHead) -> bool:
        """Returns whether the acceptor may submit a message like any single job. Its idempotency
        key lets the ordinary server repeat the request if `finish_message` is interrupted."""
        is_small = head.length <= self.node.settings.message_max_bytes
        return bool(head.request_key) and is_small and self._is_local(head)

    def finish_message(
        self, principal: Principal, job_id: int, reply: ReplyCallback, render_error: ErrorRenderer
    ) -> None:
        """Does what the route of messages does after it has submitted the job."""
        from cluster.services.broker.revocations import cancel_if_revoked

        async def run() -> None:
            PRINCIPAL.set(principal)
            await cancel_if_revoked(self.node, job_id)

        call = self._calls[reply] = _Call(self, b"")
        context = Context()  # The current one may belong to any other submission.
        serving = self._serve(run, MESSAGES_PATH, reply, render_error)
        call.task = asyncio.create_task(serving, context=context)

    def on_disconnect(self, reply: ReplyCallback) -> None:
        if (call := self._calls.get(reply)) is not None:
            call.is_abandoned = True

    def close(self) -> None:
        """Passes the unanswered requests to the ordinary server, which stops next."""
        while self._calls:
            reply, call = self._calls.popitem()
            call.task.cancel()
            reply(None)

    async def _serve(
        self,
        run: Callable[[], Awaitable[object]],
        path: str,
        reply: ReplyCallback,
        render_error: ErrorRenderer,
    ) -> None:
        response: bytes | None = None
        try:
            response = await self._render(await run())
            self.answered_total += 1
        except NotLeader:
            pass
        except Exception as error:
            response = render_error(error, path)
        del self._calls[reply]
        # If the cluster has become a cell meanwhile, the tenant may have moved.
        reply(response if self.node.cells is None else None)

    async def _render(self, answer: object) -> bytes:
        node = self.node
        headers = common_headers(node.raft.applied_index, node.raft.leader_http)
        if answer is None:
            return empty_response(headers)
        body = encode_json(answer)
        if node.data_keys.is_on and len(body) > INLINE_BYTES_MAX:
            body = await asyncio.to_thread(decrypt_payload, node, body)
        else:
            body = decrypt_payload(node, body)
        return json_response(b"200 OK", headers, body)


async def _handle(handler: EndpointHandler, call: _Call) -> object:
    call.body = handler.decode_json(call.raw)
    return await run_with_leader_proof(call.proof, partial(handler.endpoint.handler, call))


FAST_ROUTES = web.AppKey("fast_routes", FastRoutes)
