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
from cluster.actors.workers.stream_chunks import (
    RETENTION_S,
    STREAM_START,
    BufferedStream,
    ChunkPosition,
)
from cluster.api.access.response_decryption import decrypt_payload
from cluster.api.access.role_permissions import READ_QUEUE_PAYLOADS
from cluster.api.endpoint_framework import ApiRequest, Header, ReadQuery, Routes
from cluster.api.errors import ProblemError
from cluster.api.http.request_body_decoding import encode_json
from cluster.api.jobs.job_routes import log_texts
from cluster.api.jobs.lookup_and_listing import find_job, job_response, parse_job_id
from cluster.machine.jobs import lifecycle
from cluster.machine.views import JobView
from quorate.wire.parsing.log_tail_diff import appended_text, end_cursor, text_after_cursor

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

    def __init__(self, services: Services, last_id: str = "") -> None:
        self._services = services
        self._state: dict[str, Any] = {}
        self._progress: Any = None
        self._log_texts: dict[int, str] = {}
        self._log_positions: dict[int, str] = {}
        self.place = STREAM_START  # the position in the chunk stream
        first, _, rest = last_id.partition("-")
        if first.startswith("p"):
            self.place, last_id = _parse_position(first[1:]), rest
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

    def chunk_events(self, buffer: BufferedStream | None) -> bytes:
        """Returns events for the next unsent chunks, or b"" if there are none."""
        if buffer is None or self.place >= buffer.last:
            return b""
        text, self.place = buffer.events_after(self.place, self._logs_in_id())
        return text

    def move_to(self, place: ChunkPosition) -> bytes:
        """Moves the chunk position and returns a bare event id that tells the client about it."""
        self.place = place
        return b"id: p%d.%d%b\n\n" % (*place, self._logs_in_id())

    def _logs_in_id(self) -> bytes:
        last = sorted(self._log_positions.items())[-ATTEMPTS_IN_ID:]
        return "".join(f"-{attempt}.{at}" for attempt, at in last).encode()

    def event(self, kind: str, data: Any) -> bytes:
        if kind == END:
            id_ = END.encode()
        else:
            id_ = self._logs_in_id()
            id_ = (
                b"p%d.%d%b" % (*self.place, id_) if self.place != STREAM_START else id_[1:] or b"0"
            )
        # Payloads and outputs keep their sender's indentation, and a line break would end the data.
        line = decrypt_payload(self._services, encode_json(data)).translate(None, b"\r\n")
        return b"event: %b\nid: %b\ndata: %b\n\n" % (kind.encode(), id_, line)


def last_ended_attempt(view: JobView) -> int:
    return view.attempt - 1 if view.state == lifecycle.RUNNING else view.attempt


def _is_number(text: str) -> bool:
    return text.isascii() and text.isdigit() and len(text) < DIGITS_MAX


