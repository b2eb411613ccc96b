"""The bounded queue of outgoing frames for one worker, and the task that sends them. A small frame
is sent immediately if the queue is empty.

It also sends a heartbeat when the connection is idle, and closes it when the worker is silent.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable

from aiohttp import web

from cluster.api.workers import frame_codec

FRAMES_MAX = 10_000
BYTES_MAX = 64 << 20
AT_ONCE_BYTES = 16 << 10  # An idle socket accepts this much without blocking.
PULSE_SLOTS = 16  # timer slots per third of the TTL; connections in one slot wake together
CLOSE_SECONDS = 1.0  # for the peer to answer the close


class FrameQueue:
    """Sends frames to one worker. `put` never blocks. If the queue fills up, the worker is
    considered unreachable and is disconnected."""

    def __init__(
        self, socket: web.WebSocketResponse, transport: asyncio.Transport | None, ttl_s: float
    ) -> None:
        self.closing = False
        self._transport = transport
        self._socket = socket
        self._ttl_s = ttl_s
        self._queue: deque[bytes | Callable[[], bytes]] = deque()
        self._bytes = 0
        self._wake = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        self._last_frame_s = self._loop.time()
        self._sending_s = 0.0  # when the current send started, or 0
        self._is_idle = False  # the task waits for something to send
        self._is_quiet = True  # nothing was put since the last pulse
        self._timer: asyncio.TimerHandle | None = None

    def put(self, frame: bytes) -> None:
        """Queues a frame behind all others."""
        if self.closing:
            return
        if self._is_idle and len(frame) <= AT_ONCE_BYTES and self._send_now(frame):
            return
        if len(self._queue) >= FRAMES_MAX or self._bytes + len(frame) > BYTES_MAX:
            self._cut_off()
            return
        self._queue.append(frame)
        self._bytes += len(frame)
        self._is_quiet = False
        self._wake.set()

    def _send_now(self, frame: bytes) -> bool:
        """Sends a frame synchronously if nothing is queued, which cuts dispatch latency. Returns
        False if the frame must be queued."""
        transport = self._transport
        if self._queue or transport is None or transport.get_write_buffer_size():
            return False
        self._is_quiet = False
        sending = self._socket.send_bytes(frame)
        try:
            sending.send(None)
        except StopIteration:
            return True
        except ConnectionError:
            pass
        sending.close()
        self._cut_off()  # The worker is gone, or the send blocked unexpectedly.
        return True

    def put_later(self, make: Callable[[], bytes]) -> None:
        """Queues a function that builds a large frame just before it is sent, to save memory."""
        if self.closing:
            return
        if len(self._queue) >= FRAMES_MAX:
            self._cut_off()
            return
        self._queue.append(make)
        self._is_quiet = False
        self._wake.set()

    def put_first(self, frame: bytes) -> None:
        """Queues a frame ahead of all others."""
        if not self.closing:
            self._queue.appendleft(frame)
            self._bytes += len(frame)
            self._wake.set()

    def note_activity(self) -> None:
        """Records that a frame arrived from the worker."""
        self._last_frame_s = self._loop.time()

    def close(self, last: bytes | None) -> None:
        """Send what is queued and `last`, then close the socket. Later calls do nothing."""
        if self.closing:
            return
        if last is not None:
            self._queue.append(last)
        self.closing = True
        self._wake.set()

    def _cut_off(self) -> None:
        self._queue.clear()
        self.close(None)

    def _abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    async def run(self) -> None:
        """Sends frames until the queue is closed or the worker is gone, then closes the socket. A
        worker that reads nothing for a whole TTL counts as gone."""
        self._timer = self._loop.call_at(self._next_pulse_s(), self._pulse)
        try:
            while not self.closing:
                self._is_idle = True
                await self._wake.wait()
                self._is_idle = False
                await self._send()
            await self._send()
        except ConnectionError:
            pass
        finally:
            self.closing, self._is_idle = True, False
            self._timer.cancel()
            await self._close_socket()

    def _pulse(self) -> None:
        """Checks the timeouts and sends a heartbeat, three times per TTL. A timer for each frame
        would cost more than the frame."""
        now_s = self._loop.time()
        if self._sending_s and now_s - self._sending_s > self._ttl_s:
            self._cut_off()
            self._abort()  # unblocks the pending send
        elif self._is_quiet and now_s - self._last_frame_s > self._ttl_s:
            self.close(None)
        elif not self.closing:
            if self._is_quiet:
                self.put(frame_codec.HEARTBEAT)
            self._is_quiet = True
        self._timer = self._loop.call_at(self._next_pulse_s(), self._pulse)

    def _next_pulse_s(self) -> float:
        """Returns the time of the next pulse: a third of the TTL ahead, rounded down to a shared
        slot so that a thousand workers do not wake the node a thousand times."""
        third_s = self._ttl_s / 3
        slot_s = third_s / PULSE_SLOTS
        return (self._loop.time() + third_s) // slot_s * slot_s

    async def _send(self) -> None:
        self._wake.clear()
        queue = self._queue
        while queue:
            frame = queue.popleft()
            if isinstance(frame, bytes):
                self._bytes = max(self._bytes - len(frame), 0)
            else:
                frame = frame()
            self._sending_s = self._loop.time()
            await self._socket.send_bytes(frame)
            self._sending_s = 0.0

    async def _close_socket(self) -> None:
        try:
            async with asyncio.timeout(CLOSE_SECONDS):
                await self._socket.close()
        except TimeoutError:
            self._abort()  # the peer does not even answer the close
