"""Sends the stream chunks (pieces) of running jobs to the leader.

Chunks are batched into frames. The latest chunks of each job are kept until a minute after its end,
so that they can be resent to a new leader.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress

from msgspec import UNSET, Raw

from ..application.durable.stream_chunks import ITEM_BYTES, ChunkBuffer
from ..errors import QuorateError, Unavailable
from ..wire.frames import encode
from ..wire.workers import PiecesAnswer, PiecesRequest
from .frame_decoding import AttemptKey

FRAME_BYTES_MAX = 512 << 10
PAUSE_SECONDS = 0.01  # between two frames
PAUSE_FOR_EACH = 50e-6  # an extra pause for each streaming job
KEPT_SECONDS = 60.0
KEPT_BYTES_MAX = 64 << 20  # of jobs that have ended


class ChunkOutbox:
    """Holds the stream chunks of this worker's attempts until they are sent to the leader. It sets
    the event `wake` when chunks are due. Only the method `of` is thread-safe."""

    def __init__(self, wake: asyncio.Event) -> None:
        # whether an attempt may still send
        self.is_running: Callable[[AttemptKey], bool] = lambda key: False
        self._wake = wake
        self._by_key: dict[AttemptKey, ChunkBuffer] = {}
        self._due: dict[AttemptKey, None] = {}
        self._unacked: dict[int, list[tuple[ChunkBuffer, int]]] = {}
        self._open: dict[AttemptKey, None] = {}  # attempts that are not known to have ended
        self._ended: dict[AttemptKey, int] = {}  # ended attempts, with their kept bytes
        self._next_at = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def __bool__(self) -> bool:
        return bool(self._by_key)

    @property
    def has_unacknowledged(self) -> bool:
        """Whether any frame is unacknowledged."""
        return bool(self._unacked)

    def find(self, key: AttemptKey) -> ChunkBuffer | None:
        return self._by_key.get(key)

    def of(self, key: AttemptKey, on_loop: Callable[[Callable[[], None]], None]) -> ChunkBuffer:
        """Returns the attempt's chunk buffer, creating it if needed. It is thread-safe."""
        buffer = self._by_key.get(key)
        if buffer is None:
            new_buffer = ChunkBuffer(key[1], lambda _: on_loop(lambda: self._mark_due(key)))
            buffer = self._by_key.setdefault(key, new_buffer)
        return buffer

    def _mark_due(self, key: AttemptKey) -> None:
        if (buffer := self._by_key.get(key)) is None:
            return  # it belongs to another worker by now
        self._due[key] = None
        if not buffer.is_over:
            self._open[key] = None
        if self._timer is None:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_at(max(self._next_at, loop.time()), self._wake.set)

    def _take_due(self) -> dict[AttemptKey, None]:
        """Takes the attempts that have new chunks or have just ended."""
        for key in [key for key in self._open if not self.is_running(key)]:
            buffer = self._by_key[key]
            buffer.is_over = True
            self._due[key] = None
            del self._open[key]
            self._ended[key] = buffer.retained_bytes
            asyncio.get_running_loop().call_later(KEPT_SECONDS, self._forget, key)
        while sum(self._ended.values()) > KEPT_BYTES_MAX:
            self._forget(next(iter(self._ended)))
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        due, self._due = self._due, {}
        if due:
            pause = max(PAUSE_SECONDS, PAUSE_FOR_EACH * len(due))
            self._next_at = asyncio.get_running_loop().time() + pause
        return due

    def _forget(self, key: AttemptKey) -> None:
        self._ended.pop(key, None)
        self._open.pop(key, None)
        if (buffer := self._by_key.pop(key, None)) is not None:
            buffer.drop()

    # -- the stream ------------------------------------------------------------------------------

    def frames(self, next_number: Callable[[], int]) -> Iterator[bytes]:
        """Yields the unsent chunks as frames. `next_number` supplies each frame's sequence
        number."""
        items: list[tuple[object, ...]] = []
        sent: list[tuple[ChunkBuffer, int]] = []
        size = 0
        for key in self._take_due():
            buffer = self._by_key.get(key)
            if buffer is None:
                continue
            buffer.number()
            for number, texts, step, restarts in buffer.unsent():
                items.append((*key, number, texts, step, restarts))
                sent.append((buffer, buffer.next_to_send - 1))
                size += sum(map(len, texts)) + ITEM_BYTES * len(texts)
                if size > FRAME_BYTES_MAX:
                    yield self._frame(next_number(), items, sent)
                    items, sent, size = [], [], 0
            if buffer.is_over:
                items.append((*key, buffer.next_to_send, [], b"", False, True))
        if items:
            yield self._frame(next_number(), items, sent)

    def _frame(
        self, seq: int, items: list[tuple[object, ...]], sent: list[tuple[ChunkBuffer, int]]
    ) -> bytes:
        self._unacked[seq] = sent
        return encode(("pieces", seq, items))

    def ack(self, number: int) -> None:
        """Records that the node has acknowledged this frame."""
        for buffer, last_chunk_number in self._unacked.pop(number, ()):
            buffer.took(last_chunk_number)

    def take(self) -> list[tuple[AttemptKey, ChunkBuffer]]:
        """Takes the attempts that have new chunks or have just ended, with their buffers."""
        return [(key, self._by_key[key]) for key in self._take_due() if key in self._by_key]

    def resend(self) -> None:
        """Marks all kept chunks as unsent after a reconnect. That includes attempts that the node
        calls stale, because they may have ended with only the acknowledgement lost."""
        self._unacked = {}
        self._next_at = 0.0
        for key, buffer in self._by_key.items():
            buffer.resend()
            self._mark_due(key)


