"""Cancels waiting requests when their client disconnects.

By default the server finishes a request even if the client is gone. That is right for writes, but a
long poll would keep waiting for nobody, on this node and on the leader.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from aiohttp import web

_DISCONNECT_CALLBACKS: web.RequestKey[list[Callable[[], object]]] = web.RequestKey(
    "when_left", list
)


class ClientDisconnectedError(ConnectionError):
    """The client disconnected before the response was sent."""


def on_client_disconnect(request: web.Request, call: Callable[[], object]) -> None:
    """Registers a callback that runs if the client disconnects before it has its response."""
    request.setdefault(_DISCONNECT_CALLBACKS, []).append(call)


def notify_disconnect(request: web.BaseRequest) -> None:
    """Runs the request's disconnect callbacks."""
    for call in request.get(_DISCONNECT_CALLBACKS, ()):
        call()


@asynccontextmanager
async def while_connected(request: web.Request) -> AsyncIterator[None]:
    """Interrupts the enclosed block with ClientDisconnectedError when the client disconnects."""
    if request.transport is None:
        raise ClientDisconnectedError
    timeout = asyncio.timeout(None)
    is_inside = True

    def interrupt() -> None:
        if is_inside:
            timeout.reschedule(0.0)

    on_client_disconnect(request, interrupt)
    try:
        async with timeout:
            try:
                yield
            finally:
                is_inside = False
    except TimeoutError:
        if timeout.expired():
            raise ClientDisconnectedError from None
        raise
