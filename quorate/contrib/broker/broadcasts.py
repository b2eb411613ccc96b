"""Sends and receives the messages that are not jobs: control commands, replies and events.

Each exchange is a topic on the leader. A queue for such messages is an `Inbox` in the process that
declared it, which a long poll on the background event loop fills.
"""

import asyncio
import logging
import re
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress

import msgspec

from quorate.errors import QuorateError
from quorate.wire import broker as wire
from quorate.wire import decoders

from .bindings import Binding
from .cluster import Cluster, Refused
from .messages import Message, from_payload, to_payload

logger = logging.getLogger("quorate.broker")

PATH, READ_PATH = "/v1/broker/broadcasts", "/v1/broker/broadcasts/read"
WAIT_SECONDS = 5.0
PAUSE_SECONDS = 1.0  # after a failure
LINGER_SECONDS = 0.02  # A worker's events of this period share a request.
UNREAD_SECONDS = 0.25  # between two requests for `rpc://` results that nobody reads
FLUSH_SECONDS = 3.0
MESSAGES_MAX = 10_000  # that wait in an inbox, or to be sent
REQUEST_BYTES_TARGET = 512 << 10
LISTENING_IDLE_MAX = 50  # Further inboxes without a consumer leave their messages on the leader.
IDLE_INBOXES_MAX = 10_000
QUEUED = "quorate_queued"  # The property that names the queues which got the message as a job.

decode_broadcasts = decoders.decoder(wire.FoundBroadcasts).decode


def _topic(cluster: Cluster, exchange: str) -> str:
    return f"{cluster.prefix}exchange/{exchange}"


def _key_prefix(bindings: list[Binding]) -> str:
    """Returns a prefix of all routing keys that match, by which the leader filters."""
    return re.split(r"\.?[*#]", bindings[0].routing_key)[0] if len(bindings) == 1 else ""


class Inbox:
    """The messages for one queue, from its declaration on."""

    def __init__(self, cluster: Cluster, queue: str) -> None:
        self.wake: Callable[[], None] | None = None  # Set while the queue has a consumer.
        self.is_bound = False
        self._cluster, self._queue = cluster, queue
        self._payloads = deque[bytes]()
        self._returned = deque[Message]()
        self._seen_tags: dict[str, None] = {}  # A repeated request sends its messages twice.
        self._wanted: asyncio.Event | None = None  # Exists while the listener pauses.
        self._bindings = {_topic(cluster, ""): [Binding(queue, None, queue)]}
        query = wire.BroadcastQuery(dict.fromkeys(self._bindings, ""))
        self._cursor = decode_broadcasts(cluster.request("POST", READ_PATH, query)).cursor
        self._listening = self._start()
        self.is_listening = True

    def __len__(self) -> int:
        return len(self._payloads) + len(self._returned)

    def bind(self, exchange: str, binding: Binding) -> None:
        topic = _topic(self._cluster, exchange)
        if binding in (known := self._bindings.get(topic, [])):
            return
        if not known and len(self._bindings) == wire.PREFIXES_MAX:
            raise Refused(
                f"Quorate: bind {self._queue!r} to {wire.PREFIXES_MAX - 1} exchanges or fewer"
            )
        self._bindings, self.is_bound = {**self._bindings, topic: [*known, binding]}, True
        self._listening.cancel()
        self._listening = self._start()

    def take(self) -> Message | None:
        message = self._next_message()
        if (wanted := self._wanted) is not None:
            self._cluster.runner.loop.call_soon_threadsafe(wanted.set)
        return message

    def _next_message(self) -> Message | None:
        with suppress(IndexError):
            return self._returned.popleft()
        while True:
            try:
                message = from_payload(self._payloads.popleft())
            except IndexError:
                return None
            except ValueError as error:
                logger.warning("A broadcast for %s was ignored: %s", self._queue, error)
                continue
            if self._queue in message["properties"].pop(QUEUED, ()):
                continue
            if (tag := message["properties"]["delivery_tag"]) not in self._seen_tags:
                self._seen_tags[tag] = None
                if len(self._seen_tags) > 4 * wire.ITEMS_MAX:
                    del self._seen_tags[next(iter(self._seen_tags))]
                return message

    def put_back(self, message: Message) -> None:
        self._returned.append(message)
        if (wake := self.wake) is not None:
            wake()

    def close(self) -> None:
        self.is_listening = False
        self._listening.cancel()

    def resume(self) -> None:
        """Continues where `close` has stopped reading."""
        if not self.is_listening:
            self.is_listening, self._listening = True, self._start()

    def _start(self) -> Future[None]:
        return self._cluster.runner.submit(self._listen())

    async def _listen(self) -> None:
        bindings, failures = self._bindings, 0
        topics = {topic: _key_prefix(of_topic) for topic, of_topic in bindings.items()}
        while True:
            body = msgspec.json.encode(wire.BroadcastQuery(topics, self._cursor, WAIT_SECONDS))
            try:
                transport = self._cluster.client.transport
                seconds = transport.answer_seconds_for(body) + WAIT_SECONDS
                response = await transport.request("POST", READ_PATH, body, answer_seconds=seconds)
                found = decode_broadcasts(response.body)
            except (QuorateError, ValueError) as error:
                failures += 1
                if failures == 2:  # A single failure is normal when the process exits.
                    logger.warning("Cannot receive the messages for %s: %s", self._queue, error)
                await asyncio.sleep(PAUSE_SECONDS)
                continue
            self._cursor, failures = found.cursor, 0
            if found.missed:
                logger.warning("%s was read too slowly, and may have lost messages", self._queue)
            is_unread = bool(self._payloads) and not (self.is_bound or found.more)
            payloads = [
                bytes(item.payload)
                for item in found.items
                if any(each.matches(item.routing_key) for each in bindings[item.topic])
            ]
            self._payloads.extend(payloads)
            if self._payloads and (wake := self.wake) is not None:
                wake()
            while is_unread or len(self._payloads) >= MESSAGES_MAX:
                is_unread = False
                await self._pause()

    async def _pause(self) -> None:
        """Lets messages collect on the leader for a moment, or until somebody takes one."""
        wanted = self._wanted = asyncio.Event()
        if self._payloads:  # Another thread may just have taken the last one.
            with suppress(TimeoutError):
                async with asyncio.timeout(UNREAD_SECONDS):
                    await wanted.wait()
        self._wanted = None


