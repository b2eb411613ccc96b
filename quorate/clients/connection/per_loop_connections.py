"""A client's connections on one event loop: an aiohttp session and the fast connections.

Importing aiohttp takes a third of a short program's time. So the rest of the client imports this
module only for its first request on an event loop.
"""

import asyncio
import weakref
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping
from contextlib import contextmanager, suppress

import aiohttp

from ...errors import QuorateError
from .credentials import Credentials
from .fast_connection import FastConnectionPool
from .host_rotation import HostRotation
from .http1 import (
    REDIRECTS,
    USER_AGENT,
    AnswerLostError,
    NotConnectedError,
    Response,
    Timeout,
    require_same_method,
)
from .member_discovery import VIEW_BYTES_MAX, DiscoveryTask, Get
from .rotating_connector import RotatingConnector
from .silence import SilenceListener, report_silence

SUBMIT_PATH = "/v1/jobs/batch"
LAST_CLOSE_SECONDS = 1.0  # A node that does not read must not keep a program from exiting.
_NOT_SENT = (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError)

_closing: set[asyncio.Task[None]] = set()  # The event loop holds only weak references to tasks.


class LoopConnections:
    """Sends each request of one event loop over a fast connection or the aiohttp session."""

    def __init__(self, credentials: Credentials, rotation: HostRotation) -> None:
        connector = RotatingConnector(rotation)
        self.session = aiohttp.ClientSession(
            connector=connector,
            headers={"User-Agent": USER_AGENT},
            middlewares=(
                same_method_middleware,
                credentials.show,
                no_resend_middleware,
                connector.track_failures,
            ),
        )
        self.get = session_get(self.session)
        self._fast_pool = FastConnectionPool(credentials, rotation)
        self.discovery: DiscoveryTask | None = None  # It is closed with the connections.
        self._loop_watch: AsyncGenerator[None] | None = None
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
        """Sends one request and returns the whole response. Raises NotConnectedError if nothing
        was sent, and otherwise AnswerLostError, TimeoutError or OSError."""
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
        with _own_errors():
            async with await sending as http_response:
                content = await http_response.read()
        response = Response(http_response.status, http_response.headers, content)
        if is_submission and http_response.ok:
            self._fast_pool.answered(node, http_response.headers)
        return response

    async def close(self) -> None:
        if (watch := self._loop_watch) is not None:
            self._loop_watch = None
            await watch.aclose()
        if self.discovery is not None:
            await self.discovery.close()
        self._fast_pool.close()
        await self.session.close()

    def hang_up(self) -> None:
        """Closes the connections in a background task. The task runs on the current event loop,
        which may differ from the loop that opened them."""
        task = asyncio.get_running_loop().create_task(self.close())
        _closing.add(task)
        task.add_done_callback(_closing.discard)


@contextmanager
def _own_errors() -> Iterator[None]:
    """Replaces aiohttp's exceptions with those that the other kinds of connection raise."""
    try:
        yield
    except _NOT_SENT as error:
        raise NotConnectedError(str(error)) from error
    except aiohttp.ClientError as error:
        raise AnswerLostError(str(error) or type(error).__name__) from error


def session_get(session: aiohttp.ClientSession) -> Get:
    async def get(node: str, target: str, timeout: Timeout) -> Response:
        client_timeout = aiohttp.ClientTimeout(total=timeout.total, sock_connect=timeout.connect)
        with _own_errors():
            async with session.get(node + target, timeout=client_timeout) as response:
                body = await read_cluster_body(response)
        return Response(response.status, response.headers, body)

    return get


async def read_cluster_body(answer: aiohttp.ClientResponse) -> bytes:
    """Reads the body of a response about the cluster. Raises ValueError if it is too long."""
    view = bytearray()
    async for chunk in answer.content.iter_chunked(1 << 16):
        view += chunk
        if len(view) > VIEW_BYTES_MAX:
            raise ValueError(
                f"the node's description of the cluster is more than {VIEW_BYTES_MAX} bytes long"
            )
    return bytes(view)


async def _watch_loop(reference: weakref.ref[LoopConnections]) -> AsyncGenerator[None]:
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
    except _NOT_SENT:
        raise
    except (aiohttp.ClientOSError, aiohttp.ServerDisconnectedError) as error:
        raise aiohttp.ClientConnectionError(str(error) or type(error).__name__) from error
