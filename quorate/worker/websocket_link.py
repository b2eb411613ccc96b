"""The WebSocket link. The leader pushes jobs against credit, and results return in batched frames.

The link finds and follows the leader by itself. Running jobs continue while it is down.
"""

import asyncio
import logging
import random
import time
from functools import partial
from math import inf
from typing import Any, NamedTuple

import aiohttp
import msgspec

from ..clients.connection.addresses import NodeAddresses, NodeReport, TwoClustersError
from ..clients.connection.credentials import is_auth_failure
from ..clients.connection.host_rotation import HostRotation
from ..clients.connection.member_discovery import (
    LEADER_HEADER,
    chosen_report,
)
from ..clients.connection.per_loop_connections import read_cluster_body, session_get
from ..clients.connection.rotating_connector import RotatingConnector
from ..clients.texts.secret_masking import mask_urls
from ..errors import WorkerRefused
from ..wire import decoders, frames, parent_jobs
from ..wire.cluster_identity import ClusterIdentity
from ..wire.frames import from_node, from_worker
from ..wire.parsing import trace_ids as traces
from .connection_failure_logging import OutageLog
from .frame_decoding import CAPABILITIES, decode_frame
from .function_wakeups import wake_durable_functions
from .hedged_handshakes import first_answer
from .link_interface import LEAVE_SECONDS, KeyRefused, LinkLost, LinkParts
from .worker_labels import current_labels

logger = logging.getLogger("quorate.worker")

REGISTER_SECONDS = 5.0
BACKOFF_FIRST_SECONDS = 0.05
BACKOFF_MAX_SECONDS = 2.0
STOPPING_BACKOFF_MAX_SECONDS = 0.25  # A stopping worker has only seconds to find the leader.
STABLE_SECONDS = 5.0  # Only a connection that has lasted so long ends the backoff.
DOUBT_SECONDS = 0.5
# Asks a node to pass the stream on to the leader. The response has it if the node does so.
RELAY = "X-Quorate-Relay"
HANDSHAKE_TRIES = 2  # Each reaches the leader, which a returning fleet may saturate.
PINGS_PER_TTL = 10
UNANSWERED_PINGS_MAX = 2
NOT_LEADER_STATUS = 503
FRAME_BYTES_MAX = 64 * 1024 * 1024
TRANSIENT_ERRORS = frozenset({"try_again", "not_leader", "no_quorum", "overloaded", "draining"})


class ClusterUnreachable(LinkLost):
    """No node answers at all."""