class ChunkPoster:
    """Sends chunks by HTTP requests, for the polling link. Each job has one request at a time."""

    def __init__(
        self,
        outbox: ChunkOutbox,
        put: Callable[[int, PiecesRequest], Awaitable[PiecesAnswer]],
    ) -> None:
        self._outbox = outbox
        self._put = put
        self._in_flight: dict[AttemptKey, asyncio.Task[None]] = {}

    def begin(self) -> None:
        """Starts sending all new chunks."""
        for key, buffer in self._outbox.take():
            if key not in self._in_flight:
                posting = asyncio.get_running_loop().create_task(self._post(key, buffer))
                self._in_flight[key] = posting

    async def end(self, key: AttemptKey) -> None:
        """Waits until the attempt's chunks are sent, because its result must follow them."""
        if (posting := self._in_flight.get(key)) is not None:
            await posting

    async def _post(self, key: AttemptKey, buffer: ChunkBuffer) -> None:
        try:
            is_over = False
            while not is_over:
                buffer.number()
                group = next(buffer.unsent(), None)
                if group is None and not buffer.is_over:
                    return
                number, texts, step, restarts = group or (buffer.next_to_send, [], b"", False)
                request = PiecesRequest(
                    pieces=[*map(Raw, texts)],
                    number=number,
                    oldest=buffer.oldest,
                    step=Raw(step) if step else UNSET,
                    restarts=restarts,
                    is_last=group is None,
                    attempt=key[1],
                )
                try:
                    answer = await self._put(key[0], request)
                except Unavailable:
                    buffer.resend(number)
                    continue
                if answer.next < number + (group is not None):
                    buffer.resend(answer.next)
                else:
                    buffer.took(buffer.next_to_send - 1)
                    is_over = group is None
        except QuorateError:
            buffer.drop()  # Another worker has the job by now.
            if buffer.is_over:  # A new leader needs to know where the attempt has ended.
                with suppress(QuorateError):
                    end_marker = PiecesRequest(
                        pieces=[],
                        number=buffer.end,
                        oldest=buffer.end,
                        step=UNSET,
                        restarts=False,
                        is_last=True,
                        attempt=key[1],
                    )
                    await self._put(key[0], end_marker)
        finally:
            del self._in_flight[key]
