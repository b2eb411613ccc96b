"""/v1/jobs/{id}/events: state, progress, log and pieces of a job as server-sent events.

Each reader is told what is new since it looked last, so a line that comes late is told late, never
twice. What it reads is in memory; a finished job is told whole at once. A reader that is slow holds
up nobody: it gets a gap where pieces are gone meanwhile, and is cut off when it takes nothing.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from typing import Annotated, Any, Literal

from aiohttp import web
from msgspec import Meta

from cluster.actors.services import Services
from cluster.actors.workers.pieces import KEPT_S, START, Place, Sent
from cluster.api.access.decryption import plain
from cluster.api.access.rights import CONTENTS
from cluster.api.errors import ProblemError
from cluster.api.http.codec import encode_json
from cluster.api.jobs.lookup import answer, find_job, parse_job_id
from cluster.api.jobs.single import log_texts
from cluster.api.routing import Call, Header, ReadQuery, Routes
from cluster.machine.jobs import lifecycle
from cluster.machine.views import JobView
from quorate.wire.parsing.growing import added, added_since, place

routes = Routes("jobs")

LOOK_SECONDS = 0.25  # between two looks; the end of the job is told at once
SILENT_SECONDS = 15.0  # then a comment says that the stream lives
LATE_SECONDS = 30.0  # so long a reader may take nothing
LIFE_SECONDS = 600.0  # then he comes again
END = "end"
ATTEMPTS_IN_ID = 3  # the latest ones
DIGITS_MAX = 10
LAST_EVENT = Header("Last-Event-ID", "The last event that was seen, at any node")
HEADERS = {
    "Content-Type": "text/event-stream; charset=utf-8",
    "Cache-Control": "no-store",
    "X-Accel-Buffering": "no",  # nginx would keep the events to itself
}


class FollowQuery(ReadQuery, forbid_unknown_fields=True, frozen=True):
    pieces: Annotated[
        Literal["all", "new"],
        Meta(description="What the job has sent so far, too, or only what comes from now on."),
    ] = "all"


class JobEvents:
    """What one reader was told of one job. The id of each event says how far he has got in the
    pieces and in the logs, so that any node can go on there when his browser connects again."""

    def __init__(self, last_id: str = "") -> None:
        self._state: dict[str, Any] = {}
        self._progress: Any = None
        self._texts: dict[int, str] = {}
        self._places: dict[int, str] = {}
        self.place = START  # in the pieces
        first, _, rest = last_id.partition("-")
        if first.startswith("p"):
            self.place, last_id = _place_in(first[1:]), rest
        for each in last_id.split("-")[-ATTEMPTS_IN_ID:]:
            attempt, _, at = each.partition(".")
            if _is_number(attempt):
                self._places[int(attempt)] = at
        self._seen_before = min(self._places, default=0)  # logs of earlier attempts were told

    def news(self, services: Services, view: JobView) -> Iterator[bytes]:
        """An event for everything that is new."""
        job = answer(services, view)
        state = {name: getattr(job, name) for name in ("status", "reason", "attempt", "worker_id")}
        if state != self._state:
            self._state = state
            yield self.event("state", state)
        if job.progress is not None and job.progress != self._progress:
            self._progress = job.progress
            yield self.event("progress", job.progress)
        for attempt, text in sorted(log_texts(services, view).items()):
            if attempt in self._texts:
                new = added(self._texts[attempt], text)
            elif attempt in self._places:
                new = added_since(self._places[attempt], text)
            else:
                new = text if attempt >= self._seen_before else ""
            if text != self._texts.get(attempt):
                self._texts[attempt], self._places[attempt] = text, place(text)
            if new := new.removeprefix("\n").removesuffix("\n"):
                yield self.event("log", {"attempt": attempt, "text": new})
        if lifecycle.is_finished(view.state):
            yield self.event("end", job)

    def pieces(self, sent: Sent | None) -> bytes:
        """Events for some that are new, if any are."""
        if sent is None or self.place >= sent.last:
            return b""
        text, self.place = sent.after(self.place, self._logs_in_id())
        return text

    def move_to(self, place: Place) -> bytes:
        """An id without an event, which the reader remembers."""
        self.place = place
        return b"id: p%d.%d%b\n\n" % (*place, self._logs_in_id())

    def _logs_in_id(self) -> bytes:
        last = sorted(self._places.items())[-ATTEMPTS_IN_ID:]
        return "".join(f"-{attempt}.{at}" for attempt, at in last).encode()

    def event(self, kind: str, data: Any) -> bytes:
        if kind == END:
            id_ = END.encode()
        else:
            id_ = self._logs_in_id()
            id_ = b"p%d.%d%b" % (*self.place, id_) if self.place != START else id_[1:] or b"0"
        return b"event: %b\nid: %b\ndata: %b\n\n" % (kind.encode(), id_, encode_json(data))


def _is_number(text: str) -> bool:
    return text.isascii() and text.isdigit() and len(text) < DIGITS_MAX


def _place_in(text: str) -> Place:
    attempt, _, number = text.partition(".")
    return (int(attempt), int(number)) if _is_number(attempt) and _is_number(number) else START


@routes.add(
    "GET",
    "/v1/jobs/{job_id}/events",
    "Follow a job as server-sent events: state, progress, log, piece, restart, gap, and end with "
    "all of it",
    need=CONTENTS,
    gives="text/event-stream",
    patience_s=2 * SILENT_SECONDS,
    headers=(LAST_EVENT,),
)
async def follow_job(call: Call[None, FollowQuery]) -> web.StreamResponse:
    services, job_id = call.services, parse_job_id(call.path("job_id"))
    view = await find_job(services, job_id)  # an unknown one is a problem, not a stream
    response = web.StreamResponse(headers=HEADERS)
    if call.request.method == "HEAD":  # what followed would be read as the next answer
        return response
    last_id = call.request.headers.get("Last-Event-ID", "")
    if last_id == END:  # browsers connect again after each end, until they get this status
        return web.Response(status=204)
    await response.prepare(call.request)
    telling = Telling(services, response, JobEvents(last_id))
    if call.query.pieces == "new" and not last_id:  # who comes again has heard what was there
        telling.pass_over(view)
    with contextlib.suppress(ConnectionError, ProblemError):  # nobody reads, or the job is gone
        try:
            async with asyncio.timeout(None) as telling.limit:
                await telling.run(view)
        except TimeoutError:
            if call.request.transport is not None:
                call.request.transport.abort()  # to end it properly would wait for him, too
    return response


class Telling:
    """One connection. `limit` is for the reader to take what he is told."""

    limit: asyncio.Timeout

    def __init__(
        self,
        services: Services,
        response: web.StreamResponse,
        told: JobEvents,
    ) -> None:
        self._services = services
        self._response = response
        self._told = told
        self._loop = asyncio.get_running_loop()
        self._spoke_s = self._loop.time()

    async def run(self, view: JobView) -> None:
        services, loop = self._services, self._loop
        ends_s, led = loop.time() + LIFE_SECONDS, services.raft.is_leader
        with services.live.pieces.reader(view.id) as news:
            while services.raft.is_leader or not led:  # Otherwise the new leader knows more.
                look_s = loop.time() + LOOK_SECONDS
                self.limit.reschedule(look_s + LATE_SECONDS)
                has_ended = lifecycle.is_finished(view.state)
                await self._tell_pieces(view)
                if has_ended and self._may_lack_some(view):
                    has_ended = False
                else:
                    for text in [*self._last_words(view)] if has_ended else ():
                        await self._tell(text)
                    for text in self._told.news(services, view):
                        await self._tell(plain(services, text))
                if has_ended or loop.time() >= ends_s or services.draining:
                    return
                if loop.time() - self._spoke_s >= SILENT_SECONDS:
                    await self._tell(b": nothing new\n\n")
                await self._follow(view, news, look_s)
                view = await find_job(services, view.id)

    def pass_over(self, view: JobView) -> None:
        """What was sent so far."""
        if (sent := self._sent(view)) is not None:
            self._told.place = sent.last

    async def _follow(self, view: JobView, news: asyncio.Event, until_s: float) -> None:
        """Tells pieces as they come, until it is time to look for other things, or the job ends."""
        jobs = self._services.raft.state.tables.jobs
        was_live = view.id in jobs
        while self._loop.time() < until_s and (view.id in jobs) == was_live:
            timer = self._loop.call_at(until_s, news.set)
            await news.wait()
            timer.cancel()
            news.clear()
            await self._tell_pieces(view)

    async def _tell(self, text: bytes) -> None:
        await self._response.write(text)
        self._spoke_s = self._loop.time()

    async def _tell_pieces(self, view: JobView) -> None:
        while text := self._past_end(view) or self._next_pieces(view):
            await self._tell(text)

    def _past_end(self, view: JobView) -> bytes:
        """If the reader has every piece of an attempt that is over, the id that says so."""
        attempt, number = self._told.place
        if not number or self._services.live.pieces.ends_of(view.id).get(attempt) != number:
            return b""
        return self._told.move_to((attempt + 1, 0))

    def _next_pieces(self, view: JobView) -> bytes:
        sent, (attempt, number) = self._sent(view), self._told.place
        board = self._services.live.pieces
        if sent is not None and number and sent.last[0] > attempt and not sent.known(attempt):
            is_awaited = board.is_young and attempt not in board.ends_of(view.id)
            if is_awaited and not sent.is_whole:
                return b""  # The worker of the reader's attempt may still report where it ended.
        return self._told.pieces(sent)

    def _sent(self, view: JobView) -> Sent | None:
        return self._services.live.pieces.sent(view.id, view.worker_id, view.attempt)

    def _may_lack_some(self, view: JobView) -> bool:
        """Whether the worker may still have to tell this leader what the job has sent last."""
        place = self._told.place
        if place == START or place[0] > view.attempt or not self._services.live.pieces.is_young:
            return False
        sent = self._sent(view)
        if sent is not None and place < sent.last:
            return True
        if self._was_silent(view) and self._services.live.pieces.has_led_since(view.finished_ms):
            return False
        return sent is None or not (sent.is_whole or sent.over >= view.attempt)

    def _was_silent(self, view: JobView) -> bool:
        """Whether the job has sent nothing since the last attempt that the reader has in full. Its
        worker lives and would still have the pieces, but has reported none to this leader."""
        services, (attempt, number) = self._services, self._told.place
        ends = services.live.pieces.ends_of(view.id)
        if number or any(count for each, count in ends.items() if each >= attempt):
            return False
        is_recent = services.raft.now_ms - view.finished_ms < KEPT_S * 1000
        return is_recent and view.worker_id in services.raft.state.tables.workers

    def _last_words(self, view: JobView) -> Iterator[bytes]:
        """Before the end."""
        sent, place = self._sent(view), self._told.place
        if (
            sent is None
            and place != START
            and place[0] <= view.attempt
            and not self._was_silent(view)
        ):
            yield self._told.event("gap", {"pieces": None})
        if sent is not None and sent.void_at_end(view.attempt):
            yield self._told.event("restart", {})
