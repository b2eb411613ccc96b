"""/v1/jobs/{id}/events: streams a job's state, progress, log and chunks as server-sent events.

A chunk ("piece") is partial output that a job sends while it runs. Each client gets only what is
new since the last poll, so a log line is never sent twice. For a finished job, everything is sent
at once. A slow client blocks nobody: it gets a `gap` event for chunks that were dropped, and is
disconnected if it stops reading.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from typing import Annotated, Any, Literal

from aiohttp import web
from msgspec import Meta

from cluster.actors.services_for_api import Services
from cluster.api.access.response_decryption import decrypt_payload
from cluster.api.access.role_permissions import READ_QUEUE_PAYLOADS
from cluster.api.endpoint_framework import ApiRequest, Header, ReadQuery, Routes
from cluster.api.errors import ProblemError
from cluster.api.http.request_body_decoding import encode_json
from cluster.api.jobs.job_routes import log_texts
from cluster.api.jobs.lookup_and_listing import find_job, job_response, parse_job_id
from cluster.api.jobs.merged_chunk_reader import MergedChunkReader
from cluster.machine.base.feature_levels import LEVEL_18
from cluster.machine.jobs import lifecycle
from cluster.machine.views import JobView
from quorate.wire.parsing.log_tail_diff import appended_text, end_cursor, text_after_cursor
from quorate.wire.parsing.stream_positions import StreamPosition

routes = Routes("jobs")

POLL_SECONDS = 0.25  # The end of the job is sent without waiting for the next poll.
KEEPALIVE_SECONDS = 15.0  # idle time before a keep-alive comment is sent
LATE_SECONDS = 30.0  # A client that reads nothing for this long is disconnected.
STREAM_SECONDS_MAX = 600.0  # After this time the stream ends and the client reconnects.
END = "end"
ATTEMPTS_IN_ID = 3  # An event id has the log positions of this many latest attempts.
DIGITS_MAX = 10
LAST_EVENT = Header(
    "Last-Event-ID", "The id of the last event received. Any node can resume the stream from it."
)
HEADERS = {
    "Content-Type": "text/event-stream; charset=utf-8",
    "Cache-Control": "no-store",
    "X-Accel-Buffering": "no",  # stops nginx from buffering the events
}


class FollowQuery(ReadQuery, forbid_unknown_fields=True, frozen=True):
    pieces: Annotated[
        Literal["all", "new"],
        Meta(
            description=(
                "`all` includes the chunks that the job has already sent; `new` sends only later "
                "ones."
            )
        ),
    ] = "all"


class JobEvents:
    """Tracks what one client has received about one job, and builds the next events. Each event id
    holds the client's position in the chunks and logs, so any node can resume the stream."""

    def __init__(self, services: Services, view: JobView, last_id: str = "") -> None:
        self._services = services
        self._state: dict[str, Any] = {}
        self._progress: Any = None
        self._log_texts: dict[int, str] = {}
        self._log_positions: dict[int, str] = {}
        first, _, rest = last_id.partition("-")
        if first.startswith("p"):
            last_id = rest
        state = services.raft.state
        self._incarnation = state.first_id_after_restore if state.level >= LEVEL_18 else 0
        position = StreamPosition.parse(first)
        # A restored cluster gives the same positions to other chunks.
        self.is_position_lost = position is not None and position.incarnation != self._incarnation
        if position is None or self.is_position_lost:
            position = StreamPosition()
        self.chunks = MergedChunkReader(services, view, position, self._id_suffix)
        for each in last_id.split("-")[-ATTEMPTS_IN_ID:]:
            attempt, _, log_position = each.partition(".")
            if _is_number(attempt):
                self._log_positions[int(attempt)] = log_position
        self._first_unsent_attempt = min(
            self._log_positions, default=0
        )  # earlier logs were already sent

    def new_events(self, view: JobView) -> Iterator[bytes]:
        """Yields events for new state, progress and log text, and for the end of the job."""
        services = self._services
        job = job_response(services, view)
        state = {name: getattr(job, name) for name in ("status", "reason", "attempt", "worker_id")}
        if state != self._state:
            self._state = state
            yield self.event("state", state)
        if job.progress is not None and job.progress != self._progress:
            self._progress = job.progress
            yield self.event("progress", job.progress)
        for attempt, text in sorted(log_texts(services, view).items()):
            if attempt in self._log_texts:
                new = appended_text(self._log_texts[attempt], text)
            elif attempt in self._log_positions:
                new = text_after_cursor(self._log_positions[attempt], text)
            else:
                new = text if attempt >= self._first_unsent_attempt else ""
            if text != self._log_texts.get(attempt):
                self._log_texts[attempt], self._log_positions[attempt] = text, end_cursor(text)
            if new := new.removeprefix("\n").removesuffix("\n"):
                yield self.event("log", {"attempt": attempt, "text": new})
        if lifecycle.is_finished(view.state):
            yield self.event("end", job)

    def _id_suffix(self) -> bytes:
        incarnation = b"r%d" % self._incarnation if self._incarnation else b""
        return incarnation + self._logs_in_id()

    def _logs_in_id(self) -> bytes:
        last = sorted(self._log_positions.items())[-ATTEMPTS_IN_ID:]
        return "".join(f"-{attempt}.{at}" for attempt, at in last).encode()

    def event(self, kind: str, data: Any) -> bytes:
        if kind == END:
            id_ = END.encode()
        elif (position := self.chunks.position) != StreamPosition():
            id_ = position.text() + self._id_suffix()
        else:
            id_ = self._logs_in_id()[1:] or b"0"
        # Payloads and outputs keep their sender's indentation, and a line break would end the data.
        line = decrypt_payload(self._services, encode_json(data)).translate(None, b"\r\n")
        return b"event: %b\nid: %b\ndata: %b\n\n" % (kind.encode(), id_, line)


