"""Streams the log of a running cluster for `quorate rehearse --for`.

Each round collects a backup, the log entries after it, and a second backup. The log is read from
one node, preferably a follower, with failover to the others. This adds no member to the cluster and
needs no quorum.
"""

import asyncio
import os
import time
from collections.abc import Awaitable, Callable
from itertools import count
from pathlib import Path
from typing import Any

from ..clients.client import Client
from ..clients.resources.backups import verify_backup
from ..errors import Conflict, QuorateError, Unavailable
from .output import complain

FIRST_SECONDS, LONGEST_SECONDS = 30.0, 600.0  # Each round lasts twice as long as the previous one.
LOG_BYTES_MAX = 512 << 20  # per round
UNREADABLE_SECONDS_MAX = 60.0  # How long to retry while no node is readable.
RETRY_SECONDS = 0.5
FIRST, LAST = "first.tar", "last.tar"

Judge = Callable[[Path], Awaitable[bool]]  # Checks a round's folder. False stops the run.


async def follow_in_rounds(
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
    deadline, round_seconds, previous_folder = time.monotonic() + seconds, FIRST_SECONDS, None
    first_backup_saved = asyncio.Event()

    async def check_past() -> bool:
        await first_backup_saved.wait()
        return judge_past is None or await judge_past()

    check_task: asyncio.Future[bool] = asyncio.ensure_future(check_past())
    for number in count(1):
        remaining_seconds = deadline - time.monotonic()
        if previous_folder is not None and remaining_seconds <= 0:
            break
        folder = scratch / str(number)
        folder.mkdir()
        if previous_folder is not None:
            os.link(previous_folder / LAST, folder / FIRST)
        round_ = RehearsalRound(client, folder, first_backup_saved, check_task)
        gather_task = asyncio.ensure_future(round_.gather(min(remaining_seconds, round_seconds)))
        try:
            both: set[asyncio.Future[Any]] = {gather_task, check_task}
            await asyncio.wait(both, return_when="FIRST_COMPLETED")
            first_backup_saved.set()  # Check the earlier log even if following fails.
            if not await check_task:
                return
            await gather_task
        finally:
            gather_task.cancel()
            await asyncio.gather(gather_task, return_exceptions=True)
        check_task, previous_folder = asyncio.ensure_future(judge(folder)), folder
        round_seconds = min(2 * round_seconds, LONGEST_SECONDS)
    await check_task


class RehearsalRound:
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
        self._first_backup_saved = has_begun
        self._previous_check = judging
        self._first_index = 0  # Log index of the first backup. `_reset` keeps it.
        self._file_count = 0
        self._received_index = 0  # Index of the last entry received.
        self._target_index: int | None = None  # Log index of the last backup.

    async def gather(self, seconds: float) -> None:
        """Collects the log until `seconds` have passed and the last backup is saved."""
        deadline, retry_deadline = (
            time.monotonic() + seconds,
            time.monotonic() + UNREADABLE_SECONDS_MAX,
        )
        while True:
            error: QuorateError = Unavailable("the cluster lists no node that can be read from")
            for node in await nodes_to_read(self._client):
                previous_index = self._received_index
                try:
                    async with single_node_client(node) as node_client:
                        if await self._stream_from(node_client, deadline):
                            return
                except Conflict:  # The node has already discarded the entries that we need.
                    self._reset()
                except QuorateError as node_error:
                    error = node_error
                if self._received_index > previous_index:
                    retry_deadline = time.monotonic() + UNREADABLE_SECONDS_MAX
            if time.monotonic() > retry_deadline:
                raise error
            await asyncio.sleep(RETRY_SECONDS)

    def _reset(self) -> None:
        for file in self._folder.iterdir():
            file.unlink()
        self._received_index, self._target_index = 0, None

    async def _stream_from(self, node: Client, deadline: float) -> bool:
        """Streams the log from one node. Returns False if the stream ended before the round was
        complete."""
        first_backup, last_backup = self._folder / FIRST, self._folder / LAST
        if not first_backup.exists():
            await node.backups.save(first_backup, history=False, consistency="stale")
        if not self._received_index:
            self._received_index = (await asyncio.to_thread(verify_backup, first_backup))["index"]
            if 0 < self._first_index < self._received_index:
                complain(
                    f"log entries {self._first_index + 1} to {self._received_index} were not "
                    "followed: the nodes no longer had them. Rehearse again to have them applied"
                )
            self._first_index = self._received_index
            self._first_backup_saved.set()
        self._file_count += 1
        path = self._folder / f"log-{self._received_index + 1:020d}-{self._file_count:016x}.kept"
        backup_task: asyncio.Future[dict[str, Any]] | None = None
        stream = node.backups.follow_log(path, self._received_index)
        try:
            async for index in stream:
                self._received_index = index
                is_due = time.monotonic() >= deadline and self._previous_check.done()
                is_over = is_due or path.stat().st_size > LOG_BYTES_MAX
                if is_over and backup_task is None and self._target_index is None:
                    backup_task = asyncio.ensure_future(
                        node.backups.save(last_backup, history=False, consistency="stale")
                    )
                if backup_task is not None and backup_task.done():
                    self._target_index, backup_task = backup_task.result()["index"], None
                if self._target_index is not None and self._received_index >= self._target_index:
                    return True
        finally:
            await stream.aclose()
            if backup_task is not None:
                backup_task.cancel()
        return False


async def nodes_to_read(client: Client) -> list[str]:
    """Returns the addresses of the nodes, followers first, to keep load off the leader."""
    configured = client.transport.nodes
    try:
        members = (await client.cluster())["members"]
    except QuorateError:
        return list(configured)
    members.sort(key=lambda each: (not each["connected"], each["role"] == "leader"))
    return list(dict.fromkeys([*(each["http"] for each in members if each["http"]), *configured]))


def single_node_client(node: str) -> Client:
    """Returns a client that uses only this node."""
    return Client(node, retry_seconds=0, consistency="stale", follow_members=False)
