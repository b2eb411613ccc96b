"""Accepts client connections and handles the requests of fast connections.

The acceptor submits the jobs that a fast connection has read, and builds the response from the same
parts as `single_jobs.submit_job`. It passes every unusual request to the ordinary server (aiohttp).
`NewConnection` rejects connections when the node is almost out of file descriptors.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Container, Sequence
from functools import partial
from typing import Protocol, cast

from aiohttp import web
from msgspec.structs import replace

from cluster.actors.errors import NotLeader
from cluster.actors.node_parts import NodeParts
from cluster.actors.proposals.looping_callers import Caller
from cluster.actors.proposals.quota_reservations import QuotaDemand
from cluster.actors.proposals.submission_merging import SingleOutcomes
from cluster.api.access_log.entries import AccessLog
from cluster.api.fast_connections.fast_connection import (
    FastConnection,
    FastConnections,
    ReplyCallback,
)
from cluster.api.fast_connections.fast_result_waits import JobLongPolls
from cluster.api.fast_connections.fast_routes import FastRoutes
from cluster.api.fast_connections.fast_submission import read_batch, store_keys, submit_batch
from cluster.api.fast_connections.logged_connections import LoggedConnection, LoggedFastConnection
from cluster.api.fast_connections.merging.busy_signal import BusySignal
from cluster.api.fast_connections.merging.follower import SubmissionMerger
from cluster.api.fast_connections.merging.leader import MergeReceiver
from cluster.api.fast_connections.new_job_answer import NewJobAnswers
from cluster.api.fast_connections.validated_options_cache import (
    ValidatedOptions,
    ValidatedOptionsCache,
)
from cluster.api.http.connection_timeouts import MalformedRequestLog, TimeoutConnection
from cluster.api.http.cross_site_protection import OriginChecker
from cluster.api.http.endpoint_framework import JSON_HEADERS, NODE_PARTS
from cluster.api.http.errors import problem_from_handler, problem_parts
from cluster.api.http.forwarding import SESSION
from cluster.api.http.listener import ApiListener
from cluster.api.http.minimal_http import (
    BATCH_PATH,
    HEAD_BYTES_MAX,
    HEAD_END,
    JOBS_PATH,
    MESSAGES_PATH,
    ROUTED_PATHS,
    SubmissionHead,
    WaitRequest,
    common_headers,
    http_response,
    json_response,
    parse_submission_head,
    parse_wait_head,
)
from cluster.api.http.tls import ServerCertificate
from cluster.api.http.turn_limit import TurnLimit
from cluster.api.jobs.batch_responses import accepted_response, unique_keys_response
from cluster.history import HistoryError
from cluster.machine import views
from cluster.machine.base.command_results import Rejected, Submitted
from cluster.machine.stored.jobs.commands import SingleJob
from cluster.services.access.decryption import decrypt_payload
from cluster.services.access.principals import PRINCIPAL, Keyring, Principal, key_id_of
from cluster.services.access.quota_enforcement import SubmissionQuotas
from cluster.services.base.decoding import encode_json
from cluster.services.base.errors import (
    NotInLocalHistoryError,
    ProblemError,
    outcome_unknown,
    problem_from_rejection,
)
from cluster.services.jobs.admission import capacity_error
from cluster.services.jobs.lookup_and_listing import describe_job, find_job, public_id_of
from cluster.services.jobs.submission import submitted_ids, unique_conflict
from cluster.services.nodes.health import failing_checks

log = logging.getLogger("quorate.api")

# After a refusal, the ordinary server keeps a connection for this many requests. A follower or a
# client that sends linked jobs then does not pay for a hand-over with every request.
REQUESTS_AFTER_REFUSAL = 32

_LOCATION = f"Location: {JOBS_PATH}/%d\r\n%b%b".encode()  # with the headers that follow it

SubmitOutcome = Submitted | Rejected


DIAGNOSTIC_REQUESTS = (
    b"GET /metrics",
    b"GET /livez",
    b"GET /readyz",
    b"GET /v1/debug",
    b"GET /v1/cluster",
)
REFUSED_CONNECTION_TIMEOUT_S = 5.0

Refusal = Callable[[asyncio.Transport, bytes], bytes]  # Returns the response to these bytes.
HandOver = Callable[[asyncio.Transport, bytes], None]


class Acceptor:
    """The API's listener. Requests other than simple submissions and waits go to `server`."""

    body_bytes_max = 256 << 10  # The ordinary server reads larger bodies in chunks.

    def __init__(
        self,
        node: NodeParts,
        server: web.Server,
        rate_limits: SubmissionQuotas | None = None,
        routes: FastRoutes | None = None,
        access_log: AccessLog | None = None,
    ) -> None:
        """Sets up the acceptor. `rate_limits` is the per-tenant rate limiter, shared with the
        ordinary server."""
        self._node, self._raft = node, node.raft
        self._server = server
        self._routes = routes
        self._access_log = access_log
        self._new_fast: Callable[..., FastConnection] = FastConnection
        self._new_ordinary: Callable[..., TimeoutConnection] = TimeoutConnection
        if access_log is not None:
            self._new_fast = partial(LoggedFastConnection, access_log)
            self._new_ordinary = partial(LoggedConnection, access_log)
        self._keyring = Keyring.of(node)
        self.recent_keys: Container[tuple[object, ...]] = node.key_sightings.recent
        self._origins = OriginChecker(node.settings)
        self.rate_limits = rate_limits or SubmissionQuotas()
        self.options_cache = ValidatedOptionsCache(node)
        self._data_keys = node.data_keys
        self._new_jobs = NewJobAnswers(node)
        self.waits = JobLongPolls(node, self._keyring)
        self._receiver = MergeReceiver(node, self)
        self._merger: SubmissionMerger | None = None
        self._fast_connections = FastConnections()
        self.busy = BusySignal(node, self._fast_connections)
        self._listener: ApiListener | None = None
        self._hand_overs = TurnLimit()
        self._history_lookups: set[asyncio.Task[None]] = set()
        self.port = 0  # the bound port, known after `open`
        self.submitted_total = 0
        self._malformed = MalformedRequestLog()
        node.metrics.add_gauges(lambda: {"quorate_http_malformed": self._malformed.total})

    def enable_merging(self, app: web.Application) -> None:
        """Lets this node merge submissions while it follows, and accept them while it leads."""
        app[NODE_PARTS].singletons[MergeReceiver] = self._receiver
        self._merger = SubmissionMerger(self._node, self.options_cache, app[SESSION])

    async def open(self, host: str, port: int, tls: ServerCertificate | None = None) -> None:
        """Starts listening. Raises OSError if the address cannot be bound."""
        self._listener = ApiListener(self._new_connection, tls.context if tls is not None else None)
        self.port = await self._listener.open(host, port)

    def _new_connection(self) -> NewConnection:
        connection = (
            self._new_fast(self, self._fast_connections)
            if self._node.settings.fast_paths
            else self._new_ordinary(self._server, self._malformed)
        )
        return NewConnection(self._node.vitals, connection, self._connections_full, self.hand_over)

    def _connections_full(self, transport: asyncio.Transport, received: bytes) -> bytes:
        reason = self._node.vitals.files.describe()
        response = self._problem(
            ProblemError(
                "connections_full",
                f"this node accepts no more connections, because {reason}: try another node",
            )
        )
        if self._access_log is not None:
            self._access_log.end_raw(self._access_log.begin_raw(transport, received), response)
        return response

    async def close(self, timeout_s: float) -> None:
        """Stops accepting connections, and waits up to `timeout_s` for fast connections to
        finish."""
        if self._listener is not None:
            await self._listener.close()
        self._fast_connections.close()
        self.waits.close()
        self._receiver.drain()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while self._has_open_requests():  # noqa: ASYNC110
                    await asyncio.sleep(0.01)
        await self._receiver.close()
        if self._merger is not None:
            await self._merger.close()
        if self._routes is not None:
            self._routes.close()

    def _has_open_requests(self) -> bool:
        return bool(self._fast_connections or self.busy.merged_waiting or self._hand_overs.waiting)

    # -- what fast connections ask ------------------------------------------------------------

    def hand_over(
        self, transport: asyncio.Transport, received: bytes, *, is_refused: bool = False
    ) -> None:
        if self._hand_overs.try_pass():
            self._give_to_server(transport, received, is_refused)
            return

        def resume() -> None:
            if not transport.is_closing():
                transport.resume_reading()
                self._give_to_server(transport, received, is_refused)

        transport.pause_reading()
        self._hand_overs.waiting.append(resume)

    def _give_to_server(
        self, transport: asyncio.Transport, received: bytes, is_refused: bool
    ) -> None:
        protocol = self._new_ordinary(
            self._server, self._malformed, self, REQUESTS_AFTER_REFUSAL if is_refused else 0
        )
        transport.set_protocol(protocol)
        protocol.connection_made(transport)
        protocol.data_received(received)

    def is_simple_request(self, received: bytes) -> bool:
        end = received.find(HEAD_END, 0, HEAD_BYTES_MAX)
        if end <= 0 or not self._node.settings.fast_paths:
            return False
        head = parse_submission_head(received[:end])
        if head is None:
            return parse_wait_head(received[:end]) is not None
        return head.length <= self.body_bytes_max

    def take_over(self, transport: asyncio.Transport, received: bytes) -> None:
        connection = self._new_fast(self, self._fast_connections)
        transport.set_protocol(connection)
        connection.connection_made(transport)
        connection.data_received(received)

    def try_wait(self, request: WaitRequest, reply: ReplyCallback) -> bool:
        return self._origins.accepts_host(request.host) and self.waits.try_wait(request, reply)

    def note_key_use(self, credential: str, address: str) -> None:
        self._node.key_sightings.note_use(key_id_of(credential), address, (credential, address))

    def is_ready(self) -> bool:
        return not failing_checks(self._node, is_for_proxy=True)

    def on_connect(self) -> None:
        self.busy.watch()

    def on_disconnect(self, reply: ReplyCallback) -> None:
        self.waits.forget(reply)
        if self._routes is not None:
            self._routes.on_disconnect(reply)

    def try_submit(
        self, head: SubmissionHead, body: bytes, reply: ReplyCallback, caller: Caller | None = None
    ) -> bool:
        principal = self._keyring.submitter(head.credential)
        if principal is None or not self._origins.accepts_host(head.host):
            return False
        PRINCIPAL.set(principal)
        if head.path in ROUTED_PATHS:
            return self._routes is not None and self._routes.try_start(
                head, body, reply, self._error_response
            )
        if head.path == MESSAGES_PATH and not (self._routes and self._routes.takes_message(head)):
            return False
        if not self._raft.is_leader:
            merger = self._merger
            return merger is not None and merger.try_submit(principal, head, body, reply)
        if self._node.room.is_full():
            return False
        try:
            self.rate_limits.require(self._node, principal, head.length)
            if (checked := self.options_cache.check(principal, head, body)) is not None:
                is_submitted = self._submit_single(principal, head, *checked, reply, caller)
            else:
                is_submitted = self._submit_batch(principal, head, body, reply)
        except Exception:
            return False  # Nothing was submitted. The ordinary server reports the error, or waits.
        if is_submitted:
            self.rate_limits.record_usage(principal, head.length)
            self.submitted_total += 1
        return is_submitted

    def _submit_single(
        self,
        principal: Principal,
        head: SubmissionHead,
        plan: ValidatedOptions,
        job: SingleJob,
        reply: ReplyCallback,
        caller: Caller | None,
    ) -> bool:
        node, options, quotas = self._node, plan.options, plan.quotas
        if (
            capacity_error(node, options.spec.queue, 1)
            or not store_keys(node, principal, options, (job,))
            or (quotas and not node.quota_reservations.try_reserve(quotas))
        ):
            return False
        respond = partial(self._respond_to_single, principal, head, quotas, reply)
        try:
            if job.request_key or job.unique_key or job.keys or job.notes:
                node.submissions.submit_each(options, (job,), respond, caller)
            else:  # It needs no result of its own, so it can share a block with other jobs.
                future = node.submissions.submit(replace(options, payloads=[job.payload]), caller)
                future.add_done_callback(lambda done: respond(done.exception() or [done.result()]))
        except BaseException:
            node.quota_reservations.end(quotas)
            raise
        return True

    def _respond_to_single(
        self,
        principal: Principal,
        head: SubmissionHead,
        quotas: Sequence[QuotaDemand],
        reply: ReplyCallback,
        outcomes: SingleOutcomes | BaseException,
    ) -> None:
        """Responds with the job or its id. `respond` handles all other outcomes."""
        if quotas:
            self._node.quota_reservations.end(quotas)
        result = outcomes if isinstance(outcomes, BaseException) else outcomes[0]
        if type(result) is not Submitted or result.replayed:
            self.respond(principal, head, reply, result)
        elif head.path == BATCH_PATH and result.count and not head.is_minimal:
            raft = self._raft
            headers = common_headers(raft.applied_index, raft.leader_http) + self.busy.header
            body = b'{"ids":["%d"],"errors":[]}' % result.first
            reply(json_response(b"201 Created", headers, body))
        elif head.path == JOBS_PATH:
            self._respond_with_job(principal, head, reply, result)
        else:
            self.respond(principal, head, reply, result)

    def _submit_batch(
        self, principal: Principal, head: SubmissionHead, body: bytes, reply: ReplyCallback
    ) -> bool:
        batch = read_batch(self._node, principal, body) if head.path == BATCH_PATH else None
        if batch is None:
            return False
        submit_batch(self._node, head, body, batch).add_done_callback(
            lambda done: self.respond(principal, head, reply, done.exception() or done.result())
        )
        return True

    def respond(
        self,
        principal: Principal,
        head: SubmissionHead,
        reply: ReplyCallback,
        result: SubmitOutcome | BaseException,
    ) -> None:
        if isinstance(result, NotLeader):
            # Nothing was applied, so the new leader can take it.
            self._pass_to_server(principal, head, reply)
        elif isinstance(result, BaseException):
            reply(self._error_response(result, head.path))
        elif isinstance(result, Rejected):
            reply(self._problem(problem_from_rejection(result), head.path))
        elif result.replayed or (head.path == MESSAGES_PATH and not result.count):
            # The ordinary server looks up what was accepted the first time.
            self._pass_to_server(principal, head, reply)
        elif head.path == MESSAGES_PATH and self._routes is not None:
            job_id = submitted_ids(result)[0]
            self._routes.finish_message(principal, job_id, reply, self._error_response)
        elif result.ids is not None:
            status, body = unique_keys_response(self._raft.state, result)
            reply(http_response(status, JSON_HEADERS, self._common_headers(), body))
        else:
            headers, body = accepted_response(result, head.is_minimal)
            reply(http_response(201, {**JSON_HEADERS, **headers}, self._common_headers(), body))

    def _pass_to_server(
        self, principal: Principal, head: SubmissionHead, reply: ReplyCallback
    ) -> None:
        """Passes a request to the ordinary server and undoes its count, as it is counted again."""
        self.rate_limits.refund(principal, head.length)
        reply(None)

    def _respond_with_job(
        self, principal: Principal, head: SubmissionHead, reply: ReplyCallback, result: Submitted
    ) -> None:
        if result.count and (body := self._new_jobs.encode(result.first, principal.prefix)):
            reply(self._job_response(b"201 Created", result.first, body))
        elif result.count and (view := views.job(self._raft.state, result.first)):
            reply(self._render(b"201 Created", view))
        elif (job_id := submitted_ids(result)[0]) < 1:
            reply(self._problem(unique_conflict(self._raft.state, job_id)))
        else:
            task = asyncio.create_task(self._respond_after_lookup(principal, head, reply, result))
            self._history_lookups.add(task)
            task.add_done_callback(self._history_lookups.discard)

    async def _respond_after_lookup(
        self, principal: Principal, head: SubmissionHead, reply: ReplyCallback, result: Submitted
    ) -> None:
        """Responds with a new job that has already ended, or with the unique key's holder."""
        try:
            view = await find_job(self._node, submitted_ids(result)[0])
            reply(self._render(b"201 Created" if result.count else b"200 OK", view))
        except NotInLocalHistoryError:
            if result.count:  # The job was accepted, even if it cannot be shown.
                reply(self._error_response(outcome_unknown()))
            else:  # The ordinary server asks the other nodes for the holder.
                self._pass_to_server(principal, head, reply)
        except HistoryError:
            reply(self._error_response(outcome_unknown()))
        except Exception as error:
            reply(self._error_response(error))

    def _render(self, status: bytes, view: views.JobView) -> bytes:
        shown = describe_job(self._node, view)
        if public_id := public_id_of(self._node, view.id):
            shown = replace(shown, public_id=public_id)
        return self._job_response(status, view.id, encode_json(shown))

    def _job_response(self, status: bytes, job_id: int, body: bytes) -> bytes:
        if self._data_keys.is_on:
            body = decrypt_payload(self._node, body)
        common = common_headers(self._raft.applied_index, self._raft.leader_http)
        return json_response(status, _LOCATION % (job_id, common, self.busy.header), body)

    def _error_response(self, error: BaseException, path: str = JOBS_PATH) -> bytes:
        problem = problem_from_handler(error)
        if problem is None:
            log.error("the request POST %s failed with an internal error", path, exc_info=error)
            problem = ProblemError(
                "internal", "an internal error kept the node from answering; see the node's log"
            )
        return self._problem(problem, path)

    def _problem(self, problem: ProblemError, path: str = JOBS_PATH) -> bytes:
        status, headers, body = problem_parts(problem, path)
        return http_response(status, headers, self._common_headers(), body)

    def _common_headers(self) -> bytes:
        raft = self._raft
        return common_headers(raft.applied_index, raft.leader_http) + self.busy.header