class WebSocketLink:
    """A `Link` that keeps a WebSocket open to the current leader."""

    def __init__(self, parts: LinkParts, capabilities: list[str] = CAPABILITIES) -> None:
        self._capabilities = capabilities
        self._parts = parts
        self._cluster: ClusterIdentity | None = None  # The cluster that issued the worker id.
        self._finder = LeaderFinder(
            parts.nodes,
            has_tls_files=parts.credentials.tls.is_configured,
            follow_members=parts.follow_members,
        )
        self._session: aiohttp.ClientSession | None = None
        self._ttl_seconds = 10.0
        self._received_at = 0.0
        self._sent_at = 0.0
        self._heartbeat_due = False
        self._ping_due = False
        self._silent_rounds = 0  # of `_check_relay`, since the last frame or pong
        self._left_relay_at = -inf
        self._usage: tuple[float, int | None] | None = None  # a reading that is not sent yet
        self._job_usage: list[from_worker.AttemptUsage] = []  # the same
        self._draining = False
        self._drain_sent = False
        self._leaving = False
        self._bye_sent = False  # on the current connection
        self._has_left = False  # The leader has confirmed the deregistration.
        self._finished = asyncio.Event()  # set when `run` has finished
        self._registered = False
        self._registered_key: str | None = None
        self._registered_labels: dict[str, str] = {}
        self._outage_log = OutageLog()
        self._close_tasks: set[asyncio.Task[bool]] = set()

    # -- lifetime ------------------------------------------------------------------------------

    async def run(self) -> None:
        """Connects to the leader, and reconnects with backoff until the worker has left."""
        tries = 0
        connector = RotatingConnector(HostRotation())
        async with aiohttp.ClientSession(
            connector=connector,
            middlewares=(self._parts.credentials.show, connector.track_failures),
        ) as self._session:
            self._finder.session = self._session
            while True:
                self._registered = self._bye_sent = False
                began_at = time.monotonic()
                try:
                    await self._serve(await self._finder.leader())
                except KeyRefused as error:
                    if self._parts.identity.worker_id is None:
                        raise WorkerRefused(str(error), code="unauthorized") from error
                    if self._leaving:
                        break
                    if self._parts.on_key_refused is not None:
                        self._parts.on_key_refused(str(error))
                    # jobs still run, and a key can be renewed
                    self._outage_log.record_failure(str(error))
                except (LinkLost, aiohttp.ClientError, TimeoutError, OSError) as error:
                    if self._leaving and not self._must_deregister(error):
                        break
                    self._outage_log.record_failure(str(error) or type(error).__name__)
                is_stable = self._registered and time.monotonic() - began_at >= STABLE_SECONDS
                tries = 0 if is_stable else tries + 1
                pause_max = STOPPING_BACKOFF_MAX_SECONDS if self._draining else BACKOFF_MAX_SECONDS
                pause = min(pause_max, BACKOFF_FIRST_SECONDS * 2 ** min(tries, 8))
                await asyncio.sleep(random.uniform(pause / 4, pause))
            await asyncio.gather(*self._close_tasks, return_exceptions=True)
        self._finished.set()

    def _must_deregister(self, error: Exception) -> bool:
        """Returns whether a leaving worker reconnects after this error. Without a deregistration it
        would count as lost, and jobs that were on their way to it would lose a retry."""
        is_registered = self._parts.identity.worker_id is not None and not self._has_left
        return is_registered and not isinstance(error, ClusterUnreachable)

    def stop_taking(self) -> None:
        """Tells the leader to send no more jobs."""
        self._draining = True
        self._parts.reports.wake.set()

    async def leave(self) -> None:
        """Deregisters the worker, and waits up to LEAVE_SECONDS for that."""
        self._leaving = True
        self._parts.reports.wake.set()
        try:
            async with asyncio.timeout(LEAVE_SECONDS):
                await self._finished.wait()
        except TimeoutError:
            logger.warning("the worker stopped before the cluster confirmed its deregistration")

    # -- one connection ------------------------------------------------------------------------

    async def _serve(self, route: LeaderRoute) -> None:
        before, cluster = self._cluster, self._finder.addresses.identity
        if before and cluster and before.id != cluster.id and cluster.began_empty:
            self._parts.identity.worker_id = None  # There, this id may be another worker's.
        self._cluster = cluster
        self._registered_key = self._parts.credentials.key()
        socket = await self._connect(route)
        try:
            await self._register(socket, route.url)
            headers = socket._response.headers  # aiohttp has no public access to them.
            if route.is_relayed:  # The leader may have changed since the worker asked.
                route = route._replace(leader=headers.get(LEADER_HEADER, route.leader).rstrip("/"))
            self._finder.connected(route)
            await self._exchange_frames(socket, route, has_relay=RELAY in headers)
        finally:
            self._parts.reports.steps.close()
            self._parts.reports.costs.close()
            self._close(socket)

    async def _connect(self, route: LeaderRoute) -> aiohttp.ClientWebSocketResponse:
        url = route.url
        tries = HANDSHAKE_TRIES if route.is_relayed else 1
        try:
            # A paused or unreachable node must not hold us: another one leads by now.
            async with asyncio.timeout(CONNECT_SECONDS):
                return await first_answer(partial(self._handshake, route), tries, self._close)
        except aiohttp.WSServerHandshakeError as error:
            if is_auth_failure(error.status, error.headers):
                raise KeyRefused(url) from error
            self._note_refusal(url, error)
            if error.status != NOT_LEADER_STATUS:  # The response did not come from a node.
                self._finder.missed(route.leader)
            raise LinkLost(
                f"{url} refused the worker's WebSocket with HTTP status {error.status}: it is "
                "not the leader, or not a Quorate node, or a proxy does not forward WebSockets"
            ) from error
        except aiohttp.ClientError, TimeoutError, OSError:
            self._finder.missed(route.leader)
            raise

    async def _handshake(self, route: LeaderRoute) -> aiohttp.ClientWebSocketResponse:
        assert self._session is not None
        return await self._session.ws_connect(
            f"{route.url}/v1/workers/stream",
            protocols=(frames.SUBPROTOCOL,),
            max_msg_size=FRAME_BYTES_MAX,
            timeout=aiohttp.ClientWSTimeout(ws_close=1.0),
            headers={RELAY: "1"} if route.is_relayed else None,
            autoping=False,  # Otherwise aiohttp hides the pongs.
        )

    def _close(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        """Closes the socket in the background, because a silent node would not answer the
        handshake."""
        closing = asyncio.get_running_loop().create_task(socket.close())
        self._close_tasks.add(closing)
        closing.add_done_callback(self._close_tasks.discard)

    def _note_refusal(self, url: str, error: aiohttp.WSServerHandshakeError) -> None:
        """Follows a refusal that names another node as the leader. After any other refusal, the
        worker asks the other nodes first, because this node may belong to another cell."""
        leader = error.headers.get(LEADER_HEADER, "").rstrip("/") if error.headers else ""
        if leader.startswith("http") and leader != url:
            self._finder.hint = leader
        else:
            self._finder.addresses.record_failure(url, time.monotonic(), is_silent=False)

    async def _register(self, socket: aiohttp.ClientWebSocketResponse, url: str) -> None:
        parts, identity = self._parts, self._parts.identity
        held = parts.runner.held_attempts() + list(parts.reports.held)
        self._registered_labels = current_labels(identity.labels)
        offer = from_worker.Offer(
            slots=identity.slots,
            name=identity.name,
            queues=identity.queues,
            tasks=identity.tasks,
            labels=self._registered_labels,
            worker_id=identity.worker_id,
            running=msgspec.Raw(frames.encode([*dict.fromkeys(held)])),
            speaks=self._capabilities,
        )
        sent_at = asyncio.get_running_loop().time()
        await socket.send_bytes(frames.encode(from_worker.Register(offer)))
        async with asyncio.timeout(REGISTER_SECONDS):
            answer = await self._receive_frame(socket)
        if not isinstance(answer, from_node.Registered):
            raise LinkLost(
                f"{url} answered the worker's registration with an unexpected frame "
                f"({type(answer).__name__})"
            )
        identity.worker_id = parts.runner.worker_id = answer.worker_id
        parts.runner.trace_seed, parts.runner.trace_below = traces.from_capabilities(answer.speaks)
        parts.runner.cluster_tag = parent_jobs.tag_in(answer.speaks)
        parts.runner.public_ids = {}  # This may be another cluster.
        self._ttl_seconds = max(0.3, answer.ttl_seconds)
        self._drain_sent = False
        self._registered = True
        parts.watchdog.registered(
            answer.worker_id,
            [url, *self._finder.addresses.nodes],
            self._ttl_seconds,
            parts.credentials.key(),
        )
        parts.runner.drop(answer.stale)
        parts.reports.steps.hold.confirmed(sent_at, self._ttl_seconds)
        parts.reports.columns = frames.COLUMNS in answer.speaks
        parts.reports.steps.is_connected = True
        parts.reports.steps.takes_moves = frames.MOVES in answer.speaks
        parts.reports.costs.is_connected = frames.COSTS in answer.speaks
        parts.reports.restart(answer.stale, parts.runner.free_slots)
        parts.runner.resend_reports()
        wake_durable_functions(
            parts.runner.running, parts.runner.running
        )  # Wake-ups may have been missed.
        self._outage_log.end_outage()
        logger.info(
            "worker %s is connected to the node %s and takes jobs", answer.worker_id, mask_urls(url)
        )
        parts.on_registered()

    async def _exchange_frames(
        self, socket: aiohttp.ClientWebSocketResponse, route: LeaderRoute, *, has_relay: bool
    ) -> None:
        loop = asyncio.get_running_loop()
        tasks = [
            loop.create_task(self._read(socket, route.url)),
            loop.create_task(self._write(socket)),
            loop.create_task(self._watch(route)),
            loop.create_task(self._check_leader(route.leader)),
        ]
        if has_relay:
            tasks.append(loop.create_task(self._check_relay()))
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        for task in done:
            task.result()

    async def _receive_frame(
        self, socket: aiohttp.ClientWebSocketResponse
    ) -> from_node.Incoming | None:
        """Reads the next frame, or None for an unknown type. Raises LinkLost if the node is
        gone."""
        while True:
            message = await socket.receive()
            self._silent_rounds = 0
            if message.type is aiohttp.WSMsgType.BINARY:
                break
            if message.type is aiohttp.WSMsgType.PING:
                await socket.pong(message.data)
            elif message.type is not aiohttp.WSMsgType.PONG:
                # A node that could not deregister the worker sends `moved` or `error` first.
                self._has_left = self._bye_sent and message.type is aiohttp.WSMsgType.CLOSE
                code = socket.close_code
                raise LinkLost(f"the node closed the worker's stream (WebSocket close code {code})")
        self._received_at = asyncio.get_running_loop().time()
        self._parts.reports.steps.hold.note_frame(self._received_at)
        try:
            frame = decode_frame(message.data)
        except msgspec.MsgspecError as error:
            raise LinkLost(f"the node sent a frame that cannot be read: {error}") from error
        if isinstance(frame, from_node.Error):
            self._raise_for_error(frame)
        if isinstance(frame, from_node.Moved):
            self._finder.hint = frame.leader.rstrip("/") if frame.leader else None
            raise LinkLost("the node is no longer the leader")
        return frame

    def _raise_for_error(self, frame: from_node.Error) -> None:
        """Raises LinkLost if a retry can help, and otherwise WorkerRefused."""
        identity = self._parts.identity
        if self._registered or frame.code in TRANSIENT_ERRORS:
            raise LinkLost(f"the node reported the error {frame.code}: {frame.message}")
        # The cluster may have dropped this id, so register anew.
        if identity.worker_id is not None:
            identity.worker_id = None
            raise LinkLost(f"the node reported the error {frame.code}: {frame.message}")
        raise WorkerRefused(frame.message or frame.code, code=frame.code)

    async def _read(  # noqa: PLR0912  (one branch for each type of frame)
        self, socket: aiohttp.ClientWebSocketResponse, url: str
    ) -> None:
        runner, reports = self._parts.runner, self._parts.reports
        while True:
            frame = await self._receive_frame(socket)
            if isinstance(frame, from_node.HomogeneousJobs):
                runner.start_homogeneous(frame)
            elif isinstance(frame, from_node.Jobs):
                runner.start(frame.jobs)
            elif isinstance(frame, from_node.Ack):
                reports.ack(frame.seq, frame.stale)
            elif isinstance(frame, from_node.PublicIds):
                runner.public_ids = frame.secret or frame.by_job
            elif isinstance(frame, from_node.Saved | from_node.Begun | from_node.Answered):
                reports.steps.take(frame)
            elif isinstance(frame, from_node.Cancel):
                runner.cancel(frame.keys)
            elif isinstance(frame, from_node.Stop):
                runner.stop(frame.keys, frame.may_finish)
            elif isinstance(frame, from_node.Woken):
                wake_durable_functions(runner.running, frame.keys, frame.news)
            elif isinstance(frame, from_node.Members):
                self._finder.learn(frame, url)
            elif isinstance(frame, from_node.Resize):
                self._parts.on_resize(frame.slots)
            elif isinstance(frame, from_node.Drain):
                if frame.why:
                    logger.warning("this worker gets no more jobs: %s", frame.why)
                self._parts.on_drain()

    async def _write(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        """Sends the queued frames in rounds. Results accumulate while a round is being sent."""
        loop, reports = asyncio.get_running_loop(), self._parts.reports
        while True:
            await reports.wake.wait()
            # The drain goes first, so that no released job comes back. After a signal, the runner
            # releases jobs even before `stop_taking` is called.
            if (self._draining or not self._parts.runner.accepting) and not self._drain_sent:
                self._drain_sent = True
                await socket.send_bytes(frames.encode(from_worker.Drain()))
            for frame in reports.take_frames():
                await socket.send_bytes(frame)
                # Only what was really sent may postpone a heartbeat: a round can be empty.
                self._sent_at = loop.time()
            if (usage := self._usage) is not None:
                self._usage = None
                await socket.send_bytes(frames.encode(from_worker.Usage(*usage)))
            if job_usage := self._job_usage:
                self._job_usage = []
                await socket.send_bytes(frames.encode(from_worker.JobUsage(job_usage)))
            if self._ping_due:
                self._ping_due = False
                await socket.ping()
            if self._heartbeat_due:
                self._heartbeat_due = False
                await socket.send_bytes(frames.encode(from_worker.Heartbeat()))
                self._sent_at = loop.time()
            if self._leaving:
                self._bye_sent = True
                await socket.send_bytes(frames.encode(from_worker.Bye()))
                await self._finished.wait()  # The node confirms by closing the socket.

    async def _watch(self, route: LeaderRoute) -> None:
        """Schedules heartbeats, and reconnects if the node is silent or the key, price or route
        changes."""
        loop = asyncio.get_running_loop()
        while True:
            await asyncio.sleep(self._ttl_seconds / 4)
            if self._parts.credentials.key() != self._registered_key:
                raise LinkLost("the worker has a new API key: connecting again to present it")
            if (
                not self._leaving
                and current_labels(self._parts.identity.labels) != self._registered_labels
            ):
                raise LinkLost(
                    "the worker's price has changed at this hour: connecting again to report it"
                )
            if route.is_relayed and await self._finder.is_within_reach(route.leader):
                raise LinkLost("the leader can be reached directly again: connecting to it")
            if loop.time() - self._received_at > self._ttl_seconds:
                # A task may have blocked the loop; what arrived meanwhile must be read first.
                await asyncio.sleep(min(0.5, self._ttl_seconds / 10))
                if loop.time() - self._received_at > self._ttl_seconds:
                    raise LinkLost(
                        f"the node was silent for {self._ttl_seconds:g} s, so the worker connects "
                        "again"
                    )
            if self._parts.usage and (usage := self._parts.usage.read()):
                self._usage = usage
                self._parts.reports.wake.set()
            if self._parts.job_meters:
                self._job_usage = self._parts.job_meters.read()
                self._parts.reports.wake.set()
            # If a relay freezes, the worker has only the rest of the TTL to find another node.
            if route.is_relayed or loop.time() - self._sent_at >= self._ttl_seconds / 4:
                self._heartbeat_due = True
                self._parts.reports.wake.set()

    async def _check_relay(self) -> None:
        """Reconnects if the node that relays the stream is frozen. That node answers pings itself,
        so a slow leader causes no reconnection."""
        loop = asyncio.get_running_loop()
        while True:
            await asyncio.sleep(max(self._ttl_seconds / PINGS_PER_TTL, DOUBT_SECONDS))
            self._silent_rounds += 1  # Unlike seconds, rounds do not pass in a blocked loop.
            # A pong may also wait behind a large frame, which then gets a whole TTL the next time.
            may_leave = loop.time() - self._left_relay_at > self._ttl_seconds
            if self._silent_rounds > UNANSWERED_PINGS_MAX and may_leave:
                self._left_relay_at = loop.time()
                raise LinkLost(
                    "the node that relays the stream is silent, so the worker connects again"
                )
            self._ping_due = True
            self._parts.reports.wake.set()

    async def _check_leader(self, url: str) -> None:
        """Asks other nodes who leads when this node is silent although a response is due.

        A host that has vanished closes no connection, and waiting for the TTL would delay jobs. The
        link is dropped only if another node names a different leader.
        """
        loop, reports = asyncio.get_running_loop(), self._parts.reports
        pause_s, awaits_ack, contact_at = DOUBT_SECONDS, False, 0.0
        while True:
            await asyncio.sleep(random.uniform(pause_s / 2, pause_s))
            is_due = reports.has_unacknowledged or self._bye_sent
            is_silent = awaits_ack and is_due and contact_at == self._received_at
            awaits_ack, contact_at = is_due, self._received_at
            # A node sends a frame at least every third of the TTL.
            is_silent |= loop.time() - contact_at > self._ttl_seconds / 3 + DOUBT_SECONDS
            if not is_silent:
                pause_s = DOUBT_SECONDS
                continue
            if await self._finder.another_leads(url):
                raise LinkLost(
                    f"{url} is silent, and another node is the leader, so the worker connects again"
                )
            pause_s = min(pause_s * 1.5, self._ttl_seconds / 4)


# -- leader finder ---------------------------------------------------------------------------------
# Finds the cluster's leader by asking the nodes.

CONNECT_SECONDS = 3.0
SECOND_OPINION_SECONDS = 1.0
OUT_OF_REACH_SECONDS = 30.0
RELAY_TRIES = 3
RELAY_FAILURES_MAX = 15  # After this many in a row, all addresses are equal again.


class LeaderRoute(NamedTuple):
    """A route to the leader. If `url` differs from `leader`, the leader is unreachable from here,
    and the node at `url` relays the stream."""

    url: str
    leader: str

    @property
    def is_relayed(self) -> bool:
        return self.url != self.leader


def _tls_advice(node: str, error: Exception) -> str:
    """Returns a sentence to append if wrong TLS settings could explain the error, or else ""."""
    if isinstance(error, aiohttp.ClientConnectorCertificateError):
        return (
            f". A certificate was refused: {error.certificate_error}. "
            "For a private authority, set QUORATE_TLS_CA or --tls-ca"
        )
    if isinstance(error, aiohttp.ClientConnectorError) or not node.startswith("http:"):
        return ""
    # An https server accepts the connection, and closes it when it reads plain HTTP.
    if isinstance(error, aiohttp.ServerDisconnectedError | aiohttp.ClientOSError):
        return ". If the nodes use https, write https:// in their addresses"
    return ""


class LeaderFinder:
    """Finds the leader among the configured nodes and the members that the cluster named last.

    If a node has redirected the worker, that `hint` is used once instead of asking.

    A worker whose stream was relayed reconnects through the same address. Behind a firewall, each
    try of a member's own address would cost seconds of the worker's TTL.
    """

    def __init__(
        self, nodes: list[str], *, has_tls_files: bool = False, follow_members: bool = True
    ) -> None:
        self._follow_members = follow_members
        self._requires_tls = has_tls_files and all(node.startswith("https:") for node in nodes)
        self.addresses = NodeAddresses(nodes)
        self.hint: str | None = None
        self._relay: str | None = None
        self._relay_failures = 0
        self.session: aiohttp.ClientSession | None = None
        self._unreachable_until: dict[
            str, float
        ] = {}  # unreachable leaders, and when to try each again

    async def leader(self) -> LeaderRoute:
        """Returns a route to the leader. Raises LinkLost if no node answers."""
        hint, self.hint = self.hint, None
        if self._relay is not None and self._relay not in self.addresses.superseded:
            return await self._relayed_route(self._relay)
        if hint and not self._is_unreachable(hint) and hint not in self.addresses.superseded:
            return LeaderRoute(hint, hint)
        reachable: str | None = None
        tls_advice = ""
        candidates = self._nodes_by_preference()
        for node in candidates:
            try:
                leader = await self._ask_for_leader(node, CONNECT_SECONDS)
            except (aiohttp.ClientError, TimeoutError, OSError, ValueError) as error:
                tls_advice = tls_advice or _tls_advice(node, error)
                continue
            if leader is not None:
                is_relayed = leader != node.rstrip("/") and self._is_unreachable(leader)
                return LeaderRoute(node.rstrip("/") if is_relayed else leader, leader)
            reachable = node
        if reachable is None:
            raise ClusterUnreachable(
                f"the worker cannot reach the cluster: none of {', '.join(sorted(candidates))} "
                f"answers as a current Quorate node{tls_advice}"
            )
        # This node knows no leader, but may have become the leader when the worker connects.
        return LeaderRoute(reachable, reachable)

    async def _relayed_route(self, relay: str) -> LeaderRoute:
        """Returns a route through `relay`, or else through one other node that answers quickly."""
        self._relay_failures += 1  # until `connected` is called
        if self._relay_failures >= RELAY_FAILURES_MAX:
            self._relay = None
        others = [node for node in self._nodes_by_preference() if node != relay]
        error_type: type[LinkLost] = ClusterUnreachable
        for node in [relay, *others[:1]]:
            seconds = CONNECT_SECONDS if node == relay else SECOND_OPINION_SECONDS
            try:
                leader = await self._ask_for_leader(node, seconds)
            except aiohttp.ClientError, TimeoutError, OSError, ValueError:
                continue
            if leader is not None:
                return LeaderRoute(node, leader)
            error_type = LinkLost
        raise error_type(f"the worker finds no leader through {mask_urls(relay)}")

    def connected(self, route: LeaderRoute) -> None:
        """Records the route over which the worker has registered."""
        self._relay = route.url if route.is_relayed else None
        self._relay_failures = 0

    def learn(self, members: from_node.Members, url: str) -> None:
        if self._follow_members:
            self.addresses.learn(members.addresses, url)

    def missed(self, leader: str) -> None:
        """Marks the leader's advertised address as unreachable for a while."""
        self._unreachable_until[leader] = time.monotonic() + OUT_OF_REACH_SECONDS

    def _is_unreachable(self, leader: str) -> bool:
        if self._requires_tls and not leader.startswith("https:"):
            return True  # A proxy ends TLS, and the worker must not go around it.
        if not self._follow_members and leader not in self.addresses.nodes:
            return True
        return time.monotonic() < self._unreachable_until.get(leader, 0.0)

    async def is_within_reach(self, leader: str) -> bool:
        """Returns whether the leader is reachable again. It is probed at most every
        OUT_OF_REACH_SECONDS."""
        if self._is_unreachable(leader):
            return False
        try:
            await self._fetch_cluster_view(leader, SECOND_OPINION_SECONDS)
        except KeyRefused, aiohttp.ClientError, TimeoutError, OSError, ValueError:
            self.missed(leader)
            return False
        self._relay = None
        return True

    async def another_leads(self, url: str) -> bool:
        """Asks one other node whether a node other than `url` leads, and if so sets `hint`."""
        others = [node for node in self._nodes_by_preference() if node.rstrip("/") != url]
        if not others:
            return False
        seconds = CONNECT_SECONDS if self._relay else SECOND_OPINION_SECONDS
        try:
            leader = await self._ask_for_leader(self._relay or others[0], seconds)
        except KeyRefused, aiohttp.ClientError, TimeoutError, OSError, ValueError:
            return False
        if leader is None or leader == url:
            return False
        self.hint = leader
        return True

    def _nodes_by_preference(self) -> list[str]:
        """Returns all known nodes, with those that are likely to answer first."""
        now = time.monotonic()
        unproven_urls = [url for _, url in self.addresses.unproven(now)]
        nodes = [*self.addresses.nodes, *unproven_urls]
        random.shuffle(nodes)
        return self.addresses.in_turn(now, nodes)

    async def _ask_for_leader(self, node: str, seconds: float) -> str | None:
        is_only_way = node == self._relay or self.addresses.nodes == [node]
        fetch = partial(self._fetch_cluster_view, node, seconds)
        try:
            view = await first_answer(fetch, RELAY_TRIES if is_only_way else 1)
        except aiohttp.ClientError, TimeoutError, OSError, ValueError:
            self.addresses.record_failure(node, time.monotonic(), is_silent=True)
            raise
        self.addresses.answered(node)
        leader = view.get("leader")
        if isinstance(leader, dict):
            leader = leader.get("http")
        if not isinstance(leader, str) or not leader:
            return None
        if self._follow_members and not await self._update_members(view, node):
            raise ValueError(
                f"the worker does not connect through {node}, because that node belongs to a "
                "former primary region that a failover has replaced"
            )
        return (leader if "://" in leader else f"http://{leader}").rstrip("/")

    async def _fetch_cluster_view(self, node: str, seconds: float) -> dict[str, Any]:
        assert self.session is not None
        timeout = aiohttp.ClientTimeout(total=seconds)
        async with self.session.get(f"{node}/v1/cluster", timeout=timeout) as answer:
            if is_auth_failure(answer.status, answer.headers):
                raise KeyRefused(node)
            view = msgspec.json.decode(await read_cluster_body(answer))
        if not isinstance(view, dict):
            raise ValueError(f"{node} is not a Quorate node")
        return view

    async def _update_members(self, view: dict[str, Any], node: str) -> bool:
        """Updates the member addresses from the view of a node that knows a leader. Returns False
        if the node's generation is outdated, and it is not a member of the current one, or if the
        node belongs to another cluster."""
        members = view.get("members")
        rows = (
            [row for row in members if isinstance(row, dict)] if isinstance(members, list) else []
        )
        listed = [(str(row.get("id")), row.get("http")) for row in rows]
        urls = [(member_id, url if isinstance(url, str) else None) for member_id, url in listed]
        generation = view.get("generation")
        generation = generation if isinstance(generation, int) else 0
        if view.get("identity"):
            assert self.session is not None
            identity = decoders.convert(view["identity"], ClusterIdentity)
            report, get = NodeReport(node, identity, generation, urls), session_get(self.session)
            is_first = self.addresses.identity is None
            try:
                best = await chosen_report(
                    self.addresses, get, report, in_parallel=True, is_news=is_first
                )
            except TwoClustersError as error:
                raise LinkLost(str(error)) from None
            if best is not report:
                self.addresses.learn_of_generation(
                    best.generation, best.members, best.url, time.monotonic()
                )
                return False
        is_current = self.addresses.learn_of_generation(generation, urls, node, time.monotonic())
        return is_current or node not in self.addresses.superseded
