"""Sends HTTP requests to the cluster, with retries and failover between nodes.

A request is retried only if it cannot take effect twice: nothing was sent, the node refused it
before applying it, or the request is idempotent. This module knows nothing about jobs.

The blocking and the async client share these rules; `connection.sync_async_bridge` explains how.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import random
import socket
import ssl
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from typing import Any, Literal, NamedTuple

from ..wire import lazy_ca_loading  # noqa: F401

# isort: split
import aiohttp
import msgspec
from yarl import URL

from ..errors import (
    ClientClosed,
    ClosedMeanwhile,
    OutcomeUnknown,
    QuorateError,
    Unavailable,
    error_from_problem,
)
from ..wire.cluster import CELL_HEADER
from ..wire.parsing import secret_references_in_requests as markers
from ..wire.parsing.env_value_cleanup import strip_quotes
from ..wire.parsing.retry_after import retry_after_seconds
from . import payloads, secret_reference
from .connection import sync_async_bridge
from .connection.addresses import NodeAddresses, is_url
from .connection.blocking_sockets import SocketPool
from .connection.credentials import Credentials
from .connection.default_retry_duration import default_seconds
from .connection.event_loop_local import LoopLocal
from .connection.http1 import NOT_SENT, Timeout, target_of
from .connection.member_discovery import LEADER_HEADER, DiscoveryTask, DiscoveryThread
from .connection.per_loop_connections import LoopConnections, no_resend_middleware
from .connection.sync_async_bridge import is_blocking
from .connection.url_paths import path_of
from .texts.secret_masking import mask_urls

# How fresh a read is: the contacted node's state, the leader's, or all acknowledged writes.
Consistency = Literal["stale", "leader", "linearizable"]

PAYLOADS_HEADER = "X-Quorate-Payloads"
DEFAULT_NODES = (
    "http://127.0.0.1:8001",
    "http://127.0.0.1:8002",
    "http://127.0.0.1:8003",
    "http://127.0.0.1:8000",
)
PART_BYTES_MAX = 4 * 1024 * 1024
TIMER_SLACK_SECONDS = 0.1  # by which a timeout may come early
BACKOFF_FIRST_SECONDS = 0.05
BACKOFF_MAX_SECONDS = 1.0
CONNECT_TIMEOUT_SECONDS = 3.0
ATTEMPT_TIMEOUT_SECONDS = 10.0
SLOWEST_BYTES_PER_SECOND = 200_000  # The slowest network that the timeout allows for.
SUBMISSION_PATHS = ("/v1/jobs", "/v1/jobs/batch")
KEY_MARGIN_SECONDS = 300.0
KEY_TTL_MAX_SECONDS = 999_999_999  # The nodes have a lower limit of their own.
# Refused before anything was written to the log, so any request may be repeated.
NOT_APPLIED_CODES = frozenset(
    {
        *("no_quorum", "not_leader", "handed_over", "overloaded", "not_ready"),
        *("history_unavailable", "memory_full", "disk_full", "connections_full", "backup_failed"),
    }
)

_decode_json = msgspec.json.Decoder().decode

TLS_PROBE_SECONDS = 1.0


def parse_node_urls(nodes: str | Sequence[str] | None) -> list[str]:
    """Parses base URLs from a comma-separated string, a list or QUORATE_NODES. The scheme defaults
    to http. Raises ValueError."""
    if nodes is None:
        # At port 8000 Django's own server would answer 404 to everything.
        default_nodes = DEFAULT_NODES[:-1] if "django" in sys.modules else DEFAULT_NODES
        nodes = strip_quotes(os.environ.get("QUORATE_NODES", "")) or default_nodes
    parts = nodes.split(",") if isinstance(nodes, str) else nodes
    stripped = [part.strip().rstrip("/") for part in parts]
    urls = [url if "://" in url else f"http://{url}" for url in stripped if url]
    if invalid := next((url for url in urls if not is_url(url)), None):
        raise ValueError(
            f"{mask_urls(invalid)!r} is not a valid node address: write it like "
            "http://127.0.0.1:8001, and separate several with commas"
        )
    if not urls:
        raise ValueError("no node addresses: give at least one, e.g. http://127.0.0.1:8001")
    return list(dict.fromkeys(urls))


class Response(NamedTuple):
    """A complete response. `is_repeated` is true if an earlier try may have been applied."""

    status: int
    headers: Mapping[str, str]
    body: bytes
    is_repeated: bool = False

    def json(self) -> Any:
        """Parses the body as JSON. Raises QuorateError if it is not JSON."""
        if not self.body:
            return None
        try:
            return _decode_json(self.body)
        except msgspec.DecodeError as error:
            with contextlib.suppress(ValueError, RecursionError):
                return json.loads(self.body)  # knows numbers beyond a double, e.g. 1e999
            raise QuorateError(f"the node's answer is not JSON: {error}") from error


class _Failure(NamedTuple):
    """Why one try gave no answer, and whether the request may have been applied."""

    error: QuorateError
    may_have_applied: bool
    wait_seconds: float | None = None


class Transport:
    """Sends requests to the leader if its URL is known, and otherwise to the last working node.

    Any node can serve a request, but followers forward writes, which costs an extra hop. `nodes`
    starts as the configured list and then tracks the cluster's members.
    """

    def __init__(
        self,
        nodes: str | Sequence[str] | None = None,
        *,
        retry_seconds: float | None = None,
        consistency: Consistency | None = None,
        follow_members: bool = True,
        on_trouble: Callable[[str], None] | None = None,
        credentials: Credentials | None = None,
    ) -> None:
        """Creates the transport. `consistency` is the default for GET requests. `on_trouble` is
        called with the reason for each retry."""
        self.credentials = credentials or Credentials()
        self._addresses = NodeAddresses(parse_node_urls(nodes))
        self.nodes = self._addresses.nodes
        self.retry_seconds = retry_seconds
        self.consistency = consistency
        self._follow_members = follow_members
        self._on_trouble = on_trouble
        self._node = self.nodes[0]
        self._connections_by_loop = LoopLocal(self._connect, LoopConnections.hang_up)
        self._sockets = SocketPool(self.credentials)
        self._discovery_thread: DiscoveryThread | None = None
        self._first_call = threading.Lock()  # The first blocking call takes it for good.
        self._is_closed = False
        self._has_responded = False  # Once a node has responded, the TLS probe is skipped.
        # The size limit of one batch request. It shrinks after a node or proxy refuses one.
        self.part_bytes_max = PART_BYTES_MAX
        self.accepts_compact_batch = False  # Whether the nodes accept the compact batch format.
        # Whether a response hid payloads because the key may not read them.
        self.hides_payloads = False

    def session(self) -> aiohttp.ClientSession:
        """Returns the aiohttp session of the running loop. Raises ClientClosed after `close`,
        because a new session would leak."""
        return self._loop_connections().session

    def _loop_connections(self) -> LoopConnections:
        if self._is_closed:
            raise ClientClosed
        return self._connections_by_loop.get()

    def _open_sockets(self) -> SocketPool:
        if self._is_closed:
            raise ClientClosed
        if (
            self._discovery_thread is None
            and self._follow_members
            and self._first_call.acquire(False)
        ):
            self._discovery_thread = DiscoveryThread(self, self.credentials, self._addresses)
        return self._sockets

    def _connect(self) -> LoopConnections:
        # No connection limit: a caller that waits for many results holds many connections,
        # and must not starve its own submissions.
        session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0),
            middlewares=(self.credentials.show, no_resend_middleware),
        )
        needs_discovery = self._follow_members and self._discovery_thread is None
        discovery = DiscoveryTask(self, session, self._addresses) if needs_discovery else None
        return LoopConnections(session, self.credentials, discovery)

    def close_sockets(self) -> None:
        """Permanently closes a transport that only blocking calls have used. This is idempotent."""
        self._is_closed = True
        self._sockets.close()
        if self._discovery_thread is not None:
            self._discovery_thread.end()

    async def close(self) -> None:
        """Permanently closes the connections. This is idempotent."""
        self.close_sockets()
        current_loop = asyncio.get_running_loop()
        for loop, connections in self._connections_by_loop.take_all():
            if loop is current_loop or loop.is_closed():
                await connections.close()
            else:
                with contextlib.suppress(RuntimeError):  # that loop has ended meanwhile
                    loop.call_soon_threadsafe(connections.hang_up)

    async def require_shown(self, job_id: str) -> None:
        """Raises AccessDenied if a job's output is null only because this key may not read it."""
        if self.hides_payloads:
            await self.request("GET", path_of("jobs", job_id, "result"))

    @staticmethod
    def answer_seconds_for(body: bytes) -> float:
        """Returns the timeout of one attempt at a request whose body may be large."""
        return ATTEMPT_TIMEOUT_SECONDS + len(body) / SLOWEST_BYTES_PER_SECOND

    async def submit_stored_batch(self, body: bytes, headers: Mapping[str, str]) -> Response:
        """Submits a JSON list of jobs that any process has encoded with `checked_requests`."""
        return await self.request(
            "POST",
            "/v1/jobs/batch",
            secret_reference.with_own_placeholders(body),
            headers=headers,
            answer_seconds=self.answer_seconds_for(body),
        )

    async def json(
        self,
        method: str,
        path: str,
        body: Any = None,
        *,
        params: Mapping[str, Any] | None = None,
        replayable: bool = True,
        answer_seconds: float = ATTEMPT_TIMEOUT_SECONDS,
    ) -> Any:
        """Sends `body` as JSON through `request`, and returns the parsed JSON response."""
        raw = None if body is None else payloads.encode_payload(body)
        response = await self.request(
            method, path, raw, params=params, replayable=replayable, answer_seconds=answer_seconds
        )
        return response.json()

    async def request(
        self,
        method: str,
        path: str,
        body: bytes | None = None,
        *,
        params: Mapping[str, Any] | None = None,
        headers: Mapping[str, str] | None = None,
        replayable: bool = True,
        answer_seconds: float = ATTEMPT_TIMEOUT_SECONDS,
        waited_seconds: float = 0.0,
    ) -> Response:
        """Sends a request, retrying across nodes, and returns the first successful response.

        The first try gets at least ten seconds, however short `retry_seconds` is.

        Args:
            replayable: Whether the request is idempotent, by nature or by its key. If False, a lost
                response ends the call.
            answer_seconds: The timeout of one try. Time beyond ten seconds, as for a long poll,
                does not count towards `retry_seconds`.
            waited_seconds: The part of `retry_seconds` that the caller has already used.

        Raises:
            Unavailable: No node handled the request within `retry_seconds`.
            OutcomeUnknown: The request may or may not have been applied.
            QuorateError: The cluster refused the request. The subclass matches the error code.
        """
        body, request_headers = (None, {}) if body is None else _body_and_headers(body)
        request_headers.update(headers or ())
        query = _query_of(params) if params else {}
        if method == "GET" and self.consistency is not None:
            query.setdefault("consistency", self.consistency)
        retry_seconds, connect_seconds = self.retry_seconds, CONNECT_TIMEOUT_SECONDS
        if retry_seconds is None:
            retry_seconds = default_seconds()
            # A machine that is off never refuses a connection, so leave time to try every node.
            connect_seconds = min(connect_seconds, retry_seconds / (len(self.nodes) + 1))
        if method == "POST" and "Idempotency-Key" not in request_headers:
            request_headers |= _idempotency_headers(path, retry_seconds + answer_seconds)
        deadline = sync_async_bridge.now() + retry_seconds - waited_seconds
        poll_seconds = max(0.0, answer_seconds - ATTEMPT_TIMEOUT_SECONDS)
        remaining_seconds = max(retry_seconds, ATTEMPT_TIMEOUT_SECONDS) - waited_seconds
        # A non-idempotent request must not start so late that a timeout leaves its outcome unknown.
        reserve_seconds = 0.0 if replayable else min(2.0, retry_seconds / 5)
        unknown_outcome: OutcomeUnknown | None = None  # A later refusal does not resolve this.
        refusal: QuorateError | None = None  # More informative than a later timeout.
        error_by_node: dict[str, str] = {}  # The last error of each node that failed.
        tries, poll_left_seconds = 0, poll_seconds
        while True:
            timeout = Timeout(
                min(answer_seconds, remaining_seconds + poll_seconds), connect_seconds
            )
            node, sent_at = self.node, sync_async_bridge.now() if poll_left_seconds else 0.0
            outcome = await self._send_and_track_node(
                node, method, path, body=body, query=query, head=request_headers, timeout=timeout,
                is_repeated=unknown_outcome is not None,
            )  # fmt: skip
            if isinstance(outcome, Response):
                return outcome
            # The try failed. The rest of the loop decides whether and when to try again.
            if outcome.may_have_applied and method != "GET":
                unknown_outcome = OutcomeUnknown(str(outcome.error), status=outcome.error.status)
                if not replayable:
                    raise unknown_outcome
            if self._on_trouble is not None:
                self._on_trouble(str(outcome.error))
            tries += 1
            long_poll_elapsed = min(
                _polled_seconds(outcome, sync_async_bridge.now() - sent_at, timeout),
                poll_left_seconds,
            )
            deadline, poll_left_seconds = (
                deadline + long_poll_elapsed,
                poll_left_seconds - long_poll_elapsed,
            )
            backoff = _pause_seconds(tries, len(self.nodes), outcome.wait_seconds)
            remaining_seconds = deadline - sync_async_bridge.now() - backoff
            # Keep the earlier error if the last try had hardly any time.
            was_cut_short = timeout.total < connect_seconds
            error_by_node[node] = (was_cut_short and error_by_node.get(node)) or str(outcome.error)
            if outcome.error.status:
                refusal = outcome.error
            may_give_up = self.retry_seconds is not None or len(error_by_node) >= len(self.nodes)
            if remaining_seconds <= reserve_seconds and (
                may_give_up or tries >= 2 * len(self.nodes)
            ):
                if unknown_outcome is not None and refusal is not None:
                    reason = str(refusal).partition(";")[
                        0
                    ]  # the rest says that nothing was applied
                    raise OutcomeUnknown(
                        f"{reason}; the cluster did not confirm an earlier try of the request, "
                        f"which may have been applied: {unknown_outcome}",
                        status=refusal.status,
                    )
                raise unknown_outcome or refusal or Unavailable("; ".join(error_by_node.values()))
            if self.retry_seconds is None:
                remaining_seconds = max(remaining_seconds, connect_seconds)
            await self.pause(backoff, outcome.error)

    @property
    def effective_retry_seconds(self) -> float:
        """The effective retry time: `retry_seconds`, or the default for this process."""
        return default_seconds() if self.retry_seconds is None else self.retry_seconds

    async def pause(self, seconds: float, trouble: object) -> None:
        """Sleeps before a retry. Raises ClosedMeanwhile if the client has been closed."""
        if not self._is_closed:
            await sync_async_bridge.sleep(seconds)
        if self._is_closed:
            raise ClosedMeanwhile(trouble)

    async def _send_and_track_node(
        self,
        node: str,
        method: str,
        path: str,
        *,
        body: bytes | None,
        query: Mapping[str, Any],
        head: Mapping[str, str],
        timeout: Timeout,
        is_repeated: bool,
    ) -> Response | _Failure:
        try:
            outcome = await self._send_once(
                node, method, path, body=body, query=query, head=head, timeout=timeout
            )
        except QuorateError as error:
            error.is_repeated = is_repeated
            if is_repeated and method == "DELETE" and error.code.startswith("unknown_"):
                return Response(204, {}, b"", True)  # An earlier try has deleted it.
            raise
        if isinstance(outcome, _Failure):
            self._switch_from(node, is_silent=not outcome.error.status)
        else:
            self._addresses.answered(node)
            self._has_responded = True
            leader = outcome.headers.get(LEADER_HEADER)
            if leader != self._node:
                is_routed = CELL_HEADER in outcome.headers  # Another cell has answered.
                self._addresses.prefers_members |= is_routed
                if is_routed or method != "GET":
                    self._follow_leader(leader)
            if is_repeated:
                return outcome._replace(is_repeated=True)
        return outcome

    @property
    def node(self) -> str:
        """The base URL of the node that receives the next request."""
        if self._node in self._addresses.superseded:  # A failover has replaced that node.
            self._switch_from(self._node, is_silent=False)
        return self._node

    def leave(self, node: str) -> None:
        """Reports that `node` did not respond to a request that bypassed `request`."""
        self._switch_from(node, is_silent=True)

    def _switch_from(self, node: str, *, is_silent: bool) -> None:
        """Records a failure of `node`, and switches to the next node if `node` is still in use."""
        now = time.monotonic()
        self._addresses.record_failure(node, now, is_silent=is_silent)
        if self._node == node:
            self._node = self._addresses.in_turn(now)[0]

    def _follow_leader(self, leader: str | None) -> None:
        """Directs the next request to the leader, if it can be reached at that address."""
        if leader is not None and self._addresses.may_follow(leader, time.monotonic()):
            self._node = leader

    async def _send_once(
        self,
        node: str,
        method: str,
        path: str,
        *,
        body: bytes | None,
        query: Mapping[str, str],
        head: Mapping[str, str],
        timeout: Timeout,
    ) -> Response | _Failure:
        try:
            if not sync_async_bridge.is_blocking():
                raw_response = await self._loop_connections().ask(
                    method, node, path, body=body, query=query, head=head, timeout=timeout
                )
            else:
                target = target_of(path, query)
                raw_response = self._open_sockets().ask(method, node, target, body, head, timeout)
            response = Response(*raw_response)
            self.hides_payloads |= response.headers.get(PAYLOADS_HEADER) == "hidden"
        except NOT_SENT as error:
            return _Failure(Unavailable(f"cannot reach {node}: {error}"), may_have_applied=False)
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            if not self._has_responded and await speaks_tls(node):
                message = f"{node} speaks https: write https://{node.partition('://')[2]}"
                return _Failure(Unavailable(message), may_have_applied=False)
            text = str(error) or type(error).__name__
            return _Failure(Unavailable(f"{node} gave no answer: {text}"), may_have_applied=True)
        if response.status < 400:
            return response
        return _classify_error(response)


