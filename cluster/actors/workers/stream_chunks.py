"""Buffers the chunks ("pieces") that running jobs stream to readers.

The leader keeps the last MiB of each job in memory, until a minute after the job ends. A chunk's
position is its attempt and its number in that attempt. Readers send their last position, so they
can resume at a new leader, to which workers resend what they have kept. Missing chunks are reported
as a gap.

A new leader accepts no chunks of earlier attempts, but records how many each attempt sent. So a
reader that has all of them continues without a gap.

The chunks of a called job that streams to its caller's readers stay for as long as the caller's.

The cluster remembers the last 50,000 jobs that streamed, so an older finished job gives a gap even
if it sent nothing. After a restore from a backup, an earlier position gives a gap, and then only
new chunks. If a release renames or removes an interrupted step, readers get a `Restart` with the
old name. After a change of leader or a manual retry, that needs `ctx.renamed`.
"""

import asyncio
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import NamedTuple

import msgspec
from msgspec import DecodeError, Raw, Struct, json

from cluster.actors.payloads.tenant_key_cache import DataKeyMissing, DataKeys
from cluster.actors.proposals.proposer import Proposer
from cluster.actors.workers.streaming_attempts import StreamingAttempts
from cluster.machine.effects import Effects
from cluster.machine.state import State
from cluster.machine.stored.durable.rows import COMPLETED, FAILED, Function
from cluster.machine.stored.durable.tables.streamed_calls import StreamedCalls
from cluster.machine.stored.jobs.lifecycle import RUNNING
from cluster.raft_state import RaftState
from quorate.wire.durable import decision_name
from quorate.wire.durable_values import CUT_OFF
from quorate.wire.frames.from_worker import PiecesItem

JOB_BYTES_MAX = 1 << 20
ALL_BYTES_MAX = 256 << 20  # Above this, the oldest jobs lose their chunks.
JOBS_MAX = 100_000
RETENTION_S = 60.0  # after the end of the job
CHUNK_BYTES, PART_BYTES = 48, 300  # The memory overhead per chunk and per `StreamSegment`.
SEND_BYTES = 64 << 10  # Sent to a reader at a time.
WAKE_INTERVAL_S = 0.005  # The minimum interval between wake-ups of readers.
WAKE_INTERVAL_PER_READER_S = 50e-6  # The interval per reader, which limits readers to half a core.
ENDS_MAX = 1_000  # Attempts per job whose chunk counts are recorded.
YOUNG_S = 15.0  # For this long after an election, workers may still be resending chunks.

ChunkPosition = tuple[int, int]  # (attempt, chunk number). (2, 0) is just before attempt 2.
STREAM_START = (0, 0)
STREAM_END = (1 << 62, 0)
# A job id, or (job id, worker id, attempt) for a finished job, where the sender cannot be verified.
StreamKey = int | tuple[int, int, int]

_decode_many = msgspec.json.Decoder(list[Raw]).decode
_encode = msgspec.json.encode


class EventFormat(NamedTuple):
    """Formats the events of one job for one reader. An event's id is a chunk position between
    `id_prefix` and `id_suffix`. `call` is the name under which the reader's job has called this
    job, and is empty for the reader's own job."""

    id_prefix: bytes = b"p"
    id_suffix: bytes = b""
    call: bytes = b""

    def id_of(self, place: ChunkPosition) -> bytes:
        return b"%b%d.%d%b" % (self.id_prefix, *place, self.id_suffix)

    def step_field(self, step: bytes) -> bytes:
        name = b"[%b,%b]" % (self.call, step) if self.call and step else self.call or step
        return b'"step":%b' % name if name else b""

    def move(self, place: ChunkPosition) -> bytes:
        """Return a bare id, which is no event, but which the reader remembers."""
        return b"id: %b\n\n" % self.id_of(place)

    def gap(self, place: ChunkPosition, missing: int | None = None) -> bytes:
        return _event(b"gap", self.id_of(place), b'{"pieces":%b}' % _encode(missing))

    def restart(self, place: ChunkPosition, step: bytes) -> bytes:
        return _event(b"restart", self.id_of(place), b"{%b}" % self.step_field(step))


class StreamSegment(Struct):
    """A run of consecutive output chunks that one step of a job has streamed to readers.

    If `restarts` is set, the part has no chunks and marks that the step starts again. Readers are
    not told of a restart whose `step` is None. The first restart of an attempt also voids the
    `interrupted` steps of the attempt before.
    """

    attempt: int
    first: int
    step: bytes | None
    texts: list[bytes]
    restarts: bool = False
    interrupted: tuple[bytes, ...] = ()

    @property
    def last(self) -> ChunkPosition:
        return self.attempt, self.first + (0 if self.restarts else len(self.texts) - 1)

    @property
    def size(self) -> int:
        texts = self.interrupted or self.texts
        return PART_BYTES + sum(map(len, texts)) + CHUNK_BYTES * len(texts)


