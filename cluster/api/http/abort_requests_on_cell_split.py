"""Aborts the requests in progress when a split moves their tenant to another cell.

A request is routed to a cell once, at its start. If its tenant moves while the request runs, the
handler would wait for a job that is gone, report it as unknown, or write into the wrong cell. The
node therefore closes the connection, as a crash would. The client retries, and is routed again.
"""

import asyncio
from typing import Any

from aiohttp import web
from aiohttp.typedefs import Handler

from cluster.api.http.api_key_headers import request_api_key
from cluster.machine.reducers.splits.views import splits
from cluster.raft_state import RaftState
from cluster.services.access.principals import Keyring, for_job_of
from quorate.wire.cluster import TENANT_HEADER

READS = ("GET", "HEAD")
UNROUTED = ("/v1/cells", "/v1/cluster")


class RequestInterrupter:
    """The outermost middleware, which tracks running requests so that it can abort those whose
    tenant moves to another cell.
    """

    def __init__(self, raft: RaftState, keyring: Keyring) -> None:
        self._raft = raft
        self._keyring = keyring
        self._running: dict[asyncio.Task[Any] | None, web.Request] = {}
        self._is_stopping = False
        raft.splits.subscribe(self._on_split)

    @web.middleware
    async def middleware(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        task = asyncio.current_task()
        if self._is_stopping:
            _abort(request, None)
            raise asyncio.CancelledError
        self._running[task] = request
        try:
            return await handler(request)
        finally:
            del self._running[task]

    def _on_split(self) -> None:
        """Aborts the running requests that may concern a moved tenant. A write without a tenant's
        key, such as a webhook, may also concern a moved tenant."""
        moved = frozenset(splits(self._raft.state).handed_over()[-1].tenants)
        for task, request in [*self._running.items()]:
            tenant = self._tenant_of(request)
            is_write = request.method not in READS and not request.path.startswith(UNROUTED)
            if tenant in moved or (is_write and not tenant):
                _abort(request, task)

    def interrupt_all(self) -> None:
        """Interrupt all requests, also later ones, because this node leaves for the new cell."""
        self._is_stopping = True
        for task, request in [*self._running.items()]:
            _abort(request, task)

    def _tenant_of(self, request: web.Request) -> str:
        credential = request_api_key(request.headers)
        principal = self._keyring.find(credential, or_ended=True) if credential else None
        if principal is None:
            return ""
        named = request.headers.get(TENANT_HEADER, "").partition(";")[0]
        return for_job_of(self._keyring.state, principal, named).tenant


def _abort(request: web.Request, task: asyncio.Task[Any] | None) -> None:
    if request.transport is not None:
        request.transport.abort()
    if task is not None:
        task.cancel()


INTERRUPTION = web.AppKey("interruption", RequestInterrupter)
