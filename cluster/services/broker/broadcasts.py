"""Passes messages, such as Celery's events, to all current listeners.

They never enter the log. The leader keeps them in memory for a minute, and each listener reads on
from its cursor. A cursor from another leader reads from the start, so a listener also gets what
was sent before it found the new leader. Messages that the old leader had not delivered are lost.
"""

import asyncio
import secrets
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Mapping
from heapq import merge
from itertools import islice
from operator import attrgetter
from typing import NamedTuple

from msgspec import Raw

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.encryption_envelopes import escape_plaintext
from cluster.actors.proposals.leader_check_for_reads import LeadershipProof
from cluster.machine.base.tenant_row_quotas import TenantUsage
from cluster.services.base.consistency import confirm_leadership
from cluster.services.base.errors import ProblemError
from cluster.services.broker import common
from quorate.wire import broker as wire

KEPT_SECONDS = 60.0
SWEEP_SECONDS = 10.0
BYTES_MAX = 16 << 20
MESSAGE_BYTES = 400  # The memory of a message, without its texts.
TOPICS_MAX = 100  # per tenant
SCANNED_MAX = 2_000  # messages per read
WAKE_CHARACTERS = 8


class _Message(NamedTuple):
    number: int
    expires_at: float
    size: int
    view: wire.BroadcastView


class _Topic:
    def __init__(self) -> None:
        self.messages = deque[_Message]()
        self.size = 0
        self.dropped_number = 0  # of the last message that is no longer kept

    def after(self, number: int) -> list[_Message]:
        """Returns the newer messages. It starts at the end, because they are usually few."""
        count = len(self.messages) - bisect_right(self.messages, number, key=_number_of)
        return [*islice(reversed(self.messages), count)][::-1]


def _poll_name(owner: str, topic: str, key: str) -> str:
    """Groups a topic's listeners by the start of their routing keys. All `rpc://` results share a
    topic, and each should wake only its own caller."""
    return f"{owner}{topic}/{key[:WAKE_CHARACTERS] if len(key) >= WAKE_CHARACTERS else ''}"


