"""/v1/jobs/{id}/events: streams a job's state, progress, log and chunks as server-sent events.

A chunk ("piece") is partial output that a job sends while it runs. Each client gets only what is
new since the last poll, so a log line is never sent twice. For a finished job, everything is sent
at once. A slow client blocks nobody: it gets a `gap` event for chunks that were dropped, and is
disconnected if it stops reading.
"""

import asyncio
import contextlib
from typing import Annotated, Literal

from aiohttp import web
from msgspec import Meta

from cluster.actors.node_parts import NodeParts
from cluster.api.http.endpoint_framework import ApiRequest, Header, Routes
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.views import JobView
from cluster.services.access.role_permissions import READ_QUEUE_PAYLOADS
from cluster.services.base.errors import ProblemError
from cluster.services.base.job_ids import parse_job_id
from cluster.services.base.parameters import ReadQuery
from cluster.services.jobs.awaited_step import AwaitedStep
from cluster.services.jobs.lookup_and_listing import find_job
from cluster.services.jobs.progress import END, JobEvents
from quorate.wire.durable import NAME_BYTES_MAX

routes = Routes("jobs")

POLL_SECONDS = 0.25  # The end of the job is sent without waiting for the next poll.
KEEPALIVE_SECONDS = 15.0  # idle time before a keep-alive comment is sent
LATE_SECONDS = 30.0  # A client that reads nothing for this long is disconnected.
STREAM_SECONDS_MAX = 600.0  # After this time the stream ends and the client reconnects.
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
    until: Annotated[
        Annotated[str, Meta(min_length=1, max_length=2 * NAME_BYTES_MAX)] | None,
        Meta(
            description="Ends the stream with the event `step` once this step or call has "
            "completed or has failed permanently. Its data has `status`, `error_type` and "
            "`error_message`. Write a name with several parts as in `page / 7`.",
        ),
    ] = None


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
    node, job_id = call.node, parse_job_id(call.path("job_id"))
    view = await find_job(node, job_id)  # raises before the stream starts
    response = web.StreamResponse(headers=HEADERS)
    if call.request.method == "HEAD":  # A body would be parsed as the next response.
        return response
    last_id = call.request.headers.get("Last-Event-ID", "")
    if last_id == END:  # Browsers keep reconnecting until they get a 204.
        return web.Response(status=204)
    await response.prepare(call.request)
    events = JobEvents(node, view, last_id)
    wants_only_new = call.query.pieces == "new" and not last_id  # A reconnect resumes at its id.
    if wants_only_new or events.is_position_lost:
        events.chunks.skip_existing()
    until = call.query.until
    step = None if until is None else AwaitedStep(node, view.id, until)
    writer = EventWriter(node, response, events, step)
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
        node: NodeParts,
        response: web.StreamResponse,
        events: JobEvents,
        step: AwaitedStep | None,
    ) -> None:
        self._step = step
        self._node = node
        self._response = response
        self._events = events
        self._loop = asyncio.get_running_loop()
        self._last_write_s = self._loop.time()

    async def run(self, view: JobView) -> None:
        node, loop = self._node, self._loop
        chunks = self._events.chunks
        ends_s, was_leader = loop.time() + STREAM_SECONDS_MAX, node.raft.is_leader
        if self._events.is_position_lost:
            await self._write(chunks.gap())
        with node.live.streams.reader(view.id) as new_chunks:
            while node.raft.is_leader or not was_leader:  # Stop if leadership is lost.
                next_poll_s = loop.time() + POLL_SECONDS
                self.limit.reschedule(next_poll_s + LATE_SECONDS)
                has_ended = lifecycle.is_finished(view.state)
                if self._step is not None:
                    await self._step.refresh()
                has_step_ended = self._step is not None and self._step.end is not None
                await chunks.refresh(view)
                await self._write_chunks()
                if has_step_ended:
                    has_ended = await self._write_end_of_step()
                elif has_ended and chunks.may_lack_chunks:
                    has_ended = False
                else:
                    if has_ended and (text := chunks.final_events()):
                        await self._write(text)
                    for text in self._events.new_events(view):
                        await self._write(text)
                if has_ended or loop.time() >= ends_s or node.draining:
                    return
                if loop.time() - self._last_write_s >= KEEPALIVE_SECONDS:
                    await self._write(b": nothing new\n\n")
                await self._follow(view, new_chunks, next_poll_s)
                view = await find_job(node, view.id)

    async def _follow(self, view: JobView, new_chunks: asyncio.Event, until_s: float) -> None:
        """Sends chunks as they arrive, until the next poll is due or the job ends."""
        jobs = self._node.raft.state.tables.jobs
        was_live = view.id in jobs
        while self._loop.time() < until_s and (view.id in jobs) == was_live:
            timer = self._loop.call_at(until_s, new_chunks.set)
            await new_chunks.wait()
            timer.cancel()
            new_chunks.clear()
            await self._write_chunks()

    async def _write_end_of_step(self) -> bool:
        """Returns False if chunks of the step may still arrive. A worker sends them before it saves
        the step, so that happens only for a called job, or under a new leader."""
        step = self._step
        chunks = self._events.chunks
        streams = self._node.live.streams
        assert step is not None
        assert step.end is not None
        may_be_resent = streams.is_new_leader and not streams.has_led_since(step.ended_ms)
        is_lost = chunks.has_lost_attempt
        is_past_step = bool(step.later_pieces.held) and not is_lost
        if not is_past_step and (may_be_resent or chunks.awaits_ended_call):
            return False
        if is_lost:
            await self._write(chunks.gap())
        await self._write(step.end.event())
        return True

    async def _write(self, text: bytes) -> None:
        await self._response.write(text)
        self._last_write_s = self._loop.time()

    async def _write_chunks(self) -> None:
        while text := await self._events.chunks.next_events():
            if (step := self._step) is not None:
                await step.refresh()  # A step is saved before the next one sends a chunk.
                if step.end is not None:
                    text = step.later_pieces.removed_from(text)
            if text:
                await self._write(text)