class DescriptorTracker(Protocol):
    """Tracks how many file descriptors are in use."""

    def note_descriptor(self, number: int) -> bool:
        """Records that a connection got this descriptor. Returns False if too few are left."""


class NewConnection(asyncio.Protocol):
    """The first protocol of every connection. It switches to `inside`, or rejects the connection
    with an HTTP error if the node is almost out of file descriptors.

    Existing connections are served as usual. The last descriptors are reserved for the journal,
    snapshots, other nodes and diagnostic requests.
    """

    def __init__(
        self,
        files: DescriptorTracker,
        protocol: asyncio.Protocol,
        refusal: Refusal,
        hand_over: HandOver,
    ) -> None:
        self._files = files
        self._protocol = protocol
        self._refusal = refusal
        self._hand_over = hand_over

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        stream_transport = cast(asyncio.Transport, transport)
        if self._files.note_descriptor(transport.get_extra_info("socket").fileno()):
            next_protocol: asyncio.Protocol = self._protocol
        else:
            next_protocol = _Refused(self._refusal, self._hand_over)
        stream_transport.set_protocol(next_protocol)
        next_protocol.connection_made(transport)


class _Refused(asyncio.Protocol):
    """Rejects a connection after its request arrives. An earlier response would look like a broken
    connection to the client. Diagnostic requests are still served."""

    def __init__(self, refusal: Refusal, hand_over: HandOver) -> None:
        self._refusal = refusal
        self._hand_over = hand_over
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._timer = asyncio.get_running_loop().call_later(
            REFUSED_CONNECTION_TIMEOUT_S, transport.close
        )

    def data_received(self, data: bytes) -> None:
        self._timer.cancel()
        transport = self._transport
        assert transport is not None
        if data.startswith(DIAGNOSTIC_REQUESTS):
            self._hand_over(transport, data)
        elif not transport.is_closing():
            transport.write(self._refusal(transport, data))
            transport.close()

    def connection_lost(self, error: Exception | None) -> None:
        self._timer.cancel()