def _polled_seconds(failure: _Failure, took_seconds: float, timeout: Timeout) -> float:
    """Returns how much of a failed try was a normal long poll instead of an outage. A try that
    timed out counts as an outage, because the node may have been down all along."""
    has_arrived = failure.may_have_applied or failure.error.status
    is_in_time = took_seconds < timeout.total - TIMER_SLACK_SECONDS
    return took_seconds if has_arrived and is_in_time else 0.0


def _body_and_headers(body: bytes) -> tuple[bytes, dict[str, str]]:
    """Returns the body as it is sent, and the headers that describe it. Raises PayloadInvalid."""
    headers = {"Content-Type": "application/json"}
    if body.find(secret_reference.MARKER_BYTES) < 0:
        return body, headers
    return secret_reference.encode_secret_refs(body), {**headers, markers.HEADER: markers.VERBATIM}


def _query_of(params: Mapping[str, Any]) -> dict[str, Any]:
    present = {name: value for name, value in params.items() if value is not None}
    return {
        name: value if isinstance(value, list) else str(value) for name, value in present.items()
    }


def error_from_response(response: Response) -> Exception:
    """Returns the exception for an error response, whether or not the error is retryable."""
    try:
        return _classify_error(response).error
    except QuorateError as error:
        return error


def _classify_error(response: Response) -> _Failure:
    """Raises the error of a response if it is final, and returns it as a failure if retryable."""
    try:
        problem = response.json()
    except QuorateError:
        problem = None
    if not isinstance(problem, dict):
        problem = {"detail": response.body[:200].decode(errors="replace")}
    retry_after = retry_after_seconds(response.headers.get("Retry-After"))
    error = error_from_problem(response.status, problem, retry_after)
    if response.status not in (502, 503, 504):
        raise error
    if not isinstance(error, Unavailable):
        error = Unavailable(str(error), status=response.status)
    may_have_applied = problem.get("code") not in NOT_APPLIED_CODES
    return _Failure(error, may_have_applied, retry_after)


