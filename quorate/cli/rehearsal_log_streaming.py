"""Streams the log of a running cluster for `quorate rehearse --for`.

Each round collects a backup, the log entries after it, and a second backup. The log is read from
one node, preferably a follower, with failover to the others. This adds no member to the cluster and
needs no quorum.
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

FIRST_SECONDS, LONGEST_SECONDS = 30.0, 600.0  # Each round lasts twice as long as the previous one.
LOG_BYTES_MAX = 512 << 20  # per round
UNREADABLE_SECONDS_MAX = 60.0  # How long to retry while no node is readable.
RETRY_SECONDS = 0.5
FIRST, LAST = "first.tar", "last.tar"

Judge = Callable[[Path], Awaitable[bool]]  # Checks a round's folder. False stops the run.


async def follow(
    client: Client,
    seconds: float,
    scratch: Path,
    judge: Judge,
    judge_past: Callable[[], Awaitable[bool]] | None = None,
) -> None:
    """Follows the log for `seconds`, and passes each round to `judge` while the next round is
    collected.

    `judge_past` checks the log from before the first round. It is called once the first backup
    exists, so that the log it fetches extends up to that backup. Raises Unavailable if no node is
    readable for a minute.
    """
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
            has_begun.set()  # Check the earlier log even if following fails.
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
    """Collects one round (a backup, the log after it and a second backup) in a folder.

    The folder may already hold the first backup. `has_begun` is set once that backup exists. The
    round lasts at least until `judging`, the previous check, is done, because nodes do not retain
    their log for a reader that pauses.
    """

    def __init__(
        self, client: Client, folder: Path, has_begun: asyncio.Event, judging: asyncio.Future[bool]
    ) -> None:
        self._client = client
        self._folder = folder
        self._has_begun = has_begun
        self._judging = judging
        self._began = 0  # Log index of the first backup. `_forget` keeps it.
        self._files = 0
        self._reached = 0  # Index of the last entry received.
        self._wanted: int | None = None  # Log index of the last backup.

    async def gather(self, seconds: float) -> None:
        """Collects the log until `seconds` have passed and the last backup is saved."""
        ends, gives_up = time.monotonic() + seconds, time.monotonic() + UNREADABLE_SECONDS_MAX
        while True:
            error: QuorateError = Unavailable("the cluster lists no node that can be read from")
            for node in await nodes_to_read(self._client):
                reached = self._reached
                try:
                    async with only(node) as one:
                        if await self._listen(one, ends):
                            return
                except NotFound:
                    raise Unavailable(
                        "the cluster's release is too old to stream its log: omit --for"
                    ) from None
                except Conflict:  # The node has already discarded the entries that we need.
                    self._forget()
                except QuorateError as refused:
                    error = refused
                if self._reached > reached:
                    gives_up = time.monotonic() + UNREADABLE_SECONDS_MAX
            if time.monotonic() > gives_up:
                raise error
            await asyncio.sleep(RETRY_SECONDS)

    def _forget(self) -> None:
        for file in self._folder.iterdir():
            file.unlink()
        self._reached, self._wanted = 0, None

    async def _listen(self, node: Client, ends: float) -> bool:
        """Streams the log from one node. Returns False if the stream ended before the round was
        complete."""
        first, last = self._folder / FIRST, self._folder / LAST
        if not first.exists():
            await node.backups.save(first, consistency="stale")
        if not self._reached:
            self._reached = (await asyncio.to_thread(check, first))["index"]
            if 0 < self._began < self._reached:
                complain(
                    f"log entries {self._began + 1} to {self._reached} were not followed: the "
                    "nodes no longer had them. Rehearse again to have them applied"
                )
            self._began = self._reached
            self._has_begun.set()
        self._files += 1
        path = self._folder / f"log-{self._reached + 1:020d}-{self._files:016x}.kept"
        saving: asyncio.Future[dict[str, Any]] | None = None
        stream = node.backups.follow_log(path, self._reached)
        try:
            async for reached in stream:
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
            await stream.aclose()
            if saving is not None:
                saving.cancel()
        return False


async def nodes_to_read(client: Client) -> list[str]:
    """Returns the addresses of the nodes, followers first, to keep load off the leader."""
    given = client.transport.nodes
    try:
        members = (await client.cluster())["members"]
    except QuorateError:
        return list(given)
    members.sort(key=lambda each: (not each["connected"], each["role"] == "leader"))
    return list(dict.fromkeys([*(each["http"] for each in members if each["http"]), *given]))


def only(node: str) -> Client:
    """Returns a client that uses only this node."""
    return Client(node, retry_seconds=0, consistency="stale", follow_members=False)
