"""Measures how long the most expensive requests block a node's event loop, in ms.

`python -m bench.loop` starts a node in this process, sends it every request and frame of
`bench.extreme_requests` from a thread, and times each callback in the loop thread's CPU time. It
repeats a slow request once, so that a busy machine causes no false alarms. The exit code is 1 if
both tries exceed `--limit` ms, or the first exceeds twice that. `--odd` is slow; use `--only` too.
"""

import argparse
import asyncio
import gc
import heapq
import http.client
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import aiohttp
import msgspec

from bench.busy_worker import HELD, WAYS, BusyWorker, ready_jobs
from bench.extreme_frames import FRAMES, frame
from bench.extreme_requests import Ask, asks, preparation
from bench.many_objects import fill
from bench.paths import odd_queries, path_of
from bench.placement import Hosts
from cluster.api.http.route_table import TABLE
from cluster.main import GC_THRESHOLDS
from cluster.services.base.decoding import max_items_by_field
from cluster.services.base.parameters import BODY_BYTES_MAX
from quorate.node import Node, Settings
from quorate.testing import free_port
from quorate.wire.frames import SUBPROTOCOL

ROOT = str(Path(__file__).parents[1])
SAMPLE_SECONDS = 0.003
SHOWN = 10  # This many of the slowest requests are listed, even if they are within the limit.
CREATED = 201
QUIET_SECONDS = 2.0  # After this time, a frame counts as handled.
REGISTER = msgspec.msgpack.encode(["register", {"tasks": ["t"], "speaks": ["all_reports"]}])


class Watch:
    """Tracks the slowest callback of this thread's loop since the last `read`, and its location."""

    def __init__(self) -> None:
        self._thread = threading.get_ident()
        self._longest_s = 0.0
        self._place = ""
        self._begun: float | None = None
        self._seen: dict[str, int] = {}  # Stack samples of the current callback, by location.

    @contextmanager
    def on(self) -> Iterator[None]:
        run = asyncio.Handle._run

        def timed(handle: asyncio.Handle) -> None:
            if threading.get_ident() != self._thread:
                run(handle)
                return
            self._seen = {}
            self._begun, began = time.perf_counter(), time.thread_time()
            run(handle)
            took_s, self._begun = time.thread_time() - began, None
            if took_s > self._longest_s:
                self._longest_s = took_s
                self._place = max(self._seen, key=self._seen.__getitem__, default="")

        asyncio.Handle._run = timed  # type: ignore[method-assign]
        stop = threading.Event()
        sampler = threading.Thread(target=self._sample, args=(stop,), daemon=True)
        sampler.start()
        try:
            yield
        finally:
            asyncio.Handle._run = run  # type: ignore[method-assign]
            stop.set()
            sampler.join()

    def _sample(self, stop: threading.Event) -> None:
        while not stop.wait(SAMPLE_SECONDS):
            begun = self._begun
            if begun is None or time.perf_counter() - begun < 4 * SAMPLE_SECONDS:
                continue
            frames = traceback.extract_stack(sys._current_frames()[self._thread])
            ours = [f for f in frames if f.filename.startswith(ROOT) and ".venv" not in f.filename]
            place = " > ".join(f"{f.filename[len(ROOT) + 1 :]}:{f.lineno}" for f in ours[-3:])
            self._seen[place] = self._seen.get(place, 0) + 1

    def read(self) -> tuple[float, str]:
        """Return the slowest callback's CPU time in ms and its location, and reset both."""
        found = self._longest_s * 1000, self._place
        self._longest_s, self._place = 0.0, ""
        return found


def send(port: int, ask: Ask) -> int:
    """Send a request. Return its status, or 0 if the node closed the connection instead."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=120)
    with suppress(OSError, http.client.HTTPException):
        try:
            connection.request(ask.method, ask.path, ask.body or None, {"Content-Type": ask.kind})
            answer = connection.getresponse()
            while answer.read(1 << 20):
                pass
            return answer.status
        finally:
            connection.close()
    return 0


def send_frame(port: int, kind: str) -> None:
    """Send a frame as a worker, and read the node's replies for `QUIET_SECONDS`."""
    said = [frame(kind)] if kind == "register" else [REGISTER, frame(kind)]

    async def talk() -> None:
        url = f"http://127.0.0.1:{port}/v1/workers/stream"
        async with (
            aiohttp.ClientSession() as session,
            session.ws_connect(url, protocols=(SUBPROTOCOL,), max_msg_size=0) as worker,
        ):
            for each in said:
                await worker.send_bytes(each)
                if each is said[0]:
                    await worker.receive()  # Wait for the reply to the registration.
            with suppress(TimeoutError):
                async with asyncio.timeout(QUIET_SECONDS):
                    async for _ in worker:
                        pass

    asyncio.run(talk())


