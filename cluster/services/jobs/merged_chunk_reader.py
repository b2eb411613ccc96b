"""Merges the chunks of a job with those of its streamed calls, for one client.

The client reaches the calls in their order, each after the chunks that the caller sent before it.
A call stays open until its job has ended and the client has all its chunks. The position holds a
place in each open call, so any leader can resume the stream. It names calls by their number and
never by a job id, so a client reads only what the caller has chosen to stream.

Copying a called job's chunks into the caller's buffer would number them in their order of arrival,
which a new leader cannot repeat. Relaying them through the caller would keep the caller on a worker
while the called job waits for its limit.

A client follows 32 calls at once, and a stream covers the caller's last 1,000 streamed calls. A
called job that runs again, or a name that is called again, gives a `Restart`. A replay of the
caller gives none.
"""

from collections.abc import Callable
from typing import NamedTuple

from msgspec import json
from msgspec.structs import replace

from cluster.actors.node_parts import NodeParts
from cluster.actors.workers.stream_chunks import (
    STREAM_END,
    STREAM_START,
    ChunkPosition,
    EventFormat,
)
from cluster.machine.stored.durable.tables.streamed_calls import (
    StreamedCall,
    StreamedCalls,
    StreamingCaller,
)
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.views import JobView
from cluster.services.access.decryption import decrypt_payload
from cluster.services.base.errors import ProblemError
from cluster.services.jobs.chunk_reader import ChunkReader
from cluster.services.jobs.lookup_and_listing import find_in_memory, find_job_in_any_queue
from quorate.wire.parsing.stream_positions import OPEN_CALLS_MAX, StreamPosition


class OpenCall(NamedTuple):
    call: StreamedCall
    name: bytes  # decrypted
    reader: ChunkReader