class BroadcastBuffer:
    """The recent messages of all tenants. When it is full, the largest topic of the largest tenant
    loses its oldest messages, so a flood of events displaces no control message."""

    def __init__(self) -> None:
        self.usage = TenantUsage()
        self.polls = common.LongPolls()
        self._topics: dict[str, dict[str, _Topic]] = {}  # by tenant and name
        self._epoch, self._identity, self._number = -1, "", 0
        self._timer: asyncio.TimerHandle | None = None

    def enter_epoch(self, epoch: int) -> None:
        """Forgets the messages of an earlier leadership, which listeners would get again."""
        if epoch != self._epoch:
            self._epoch, self._identity = epoch, secrets.token_hex(8)
            self._topics, self.usage = {}, TenantUsage()

    def forget(self, owner: str) -> None:
        self._topics.pop(owner, None)
        self.usage.add(owner, -self.usage.by_owner.get(owner, 0))

    def require_room(self, owner: str, names: set[str]) -> None:
        if len(names.union(self._topics.get(owner, ()))) > TOPICS_MAX:
            raise ProblemError(
                "conflict",
                f"A tenant may broadcast to {TOPICS_MAX} topics within a minute. Nothing was "
                "sent. Use fewer exchanges, and tell the messages apart by their routing keys.",
            )

    def add(self, owner: str, name: str, routing_key: str, payload: bytes) -> None:
        loop = asyncio.get_running_loop()
        size = MESSAGE_BYTES + len(name) + len(routing_key) + len(payload)
        while self.usage.total and self.usage.total + size > BYTES_MAX:
            largest = self.usage.largest()
            self._drop_oldest(largest, max(self._topics[largest].values(), key=attrgetter("size")))
        topics = self._topics.setdefault(owner, {})
        topic = topics.get(name) or topics.setdefault(name, _Topic())
        view = wire.BroadcastView(name, routing_key, Raw(escape_plaintext(payload)))
        self._number += 1
        topic.messages.append(_Message(self._number, loop.time() + KEPT_SECONDS, size, view))
        topic.size += size
        self.usage.add(owner, size)
        for key in ("", routing_key):
            self.polls.wake(_poll_name(owner, name, key))
        self._timer = self._timer or loop.call_later(SWEEP_SECONDS, self._sweep)

    def read(
        self, owner: str, prefixes: Mapping[str, str], cursor: str | None
    ) -> wire.FoundBroadcasts:
        if cursor is None:
            return wire.FoundBroadcasts(self.cursor)
        identity, _, digits = cursor.partition("-")
        after = int(digits) if identity == self._identity and digits.isdecimal() else 0
        topics = [*filter(None, map(self._topics.get(owner, {}).get, prefixes))]
        unread = [each.after(after) for each in topics]
        items, size, cursor = list[wire.BroadcastView](), 0, self.cursor
        for count, message in enumerate(merge(*unread), 1):
            if message.view.routing_key.startswith(prefixes[message.view.topic]):
                items.append(message.view)
                size += message.size
            if count == SCANNED_MAX or size >= common.RESPONSE_BYTES_TARGET:
                cursor = f"{self._identity}-{message.number}"
                break
        missed = any(each.dropped_number > after for each in topics)
        return wire.FoundBroadcasts(cursor, items, missed, more=cursor != self.cursor)

    @property
    def cursor(self) -> str:
        """The position after the newest message."""
        return f"{self._identity}-{self._number}"

    def _drop_oldest(self, owner: str, topic: _Topic) -> None:
        message = topic.messages.popleft()
        topic.size -= message.size
        topic.dropped_number = message.number
        self.usage.add(owner, -message.size)

    def _sweep(self) -> None:
        loop = asyncio.get_running_loop()
        for owner, topics in [*self._topics.items()]:
            for name, topic in [*topics.items()]:
                while topic.messages and topic.messages[0].expires_at <= loop.time():
                    self._drop_oldest(owner, topic)
                if not topic.messages:
                    del topics[name]
            if not topics:
                del self._topics[owner]
        self._timer = loop.call_later(SWEEP_SECONDS, self._sweep) if self._topics else None

    async def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()


_number_of = attrgetter("number")


def buffer_of(node: NodeParts) -> BroadcastBuffer:
    buffer = node.singletons.of(BroadcastBuffer)
    buffer.enter_epoch(node.raft.epoch)
    node.storage.other_memory["celery_broadcasts"] = lambda: buffer.usage.total
    return buffer


async def send_broadcasts(
    node: NodeParts, request: wire.Broadcasts, proof: LeadershipProof
) -> None:
    items, owner = request.items, common.name_prefix()
    topics = {item.topic for item in items}
    common.require_access(topics)
    payloads = [
        common.checked_payload(item.payload, node.settings, f"/items/{index}/payload")
        for index, item in enumerate(items)
    ]
    await confirm_leadership(proof)
    buffer = buffer_of(node)
    buffer.require_room(owner, topics)
    for item, payload in zip(items, payloads, strict=True):
        buffer.add(owner, item.topic, item.routing_key, payload)


async def read_broadcasts(
    node: NodeParts, query: wire.BroadcastQuery, has_disconnected: Callable[[], bool]
) -> wire.FoundBroadcasts:
    buffer = buffer_of(node)
    owner = common.name_prefix()
    common.require_access(
        prefix if topic == wire.ANNOUNCEMENTS else topic for topic, prefix in query.topics.items()
    )
    until = asyncio.get_running_loop().time() + query.wait_seconds
    names = {_poll_name(owner, *each) for each in query.topics.items()}
    found = buffer.read(owner, query.topics, query.cursor)
    while not (found.items or found.missed or found.more):
        if not await buffer.polls.wait(node, names, until, has_disconnected):
            break
        found = buffer.read(owner, query.topics, found.cursor)
    return found
