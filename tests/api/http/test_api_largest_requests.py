"""Tests that large requests do not block the event loop, and that every route and frame has some.

`python -m bench.loop` sends these requests to a node and measures how long each blocks its loop.
"""

import asyncio
import gc
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import get_args

import pytest

import bench.loop
from bench.extreme_frames import FRAMES
from bench.extreme_requests import ROWS, Ask, asks
from bench.loop import send, send_frame
from bench.many_objects import fill
from cluster.actors.time_slicing import TimeSlicer
from cluster.api.http.route_table import TABLE
from cluster.consensus.replication import applier
from quorate.node import Node, Settings
from quorate.testing import free_port
from quorate.wire.frames import from_worker
from tests.stopped_clock import stopped_clock

SIZE = 1_000


def test_every_route_and_every_frame_has_its_extremes() -> None:
    assert ROWS.keys() == {f"{row.method} {row.path}" for row in TABLE}
    assert FRAMES.keys() == from_worker.KNOWN
    assert len(get_args(from_worker.Incoming)) == len(FRAMES)
    assert all(any(asks(row, SIZE, SIZE)) for row in ROWS)


# Requests that block the loop unless they are split into steps: the route and the case's name.
OFFENDERS = [
    ("POST /v1/jobs/batch", "like jobs"),
    ("POST /v1/queues/{name}/purge", "a full queue"),
    ("POST /v1/jobs/batch", "jobs that are all different"),
    ("POST /v1/jobs/batch", "priorities in turn"),
    ("POST /v1/jobs/batch", "two kinds in turn"),
    ("POST /v1/jobs/batch", "commands"),
    ("POST /v1/jobs/status", "ids of nothing"),
    ("POST /v1/schedules", "a thousand times, twenty times over"),
    ("POST /v1/workflows", "a thousand steps"),
]
FRAMES_THAT_HELD = ("register", "credit")  # credit: with tens of thousands of ready jobs
CALLS_MAX = 60_000  # function calls in one iteration of the event loop


class Turns:
    """Records the most Python and C function calls that one event loop callback makes."""

    def __init__(self) -> None:
        self._calls = 0
        self.longest = 0

    @contextmanager
    def counted(self) -> Iterator[None]:
        run = asyncio.Handle._run
        loop_thread = threading.get_ident()

        def counting(handle: asyncio.Handle) -> None:
            if threading.get_ident() == loop_thread:
                self._calls = 0
            run(handle)
            if threading.get_ident() == loop_thread:
                self.longest = max(self.longest, self._calls)

        def count(frame: object, event: str, argument: object) -> None:
            self._calls += event in ("call", "c_call")

        asyncio.Handle._run = counting  # type: ignore[method-assign]
        gc.disable()  # The collector would run the finalizers of unrelated objects.
        sys.setprofile(count)
        try:
            yield
        finally:
            sys.setprofile(None)
            gc.enable()
            asyncio.Handle._run = run  # type: ignore[method-assign]


# Requests that scan a whole table, and must do so in steps.
CROWDED = (
    "/v1/jobs?limit=1&tag=nobody", "/v1/jobs/count?tag=nobody",
    "/v1/dlq?limit=1&tag=nobody", "/v1/queues?limit=1",
    "/v1/tasks?limit=1", "/v1/limits?limit=1", "/v1/locks?limit=1",
    "/v1/schedules?limit=1&order=next_run", "/v1/tenants", "/v1/alerts",
)  # fmt: skip


@pytest.mark.real
async def test_table_scans_do_not_block_the_event_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(TimeSlicer, "step", TimeSlicer.pause)  # every step ends a slice
    port, found = free_port(), dict[str, int]()
    settings = Settings(
        http=f"127.0.0.1:{port}", listen=f"127.0.0.1:{free_port()}", data=tmp_path, fsync=False
    )
    async with Node(settings) as node:
        await node.ready()
        await fill(node, 0.05)
        with stopped_clock():  # The node's periodic work would count.
            for path in [*CROWDED, *CROWDED]:  # The first request imports code and builds indexes.
                turns = Turns()
                with turns.counted():
                    status = await asyncio.to_thread(send, port, Ask("", "GET", path))
                assert status == 200
                found[path] = min(turns.longest, found.get(path, turns.longest))
    assert max(found.values()) <= 3_500, found


@pytest.mark.real
async def test_extreme_requests_do_not_block_the_event_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(applier, "SLICE_S", -1.0)  # every step of an entry ends a slice
    monkeypatch.setattr(TimeSlicer, "step", TimeSlicer.pause)  # The speed must not matter.
    monkeypatch.setattr(bench.loop, "QUIET_SECONDS", 0.3)
    port, found = free_port(), dict[str, int]()
    settings = Settings(
        http=f"127.0.0.1:{port}", listen=f"127.0.0.1:{free_port()}", data=tmp_path, fsync=False
    )
    async with Node(settings) as node:
        await node.ready()
        for row, what in OFFENDERS:
            ask = next(ask for ask in asks(row, 1 << 20) if ask.what == what)
            turns = Turns()
            with turns.counted():
                status = await asyncio.to_thread(send, port, ask)
            assert not 400 <= status < 500  # a starved machine may give up waiting
            found[f"{row}: {what}"] = turns.longest
        for kind in FRAMES_THAT_HELD:
            turns = Turns()
            with turns.counted():
                await asyncio.to_thread(send_frame, port, kind)
            found[f"frame {kind}"] = turns.longest
    assert max(found.values()) <= CALLS_MAX, found