def _parse_position(text: str) -> ChunkPosition:
    attempt, _, number = text.partition(".")
    return (
        (int(attempt), int(number)) if _is_number(attempt) and _is_number(number) else STREAM_START
    )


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
    writer = EventWriter(services, response, JobEvents(services, last_id), view)
    if call.query.pieces == "new" and not last_id:  # A reconnecting client resumes at its id.
        writer.skip_existing(view)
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

    def __init__(
        self,
        services: Services,
        response: web.StreamResponse,
        events: JobEvents,
        view: JobView,
    ) -> None:
        self._services = services
        self._response = response
        self._events = events
        self._came_after_end = lifecycle.is_finished(view.state)
        self._loop = asyncio.get_running_loop()
        self._last_write_s = self._loop.time()

    async def run(self, view: JobView) -> None:
        services, loop = self._services, self._loop
        ends_s, was_leader = loop.time() + STREAM_SECONDS_MAX, services.raft.is_leader
        with services.live.streams.reader(view.id) as new_chunks:
            while services.raft.is_leader or not was_leader:  # Stop if leadership is lost.
                next_poll_s = loop.time() + POLL_SECONDS
                self.limit.reschedule(next_poll_s + LATE_SECONDS)
                has_ended = lifecycle.is_finished(view.state)
                await self._write_chunks(view)
                if has_ended and self._may_lack_chunks(view):
                    has_ended = False
                else:
                    for text in [*self._final_events(view)] if has_ended else ():
                        await self._write(text)
                    for text in self._events.new_events(view):
                        await self._write(text)
                if has_ended or loop.time() >= ends_s or services.draining:
                    return
                if loop.time() - self._last_write_s >= KEEPALIVE_SECONDS:
                    await self._write(b": nothing new\n\n")
                await self._follow(view, new_chunks, next_poll_s)
                view = await find_job(services, view.id)

    def skip_existing(self, view: JobView) -> None:
        """Skips the chunks that the job has sent so far."""
        if ended := last_ended_attempt(view):
            self._events.place = (ended + 1, 0)
        if (buffer := self._buffer_of(view)) is not None:
            self._events.place = max(self._events.place, buffer.last)

    async def _follow(self, view: JobView, new_chunks: asyncio.Event, until_s: float) -> None:
        """Sends chunks as they arrive, until the next poll is due or the job ends."""
        jobs = self._services.raft.state.tables.jobs
        was_live = view.id in jobs
        while self._loop.time() < until_s and (view.id in jobs) == was_live:
            timer = self._loop.call_at(until_s, new_chunks.set)
            await new_chunks.wait()
            timer.cancel()
            new_chunks.clear()
            await self._write_chunks(view)

    async def _write(self, text: bytes) -> None:
        await self._response.write(text)
        self._last_write_s = self._loop.time()

    async def _write_chunks(self, view: JobView) -> None:
        while (
            text := self._advance_attempt(view)
            or self._pass_unbuffered(view)
            or self._next_chunks(view)
        ):
            await self._write(text)

    def _pass_unbuffered(self, view: JobView) -> bytes:
        """Moves the client past ended attempts of which this node has no chunks. Returns a `gap`
        unless they were silent."""
        events = self._events
        attempt, number = events.place
        first = max(attempt, 1)
        stop = last_ended_attempt(view) + 1
        if number or first >= stop:
            return b""
        if (buffer := self._buffer_of(view)) is not None:
            stop = min(stop, buffer.first_attempt_from(first) or stop)
        if first == stop:
            return b""
        is_final = lifecycle.is_finished(view.state) and stop > view.attempt
        if self._services.raft.is_leader and self._are_silent(view, range(first, stop)):
            return b"" if is_final and not attempt else events.move_to((stop, 0))
        if is_final and attempt == view.attempt and buffer is None:
            return b""  # The worker may still resend the chunks; see `_final_events`.
        events.place = (stop, 0)
        return events.event("gap", {"pieces": None})

    def _are_silent(self, view: JobView, attempts: range) -> bool:
        streams = self._services.live.streams
        counts = streams.chunk_counts_of(view.id)  # The chunks may have reached no leader.
        if any(count for attempt, count in counts.items() if attempt in attempts):
            return False
        return not streams.attempts.may_have_streamed(
            view.id, attempts, is_old=self._came_after_end
        )

    def _advance_attempt(self, view: JobView) -> bytes:
        """If the client has every chunk of a finished attempt, returns an event id that moves it to
        the next attempt."""
        attempt, number = self._events.place
        if (
            not number
            or self._services.live.streams.chunk_counts_of(view.id).get(attempt) != number
        ):
            return b""
        return self._events.move_to((attempt + 1, 0))

    def _next_chunks(self, view: JobView) -> bytes:
        buffer, (attempt, number) = self._buffer_of(view), self._events.place
        streams = self._services.live.streams
        if buffer is not None and not number and view.state == lifecycle.RUNNING:
            skipped = range(attempt, buffer.first_attempt_from(attempt))
            if view.attempt in skipped and not self._are_silent(view, skipped):
                return b""  # The next poll shows that the attempt has ended, and sends a gap.
        if (
            buffer is not None
            and number
            and buffer.last[0] > attempt
            and not buffer.last_chunk_number(attempt)
        ):
            is_awaited = streams.is_new_leader and attempt not in streams.chunk_counts_of(view.id)
            if is_awaited and not buffer.is_complete:
                return b""  # The worker of the reader's attempt may still report where it ended.
        return self._events.chunk_events(buffer)

    def _buffer_of(self, view: JobView) -> BufferedStream | None:
        return self._services.live.streams.stream_of(view.id, view.worker_id, view.attempt)

    def _may_lack_chunks(self, view: JobView) -> bool:
        """Returns whether the worker may still resend the job's last chunks to this new leader."""
        place = self._events.place
        if (
            place == STREAM_START
            or place[0] > view.attempt
            or not self._services.live.streams.is_new_leader
        ):
            return False
        buffer = self._buffer_of(view)
        if buffer is not None and place < buffer.last:
            return True
        if self._missed_no_chunks(view) and self._services.live.streams.has_led_since(
            view.finished_ms
        ):
            return False
        return buffer is None or not (
            buffer.is_complete or buffer.completed_attempt >= view.attempt
        )

    def _missed_no_chunks(self, view: JobView) -> bool:
        """Returns whether the client is known to have missed no output chunks, because the job sent
        none after the last attempt that the client has in full. The job's worker is alive and would
        still have such chunks, but has reported none to this leader.
        """
        services, (attempt, number) = self._services, self._events.place
        ends = services.live.streams.chunk_counts_of(view.id)
        if number or any(count for each, count in ends.items() if each >= attempt):
            return False
        is_recent = services.raft.now_ms - view.finished_ms < RETENTION_S * 1000
        return is_recent and view.worker_id in services.raft.state.tables.workers

    def _final_events(self, view: JobView) -> Iterator[bytes]:
        """Yields the `gap` and `restart` events that must precede the `end` event."""
        buffer, place = self._buffer_of(view), self._events.place
        if (
            buffer is None
            and place != STREAM_START
            and place[0] <= view.attempt
            and not self._missed_no_chunks(view)
        ):
            yield self._events.event("gap", {"pieces": None})
        if buffer is not None and buffer.void_at_end(view.attempt):
            yield self._events.event("restart", {})
