"""A client of the worker protocol that is light enough for one process to run 10,000.

It has a real socket, and follows the leader with the steps, timeouts and backoff of the SDK's
`WebSocketLink`. It runs no task: a job is a timer, and an entry in the `Ledger`.
"""

import asyncio
import random
import ssl
from collections import Counter
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass, field
from itertools import count
from time import monotonic

import msgspec

from chaos.live.processes import shown_key
from quorate.wire.frames import SUBPROTOCOL, Attempt, encode, from_node, from_worker
from quorate.worker import websocket_link as sdk
from quorate.worker.frame_decoding import decode_frame

LONG_TASK = "long"  # Its jobs run until `finish_long_jobs`.
SHORT_TASK = "short"
SHORT_JOB_S = 0.1
HEARTBEATS_PER_TTL = 4

UPGRADE_HEADERS = (
    "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
    f"Sec-WebSocket-Key: {'A' * 22}==\r\nSec-WebSocket-Protocol: {SUBPROTOCOL}\r\n"
)
BINARY_FRAME = 0x82
MASKED = 0x80
ZERO_MASK = bytes(4)
LENGTH_BYTES = {126: 2, 127: 8}  # These two lengths announce a longer field (RFC 6455, 5.2).
LINK_ERRORS = (OSError, EOFError)  # OSError includes TimeoutError.


@dataclass
class Ledger:
    """What the workers have seen. Each job's payload is a number of its own."""

    starts: Counter[int] = field(default_factory=Counter)  # by payload
    acknowledged: int = 0  # results
    lost_workers: int = 0  # The cluster gave them a new id.
    registrations: int = 0

    @property
    def repeated_jobs(self) -> int:
        return self.starts.total() - len(self.starts)


def _header(head: str, name: str) -> str:
    return head.partition(f"{name}: ")[2].partition("\r")[0]


