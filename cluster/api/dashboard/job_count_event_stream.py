"""/v1/stats/stream: sends the cluster's counts as server-sent events whenever they change.

An event carries counts, never jobs, so its cost does not depend on the load. All readers share its
bytes. The event id is the log index. A browser that reconnects to any node sends the last id it
saw, and that node first catches up to the id, so counts do not go backwards. A reader that is too
slow is told to reload, which bounds the memory used.
"""

import asyncio
import contextlib
from collections.abc import Iterator
from typing import Any

from aiohttp import web

from cluster.actors.node_parts import NodeParts
from cluster.api.http.endpoint_framework import ApiRequest, Header, Routes
from cluster.machine import views
from cluster.machine.reducers.durable.views import questions
from cluster.projections import queue_activity
from cluster.services.access.role_permissions import READ
from cluster.services.base.decoding import encode_json
from cluster.services.base.parameters import Query

routes = Routes("stats")

EVERY_SECONDS = 0.5
KEEP_ALIVE_SECONDS = 15.0  # The interval of keep-alive comments.
BUFFERED_EVENTS_MAX = 20  # The most events buffered per reader (ten seconds).
STREAM_SECONDS_MAX = 600.0  # After this time the browser must reconnect and authenticate again.
CATCH_UP_SECONDS = 2.0  # The longest wait for this node to catch up with the reader's last event.
LAST_EVENT = Header(
    "Last-Event-ID", "The id of the last event that the client received from any node"
)
HEADERS = {
    "Content-Type": "text/event-stream; charset=utf-8",
    "Cache-Control": "no-store",
    "X-Accel-Buffering": "no",  # Otherwise nginx buffers the events.
}
RELOAD = b"event: reload\ndata: {}\n\n"

Counts = dict[str, Any]


def counts_of(node: NodeParts) -> Counts:
    """Returns the cluster's counts from this node's state."""
    raft = node.raft
    state = raft.state
    now_ms = node.clock.now_ms()
    jobs = views.jobs_by_status(state)
    suspended = queue_activity.total_suspended(state)
    sleeping_on_workers = queue_activity.sleeping_on_workers(state, now_ms).total()
    return {
        "totals": views.totals(state),
        "jobs": jobs,
        "dead_letters": views.dead_count(state),
        "workers": views.active_worker_count(state),
        "slots": views.total_slots(state),
        "slots_used": queue_activity.total_used_slots(state, now_ms),
        "waiting": jobs["pending"] - suspended,
        "sleeping": suspended + sleeping_on_workers,
        "running_but_waiting": sleeping_on_workers,
        "schedules": views.schedule_count(state),
        "questions": len(questions(state).open),
        "node": raft.node_id,
        "leader": raft.leader_id,
        "feature_level": raft.feature_level,
    }


def encode_counts_event(index: int, counts: Counts) -> bytes:
    return b"id: %d\ndata: %b\n\n" % (index, encode_json(counts))


class CountsSubscriber:
    """The event buffer of one connected browser. None in `events` marks the end of the stream."""

    def __init__(self) -> None:
        self.events: asyncio.Queue[bytes | None] = asyncio.Queue()
        self.is_cut_off = False

    def send(self, text: bytes | None) -> None:
        if self.events.qsize() >= BUFFERED_EVENTS_MAX:
            self.is_cut_off = True
            while not self.events.empty():
                self.events.get_nowait()
            self.events.put_nowait(RELOAD)
            text = None
        self.events.put_nowait(text)


class CountsStream:
    """Polls the counts and publishes changes while at least one reader is connected."""

    def __init__(self, node: NodeParts) -> None:
        self._node = node
        self._readers: set[CountsSubscriber] = set()
        self._last_counts: Counts = {}
        self._task: asyncio.Task[None] | None = None
        self._is_closed = False

    @contextlib.contextmanager
    def reader(self) -> Iterator[CountsSubscriber]:
        """Registers a reader. Its first event has all counts, and later events have only
        changes."""
        reader, current = CountsSubscriber(), counts_of(self._node)
        # Mark the counts that changed since the last poll as unknown, so that they are sent again.
        # If such a count changed back before the next poll, the new reader would otherwise miss
        # that.
        for name in self._changes(current):
            self._last_counts.pop(name, None)
        if self._task is None and not self._is_closed:
            self._last_counts = current
            self._task = asyncio.create_task(self._poll())
        reader.send(encode_counts_event(self._node.raft.applied_index, current))
        if self._is_closed:
            reader.send(None)
        self._readers.add(reader)
        try:
            yield reader
        finally:
            self._readers.discard(reader)
            if not self._readers and self._task is not None:
                self._task.cancel()
                self._task = None

    async def _poll(self) -> None:
        silent_s = 0.0
        while True:
            await asyncio.sleep(EVERY_SECONDS)
            current = counts_of(self._node)
            changed = self._changes(current)
            self._last_counts = current
            silent_s = 0.0 if changed else silent_s + EVERY_SECONDS
            if changed:
                self._publish(encode_counts_event(self._node.raft.applied_index, changed))
            elif silent_s >= KEEP_ALIVE_SECONDS:
                silent_s = 0.0
                self._publish(b": nothing has changed\n\n")

    def _changes(self, current: Counts) -> Counts:
        known = self._last_counts
        return {
            name: current[name]
            for name in current
            if name not in known or current[name] != known[name]
        }

    def _publish(self, text: bytes | None) -> None:
        """Sends an event to all readers, and drops the readers that have been told to reload."""
        for reader in [*self._readers]:
            reader.send(text)
            if reader.is_cut_off:
                self._readers.discard(reader)

    async def close(self, app: web.Application) -> None:
        """Ends all streams when the node stops, so that browsers reconnect."""
        self._is_closed = True
        self._publish(None)


STREAM: web.AppKey[CountsStream] = web.AppKey("counts_stream", CountsStream)


def install_counts_stream(app: web.Application, node: NodeParts) -> None:
    app[STREAM] = CountsStream(node)
    app.on_shutdown.append(app[STREAM].close)


@routes.add(
    "GET",
    "/v1/stats/stream",
    "Follow the counts of the cluster as server-sent events",
    need=READ,
    response_media_type="text/event-stream",
    headers=(LAST_EVENT,),
    local=True,
)
async def stream_counts(call: ApiRequest[None, Query]) -> web.StreamResponse:
    """After a `reload` event, connect again. It means that the client read too slowly and missed
    changes."""
    response, loop = web.StreamResponse(headers=HEADERS), asyncio.get_running_loop()
    if call.request.method == "HEAD":  # A body would be read as the next response.
        return response
    await _catch_up(call)
    ends_s = loop.time() + STREAM_SECONDS_MAX
    with call.request.app[STREAM].reader() as reader:
        await response.prepare(call.request)
        with contextlib.suppress(ConnectionError):  # The browser has disconnected.
            while (text := await reader.events.get()) is not None:
                await response.write(text)
                if loop.time() >= ends_s:
                    break
    return response


async def _catch_up(call: ApiRequest[None, Query]) -> None:
    """Waits until this node has applied the reader's last event. The wait is limited, because a
    restored cluster may have fewer log entries than the reader has seen."""
    last_event_id, raft = call.request.headers.get("Last-Event-ID", ""), call.node.raft
    if not (last_event_id.isascii() and last_event_id.isdigit() and len(last_event_id) < 19):
        return
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(CATCH_UP_SECONDS):
            while raft.applied_index < int(last_event_id):  # noqa: ASYNC110  (rare, and nobody signals it)
                await asyncio.sleep(0.02)
