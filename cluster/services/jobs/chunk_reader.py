"""Moves one client through the chunks of one job, and decides where the client has missed some."""

from cluster.actors.node_parts import NodeParts
from cluster.actors.workers.stream_chunks import (
    RETENTION_S,
    STREAM_END,
    STREAM_START,
    BufferedStream,
    ChunkPosition,
    EventFormat,
)
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.views import JobView


class ChunkReader:
    """A client's `place` in the chunks of a job. The owner updates `view` at each poll."""

    def __init__(self, node: NodeParts, view: JobView, place: ChunkPosition) -> None:
        self.view = view
        self.place = place
        self._node = node
        self._streams = node.live.streams
        self._came_after_end = self.has_ended

    @property
    def has_ended(self) -> bool:
        return lifecycle.is_finished(self.view.state)

    @property
    def _last_ended_attempt(self) -> int:
        view = self.view
        return view.attempt - 1 if view.state == lifecycle.RUNNING else view.attempt

    @property
    def _buffer(self) -> BufferedStream | None:
        return self._streams.stream_of(self.view.id, self.view.worker_id, self.view.attempt)

    def skip_existing(self) -> None:
        """Skips the chunks that the job has sent so far."""
        if ended := self._last_ended_attempt:
            self.place = (ended + 1, 0)
        if (buffer := self._buffer) is not None:
            self.place = max(self.place, buffer.last)

    def next_events(self, form: EventFormat, until: ChunkPosition = STREAM_END) -> bytes:
        """Returns the next unsent events up to `until`, or b"" if there are none."""
        if self.place >= until:
            return b""
        return (
            self._advance_attempt(form)
            or self._pass_unbuffered(form)
            or self._next_chunks(form, until)
        )

    def _advance_attempt(self, form: EventFormat) -> bytes:
        """If the client has every chunk of a finished attempt, returns an event id that moves it to
        the next attempt."""
        attempt, number = self.place
        if not number or self._streams.chunk_counts_of(self.view.id).get(attempt) != number:
            return b""
        self.place = (attempt + 1, 0)
        return form.move(self.place)

    def _pass_unbuffered(self, form: EventFormat) -> bytes:
        """Moves the client past ended attempts of which this node has no chunks. Returns a `gap`
        unless they were silent."""
        attempt, number = self.place
        first = max(attempt, 1)
        stop = self._last_ended_attempt + 1
        if number or first >= stop:
            return b""
        if (buffer := self._buffer) is not None:
            stop = min(stop, buffer.first_attempt_from(first) or stop)
        if first == stop:
            return b""
        is_final = self.has_ended and stop > self.view.attempt
        if self._node.raft.is_leader and self._are_silent(range(first, stop)):
            if is_final and not attempt:
                return b""
            self.place = (stop, 0)
            return form.move(self.place)
        if is_final and attempt == self.view.attempt and buffer is None:
            return b""  # The worker may still resend the chunks; see `final_events`.
        self.place = (stop, 0)
        return form.gap(self.place)

    def _are_silent(self, attempts: range) -> bool:
        job_id = self.view.id
        counts = self._streams.chunk_counts_of(job_id)  # The chunks may have reached no leader.
        if any(count for attempt, count in counts.items() if attempt in attempts):
            return False
        return not self._streams.attempts.may_have_streamed(
            job_id, attempts, is_old=self._came_after_end
        )

    def _next_chunks(self, form: EventFormat, until: ChunkPosition) -> bytes:
        if (buffer := self._buffer) is None:
            return b""
        view = self.view
        streams = self._streams
        attempt, number = self.place
        if not number and view.state == lifecycle.RUNNING:
            skipped = range(attempt, buffer.first_attempt_from(attempt))
            if view.attempt in skipped and not self._are_silent(skipped):
                return b""  # The next poll shows that the attempt has ended, and sends a gap.
        if number and buffer.last[0] > attempt and not buffer.last_chunk_number(attempt):
            is_awaited = streams.is_new_leader and attempt not in streams.chunk_counts_of(view.id)
            if is_awaited and not buffer.is_complete:
                return b""  # The worker of the reader's attempt may still report where it ended.
        text, self.place = buffer.events_after(self.place, form, until)
        return text

    @property
    def may_lack_chunks(self) -> bool:
        """Whether the worker may still resend the ended job's last chunks to this new leader."""
        place = self.place
        view = self.view
        if place == STREAM_START or place[0] > view.attempt or not self._streams.is_new_leader:
            return False
        buffer = self._buffer
        if buffer is not None and place < buffer.last:
            return True
        if self._missed_no_chunks() and self._streams.has_led_since(view.finished_ms):
            return False
        return buffer is None or not (
            buffer.is_complete or buffer.completed_attempt >= view.attempt
        )

    @property
    def has_lost_attempt(self) -> bool:
        """Whether this leader lacks the chunks of the attempt that the client is reading."""
        attempt, number = self.place
        if (buffer := self._buffer) is not None:
            return buffer.last_chunk_number(attempt) < number
        return bool(number) or not self._are_silent(range(max(attempt, 1), self.view.attempt + 1))

    def _missed_no_chunks(self) -> bool:
        """Returns whether the client is known to have missed no output chunks, because the job sent
        none after the last attempt that the client has in full. The job's worker is alive and would
        still have such chunks, but has reported none to this leader.
        """
        raft = self._node.raft
        view = self.view
        attempt, number = self.place
        ends = self._streams.chunk_counts_of(view.id)
        if number or any(count for each, count in ends.items() if each >= attempt):
            return False
        is_recent = raft.now_ms - view.finished_ms < RETENTION_S * 1000
        return is_recent and view.worker_id in raft.state.tables.workers

    def final_events(self, form: EventFormat, place: ChunkPosition) -> bytes:
        """Returns the `gap` or `restart` event that must precede the end of the job's chunks, with
        `place` in its id."""
        if (buffer := self._buffer) is not None:
            return form.restart(place, b"") if buffer.void_at_end(self.view.attempt) else b""
        is_midway = self.place != STREAM_START and self.place[0] <= self.view.attempt
        return form.gap(place) if is_midway and not self._missed_no_chunks() else b""
