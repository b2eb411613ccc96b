"""Streams a snapshot file to one follower, in chunks with offsets.

The receiver reports its offset and the sender stays a few chunks ahead, so a lost connection costs
only the chunks in flight. The open file stays readable after a newer snapshot replaces it.
"""

from collections.abc import Iterator
from typing import Protocol

from cluster.consensus.log.file_system_interface import FileSystem, OpenMode
from cluster.consensus.network.message_format import EMPTY_BLOB, Blob, SnapshotChunk, SnapshotReply
from cluster.consensus.pysyncobj_patches import now

from .store import SnapshotStore

CHUNKS_AHEAD = 4
# Far longer than a follower's event loop is blocked while it installs a state.
INSTALL_GRACE_S = 3.0


class SequenceCounter(Protocol):
    def next_seq(self) -> int: ...


class SnapshotSender:
    """The state of one snapshot transfer to one follower."""

    def __init__(
        self,
        storage: FileSystem,
        descriptor: int,
        index: int,
        term: int,
        chunk_bytes: int,
    ) -> None:
        self._storage = storage
        self._descriptor = descriptor
        self._index_term = term
        self._size = storage.file_bytes(descriptor)
        self._chunk_bytes = chunk_bytes
        self._offset = 0
        self._acked_bytes = 0
        self._has_queried = False
        self._query_seq = -1  # The latest offset query, if no data was sent after it.
        self._has_reply = False
        self._replied_at = 0.0
        self._is_complete = False
        self.index = index
        # The follower rejected the complete file, or it is unreadable here.
        self.is_suspect = False

    @classmethod
    def open(cls, store: SnapshotStore, chunk_bytes: int) -> SnapshotSender | None:
        """Open the newest snapshot in the folder, or return None if none can be opened."""
        for snapshot in store.all():
            if snapshot.index in store.corrupt:
                continue
            try:
                descriptor = store.storage.open(snapshot.path, OpenMode.READ)
            except OSError:
                continue
            return cls(store.storage, descriptor, snapshot.index, snapshot.term, chunk_bytes)
        return None

    def close(self) -> None:
        if self._descriptor >= 0:
            self._storage.close(self._descriptor)
            self._descriptor = -1

    def is_installing(self) -> bool:
        """Return whether the follower has the whole file and is presumably installing it (C4). This
        expires soon after its last reply, so that a partitioned leader still steps down."""
        return self._is_complete and now() - self._replied_at < INSTALL_GRACE_S

    def pump(
        self, term: int, sequence: SequenceCounter, *, heartbeat: bool, room: bool
    ) -> Iterator[tuple[SnapshotChunk, Blob]]:
        """Yield the messages to send now: first an offset query, then chunks within the window."""
        sent = False
        if self._has_reply:
            limit = self._acked_bytes + CHUNKS_AHEAD * self._chunk_bytes
            while room and not self.is_suspect and self._offset < min(limit, self._size):
                try:
                    data = self._storage.read_at(self._descriptor, self._chunk_bytes, self._offset)
                except OSError:
                    self.is_suspect = True
                    break
                yield self._chunk(term, sequence, self._offset), Blob.of((data,))
                self._offset += len(data)
                sent = True
        if sent:
            self._query_seq = -1
        elif heartbeat or not self._has_queried:
            self._has_queried = True
            query = self._chunk(term, sequence, self._offset)
            self._query_seq = query.seq
            yield query, EMPTY_BLOB

    def on_reply(self, message: SnapshotReply) -> None:
        if message.index != self.index or message.offset > self._size:
            return
        if self._is_complete and message.offset < self._size:
            self.is_suspect = True
        if message.seq == self._query_seq or message.offset < self._acked_bytes:
            # The reply covers everything sent before the query, or the receiver has restarted.
            self._offset = message.offset
        self._has_reply, self._replied_at = True, now()
        self._acked_bytes = message.offset
        self._is_complete = message.offset == self._size

    def _chunk(self, term: int, sequence: SequenceCounter, offset: int) -> SnapshotChunk:
        return SnapshotChunk(
            term=term,
            seq=sequence.next_seq(),
            index=self.index,
            index_term=self._index_term,
            size=self._size,
            offset=offset,
        )
