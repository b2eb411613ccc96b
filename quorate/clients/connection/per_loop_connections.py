"""A client's connections on one event loop: an aiohttp session and the fast connections."""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import suppress

import aiohttp

from ...errors import QuorateError
from .credentials import Credentials
from .fast_connection import FastConnectionPool
from .host_rotation import HostRotation
from .http1 import REDIRECTS, AnswerLostError, Response, Timeout, require_same_method
from .member_discovery import DiscoveryTask
from .silence import SilenceListener, report_silence

SUBMIT_PATH = "/v1/jobs/batch"
LAST_CLOSE_SECONDS = 1.0  # A node that does not read must not keep a program from exiting.

_closing: set[asyncio.Task[None]] = set()  # The event loop holds only weak references to tasks.


class LoopConnections:
    """Sends each request of one event loop over a fast connection or the aiohttp session."""

    def __init__(
        self,
        session: aiohttp.ClientSession,
        credentials: Credentials,
        following: DiscoveryTask | None,
        rotation: HostRotation | None = None,
    ) -> None:
        """Sets up the connections. `session` must already have the middleware that adds the
        credentials."""
        self.session = session
        self._fast_pool = FastConnectionPool(credentials, rotation)
        self._discovery = following
        self._loop_watch: AsyncGenerator[None, None] | None = None
        self._forget: Callable[[], None] = lambda: None

    def close_with_loop(self, forget: Callable[[], None]) -> None:
        """Calls `forget` and closes the connections when `asyncio.run` ends, so that a script need
        not close its client. A loop has no hook for that, but it closes its async generators."""
        self._forget = forget
        self._loop_watch = _watch_loop(weakref.ref(self))
        with suppress(StopIteration):
            self._loop_watch.asend(None).send(None)

    async def ask(
        self,
        method: str,
        node: str,
        path: str,
        *,
        body: bytes | None,
        query: Mapping[str, str],
        head: Mapping[str, str],
        timeout: Timeout,
        listener: SilenceListener | None = None,
    ) -> Response:
        """Sends one request and returns the whole response. Raises aiohttp's exceptions."""
        is_submission = method == "POST" and path == SUBMIT_PATH and not query
        if is_submission:
            response = await self._fast_pool.ask(
                method, node, path, body, head, timeout.total, listener=listener
            )
            if response is not None:
                return response
        client_timeout = aiohttp.ClientTimeout(total=timeout.total, sock_connect=timeout.connect)
        request = self.session.request(
            method, node + path, data=body, params=query, headers=head, timeout=client_timeout
        )
        sending = request if listener is None else report_silence(request, listener)
        async with await sending as http_response:
            response = Response(
                http_response.status, http_response.headers, await http_response.read()
            )
        if is_submission and http_response.ok:
            self._fast_pool.answered(node, http_response.headers)
        return response

    async def close(self) -> None:
        if (watch := self._loop_watch) is not None:
            self._loop_watch = None
            await watch.aclose()
        if self._discovery is not None:
            await self._discovery.close()
        self._fast_pool.close()
        await self.session.close()

    def hang_up(self) -> None:
        """Closes the connections in a background task. The task runs on the current event loop,
        which may differ from the loop that opened them."""
        task = asyncio.get_running_loop().create_task(self.close())
        _closing.add(task)
        task.add_done_callback(_closing.discard)


async def _watch_loop(reference: weakref.ref[LoopConnections]) -> AsyncGenerator[None, None]:
    try:
        yield
    finally:
        connections = reference()
        if connections is not None and connections._loop_watch is not None:
            connections._loop_watch = None
            connections._forget()
            closing = asyncio.ensure_future(connections.close())
            await asyncio.wait((closing,), timeout=LAST_CLOSE_SECONDS)


async def same_method_middleware(
    request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    """Stops aiohttp from following a redirect that turns a write into a GET."""
    response = await handler(request)
    if response.status in REDIRECTS and "Location" in response.headers:
        try:
            require_same_method(request.method, response.status, response.headers["Location"])
        except QuorateError:
            response.close()
            raise
    return response


async def no_resend_middleware(
    request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    """Stops aiohttp from resending PUT and DELETE after a reused connection broke. This middleware
    leaves the decision to retry to `Transport`."""
    try:
        return await handler(request)
    except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError):
        raise
    except (aiohttp.ClientOSError, aiohttp.ServerDisconnectedError) as error:
        raise AnswerLostError(str(error)) from error
