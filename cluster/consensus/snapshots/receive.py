"""Receives a snapshot from the leader into a temporary file, and verifies it.

Each chunk is answered with the offset to continue from, so lost, repeated and reordered chunks are
harmless. Verification and fsync run in a thread.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from cluster.consensus.log.file_system_interface import Open
from cluster.consensus.log.segments import DiskFullError, as_full
from cluster.consensus.network.message_format import SnapshotChunk
from cluster.consensus.public_types import Adopt
from cluster.consensus.safety_guards import ALL_ON, Guards

from .file import SnapshotFile, SnapshotFileError
from .store import SnapshotStore

INCOMING = "incoming.tmp"
RESERVE_BYTES = 1 << 20  # Only the journal may use the last of the disk's space.


@dataclass(frozen=True)
class VerifiedSnapshot:
    """The result of verifying a complete file."""

    snapshot: SnapshotFile | None
    why: str = ""
    adopt: Adopt | None = None  # Installs the state, if it was loaded in the thread.


class SnapshotReceiver:
    """Assembles snapshot chunks into a file. `verify(job, done)` runs `job()` in a thread and calls
    `done(result)` on the event loop."""

    def __init__(
        self,
        store: SnapshotStore,
        verify: Callable[
            [Callable[[], VerifiedSnapshot], Callable[[VerifiedSnapshot], None]], None
        ],
        on_arrived: Callable[[str, VerifiedSnapshot], None],
        guards: Guards = ALL_ON,
    ) -> None:
        self._verifies_first = guards.on("a5_verify_first")
        self._checks_place = guards.on("b13_chunk_place")
        self._store = store
        self._storage = store.storage
        self._path = store.folder / INCOMING
        self._verify = verify
        self._on_arrived = on_arrived
        self.load: Callable[[SnapshotFile], Adopt] | None = None
        self._descriptor = -1
        self._key = (0, 0, 0)  # index, term, size
        self._have = 0
        self._is_verifying = False

    @property
    def is_receiving(self) -> bool:
        """A snapshot is on its way, or being verified and loaded."""
        return self._is_verifying or self._descriptor >= 0

    def on_chunk(self, peer: str, chunk: SnapshotChunk, data: bytes) -> int:
        """Store a chunk if it is the next one, and return the number of bytes received so far."""
        key = (chunk.index, chunk.index_term, chunk.size)
        if self._is_verifying:
            return self._have if key == self._key else 0
        if key != self._key or self._descriptor < 0:
            self._begin(key)
        fits = chunk.offset == self._have or not self._checks_place
        if data and fits and self._have + len(data) <= chunk.size:
            self._write(data)
        if self._have == chunk.size:
            self._finish(peer)
        return self._have

    def abandon(self) -> None:
        """Drops an unfinished transfer, for example because the log caught up by itself."""
        if not self._is_verifying:
            self._close()
            self._storage.remove(self._path)

    def _begin(self, key: tuple[int, int, int]) -> None:
        self._close()
        free = self._store.free_bytes(key[2] + RESERVE_BYTES)
        if free < key[2] + RESERVE_BYTES:
            raise DiskFullError(
                f"the snapshot does not fit on the disk: it has {key[2]} bytes, {free} are free"
            )
        self._descriptor = self._storage.open(self._path, Open.REPLACE)
        self._key = key

    def _write(self, data: bytes) -> None:
        try:
            self._storage.write_at(self._descriptor, [data], self._have)
        except OSError as error:
            raise as_full(error) from error
        self._have += len(data)

    def _finish(self, peer: str) -> None:
        index, term, _ = self._key
        self._is_verifying = True
        store, path, verifies_first = self._store, self._path, self._verifies_first

        def job() -> VerifiedSnapshot:
            try:
                store.sync(path)
                if verifies_first:
                    store.validate_as(path, index, term)
                snapshot = store.publish(path, index, term)
                if store.past is not None:
                    store.past.break_off(index)
                return self._loaded(snapshot)
            except (SnapshotFileError, OSError) as error:
                return VerifiedSnapshot(None, f"snapshot {index} from {peer}: {error}")

        def done(arrived: VerifiedSnapshot) -> None:
            self._is_verifying = False
            self._close()
            self._on_arrived(peer, arrived)

        self._verify(job, done)

    def _loaded(self, snapshot: SnapshotFile) -> VerifiedSnapshot:
        if self.load is None:
            return VerifiedSnapshot(snapshot)
        try:
            return VerifiedSnapshot(snapshot, adopt=self.load(snapshot))
        except (ValueError, OSError):
            # The installer retries on the event loop and reports the error.
            return VerifiedSnapshot(snapshot)

    def _close(self) -> None:
        if self._descriptor >= 0:
            self._storage.close(self._descriptor)
        self._descriptor = -1
        self._key = (0, 0, 0)
        self._have = 0