class Broadcasts:
    """The inboxes and the unsent events of one process."""

    def __init__(self, cluster: Cluster) -> None:
        self.inboxes: dict[str, Inbox] = {}  # by queue, the last declared one last
        self._cluster = cluster
        self._unsent = deque[wire.Broadcast](maxlen=MESSAGES_MAX)
        self._sending: asyncio.Task[None] | None = None

    def open_inbox(self, queue: str) -> Inbox:
        inbox = self.inboxes.pop(queue, None)
        if inbox is None or not inbox.is_listening:
            self._limit_idle_inboxes()
        inbox = self.inboxes[queue] = Inbox(self._cluster, queue) if inbox is None else inbox
        inbox.resume()
        return inbox

    def _limit_idle_inboxes(self) -> None:
        """With `rpc://`, each thread has a queue, and nothing tells when the thread has ended."""
        idle = [(name, each) for name, each in self.inboxes.copy().items() if each.wake is None]
        for name, _ in idle[:-IDLE_INBOXES_MAX]:
            self.close_inbox(name)
        for inbox in [each for _, each in idle if each.is_listening][:-LISTENING_IDLE_MAX]:
            inbox.close()

    def close_inbox(self, queue: str) -> None:
        if (inbox := self.inboxes.pop(queue, None)) is not None:
            inbox.close()

    def send(self, exchange: str, routing_key: str, message: Message, *, may_wait: bool) -> None:
        """With `may_wait`, the message is sent in the background, and is lost in a long outage."""
        item = wire.Broadcast(_topic(self._cluster, exchange), to_payload(message), routing_key)
        if may_wait:
            self._unsent.append(item)
            self._cluster.runner.loop.call_soon_threadsafe(self._start_sending)
        else:
            self._cluster.request("POST", PATH, wire.Broadcasts([item]))

    def flush(self) -> None:
        async def wait() -> None:
            if self._sending is not None:
                await asyncio.wait([self._sending], timeout=FLUSH_SECONDS)

        if self._unsent or self._sending is not None:
            self._cluster.runner.run(wait())

    def _start_sending(self) -> None:
        self._sending = self._sending or asyncio.create_task(self._send_unsent())

    async def _send_unsent(self) -> None:
        try:
            while self._unsent:
                await asyncio.sleep(LINGER_SECONDS)
                items, size = list[wire.Broadcast](), 0
                while self._unsent and len(items) < wire.ITEMS_MAX and size < REQUEST_BYTES_TARGET:
                    items.append(self._unsent.popleft())
                    size += len(items[-1].payload)
                body = msgspec.json.encode(wire.Broadcasts(items))
                try:
                    await self._cluster.client.transport.request("POST", PATH, body)
                except QuorateError as error:
                    logger.warning("%d events could not be sent: %s", len(items), error)
        finally:
            self._sending = None
