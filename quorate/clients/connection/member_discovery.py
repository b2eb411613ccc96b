"""Keeps a client's addresses those of the cluster's members while it lives.

One request is held by some node until the members change, so that an idle client neither asks again
and again nor misses that all machines were replaced since its last call. The async client does this
in a task. The blocking client does it in a daemon thread, which no call ever waits for.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import threading
import time
import weakref
from collections.abc import Awaitable, Callable
from contextvars import Context as Variables
from typing import Any

import aiohttp
import msgspec

from ...errors import ClientClosed
from ...wire.cluster import MembersAnswer
from .addresses import Addresses
from .credentials import Credentials
from .http1 import NOT_SENT, Answer, Timeout, target_of
from .sockets import Sockets

FIRST_SECONDS = 1.0  # a script that ends before needs no members
HOLD_FIRST_SECONDS = 2.0  # what has just changed may soon change again
HOLD_MAX_SECONDS = 50.0  # shorter than the patience of common proxies
PAUSE_FIRST_SECONDS = 1.0
PAUSE_MAX_SECONDS = 60.0
TROUBLE_SECONDS = 30.0  # nobody who knows a leader could tell; for so long that is asked on
CONNECT_SECONDS = 3.0
VIEW_BYTES_MAX = 1 << 20
LEADER_HEADER = "X-Quorate-Leader"

Get = Callable[[str, str, Timeout], Awaitable[Answer]]  # Takes a node, and a path with its query.
_FAILURES = (aiohttp.ClientError, TimeoutError, OSError, ValueError)


async def read_view(answer: aiohttp.ClientResponse) -> bytes:
    """What a node says of the cluster. ValueError when that is too long to be true."""
    view = bytearray()
    async for piece in answer.content.iter_chunked(1 << 16):
        view += piece
        if len(view) > VIEW_BYTES_MAX:
            raise ValueError(f"more than {VIEW_BYTES_MAX} bytes about a cluster")
    return bytes(view)


class Following:
    """Of one session; ends by `close`, with its owner or with the loop, whichever comes first."""

    def __init__(self, owner: object, session: aiohttp.ClientSession, addresses: Addresses) -> None:
        loop = asyncio.get_running_loop()

        async def get(node: str, target: str, timeout: Timeout) -> Answer:
            limits = aiohttp.ClientTimeout(total=timeout.total, sock_connect=timeout.connect)
            async with session.get(node + target, timeout=limits) as answer:
                return Answer(answer.status, answer.headers, await read_view(answer))

        follower = _Follower(addresses, get, asyncio.sleep, in_parallel=True)
        task = self._task = loop.create_task(
            follower.run(), name="quorate-members", context=Variables()
        )

        def end() -> None:
            with contextlib.suppress(RuntimeError):  # the loop has ended before
                loop.call_soon_threadsafe(task.cancel)

        # A client that nobody closes must not be held alive by this.
        self.end = weakref.finalize(owner, end)
        self.end.atexit = False

    async def close(self) -> None:
        """On the loop where it began, or on any other once that one is closed."""
        self.end.detach()
        if self._task.get_loop().is_closed():
            return
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)


class FollowingThread:
    """The same for a blocking client. It ends with `end`, or with its owner."""

    def __init__(self, owner: object, credentials: Credentials, addresses: Addresses) -> None:
        sockets = Sockets(credentials, answer_bytes_max=VIEW_BYTES_MAX)
        ended = threading.Lock()  # Unlike an Event, it is safe to signal from a finalizer.
        ended.acquire()

        async def get(node: str, target: str, timeout: Timeout) -> Answer:
            return sockets.ask("GET", node, target, None, {}, timeout)

        async def sleep(seconds: float) -> None:
            if ended.acquire(timeout=seconds):
                raise ClientClosed

        def follow() -> None:
            with contextlib.suppress(ClientClosed):
                _Follower(addresses, get, sleep, in_parallel=False).run().send(None)

        def end() -> None:
            ended.release()
            sockets.close()

        self.end = weakref.finalize(owner, end)
        self.end.atexit = False
        with contextlib.suppress(RuntimeError):  # Calls work even where no thread can start.
            threading.Thread(target=follow, name="quorate-members", daemon=True).start()


class _Follower:
    """Asks and learns, through any trouble."""

    def __init__(
        self,
        addresses: Addresses,
        get: Get,
        sleep: Callable[[float], Awaitable[None]],
        *,
        in_parallel: bool,
    ) -> None:
        self._get = get
        self._sleep = sleep
        self._in_parallel = in_parallel
        self._addresses = addresses
        self._epoch: int | None = None  # of the members that are known
        self._hold_seconds = HOLD_FIRST_SECONDS
        self._can_hold = True
        self._failed: set[str] = set()  # in a row: nodes that could not tell

    async def run(self) -> None:
        """Until it is cancelled."""
        await self._sleep(FIRST_SECONDS)
        pause_seconds, answered_at = PAUSE_FIRST_SECONDS, time.monotonic()
        while True:
            began_at, is_news, is_new_trouble = time.monotonic(), False, False
            try:
                is_news = await self._learn()
                self._failed.clear()
                answered_at = time.monotonic()
            except _FAILURES:
                self._epoch = None
                if self._next_node() is not None:
                    continue  # soon the others may be gone, too
                self._failed.clear()
                is_new_trouble = time.monotonic() - answered_at < TROUBLE_SECONDS
            await self._prove(is_news)
            was_held = time.monotonic() - began_at > HOLD_FIRST_SECONDS / 2
            # Whatever answers at once and tells nothing new is asked less and less. News is often
            # followed by more, and so is trouble that has just begun, an election for example:
            # whoever waited then would know only nodes that are gone.
            longer_seconds = min(2 * pause_seconds, PAUSE_MAX_SECONDS)
            is_moving = was_held or is_news or is_new_trouble
            pause_seconds = PAUSE_FIRST_SECONDS if is_moving else longer_seconds
            await self._sleep(random.uniform(pause_seconds / 2, pause_seconds))

    def _next_node(self) -> str | None:
        """Any good one, or after a failure the best of those that have not failed."""
        now = time.monotonic()
        if not self._failed:
            return self._addresses.any(now)
        return next((n for n in self._addresses.in_turn(now) if n not in self._failed), None)

    async def _learn(self) -> bool:
        """Asks one node who belongs to the cluster; whether that is news."""
        addresses, node = self._addresses, self._next_node()
        assert node is not None
        self._failed.add(node)  # until it has answered
        params: dict[str, Any] = {"consistency": "stale"}
        if self._can_hold and self._epoch is not None:
            params |= {"epoch": self._epoch, "wait": self._hold_seconds}
        timeout = Timeout(self._hold_seconds + 10.0, CONNECT_SECONDS)
        try:
            answer = await self._get(node, target_of("/v1/cluster/members", params), timeout)
        except NOT_SENT:
            addresses.left(node, time.monotonic(), is_silent=True)
            raise
        if "wait" in params and 400 <= answer.status < 500:
            self._can_hold = False  # an older release knows no such request
        if answer.status >= 400:
            raise ValueError(f"{node} has answered with status {answer.status}")
        told = msgspec.json.decode(answer.body, type=MembersAnswer)
        if LEADER_HEADER not in answer.headers:
            raise ValueError(f"{node} is cut off or removed: what it knows is of the past")
        addresses.learn([(member.id, member.http) for member in told.members], node)
        is_news, self._epoch = told.epoch != self._epoch, told.epoch
        longer_seconds = min(2 * self._hold_seconds, HOLD_MAX_SECONDS)
        self._hold_seconds = HOLD_FIRST_SECONDS if is_news else longer_seconds
        return is_news

    async def _prove(self, is_news: bool) -> None:
        """Uses no address that the cluster names before the member itself has answered there:
        others may not reach it from here, or find something else."""
        unproven = self._addresses.unproven(time.monotonic(), is_news=is_news)
        if self._in_parallel:
            await asyncio.gather(*(self._prove_one(*member) for member in unproven))
        else:
            for member in unproven:
                await self._prove_one(*member)

    async def _prove_one(self, member_id: str, url: str) -> None:
        try:
            answer = await self._get(url, "/v1/cluster", Timeout(CONNECT_SECONDS, CONNECT_SECONDS))
            view = msgspec.json.decode(answer.body)
        except _FAILURES:
            view = None
        if isinstance(view, dict) and view.get("node_id") == member_id:
            self._addresses.prove(member_id, url)
        else:
            self._addresses.left(url, time.monotonic(), is_silent=True)