def _pause_seconds(tries: int, node_count: int, retry_after: float | None) -> float:
    """Returns the jittered backoff, which doubles with each round over the nodes.

    Retry-After is ignored in the first round, because another node may already know the new
    leader.
    """
    rounds = min((tries - 1) // node_count, 8)
    max_backoff = min(BACKOFF_MAX_SECONDS, BACKOFF_FIRST_SECONDS * 2**rounds)
    if retry_after is not None and rounds > 0:
        max_backoff = min(BACKOFF_MAX_SECONDS, max(retry_after, max_backoff))
    return random.uniform(max_backoff / 4, max_backoff)


def _idempotency_headers(path: str, call_seconds: float) -> dict[str, str]:
    """Returns the headers that make a POST idempotent. They are the same for every try."""
    key = os.urandom(16).hex()
    if path not in SUBMISSION_PATHS:
        return {"Idempotency-Key": key}
    return {"Idempotency-Key": key, "X-Quorate-Key-TTL": _key_ttl(call_seconds)}


@lru_cache(maxsize=16)
def _key_ttl(call_seconds: float) -> str:
    """Returns for how many seconds the nodes must remember an idempotency key that this client
    generated. The key is not used after the call, and a day of keys would fill the memory of a busy
    cluster."""
    return str(round(min(KEY_MARGIN_SECONDS + 2 * call_seconds, KEY_TTL_MAX_SECONDS)))


async def speaks_tls(node: str) -> bool:
    """Returns whether the node at an `http` URL accepts a TLS handshake. No data is sent, so the
    certificate is not verified. This detects a node that closes connections because it expects
    HTTPS."""
    url = URL(node)
    if url.scheme != "http" or url.host is None:
        return False
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    try:
        if is_blocking():
            with socket.create_connection((url.host, url.port or 80), TLS_PROBE_SECONDS) as sock:
                context.wrap_socket(sock).close()
            return True
        async with asyncio.timeout(TLS_PROBE_SECONDS):
            _, writer = await asyncio.open_connection(url.host, url.port, ssl=context)
    except (OSError, TimeoutError):  # A plain HTTP server fails the handshake.
        return False
    writer.close()
    return True
