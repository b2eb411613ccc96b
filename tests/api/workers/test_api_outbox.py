"""Tests the send queue of a worker's stream: ordering, heartbeats and timeouts."""

import asyncio
import functools
from collections.abc import Callable, Coroutine
from typing import Any, cast

from cluster.api.workers import frame_codec
from cluster.api.workers.stream_websocket import SEND_NOW_BYTES_MAX, TICK_SLOTS, FrameQueue
from quorate.testing.simulation.virtual_time_loop import run_virtual

TTL_S = 3.0


def virtual(test: Callable[[], Coroutine[Any, Any, None]]) -> Callable[[], None]:
    @functools.wraps(test)
    def run() -> None:
        run_virtual(test())

    return run


class Wire:
    """A fake WebSocket that records sent frames, and blocks sending while `open` is cleared."""

    def __init__(self) -> None:
        self.taken: list[tuple[float, bytes]] = []
        self.open = asyncio.Event()
        self.open.set()
        self.aborted_s = 0.0
        self.closed = False

    async def send_bytes(self, frame: bytes) -> None:
        await self.open.wait()
        if self.aborted_s:
            raise ConnectionResetError
        self.taken.append((asyncio.get_running_loop().time(), frame))

    def get_write_buffer_size(self) -> int:
        return 0 if self.open.is_set() else 1

    async def close(self) -> None:
        self.closed = True

    def abort(self) -> None:
        self.aborted_s = asyncio.get_running_loop().time()
        self.open.set()


def outbox_of(wire: Wire) -> tuple[FrameQueue, asyncio.Task[None]]:
    outbox = FrameQueue(cast(Any, wire), cast(Any, wire), TTL_S)
    return outbox, asyncio.create_task(outbox.run())


@virtual
async def test_heartbeats_are_sent_only_when_the_stream_is_idle() -> None:
    wire = Wire()
    outbox, running = outbox_of(wire)
    for _ in range(6):
        outbox.put(b"x")
        outbox.note_activity()
        await asyncio.sleep(0.5)
    assert [frame for _, frame in wire.taken] == [b"x"] * 6
    await asyncio.sleep(2.1)
    outbox.note_activity()
    assert [frame for _, frame in wire.taken[6:]] == [frame_codec.HEARTBEAT] * 2
    outbox.close(b"last")
    await running
    assert wire.taken[-1][1] == b"last" and wire.closed


@virtual
async def test_small_frames_are_sent_at_once_unless_others_are_queued() -> None:
    wire = Wire()
    outbox, running = outbox_of(wire)
    await asyncio.sleep(0)
    outbox.put(b"1")
    assert [frame for _, frame in wire.taken] == [b"1"]
    outbox.put(b"2" * (SEND_NOW_BYTES_MAX + 1))
    outbox.put(b"3")
    assert len(wire.taken) == 1
    await asyncio.sleep(0)
    wire.open.clear()
    outbox.put(b"4")
    await asyncio.sleep(0)
    assert len(wire.taken) == 3
    wire.open.set()
    outbox.close(b"5")
    await running
    assert [frame[:1] for _, frame in wire.taken] == [b"1", b"2", b"3", b"4", b"5"]


@virtual
async def test_a_worker_that_has_just_gone_is_noticed_when_something_is_sent() -> None:
    wire = Wire()
    outbox, running = outbox_of(wire)
    await asyncio.sleep(0.1)
    wire.abort()
    outbox.put(b"1")
    assert outbox.closing
    await running
    assert wire.closed


@virtual
async def test_a_worker_that_is_silent_for_a_ttl_is_disconnected() -> None:
    wire = Wire()
    outbox, running = outbox_of(wire)
    await running
    assert outbox.closing and wire.closed
    assert TTL_S < asyncio.get_running_loop().time() <= TTL_S * 4 / 3 + 0.01


@virtual
async def test_a_worker_that_reads_nothing_for_a_ttl_is_cut_off() -> None:
    wire = Wire()
    outbox, running = outbox_of(wire)
    await asyncio.sleep(0.1)
    wire.open.clear()
    for _ in range(100):
        outbox.put(b"x")
    while not running.done():
        await asyncio.sleep(0.1)
        outbox.note_activity()
    assert TTL_S < wire.aborted_s <= TTL_S * 5 / 3
    assert outbox.closing and wire.taken == []


@virtual
async def test_heartbeats_of_many_idle_streams_share_few_timer_ticks() -> None:
    """Each distinct tick wakes the node up once."""
    wires = [Wire() for _ in range(100)]
    outboxes = []
    for wire in wires:
        outboxes.append(outbox_of(wire))
        await asyncio.sleep(TTL_S / 3 / len(wires))
    await asyncio.sleep(TTL_S / 3)
    moments = {round(at, 6) for wire in wires for at, _ in wire.taken[:1]}
    assert all(wire.taken for wire in wires)
    assert len(moments) <= TICK_SLOTS + 1
    for outbox, running in outboxes:
        outbox.close(None)
        await running
