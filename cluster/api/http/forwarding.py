"""Forwards requests that only the leader can answer, so that clients may call any node.

Bodies are streamed. A request that may have reached the leader is sent again only if it is a read.
If the response to a write is lost, the client gets outcome_unknown. Connecting, each chunk of the
body and the response all have timeouts. A follower stops waiting for a silent leader once another
is elected, so a paused machine cannot hold up requests.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from functools import partial

import aiohttp
from aiohttp import ClientHandlerType, ClientRequest, ClientResponse, WSMsgType, web
from aiohttp.typedefs import Handler
from multidict import CIMultiDict
from yarl import URL

from cluster.actors.errors import NotLeader
from cluster.actors.history.cluster_reads import (
    STAYS_LOCAL,
    MemberSilentError,
)
from cluster.actors.node_parts import NodeParts
from cluster.api.http.caller_address import add_caller_address
from cluster.api.http.client_disconnect import ClientDisconnectedError, while_connected
from cluster.api.http.cluster_identity import ExpectedCluster
from cluster.api.http.connection_errors import describe_connection_error
from cluster.api.http.consistency import LEVELS, read_barrier
from cluster.api.http.endpoint_framework import (
    DROPPED_BYTES_HEADER,
    NODE_PARTS,
    Endpoint,
    EndpointHandler,
)
from cluster.api.http.errors import HANDED_OVER
from cluster.api.http.finished_job_peer_lookup import SAFE_METHODS, answer_from_peers
from cluster.api.http.tls import peer_ssl_context
from cluster.history import HistoryError
from cluster.machine.feature_level_support import STOPPED_UPGRADE
from cluster.services.access.principals import PRINCIPAL, UNAUTHENTICATED
from cluster.services.base.errors import (
    NotInLocalHistoryError,
    ProblemError,
    no_leader,
    outcome_unknown,
)
from cluster.services.base.parameters import ReadQuery
from cluster.services.nodes.identity import own_generation, own_id

LEADER_WAIT_SECONDS = 1.0
LEADER_POLL_SECONDS = 0.02  # a fallback in case no leadership event arrives
CONNECT_SECONDS = 2.0
SUPERSEDED_SECONDS = 0.25  # grace for the old leader to answer what it has committed
LEADERLESS_SECONDS = 1.0  # enough for a briefly broken connection to recover
FORWARDED_MAX = 5_000  # concurrent requests, most of them long polls
HOPS_MAX = 3
BUFFERED_BYTES_MAX = 1 << 20  # Responses up to this size are buffered instead of streamed.
CHUNK_BYTES = 1 << 16
STATUS_PATH = "/v1/cluster"  # It shows an operator why the state is not served.
FORWARDED_BY = "X-Forwarded-By"


# RFC 9110, 7.6.1: meant for one connection, not for the request.
HOP_BY_HOP = frozenset(
    (
        "connection",
        "keep-alive",
        "proxy-authenticate",
        "proxy-authorization",
        "te",
        "trailer",
        "transfer-encoding",
        "upgrade",
        "host",
        "origin",
        "expect",
    )
)

# No connection was made, so the body is unread and the leader has seen nothing.
NEVER_SENT = (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError)

SESSION: web.AppKey[aiohttp.ClientSession] = web.AppKey("session", aiohttp.ClientSession)


class LeaderTransferredError(Exception):
    """The leader transferred leadership without handling the request. Ask the new leader."""


class ResponseLostError(aiohttp.ClientError):
    """The connection broke after the request may have been received."""


async def disable_retry(request: ClientRequest, handler: ClientHandlerType) -> ClientResponse:
    """Stops aiohttp from retrying PUT and DELETE when a keep-alive connection breaks. This is a
    client middleware. The retry could fail as `unknown` or `stale` although the first request
    succeeded."""
    try:
        return await handler(request)
    except NEVER_SENT:
        raise
    except (aiohttp.ClientOSError, aiohttp.ServerDisconnectedError) as error:
        raise ResponseLostError(str(error)) from error


def unreachable_leader(url: str, error: BaseException) -> ProblemError:
    """A caller without a key does not learn the leader's address."""
    where = "" if PRINCIPAL.get() == UNAUTHENTICATED else f" at {url}"
    return ProblemError(
        "no_quorum",
        f"this node cannot connect to the leader's API{where}: {describe_connection_error(error)}; "
        "nothing was applied, try again",
    )