class BufferedStream:
    """The buffered stream of one job."""

    def __init__(self, *, is_complete: bool) -> None:
        self.last = STREAM_START
        self.completed_attempt = 0  # The latest attempt whose stream is complete.
        self.size = 0
        self.is_complete = is_complete  # Whether this leader has seen the stream from its start.
        self.attempt = 0  # The latest attempt that has streamed while it was running.
        self.streamed: dict[bytes, int] = {}  # Its steps; see `interrupted_steps`.
        self._parts: list[StreamSegment] = []
        self._steps: set[bytes] = set()  # The steps with chunks that no restart has voided.
        self._last_numbers: dict[int, int] = {}  # the last number of each attempt
        self._cached_request: object = None
        self._cached_end = STREAM_START
        self._text = b""

    def add(self, item: PiecesItem, interrupted: Sequence[bytes] = ()) -> None:
        """Add a worker's chunks, and skip duplicates."""
        if item.attempt < self.last[0]:
            return
        if item.is_last:
            if self.last == (item.attempt, item.number - 1):
                self.completed_attempt, self.last = item.attempt, (item.attempt + 1, 0)
            return
        last_number = self.last_chunk_number(item.attempt)
        texts = item.pieces[max(last_number + 1 - item.number, 0) :]
        if item.restarts:
            if item.number > last_number:
                must_announce = item.step in self._steps or not self.is_complete
                self._steps.discard(item.step)
                others = tuple(step for step in interrupted if step in self._steps)
                self._steps.difference_update(others)
                self._append(item, item.number, item.step if must_announce else None, [], others)
        elif texts:
            self._steps.add(item.step)
            self._append(item, max(item.number, last_number + 1), item.step, texts)

    def last_chunk_number(self, attempt: int) -> int:
        """Return the number of the last chunk received from this attempt."""
        return self._last_numbers.get(attempt, 0)

    def first_attempt_from(self, attempt: int) -> int:
        """Return the first attempt from `attempt` on whose chunks were received, or 0."""
        return next((each for each in self._last_numbers if each >= attempt), 0)

    @property
    def last_attempt(self) -> int:
        """The latest attempt whose chunks were received, or 0."""
        return next(reversed(self._last_numbers), 0)

    def _append(
        self,
        item: PiecesItem,
        number: int,
        step: bytes | None,
        texts: list[bytes],
        interrupted: tuple[bytes, ...] = (),
    ) -> None:
        part = self._parts[-1] if self._parts else None
        is_next = part is not None and part.last == (item.attempt, number - 1)
        if part is not None and is_next and step == part.step and texts and not part.restarts:
            part.texts += texts
            self.size += sum(map(len, texts)) + CHUNK_BYTES * len(texts)
        else:
            part = StreamSegment(
                attempt=item.attempt,
                first=number,
                step=step,
                texts=texts,
                restarts=item.restarts,
                interrupted=interrupted,
            )
            self._parts.append(part)
            self.size += part.size
        self.last = part.last
        self._last_numbers[item.attempt] = self.last[1]
        if self.size > JOB_BYTES_MAX:
            self.trim(JOB_BYTES_MAX * 15 // 16)

    def trim(self, bytes_max: int) -> None:
        """Drop the oldest chunks until the buffer fits into `bytes_max`."""
        while self._parts and self.size > bytes_max:
            part = self._parts[0]
            if part.restarts or part.size - PART_BYTES <= self.size - bytes_max:
                self.size -= part.size
                del self._parts[0]
                continue
            count = 0
            while self.size > bytes_max:
                self.size -= len(part.texts[count]) + CHUNK_BYTES
                count += 1
            del part.texts[:count]
            part.first += count

    @property
    def steps(self) -> Collection[bytes]:
        """The steps with chunks that no restart has voided."""
        return self._steps

    def events_after(
        self, position: ChunkPosition, form: EventFormat, until: ChunkPosition = STREAM_END
    ) -> tuple[bytes, ChunkPosition]:
        """Return the server-sent events after `position` and up to `until`, and the reader's new
        position."""
        if position >= self.last:
            return b"", position
        if self._cached_request != (position, form, until) or self._cached_end != self.last:
            events = bytearray()
            self._cached_end = self._append_events(events, position, form, until)
            self._cached_request = position, form, until
            self._text = bytes(events)
        return self._text, self._cached_end

    def _append_events(
        self, events: bytearray, position: ChunkPosition, form: EventFormat, until: ChunkPosition
    ) -> ChunkPosition:
        start_index = len(self._parts)
        while start_index and self._parts[start_index - 1].last > position:
            start_index -= 1
        for part in self._parts[start_index:]:
            attempt, first = part.attempt, part.first
            if len(events) > SEND_BYTES or (attempt, first) > until:
                return position
            skipped = max(position[1] + 1 - first, 0) if attempt == position[0] else 0
            if not self._follows(position, (attempt, first + skipped)):
                is_known = attempt == position[0] or (attempt == 1 and position == STREAM_START)
                missing = first - position[1] - 1 if is_known else None
                events += form.gap((attempt, first - 1), missing)
            if part.restarts:
                for name in part.interrupted:  # A reader that resumes here gets all of them again.
                    events += form.restart((attempt, first - 1), name)
                if part.step is not None:
                    events += form.restart((attempt, first), part.step)
                position = attempt, first
                continue
            field = form.step_field(part.step or b"")
            step = b"," + field if field else b""
            for number, text in enumerate(part.texts[skipped:], first + skipped):
                position = attempt, number
                events += _event(b"piece", form.id_of(position), b'{"value":%b%b}' % (text, step))
                if len(events) > SEND_BYTES or position >= until:
                    return position
        if position < self.last:  # The attempt has ended.
            if position != (self.last_attempt, self.last_chunk_number(self.last_attempt)):
                events += form.gap(self.last)
            events += form.move(self.last)
        return self.last

    def _follows(self, position: ChunkPosition, following: ChunkPosition) -> bool:
        """Return whether `following` comes directly after `position`, with no chunk missing."""
        (attempt, number), (next_attempt, next_number) = position, following
        if attempt == next_attempt or next_number != 1:
            return attempt == next_attempt and next_number == number + 1
        is_at_end = self.last_chunk_number(attempt) == number
        return is_at_end and self.first_attempt_from(attempt + 1) == next_attempt

    def void_at_end(self, attempt: int) -> bool:
        """Return whether the chunks sent outside of steps are obsolete. Such code runs again in
        every attempt, so they are obsolete if the final attempt sent nothing."""
        return b"" in self._steps and max(self._last_numbers, default=attempt) < attempt


def _event(kind: bytes, id_: bytes, data: bytes) -> bytes:
    return b"event: %b\nid: %b\ndata: %b\n\n" % (kind, id_, data)


class StreamBuffers:
    """The buffered streams of all jobs, and their readers."""

    def __init__(
        self, raft: RaftState, proposer: Proposer, allowed_bytes: Callable[[], int]
    ) -> None:
        self.attempts = StreamingAttempts(raft, proposer)
        self._raft = raft
        self._allowed_bytes = allowed_bytes
        self._streams: dict[StreamKey, BufferedStream] = {}
        self._chunk_counts: dict[
            int, dict[int, int]
        ] = {}  # By job and attempt, how many pieces it sent.
        self._size = 0
        self._readers: dict[int, set[asyncio.Event]] = {}
        self._readers_count = 0
        self._updated_jobs: set[int] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._woken_s = 0.0
        self._leads_since_ms = self._leads_since_s = 0.0
        raft.on_effects(self._on_effects, "jobs_finished", in_parts=True)
        raft.on_restored(self._on_restored)
        raft.on_leadership(self._on_leadership)

    # -- workers ---------------------------------------------------------------------------------

    def add_chunks(
        self, worker_id: int, items: Sequence[PiecesItem], data_keys: DataKeys | None = None
    ) -> None:
        """Add chunks from a worker's running or just finished jobs. A `worker_id` of 0 matches any
        worker. `data_keys` decrypts the names of saved steps. Raises ValueError if a chunk is not
        valid JSON."""
        jobs = self._raft.state.tables.jobs
        for item in items:
            key: StreamKey = item.job_id
            job = jobs.get(item.job_id)
            if item.is_last:
                self.note_end(item.job_id, item.attempt, item.number - 1)
            if job is None:
                if item.job_id in self._streams:
                    continue  # All of the job's chunks arrived before it ended.
                key = item.job_id, worker_id, item.attempt
            elif job.attempt != item.attempt or worker_id not in (0, job.worker_id):
                continue  # The attempt is stale.
            validate_chunks(item)
            if item.pieces and job is not None:  # The sender is verified.
                self.attempts.note(item.job_id, item.attempt)
            stream = self._streams.get(key) or self._begin(key)
            before = stream.size
            is_running = job is not None and job.state == RUNNING
            stream.add(item, self._track_steps(stream, item, data_keys) if is_running else ())
            self._size += stream.size - before
            if item.job_id in self._readers:
                self._updated_jobs.add(item.job_id)
            self._updated_jobs.update(filter(self.has_reader, self._callers_of(item.job_id)))
        if self._size > (bytes_max := min(ALL_BYTES_MAX, self._allowed_bytes())):
            self._make_room(bytes_max)
        if self._updated_jobs and self._timer is None:
            loop = asyncio.get_running_loop()
            pause_s = max(WAKE_INTERVAL_S, WAKE_INTERVAL_PER_READER_S * self._readers_count)
            self._timer = loop.call_at(max(self._woken_s + pause_s, loop.time()), self._notify)

    def _track_steps(
        self, stream: BufferedStream, item: PiecesItem, data_keys: DataKeys | None
    ) -> Sequence[bytes]:
        """Record which step is streaming. For an attempt's first item, return the steps that were
        interrupted before that attempt."""
        row = self._raft.state.tables.functions.find(item.job_id)
        interrupted: Sequence[bytes] = ()
        if item.attempt > stream.attempt:
            if stream.streamed:
                interrupted = interrupted_steps(stream.streamed, stream.attempt, row, data_keys)
            stream.attempt, stream.streamed = item.attempt, {}
        if item.step and item.pieces:
            stream.streamed[item.step] = 0 if row is None else row.restarts
        return interrupted

    def note_end(self, job_id: int, attempt: int, count: int) -> None:
        """Record how many chunks an attempt sent. This is ignored unless the attempt has ended."""
        job = self._raft.state.tables.jobs.get(job_id)
        if job is not None and attempt >= job.attempt + (job.state != RUNNING):
            return  # It runs, or has not begun.
        if job_id not in self._chunk_counts:
            if len(self._chunk_counts) >= JOBS_MAX:
                del self._chunk_counts[next(iter(self._chunk_counts))]
            asyncio.get_running_loop().call_later(RETENTION_S, self._chunk_counts.pop, job_id, None)
        ends = self._chunk_counts.setdefault(job_id, {})
        if len(ends) < ENDS_MAX:
            ends.setdefault(attempt, count)
        self._wake(job_id)

    def next_chunk_number(self, job_id: int, attempt: int) -> int:
        """Return the number of the next chunk that is expected from this attempt."""
        stream = self._streams.get(job_id)
        return 1 if stream is None else stream.last_chunk_number(attempt) + 1

    def _begin(self, key: StreamKey) -> BufferedStream:
        if len(self._streams) >= JOBS_MAX:
            self._forget(next(iter(self._streams)))
        job = self._raft.state.tables.jobs.get(key) if isinstance(key, int) else None
        is_complete = job is not None and job.created_ms >= self._leads_since_ms
        self._streams[key] = stream = BufferedStream(is_complete=is_complete)
        if job is None:
            self._schedule_expiry(key)
        return stream

    def _make_room(self, bytes_max: int) -> None:
        for stream in self._streams.values():
            before = stream.size
            stream.trim(0)
            self._size += stream.size - before
            if self._size <= bytes_max * 15 // 16:
                return

    def _forget(self, key: StreamKey) -> None:
        if (stream := self._streams.pop(key, None)) is not None:
            self._size -= stream.size

    # -- readers ---------------------------------------------------------------------------------

    @contextmanager
    def reader(self, job_id: int) -> Iterator[asyncio.Event]:
        """Register a reader. The yielded event is set when the job sends chunks or ends."""
        wakeup, readers = asyncio.Event(), self._readers.setdefault(job_id, set())
        readers.add(wakeup)
        self._readers_count += 1
        try:
            yield wakeup
        finally:
            self._readers_count -= 1
            readers.discard(wakeup)
            if not readers and self._readers.get(job_id) is readers:
                del self._readers[job_id]

    def has_reader(self, job_id: int) -> bool:
        return job_id in self._readers

    def stream_of(self, job_id: int, worker_id: int, attempt: int) -> BufferedStream | None:
        """Return the job's buffered stream. `worker_id` and `attempt` identify its last attempt."""
        return self._streams.get(job_id) or self._streams.get((job_id, worker_id, attempt))

    def chunk_counts_of(self, job_id: int) -> Mapping[int, int]:
        """Return the chunk count of each of the job's recently ended attempts."""
        return self._chunk_counts.get(job_id, {})

    def has_led_since(self, at_ms: int) -> bool:
        """Return whether this node was already the leader at `at_ms`."""
        led_s = asyncio.get_running_loop().time() - self._leads_since_s
        return self._raft.now_ms - at_ms <= led_s * 1000

    @property
    def is_new_leader(self) -> bool:
        """Whether this leader is so new that workers may still be resending chunks."""
        return asyncio.get_running_loop().time() - self._leads_since_s < YOUNG_S

    def _notify(self) -> None:
        self._timer = None
        self._woken_s = asyncio.get_running_loop().time()
        updated_jobs, self._updated_jobs = self._updated_jobs, set()
        for job_id in updated_jobs:
            self._wake(job_id)

    def _wake(self, job_id: int) -> None:
        for reader in self._readers.get(job_id, ()):
            reader.set()

    # -- following the state ---------------------------------------------------------------------

    def _schedule_expiry(self, key: StreamKey) -> None:
        had_caller = isinstance(key, int) and bool(self._callers_of(key))
        asyncio.get_running_loop().call_later(RETENTION_S, self._forget_ended, key, had_caller)

    def _forget_ended(self, key: StreamKey, had_caller: bool) -> None:
        jobs = self._raft.state.tables.jobs
        if key in jobs or key not in self._streams:  # The job was retried, or has lost its room.
            return
        callers = self._callers_of(key if isinstance(key, int) else key[0])
        has_caller = any(caller in jobs for caller in callers)
        if has_caller or had_caller:
            asyncio.get_running_loop().call_later(RETENTION_S, self._forget_ended, key, has_caller)
        else:
            self._forget(key)

    def _callers_of(self, job_id: int) -> Collection[int]:
        return self._raft.state.tables[StreamedCalls].callers_of(job_id)

    def _on_effects(self, effects: Effects, index: int) -> None:
        if self._streams or self._readers:
            for job_id in effects.jobs_finished.job_ids():
                if job_id in self._streams:
                    self._schedule_expiry(job_id)
                self._wake(job_id)

    def _on_restored(self, state: State) -> None:
        for job_id in self._readers:
            self._wake(job_id)

    def _on_leadership(self, leads: bool) -> None:
        self._streams.clear()
        self._chunk_counts.clear()
        self._size = 0
        self._leads_since_ms = self._raft.state.now_ms
        if leads:
            self._leads_since_s = asyncio.get_running_loop().time()
        for job_id in self._readers:
            self._wake(job_id)


def validate_chunks(item: PiecesItem) -> None:
    """Raise ValueError unless each chunk is one JSON value on one line, as server-sent events
    need."""
    texts = [*item.pieces, item.step] if item.step else item.pieces
    joined = b",".join(texts)
    if b"\n" in joined or b"\r" in joined:
        raise ValueError("a piece of a job's streamed output must be JSON text without line breaks")
    try:
        is_valid = not texts or len(_decode_many(b"[%b]" % joined)) == len(texts)
    except msgspec.DecodeError:
        is_valid = False
    if not is_valid:
        raise ValueError("each piece of a job's streamed output must be exactly one JSON value")


# -- interrupted steps -----------------------------------------------------------------------------
# Finds the steps that streamed chunks and were then interrupted.
#
# A worker announces the restart of each step that it runs again. It cannot do that for a step that
# a new release has renamed or removed, because an interrupted step leaves no record. The leader
# knows which steps have streamed, so it looks for those steps in the step journal.


def interrupted_steps(
    streamed: Mapping[bytes, int], attempt: int, row: Function | None, data_keys: DataKeys | None
) -> list[bytes]:
    """Return the steps of a durable function that sent output chunks in `attempt`, and have not
    completed, failed or been cut off.

    `streamed` maps each step to the function's `restarts` at that time. `BeginAgain` and a manual
    retry delete records, so a missing record proves nothing for a step from before them.
    """
    restarts, records = (0, ()) if row is None else (row.restarts, row.records)
    ended = {
        each.name
        for each in records
        if each.attempt >= attempt and each.kind in (COMPLETED, FAILED)
    }
    if data_keys is not None and data_keys.is_on:
        try:
            ended = {data_keys.decrypt(name) for name in ended}
        except DataKeyMissing:
            return []
    ended = set(map(_canonical, ended))
    names = {
        step: _canonical(step)
        for step, restarts_then in streamed.items()
        if restarts_then == restarts
    }
    return [
        step
        for step, name in names.items()
        if name not in ended and decision_name(name, CUT_OFF) not in ended
    ]


def _canonical(name: bytes) -> bytes:
    """Remove differences in spaces and escapes from the JSON of a name."""
    try:
        return json.encode(json.decode(name))
    except DecodeError, RecursionError:
        return name