def _is_number(text: str) -> bool:
    return text.isascii() and text.isdigit() and len(text) < DIGITS_MAX


@routes.add(
    "GET",
    "/v1/jobs/{job_id}/events",
    "Stream a job's server-sent events: state, progress, log, piece, restart, gap, and "
    "end with the finished job",
    need=READ_QUEUE_PAYLOADS,
    response_media_type="text/event-stream",
    forward_timeout_s=2 * KEEPALIVE_SECONDS,
    headers=(LAST_EVENT,),
)
async def follow_job(call: ApiRequest[None, FollowQuery]) -> web.StreamResponse:
    services, job_id = call.services, parse_job_id(call.path("job_id"))
    view = await find_job(services, job_id)  # raises before the stream starts
    response = web.StreamResponse(headers=HEADERS)
    if call.request.method == "HEAD":  # A body would be parsed as the next response.
        return response
    last_id = call.request.headers.get("Last-Event-ID", "")
    if last_id == END:  # Browsers keep reconnecting until they get a 204.
        return web.Response(status=204)
    await response.prepare(call.request)
    events = JobEvents(services, view, last_id)
    wants_only_new = call.query.pieces == "new" and not last_id  # A reconnect resumes at its id.
    if wants_only_new or events.is_position_lost:
        events.chunks.skip_existing()
    writer = EventWriter(services, response, events)
    with contextlib.suppress(ConnectionError, ProblemError):  # the client or the job is gone
        try:
            async with asyncio.timeout(None) as writer.limit:
                await writer.run(view)
        except TimeoutError:
            if call.request.transport is not None:
                call.request.transport.abort()  # A graceful close would wait for the client.
    return response


class EventWriter:
    """Writes a job's events to one connection. `limit` expires if the client stops reading."""

    limit: asyncio.Timeout

    def __init__(self, services: Services, response: web.StreamResponse, events: JobEvents) -> None:
        self._services = services
        self._response = response
        self._events = events
        self._loop = asyncio.get_running_loop()
        self._last_write_s = self._loop.time()

    async def run(self, view: JobView) -> None:
        services, loop = self._services, self._loop
        chunks = self._events.chunks
        ends_s, was_leader = loop.time() + STREAM_SECONDS_MAX, services.raft.is_leader
        if self._events.is_position_lost:
            await self._write(chunks.gap())
        with services.live.streams.reader(view.id) as new_chunks:
            while services.raft.is_leader or not was_leader:  # Stop if leadership is lost.
                next_poll_s = loop.time() + POLL_SECONDS
                self.limit.reschedule(next_poll_s + LATE_SECONDS)
                has_ended = lifecycle.is_finished(view.state)
                await chunks.refresh(view)
                await self._write_chunks()
                if has_ended and chunks.may_lack_chunks:
                    has_ended = False
                else:
                    if has_ended and (text := chunks.final_events()):
                        await self._write(text)
                    for text in self._events.new_events(view):
                        await self._write(text)
                if has_ended or loop.time() >= ends_s or services.draining:
                    return
                if loop.time() - self._last_write_s >= KEEPALIVE_SECONDS:
                    await self._write(b": nothing new\n\n")
                await self._follow(view, new_chunks, next_poll_s)
                view = await find_job(services, view.id)

    async def _follow(self, view: JobView, new_chunks: asyncio.Event, until_s: float) -> None:
        """Sends chunks as they arrive, until the next poll is due or the job ends."""
        jobs = self._services.raft.state.tables.jobs
        was_live = view.id in jobs
        while self._loop.time() < until_s and (view.id in jobs) == was_live:
            timer = self._loop.call_at(until_s, new_chunks.set)
            await new_chunks.wait()
            timer.cancel()
            new_chunks.clear()
            await self._write_chunks()

    async def _write(self, text: bytes) -> None:
        await self._response.write(text)
        self._last_write_s = self._loop.time()

    async def _write_chunks(self) -> None:
        while text := await self._events.chunks.next_events():
            await self._write(text)