async def session_context(app: web.Application) -> AsyncIterator[None]:
    """Keeps the client session open for as long as the application runs."""
    timeout = aiohttp.ClientTimeout(total=None, connect=CONNECT_SECONDS)
    app[SESSION] = aiohttp.ClientSession(
        timeout=timeout,
        auto_decompress=False,
        connector=aiohttp.TCPConnector(
            limit=0, keepalive_timeout=30, ssl=peer_ssl_context(app[NODE_PARTS].settings)
        ),
        skip_auto_headers=("User-Agent", "Accept", "Accept-Encoding", "Content-Type"),
        cookie_jar=aiohttp.DummyCookieJar(),
        middlewares=(disable_retry,),
    )
    yield
    await app[SESSION].close()


class ForwardingMiddleware:
    """The middleware that decides whether to answer a request here or forward it to the leader."""

    def __init__(
        self, node: NodeParts, check_key: Callable[[web.Request], Awaitable[None]]
    ) -> None:
        """Sets up forwarding. `check_key` authorizes a request again after this node's state has
        moved ahead."""
        self._node = node
        self._check_key = check_key
        # The requests that await response headers, with the leader's URL and the time of sending.
        self._in_flight: dict[asyncio.Timeout, tuple[str, float]] = {}
        self._leader_changed = asyncio.Event()
        node.raft.on_leader(self._on_new_leader)
        node.raft.on_leadership(lambda leads: self._notify_leader_change())

    def _on_new_leader(self, leader: str | None) -> None:
        """Handles a change of leader: requests to the old leader get only a short grace period."""
        self._notify_leader_change()
        if self._in_flight:
            grace_s = SUPERSEDED_SECONDS if leader is not None else LEADERLESS_SECONDS
            loop = asyncio.get_running_loop()
            loop.call_later(grace_s, self._give_up_superseded, loop.time())

    def _give_up_superseded(self, since_s: float) -> None:
        """Times out the requests that were sent to a former leader before `since_s`. Later requests
        get their own grace period at the next change of leader."""
        leader = self._node.raft.leader_http  # may be the same leader, after a short outage
        now_s = asyncio.get_running_loop().time()
        for deadline, (sent_to, sent_s) in self._in_flight.items():
            if sent_to != leader and sent_s <= since_s:
                _reschedule(deadline, now_s)

    @web.middleware
    async def middleware(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        endpoint_handler = getattr(request.match_info.handler, "__self__", None)
        if not isinstance(endpoint_handler, EndpointHandler) or endpoint_handler.endpoint.local:
            return await handler(request)
        level = endpoint_handler.endpoint.consistency_of(request)
        if level == "linearizable" and endpoint_handler.endpoint.reads_leader_memory:
            handler = partial(self._read_locally, handler=handler, level=level)
            level = None  # It goes to the leader, like a write.
        if level is not None and level != "leader":
            return await self._read_locally(request, handler, level)
        if self._node.raft.is_leader:
            try:
                answer = await self._answer(request, handler)
            except NotLeader:
                pass  # Leadership ended before anything was proposed, so forward the request.
            else:
                if level is not None:
                    self._node.metrics.count_read(level)
                return answer
        if endpoint_handler.endpoint.upgrade:
            if await self._leads_soon():
                await self._check_key(request)
                return await self._answer(request, handler)
            leader = self._node.raft.leader_http
            if leader is not None and RELAY_HEADER in request.headers:
                return await relay_websocket(
                    request, request.app[SESSION], leader, self._headers(request)
                )
            raise ProblemError(
                "not_leader",
                "workers must connect to the leader, and this node is not the leader",
                leader=leader,
            )
        size = request.content_length or 0
        if endpoint_handler.endpoint.on_refusal is not None and not endpoint_handler.fits(size):
            # The leader counts the refusals of this route, so it has to see the request.
            return await self._forward(
                request, handler, endpoint_handler.endpoint, dropped_bytes=size
            )
        endpoint_handler.require_body_size(
            size
        )  # Otherwise the leader would wait for the whole body.
        return await self._forward(request, handler, endpoint_handler.endpoint)

    async def _read_locally(
        self, request: web.Request, handler: Handler, level: str
    ) -> web.StreamResponse:
        """Serves a stale or linearizable read locally. The handler rejects an unknown level."""
        if level == "linearizable":
            await read_barrier(self._node)
            await self._check_key(request)
        if self._node.raft.has_old_state and request.path != STATUS_PATH:
            raise ProblemError(
                "not_ready",
                "This node's state is from an earlier release, and no leader has upgraded it yet. "
                f"If this lasts, {STOPPED_UPGRADE}.",
            )
        if level in LEVELS:
            self._node.metrics.count_read(level)
        if level == "stale":
            STAYS_LOCAL.set(True)
            return await handler(request)
        return await self._answer(request, handler)

    async def _answer(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Runs the handler, and asks other nodes if the job is missing from the local history."""
        try:
            return await handler(request)
        except NotInLocalHistoryError as error:
            missing = error
        except HistoryError as error:
            if request.method not in SAFE_METHODS or isinstance(error, MemberSilentError):
                raise
            missing = NotInLocalHistoryError("history_unavailable", str(error))
        return await answer_from_peers(request, self._node, request.app[SESSION], missing)

    async def _forward(
        self, request: web.Request, handler: Handler, endpoint: Endpoint, dropped_bytes: int = 0
    ) -> web.StreamResponse:
        """Forwards the request to the leader, and retries once if that cannot apply it twice."""
        if len(self._in_flight) >= FORWARDED_MAX:
            raise ProblemError(
                "overloaded", "too many requests wait for the leader's answer; try again later"
            )
        headers = self._headers(request)
        if dropped_bytes:
            headers[DROPPED_BYTES_HEADER], headers["Content-Length"] = str(dropped_bytes), "0"
        repeatable = request.method in SAFE_METHODS or issubclass(endpoint.query, ReadQuery)
        if repeatable and request.body_exists:
            await request.read()  # Buffer the body, because a stream can be sent only once.
        leader = await self._wait_for_leader(None)
        for is_last_try in (False, True):
            if leader is None:  # This node became the leader meanwhile.
                await self._check_key(request)
                return await handler(request)
            try:
                return await forward_to(request, endpoint, leader, headers, self._in_flight)
            except ClientDisconnectedError:
                raise
            except NEVER_SENT as error:
                if is_last_try:
                    raise unreachable_leader(leader, error) from None
            except LeaderTransferredError:
                pass
            except aiohttp.ClientError, TimeoutError, ConnectionError:
                if not repeatable:
                    raise outcome_unknown() from None
            if not is_last_try:
                leader = await self._wait_for_leader(leader)
        raise no_leader()

    def _headers(self, request: web.Request) -> CIMultiDict[str]:
        """Returns the headers for the forwarded request. Raises no_quorum on a forwarding loop,
        which means that the nodes do not yet agree on the leader."""
        hops = request.headers.getall(FORWARDED_BY, [])
        node_id = self._node.raft.node_id
        if len(hops) >= HOPS_MAX or node_id in hops:
            raise no_leader()
        headers = end_to_end(request.headers)
        headers.add(FORWARDED_BY, node_id)
        raft = self._node.raft
        add_caller_address(headers, request, raft.state)
        headers.update(ExpectedCluster(own_id(raft), own_generation(raft)).header())
        return headers

    async def _wait_for_leader(self, failed: str | None) -> str | None:
        """Returns the leader's base URL, or None if this node is the leader.

        Waits briefly for an election, then raises no_quorum. It returns the leader that just
        `failed` only if no other was elected in that time.
        """
        raft = self._node.raft
        loop = asyncio.get_running_loop()
        give_up_s = loop.time() + LEADER_WAIT_SECONDS
        while not raft.is_leader:
            leader = raft.leader_http if raft.leader_id != raft.node_id else None
            is_timed_out = loop.time() >= give_up_s
            if leader is not None and (leader != failed or is_timed_out):
                return leader
            if is_timed_out:
                raise no_leader()
            await self._wait_for_leader_change()
        return None

    async def _leads_soon(self) -> bool:
        """Waits for this node to take office if it was just elected, and returns whether it did.
        Workers connect as soon as they hear of the election."""
        raft = self._node.raft
        if raft.leader_id != raft.node_id:
            return False
        with contextlib.suppress(ProblemError):
            return await self._wait_for_leader(None) is None
        return False

    def _notify_leader_change(self) -> None:
        event, self._leader_changed = self._leader_changed, asyncio.Event()
        event.set()

    async def _wait_for_leader_change(self) -> None:
        """Waits until the leader may have changed."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LEADER_POLL_SECONDS):
                await self._leader_changed.wait()


async def forward_to(
    request: web.Request,
    endpoint: Endpoint,
    node: str,
    headers: CIMultiDict[str],
    waiting: dict[asyncio.Timeout, tuple[str, float]],
) -> web.StreamResponse:
    """Sends a request to another node, and returns its response. Until the response headers arrive,
    the request's timeout is in `waiting`, where the caller may shorten it."""
    timeout_s = endpoint.forward_timeout_s
    has_body = headers.get("Content-Length") != "0"
    timeout = aiohttp.ClientTimeout(total=None, connect=CONNECT_SECONDS, sock_read=timeout_s)
    async with contextlib.AsyncExitStack() as stack:
        if endpoint.cancels_on_disconnect or issubclass(endpoint.query, ReadQuery):
            # Close the upstream connection when the client leaves, so the leader stops waiting.
            await stack.enter_async_context(while_connected(request))
        # This timeout covers the response headers. The session's timeouts cover the body.
        async with asyncio.timeout(timeout_s) as deadline:
            if not endpoint.transfers_leadership:
                waiting[deadline] = node, asyncio.get_running_loop().time()
            try:
                upstream = await stack.enter_async_context(
                    request.app[SESSION].request(
                        request.method,
                        URL(node + request.rel_url.raw_path_qs, encoded=True),
                        data=await _body(request, deadline, timeout_s) if has_body else None,
                        headers=headers,
                        timeout=timeout,
                        allow_redirects=False,
                    )
                )
            finally:
                waiting.pop(deadline, None)
        if HANDED_OVER in upstream.headers:
            raise LeaderTransferredError
        response_headers = end_to_end(upstream.headers)
        length = upstream.content_length
        is_small = length is not None and length <= BUFFERED_BYTES_MAX
        # The middlewares read and cache a buffered body, so a compressed one is streamed.
        if is_small and request.method != "HEAD" and "Content-Encoding" not in response_headers:
            del response_headers["Content-Length"]
            body = await upstream.read()
            return web.Response(status=upstream.status, body=body, headers=response_headers)
        return await _stream_response(request, upstream, response_headers)


def _reschedule(deadline: asyncio.Timeout, when_s: float) -> None:
    with contextlib.suppress(RuntimeError):  # It has already expired, or the headers have arrived.
        deadline.reschedule(when_s)


async def _body(
    request: web.Request, deadline: asyncio.Timeout, timeout_s: float
) -> bytes | AsyncIterator[bytes] | None:
    if not request.body_exists:
        return None
    # A body that has fully arrived or was already read needs no streaming.
    if request.content.is_eof():
        return await request.read()
    return _chunks(request.content, deadline, timeout_s)


async def _chunks(
    content: aiohttp.StreamReader, deadline: asyncio.Timeout, timeout_s: float
) -> AsyncIterator[bytes]:
    """Streams a request body, and extends the deadline after each chunk."""
    loop = asyncio.get_running_loop()
    async for chunk in content.iter_any():
        _reschedule(deadline, loop.time() + timeout_s)
        yield chunk
    _reschedule(deadline, loop.time() + timeout_s)


async def _stream_response(
    request: web.Request, upstream: aiohttp.ClientResponse, headers: CIMultiDict[str]
) -> web.StreamResponse:
    """Streams a large response. After a failure midway, it can only abort the connection."""
    response = web.StreamResponse(status=upstream.status, headers=headers)
    await response.prepare(request)
    try:
        async for chunk in upstream.content.iter_chunked(CHUNK_BYTES):
            await response.write(chunk)
    except aiohttp.ClientError, TimeoutError:
        if request.transport is not None:
            request.transport.abort()
        return response
    await response.write_eof()
    return response


def end_to_end(headers: Mapping[str, str]) -> CIMultiDict[str]:
    kept: CIMultiDict[str] = CIMultiDict()
    for name, value in headers.items():
        if name.lower() not in HOP_BY_HOP:
            kept.add(name, value)
    return kept


# -- worker websocket relay ------------------------------------------------------------------------
# Relays a worker's WebSocket to the leader, for workers that can reach only this node.
#
# That happens behind a proxy or outside the nodes' network. Workers ask for a relay only after the
# leader's own address has failed, because each frame then costs time on two nodes.

RELAY_HEADER = "X-Quorate-Relay"
FRAME_BYTES_MAX = 64 << 20  # the largest frame that workers accept
CLOSE_SECONDS = 1.0
HANDSHAKE_PREFIX = "sec-websocket-"  # the prefix of handshake headers, which are not forwarded

Socket = aiohttp.ClientWebSocketResponse | web.WebSocketResponse


async def relay_websocket(
    request: web.Request, session: aiohttp.ClientSession, leader: str, headers: CIMultiDict[str]
) -> web.StreamResponse:
    """Relays frames both ways until a side closes. Raises not_leader if the leader is
    unreachable."""
    offered = request.headers.get("Sec-WebSocket-Protocol", "")
    protocols = [name.strip() for name in offered.split(",") if name.strip()]
    worker_socket = web.WebSocketResponse(
        protocols=protocols, max_msg_size=FRAME_BYTES_MAX, compress=False, timeout=CLOSE_SECONDS
    )
    if not worker_socket.can_prepare(request).ok:
        raise ProblemError(
            "upgrade_required",
            "this address is for workers, and accepts only a WebSocket connection",
        )
    forwarded_headers = [
        (name, value)
        for name, value in headers.items()
        if not name.lower().startswith(HANDSHAKE_PREFIX)
    ]
    try:
        leader_socket = await session.ws_connect(
            URL(leader + request.rel_url.raw_path_qs, encoded=True),
            headers=CIMultiDict(forwarded_headers),
            protocols=protocols,
            max_msg_size=FRAME_BYTES_MAX,
            timeout=aiohttp.ClientWSTimeout(ws_close=CLOSE_SECONDS),
        )
    except (aiohttp.ClientError, TimeoutError) as error:
        raise ProblemError("not_leader", f"the leader cannot be reached: {error}") from None
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(leader_socket.close)
        worker_socket.headers[RELAY_HEADER] = "1"
        await worker_socket.prepare(request)
        stack.push_async_callback(worker_socket.close)
        relays = [
            asyncio.create_task(_relay_frames(worker_socket, leader_socket)),
            asyncio.create_task(_relay_frames(leader_socket, worker_socket)),
        ]
        try:
            await asyncio.wait(relays, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for relay in relays:
                relay.cancel()
            await asyncio.gather(*relays, return_exceptions=True)
    return worker_socket


async def _relay_frames(source: Socket, target: Socket) -> None:
    """Copies binary frames from `source` to `target`, with backpressure, until one closes."""
    with contextlib.suppress(ConnectionError):
        while (message := await source.receive()).type is WSMsgType.BINARY:
            await target.send_bytes(message.data)