class Connection:
    """The little of HTTP and WebSocket that a worker needs."""

    def __init__(
        self, url: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self.url = url
        self._reader = reader
        self._writer = writer

    @classmethod
    async def open(cls, url: str, tls: ssl.SSLContext | None) -> Connection:
        host, _, port = url.partition("://")[2].partition(":")
        return cls(url, *await asyncio.open_connection(host, int(port), ssl=tls))

    async def get(self, path: str, headers: str = "") -> tuple[int, str | None]:
        """Return the response's status, and the leader that it names."""
        headers += "".join(f"{name}: {value}\r\n" for name, value in shown_key().items())
        if self._writer.is_closing():
            raise ConnectionError("the node closed the connection")
        self._writer.write(f"GET {path} HTTP/1.1\r\nHost: 127.0.0.1\r\n{headers}\r\n".encode())
        head = (await self._reader.readuntil(b"\r\n\r\n")).decode()
        await self._reader.readexactly(int(_header(head, "Content-Length") or 0))
        return int(head.split()[1]), _header(head, "X-Quorate-Leader") or None

    def send(self, frame: object) -> None:
        if self._writer.is_closing():
            return
        data = encode(frame)
        if len(data) < 126:
            head = bytes((BINARY_FRAME, MASKED | len(data)))
        else:
            head = bytes((BINARY_FRAME, MASKED | 126)) + len(data).to_bytes(2)
        self._writer.write(head + ZERO_MASK + data)

    async def receive(self) -> from_node.Incoming | None:
        kind, length = await self._reader.readexactly(2)
        if kind != BINARY_FRAME:
            raise ConnectionError("the node closed the stream")
        if length in LENGTH_BYTES:
            length = int.from_bytes(await self._reader.readexactly(LENGTH_BYTES[length]))
        return decode_frame(await self._reader.readexactly(length))

    def close(self) -> None:
        self._writer.close()


class ProtocolWorker:
    """One worker. It offers only `open_slots` of its slots until `open_slot` is called."""

    def __init__(
        self,
        nodes: Sequence[str],
        offer: from_worker.Offer,
        open_slots: int,
        ledger: Ledger,
        tls: ssl.SSLContext | None,
        connecting: asyncio.Semaphore,
    ) -> None:
        self.registered_at = 0.0  # 0 while the worker is not connected
        self._nodes = nodes
        self._tls = tls
        self._connecting = connecting
        self._offer = offer
        self._open_slots = open_slots
        self._ledger = ledger
        self._connection: Connection | None = None
        self._relay_exit: asyncio.Task[None] | None = None
        self._hint: str | None = None
        self._unreachable_until: dict[str, float] = {}
        self._failed_tries = 0
        self._running: set[Attempt] = set()
        self._unacknowledged: dict[int, list[Attempt]] = {}  # by sequence number
        self._sequence = count(1)
        self._sent_at = 0.0
        self._received_at = 0.0

    async def run(self) -> None:
        while True:
            try:
                async with self._connecting:
                    connection = await self._open_stream(await self._route())
                await self._exchange_frames(connection)
            except LINK_ERRORS:
                self._failed_tries = 0 if self.registered_at else self._failed_tries + 1
            finally:
                self._disconnect()
            backoff_s = sdk.BACKOFF_FIRST_SECONDS * 2 ** min(self._failed_tries, 8)
            pause_s = min(backoff_s, sdk.BACKOFF_MAX_SECONDS)
            await asyncio.sleep(random.uniform(pause_s / 4, pause_s))

    def open_slot(self) -> None:
        self._open_slots += 1
        self._send(from_worker.Credit(1))

    def finish_long_jobs(self) -> None:
        self._finish(list(self._running))

    # -- finding the leader ----------------------------------------------------------------------

    def _mark_unreachable(self, url: str) -> None:
        self._unreachable_until[url] = monotonic() + sdk.OUT_OF_REACH_SECONDS

    def _is_unreachable(self, url: str) -> bool:
        return monotonic() < self._unreachable_until.get(url, 0.0)

    async def _route(self) -> sdk.LeaderRoute:
        hint = self._hint
        self._hint = None
        if hint and not self._is_unreachable(hint):
            return sdk.LeaderRoute(hint, hint)
        reachable = None
        for node in random.sample(self._nodes, len(self._nodes)):
            try:
                _, leader = await self._get(node, "/v1/cluster")
            except LINK_ERRORS:
                self._disconnect()
                continue
            if leader is not None:
                return sdk.LeaderRoute(node if self._is_unreachable(leader) else leader, leader)
            reachable = node
        if reachable is None:
            raise ConnectionError("no node answers")
        return sdk.LeaderRoute(reachable, reachable)

    # -- one connection --------------------------------------------------------------------------

    async def _get(self, url: str, path: str, headers: str = "") -> tuple[int, str | None]:
        """Send a request, on the previous request's connection if that leads to the same node."""
        async with asyncio.timeout(sdk.CONNECT_SECONDS):
            if self._connection is None or self._connection.url != url:
                self._disconnect()
                self._connection = await Connection.open(url, self._tls)
            return await self._connection.get(path, headers)

    def _disconnect(self) -> None:
        if self._relay_exit is not None:
            self._relay_exit.cancel()
        if self._connection is not None:
            self._connection.close()
        self._connection = None
        self.registered_at = 0.0

    async def _open_stream(self, route: sdk.LeaderRoute) -> Connection:
        headers = UPGRADE_HEADERS + f"{sdk.RELAY}: 1\r\n" * route.is_relayed
        try:
            status, leader = await self._get(route.url, "/v1/workers/stream", headers)
        except LINK_ERRORS:
            self._mark_unreachable(route.leader)
            raise
        if status != 101:
            self._hint = leader
            raise ConnectionError(f"the stream was refused with status {status}")
        assert self._connection is not None
        if route.is_relayed:
            self._relay_exit = asyncio.create_task(self._leave_relay(route, self._connection))
        return self._connection

    async def _leave_relay(self, route: sdk.LeaderRoute, relayed: Connection) -> None:
        """Close a relayed connection once the leader answers directly."""
        while True:
            await asyncio.sleep(self._unreachable_until[route.leader] - monotonic())
            try:
                async with self._connecting, asyncio.timeout(sdk.SECOND_OPINION_SECONDS):
                    with closing(await Connection.open(route.leader, self._tls)) as probe:
                        await probe.get("/v1/cluster")
            except LINK_ERRORS:
                self._mark_unreachable(route.leader)
            else:
                relayed.close()
                return

    async def _exchange_frames(self, connection: Connection) -> None:
        held = self._running.union(*self._unacknowledged.values())
        self._offer.running = msgspec.Raw(encode(list(held)))
        connection.send(from_worker.Register(self._offer))
        async with asyncio.timeout(sdk.REGISTER_SECONDS):
            self._handle(connection, await connection.receive())
        while True:
            self._handle(connection, await connection.receive())

    def _handle(self, connection: Connection, frame: from_node.Incoming | None) -> None:
        self._received_at = monotonic()
        match frame:
            case from_node.Ack():
                self._ledger.acknowledged += len(self._unacknowledged.pop(frame.seq))
            case from_node.HomogeneousJobs():
                attempts = zip(frame.job_ids, frame.attempts, strict=True)
                for attempt, payload in zip(attempts, frame.payloads, strict=True):
                    self._start(frame.name, attempt, payload)
            case from_node.Jobs():
                for job in frame.jobs:
                    self._start(job.name, (job.job_id, job.attempt), job.payload)
            case from_node.Registered():
                self._on_registered(connection, frame)
            case from_node.Moved():
                self._hint = frame.leader
                raise ConnectionError("the leader has changed")
            case from_node.Error():
                raise ConnectionError(frame.message)

    def _on_registered(self, connection: Connection, frame: from_node.Registered) -> None:
        self._ledger.registrations += 1
        self._ledger.lost_workers += self._offer.worker_id not in (None, frame.worker_id)
        self._offer.worker_id = frame.worker_id
        self.registered_at = monotonic()
        self._running.difference_update(frame.stale)
        for number, attempts in self._unacknowledged.items():
            self._send(("done", number, attempts))
        self._send(from_worker.Credit(self._open_slots - len(self._running)))
        self._keep_alive(connection, frame.ttl_seconds)

    def _keep_alive(self, connection: Connection, ttl_s: float) -> None:
        if connection is not self._connection:
            return
        interval_s = ttl_s / HEARTBEATS_PER_TTL
        if monotonic() - self._received_at > ttl_s:
            connection.close()
        elif monotonic() - self._sent_at >= interval_s:
            self._send(from_worker.Heartbeat())
        asyncio.get_running_loop().call_later(interval_s, self._keep_alive, connection, ttl_s)

    def _send(self, frame: object) -> None:
        if self._connection is not None and self.registered_at:
            self._sent_at = monotonic()
            self._connection.send(frame)

    # -- jobs ------------------------------------------------------------------------------------

    def _start(self, task: str, attempt: Attempt, payload: bytes) -> None:
        self._ledger.starts[msgspec.json.decode(payload)["number"]] += 1
        self._running.add(attempt)
        if task == SHORT_TASK:
            asyncio.get_running_loop().call_later(SHORT_JOB_S, self._finish, [attempt])

    def _finish(self, attempts: list[Attempt]) -> None:
        attempts = [each for each in attempts if each in self._running]
        if not attempts:
            return
        self._running.difference_update(attempts)
        number = next(self._sequence)
        self._unacknowledged[number] = attempts
        self._send(("done", number, attempts, len(attempts)))
