"""Streams the log to an external reader, `quorate rehearse`.

The reader has no vote, and the cluster never waits for it. A reader that falls behind is cut off,
and can resume after its last entry.
"""

import asyncio
import contextlib
from collections import deque
from types import TracebackType
from typing import Self

from cluster.consensus.read_only_views import applied_entries
from quorate.wire.archived_log_format import encode_record, encode_sync_marker
lazy from cluster.raft_state import RaftState

WAITING_BYTES_MAX = 64 << 20  # Unread bytes at which the reader is cut off.
READ_BYTES_TARGET = 1 << 20


class LogGoneError(Exception):
    """The node no longer has the requested log entries."""


class LogFeed:
    """Streams the entries after index `after`, in the format of the archived log.

    Use it as a context manager, and create it while no entry is partly applied. Raises
    LogGoneError.
    """

    def __init__(self, raft: RaftState, after: int) -> None:
        past_entries = applied_entries(raft.consensus, after)
        if past_entries is None:
            raise LogGoneError
        self._raft = raft
        self._past_entries = deque(past_entries)  # Past entries, whose digests are no longer known.
        self._new_records: deque[bytes] = deque()
        self._new_bytes = 0
        self._has_new_data = asyncio.Event()
        self.is_cut_off = False

    def __enter__(self) -> Self:
        self._raft.on_entry(self._buffer_entry)
        self._raft.on_restored(self._cut_off)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._raft.forget(self._buffer_entry, self._cut_off)

    def _buffer_entry(self, index: int, digest: int, entry: bytes) -> None:
        if not self.is_cut_off:
            self._new_records.append(encode_record(index, digest, entry))
            self._new_bytes += len(self._new_records[-1])
            self._has_new_data.set()
            if self._new_bytes > WAITING_BYTES_MAX:
                self._cut_off()

    def _cut_off(self, _: object = None) -> None:
        """Cut the reader off, because it fell too far behind or a snapshot replaced entries."""
        self.is_cut_off = True
        self._new_records.clear()
        self._has_new_data.set()

    async def take(self, seconds: float) -> bytes:
        """Return about a megabyte of unread entries, and wait up to `seconds` for the first. Once
        the reader has caught up, append a marker with the applied index."""
        if not (self._past_entries or self._new_records or self.is_cut_off):
            self._has_new_data.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await self._has_new_data.wait()
        await self._raft.between_entries()
        records, size = [], 0
        while size < READ_BYTES_TARGET and (self._past_entries or self._new_records):
            if self._past_entries:
                index, entry = self._past_entries.popleft()
                records.append(encode_record(index, 0, bytes(entry)))
            else:
                records.append(self._new_records.popleft())
                self._new_bytes -= len(records[-1])
            size += len(records[-1])
        if not (self._past_entries or self._new_records or self.is_cut_off):
            records.append(encode_sync_marker(self._raft.applied_index))
        return b"".join(records)
