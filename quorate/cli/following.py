"""Gathers the log of a running cluster in rounds: a backup, what followed it, and a backup again.

A node is read from, a follower if there is one, and another one when it goes. No member is added,
and nothing is asked of a majority.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Awaitable, Callable
from itertools import count
from pathlib import Path
from typing import Any

from ..clients.client import Client
from ..clients.resources.backups import check
from ..errors import Conflict, NotFound, QuorateError, Unavailable
from .output import complain

FIRST_SECONDS, LONGEST_SECONDS = 30.0, 600.0  # of a round; each is twice as long as the last one
LOG_BYTES_MAX = 512 << 20  # of a round
PATIENCE_SECONDS = 60.0  # while no node can be read from
AGAIN_SECONDS = 0.5
FIRST, LAST = "first.tar", "last.tar"

Judge = Callable[[Path], Awaitable[bool]]  # a round; False: the rest need not be looked at


async def follow(
    client: Client,
    seconds: float,
    scratch: Path,
    judge: Judge,
    judge_past: Callable[[], Awaitable[bool]] | None = None,
) -> None:
    """For so long; `judge` is given each round while the next one is gathered. `judge_past` is
    called once the first backup is there, so that the past leads as far as that. Raises Unavailable
    if no node can be read from for a minute."""
    ends, length, before = time.monotonic() + seconds, FIRST_SECONDS, None
    has_begun = asyncio.Event()

    async def past() -> bool:
        await has_begun.wait()
        return judge_past is None or await judge_past()

    judging: asyncio.Future[bool] = asyncio.ensure_future(past())
    for number in count(1):
        left = ends - time.monotonic()
        if before is not None and left <= 0:
            break
        folder = scratch / str(number)
        folder.mkdir()
        if before is not None:
            os.link(before / LAST, folder / FIRST)
        round_ = Round(client, folder, has_begun, judging)
        gathering = asyncio.ensure_future(round_.gather(min(left, length)))
        try:
            both: set[asyncio.Future[Any]] = {gathering, judging}
            await asyncio.wait(both, return_when="FIRST_COMPLETED")
            has_begun.set()  # The past is worth judging even where nothing can be followed.
            if not await judging:
                return
            await gathering
        finally:
            gathering.cancel()
            await asyncio.gather(gathering, return_exceptions=True)
        judging, before = asyncio.ensure_future(judge(folder)), folder
        length = min(2 * length, LONGEST_SECONDS)
    await judging


class Round:
    """Fills a folder, in which there may be the first backup already; `has_begun` is set once it
    is. It lasts as long as `judging` does, since nodes keep their log for nobody who pauses."""

    def __init__(
        self, client: Client, folder: Path, has_begun: asyncio.Event, judging: asyncio.Future[bool]
    ) -> None:
        self._client = client
        self._folder = folder
        self._has_begun = has_begun
        self._judging = judging
        self._began = 0  # the entry of the first backup; it outlasts `_forget`
        self._files = 0
        self._reached = 0  # the last entry that was told
        self._wanted: int | None = None  # that of the last backup

    async def gather(self, seconds: float) -> None:
        """Until so much time is over and the last backup is there."""
        ends, gives_up = time.monotonic() + seconds, time.monotonic() + PATIENCE_SECONDS
        while True:
            error: QuorateError = Unavailable("the cluster names no node that can be read from")
            for node in await nodes_to_read(self._client):
                reached = self._reached
                try:
                    async with only(node) as one:
                        if await self._listen(one, ends):
                            return
                except NotFound:
                    raise Unavailable(
                        "the cluster's release cannot tell its log while it grows: leave --for away"
                    ) from None
                except Conflict:  # the log went on too long without us
                    self._forget()
                except QuorateError as refused:
                    error = refused
                if self._reached > reached:
                    gives_up = time.monotonic() + PATIENCE_SECONDS
            if time.monotonic() > gives_up:
                raise error
            await asyncio.sleep(AGAIN_SECONDS)

    def _forget(self) -> None:
        for file in self._folder.iterdir():
            file.unlink()
        self._reached, self._wanted = 0, None

    async def _listen(self, node: Client, ends: float) -> bool:
        """To one node; False: it has ended, and another one goes on."""
        first, last = self._folder / FIRST, self._folder / LAST
        if not first.exists():
            await node.backups.save(first, consistency="stale")
        if not self._reached:
            self._reached = (await asyncio.to_thread(check, first))["index"]
            if 0 < self._began < self._reached:
                complain(
                    f"entries {self._began + 1} to {self._reached} were not followed: the nodes no "
                    "longer had them. Rehearse again to have them applied"
                )
            self._began = self._reached
            self._has_begun.set()
        self._files += 1
        path = self._folder / f"log-{self._reached + 1:020d}-{self._files:016x}.kept"
        saving: asyncio.Future[dict[str, Any]] | None = None
        telling = node.backups.follow_log(path, self._reached)
        try:
            async for reached in telling:
                self._reached = reached
                is_due = time.monotonic() >= ends and self._judging.done()
                is_over = is_due or path.stat().st_size > LOG_BYTES_MAX
                if is_over and saving is None and self._wanted is None:
                    saving = asyncio.ensure_future(node.backups.save(last, consistency="stale"))
                if saving is not None and saving.done():
                    self._wanted, saving = saving.result()["index"], None
                if self._wanted is not None and self._reached >= self._wanted:
                    return True
        finally:
            await telling.aclose()
            if saving is not None:
                saving.cancel()
        return False


async def nodes_to_read(client: Client) -> list[str]:
    """Followers first: the leader has enough to do."""
    given = client.transport.nodes
    try:
        members = (await client.cluster())["members"]
    except QuorateError:
        return list(given)
    members.sort(key=lambda each: (not each["connected"], each["role"] == "leader"))
    return list(dict.fromkeys([*(each["http"] for each in members if each["http"]), *given]))


def only(node: str) -> Client:
    """Asks this node and no other."""
    return Client(node, retry_seconds=0, consistency="stale", follow_members=False)