class Survey:
    """Sends the requests one at a time, and reports those that blocked the loop for too long."""

    def __init__(self, node: Node, port: int, limit_ms: float) -> None:
        self._node = node
        self.slow = self.count = 0
        self.dearest: list[tuple[float, str]] = []
        self._port = port
        self._limit_ms = limit_ms
        self._watch = Watch()

    async def run(self, size: int, is_odd: bool, only: list[str], batches: int) -> None:
        def is_wanted(row: str) -> bool:
            return not only or any(text in row for text in only)

        with self._watch.on():
            for ask in preparation(batches):
                await asyncio.to_thread(send, self._port, ask)
            for endpoint in TABLE:
                row = f"{endpoint.method} {endpoint.path}"
                if not is_wanted(row):
                    continue
                if is_odd and endpoint.body is not None:
                    odd_size = size if endpoint.large else min(size, BODY_BYTES_MAX)
                    await self._row(
                        row, asks(row, size, odd_size, max_items_by_field(endpoint.body))
                    )
                else:
                    await self._row(row, asks(row, size))
                for what, query in odd_queries(endpoint.query) if is_odd else ():
                    ask = Ask(what, endpoint.method, f"{path_of(row)}?{query}")
                    await self._ask(partial(self._request, row, ask))
            for kind in FRAMES if is_wanted("frames") else ():
                await self._ask(partial(self._frame, kind))
            if is_wanted("workers"):
                await self._busy_workers()
            if is_wanted("hosts"):
                await self._many_hosts()

    async def _many_hosts(self) -> None:
        async def post(path: str, body: Any) -> None:
            ask = Ask("", "POST", path, msgspec.json.encode(body))
            assert await asyncio.to_thread(send, self._port, ask) == CREATED

        self._watch.read()
        async for what in Hosts(self._node, post).steps():
            await self._told(what)

    async def _busy_workers(self) -> None:
        for ask in ready_jobs():
            await asyncio.to_thread(send, self._port, ask)
        own, theirs = asyncio.get_running_loop(), asyncio.new_event_loop()
        for way in WAYS:
            worker = BusyWorker(self._port)
            self._watch.read()
            await own.run_in_executor(None, theirs.run_until_complete, worker.take())
            await self._told(f"a worker takes {HELD:,} jobs")
            await own.run_in_executor(None, theirs.run_until_complete, worker.come_back())
            await self._told("it comes back with them")
            await own.run_in_executor(None, theirs.run_until_complete, worker.end(way))
            await self._told(f"it ends with them: {way}")
        theirs.close()

    async def _row(self, row: str, wanted: Iterator[Ask]) -> None:
        while (ask := await asyncio.to_thread(next, wanted, None)) is not None:
            await self._ask(partial(self._request, row, ask))

    async def _request(self, row: str, ask: Ask) -> str:
        status = await asyncio.to_thread(send, self._port, ask)
        return f"{row}: {ask.what} ({status})"

    async def _frame(self, kind: str) -> str:
        await asyncio.to_thread(send_frame, self._port, kind)
        return f"frame `{kind}`"

    async def _ask(self, ask: Callable[[], Awaitable[str]]) -> None:
        self._watch.read()
        what = await ask()
        first_ms, place = await self._held()
        again_ms = first_ms
        if first_ms > self._limit_ms:
            await ask()
            again_ms, _ = await self._held()
        self._tell(first_ms, again_ms, what, place)

    async def _told(self, what: str) -> None:
        took_ms, place = await self._held()
        self._tell(took_ms, took_ms, what, place)

    async def _held(self) -> tuple[float, str]:
        await asyncio.sleep(0.01)  # Include work that follows the response.
        return self._watch.read()

    def _tell(self, took_ms: float, again_ms: float, what: str, place: str) -> None:
        self.count += 1
        # A repeated write may have less to do, so a first try above twice the limit also fails.
        counted_ms = max(min(took_ms, again_ms), took_ms / 2)
        self.slow += counted_ms > self._limit_ms
        self.dearest = heapq.nlargest(SHOWN, (*self.dearest, (counted_ms, what)))
        if took_ms > self._limit_ms:
            again = "" if again_ms == took_ms else f", then {again_ms:.0f} ms"
            print(f"| {took_ms:.0f} ms{again} | {what} | {place} |", flush=True)


async def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--limit", type=float, default=50.0)
    parser.add_argument("--size", type=int, default=(8 << 20) - 1024, help="largest body, in bytes")
    parser.add_argument(
        "--odd", action="store_true", help="also send invalid requests to each route"
    )
    parser.add_argument(
        "--only",
        nargs="+",
        default=[],
        help="run only routes that contain a given text, or the groups frames, workers and hosts",
    )
    parser.add_argument(
        "--crowded",
        action="store_true",
        help="first create 100,000 schedules, tags, locks and limits",
    )
    parser.add_argument("--batches", type=int, default=10, help="10,000-job batches to preload")
    options = parser.parse_args()
    port = free_port()
    with tempfile.TemporaryDirectory() as folder:
        address, peer = f"127.0.0.1:{port}", f"127.0.0.1:{free_port()}"
        settings = Settings(http=address, listen=peer, data=Path(folder), fsync=False)
        async with Node(settings) as node:
            await node.ready()
            gc.collect()
            gc.freeze()
            gc.set_threshold(*GC_THRESHOLDS)
            if options.crowded:
                await fill(node)
            survey = Survey(node, port, options.limit)
            await survey.run(options.size, options.odd, options.only, options.batches)
    for took_ms, what in survey.dearest:
        print(f"{took_ms:5.0f} ms  {what}")
    print(f"{survey.slow} of {survey.count} held the loop for more than {options.limit:g} ms")
    return int(survey.slow > 0)


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
