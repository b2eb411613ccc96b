"""Tells the log to somebody who applies it beside the cluster: `quorate rehearse`.

He costs no member anything but this one its sending: nobody waits for him and he has no vote. Who
is slower than the log is cut off, and may begin again behind the last entry that he has.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from types import TracebackType
from typing import TYPE_CHECKING, Self

from cluster.consensus.observe import applied_entries
from quorate.wire.kept_log import record, synced

if TYPE_CHECKING:
    from cluster.raft_state import RaftState

WAITING_BYTES_MAX = 64 << 20  # that he has not taken yet
TURN_BYTES = 1 << 20


class LogGoneError(Exception):
    """The node no longer has what came after the entry."""


class LogFeed:
    """Entries behind `after`, as a kept log has them. Use it as a context manager, and begin while
    no entry is booked in part. Raises LogGoneError."""

    def __init__(self, raft: RaftState, after: int) -> None:
        known = applied_entries(raft.consensus, after)
        if known is None:
            raise LogGoneError
        self._raft = raft
        self._known = deque(known)  # the node holds them anyway, without their digests
        self._new: deque[bytes] = deque()
        self._new_bytes = 0
        self._news = asyncio.Event()
        self.is_late = False

    def __enter__(self) -> Self:
        self._raft.on_entry(self._note)
        self._raft.on_restored(self._end)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._raft.forget(self._note, self._end)

    def _note(self, index: int, digest: int, entry: bytes) -> None:
        if not self.is_late:
            self._new.append(record(index, digest, entry))
            self._new_bytes += len(self._new[-1])
            self._news.set()
            if self._new_bytes > WAITING_BYTES_MAX:
                self._end()

    def _end(self, _: object = None) -> None:
        """He lacks entries: too many waited for him, or a snapshot stands for them."""
        self.is_late = True
        self._new.clear()
        self._news.set()

    async def take(self, seconds: float) -> bytes:
        """What he was not told yet, up to a megabyte or one entry. If nothing comes for so long, it
        is told how far the log leads."""
        if not (self._known or self._new or self.is_late):
            self._news.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await self._news.wait()
        await self._raft.whole()
        told, size = [], 0
        while size < TURN_BYTES and (self._known or self._new):
            if self._known:
                index, entry = self._known.popleft()
                told.append(record(index, 0, bytes(entry)))
            else:
                told.append(self._new.popleft())
                self._new_bytes -= len(told[-1])
            size += len(told[-1])
        if not (self._known or self._new or self.is_late):
            told.append(synced(self._raft.applied_index))
        return b"".join(told)