class MergedChunkReader:
    """One client's position in a job's stream. `id_suffix` returns the end of each event's id."""

    def __init__(
        self,
        node: NodeParts,
        view: JobView,
        position: StreamPosition,
        id_suffix: Callable[[], bytes],
    ) -> None:
        self._node = node
        self._id_suffix = id_suffix
        self._own = ChunkReader(node, view, position.place)
        self._calls_reached = position.calls_reached
        self._open: dict[int, OpenCall] = {}  # by the number of the call
        self._to_reopen = dict(position.open_calls)

    @property
    def position(self) -> StreamPosition:
        places = self._to_reopen | {key: each.reader.place for key, each in self._open.items()}
        return StreamPosition(self._own.place, self._calls_reached, tuple(places.items()))

    @property
    def may_lack_chunks(self) -> bool:
        """Whether chunks may still arrive although the job has ended."""
        return bool(self._open) or self._own.may_lack_chunks

    @property
    def awaits_ended_call(self) -> bool:
        """Whether the last chunks of a call may still arrive."""
        return any(each.reader.has_ended for each in self._open.values())

    @property
    def has_lost_attempt(self) -> bool:
        return self._own.has_lost_attempt

    def gap(self) -> bytes:
        return self._own_format().gap(self._own.place)

    def final_events(self) -> bytes:
        return self._own.final_events(self._own_format(), self._own.place)

    def skip_existing(self) -> None:
        """Skips the chunks that the job and its calls have sent so far."""
        self._own.skip_existing()
        row = self._caller()
        self._calls_reached = row.next_number
        for number, call in enumerate(row.calls, row.first_number):
            view = find_in_memory(self._node, call.job_id)
            if view is None or lifecycle.is_finished(view.state):
                continue
            if len(self._open) == OPEN_CALLS_MAX:
                self._calls_reached = number
                return
            self._follow(number, call, view, STREAM_START).reader.skip_existing()

    async def refresh(self, view: JobView) -> None:
        """Takes the job's current view, and looks up the jobs of the open calls."""
        self._own.view = view
        for call, _, reader in self._open.values():
            found = await self._find_job(call)
            reader.view = found or replace(reader.view, state=lifecycle.COMPLETED)

    async def next_events(self) -> bytes:
        """Returns the next unsent events, or b"" if there are none."""
        while self._to_reopen:
            number, place = self._to_reopen.popitem()
            if not await self._open_call(number, place):
                return self.gap()
        for number in self._open:
            if text := self._next_events_of_call(number):
                return text
        if self._open and self.awaits_ended_call:
            return b""  # Its last chunks may still arrive, and must precede what came after it.
        row = self._caller()
        if self._calls_reached < row.first_number:
            self._calls_reached = row.first_number
            return self.gap()
        call = row.find(self._calls_reached)
        text = self._own.next_events(self._own_format(), STREAM_END if call is None else call.after)
        if text or call is None or len(self._open) >= OPEN_CALLS_MAX:
            return text
        return await self._reach(call)

    def _next_events_of_call(self, number: int) -> bytes:
        _, name, reader = self._open[number]
        if text := reader.next_events(self._format_of_call(number)):
            return text
        is_over = not reader.may_lack_chunks if reader.has_ended else self._own.has_ended
        if not is_over:
            return b""
        del self._open[number]
        form = self._own_format(name)
        place = self._own.place
        return (reader.has_ended and reader.final_events(form, place)) or form.move(place)

    async def _reach(self, call: StreamedCall) -> bytes:
        """Opens the next call, and returns the events that precede its chunks. Only the last event
        has the new position, so a client that resumes between them gets all of them again."""
        steps = self._close_earlier_call(call) if call.repeats_job else []
        name = self._name_of(call)
        place = self._own.place
        before = self._own_format(name)
        is_open = await self._open_call(self._calls_reached, STREAM_START)
        self._calls_reached += 1
        after = self._own_format(name)
        if not is_open:
            last_event = after.gap(place)
        else:
            last_event = after.restart(place, steps.pop()) if steps else after.move(place)
        return b"".join(before.restart(place, step) for step in steps) + last_event

    def _close_earlier_call(self, call: StreamedCall) -> list[bytes]:
        """Closes the earlier call of the same name, and returns the steps that restart."""
        self._open = {
            number: each
            for number, each in self._open.items()
            if each.call.stable_name != call.stable_name
        }
        buffer = self._node.live.streams.stream_of(call.repeats_job, 0, 0)
        return sorted({b"", *(() if buffer is None else buffer.steps)})

    async def _open_call(self, number: int, place: ChunkPosition) -> bool:
        """Returns False if the call or its job is no longer kept."""
        call = self._caller().find(number)
        if call is None or (view := await self._find_job(call)) is None:
            return False
        self._follow(number, call, view, place)
        return True

    def _follow(
        self, number: int, call: StreamedCall, view: JobView, place: ChunkPosition
    ) -> OpenCall:
        reader = ChunkReader(self._node, view, place)
        self._open[number] = OpenCall(call, self._name_of(call), reader)
        return self._open[number]

    async def _find_job(self, call: StreamedCall) -> JobView | None:
        try:
            return await find_job_in_any_queue(self._node, call.job_id)
        except ProblemError:
            return None

    def _caller(self) -> StreamingCaller:
        view = self._own.view
        row = self._node.raft.state.tables[StreamedCalls].find(view.id)
        return row or StreamingCaller(view.id, view.spec.queue)

    def _name_of(self, call: StreamedCall) -> bytes:
        return json.format(decrypt_payload(self._node, call.name), indent=-1)

    def _own_format(self, call: bytes = b"") -> EventFormat:
        return EventFormat(b"p", self.position.text_of_calls() + self._id_suffix(), call)

    def _format_of_call(self, number: int) -> EventFormat:
        """The call's place comes last in the position, where the format inserts it."""
        position = self.position
        others = tuple(each for each in position.open_calls if each[0] != number)
        prefix = position._replace(open_calls=others).text() + b"_%d." % number
        return EventFormat(prefix, self._id_suffix(), self._open[number].name)
