"""Receives and installs snapshots from the leader, and reconciles the log with the snapshot at
start-up.

A snapshot at or below the commit index is acknowledged but not installed (A5). If the log contains
the snapshot's last entry, the entries after it are kept (Raft 7); otherwise the log is discarded.
`before_truncate` is not called here, because the state machine never saw the skipped entries.
"""

import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from cluster.consensus.log.file_system_interface import OpenMode
from cluster.consensus.log.journal import Journal
from cluster.consensus.log.recovery import RECOVERY_ADVICE, RecoveredLog
from cluster.consensus.log.segments import DiskFullError, to_disk_full_error
from cluster.consensus.members.current_configuration import MemberTracker
from cluster.consensus.network.message_format import AppendReply, SnapshotChunk, SnapshotReply
from cluster.consensus.public_types import (
    ConsensusStartError,
    FatalError,
    InstallState,
    LoadsInBackground,
    ReplicatedMachine,
)
from cluster.consensus.pysyncobj_patches import now
from cluster.consensus.pysyncobj_safety_guards import ALL_ON, SafetyGuards
from cluster.consensus.replication.follower_appends import AppendHandler

from .file import SnapshotFile, SnapshotFileError
from .store import SnapshotStore

NO_ROOM_S = 5.0  # After running out of space, refuse chunks for this long.

logger = logging.getLogger("quorate.consensus.install")


class SnapshotInstaller:
    """Handles snapshot chunks on a follower and installs the finished snapshot."""

    def __init__(
        self,
        append_handler: AppendHandler,
        machine: ReplicatedMachine,
        receiver: SnapshotReceiver,
        store: SnapshotStore,
        member_tracker: MemberTracker,
    ) -> None:
        self._member_tracker = member_tracker
        self._append_handler = append_handler
        self._machine = machine
        self._receiver = receiver
        self._store = store
        self.run_in_background: Callable[[Callable[[], None]], None] = lambda job: job()
        if isinstance(machine, LoadsInBackground):
            loader = machine
            receiver.load = lambda snapshot: loader.load(store.read(snapshot))
        self._no_room_until = 0.0
        self._last_term_and_seq: tuple[int, int] = (0, 0)  # term and seq of the latest chunk
        self.on_installed: Callable[[SnapshotFile], None] = lambda snapshot: None

    def on_chunk(self, peer: str, chunk: SnapshotChunk, data: bytes) -> None:
        """Store a snapshot chunk. Every chunk gets a reply, to show that this node is alive
        (C4)."""
        append_handler = self._append_handler
        self._last_term_and_seq = (chunk.term, chunk.seq)
        if self._is_too_old(chunk.index):
            self._receiver.abandon()
            self._acknowledge(peer, append_handler.engine.commit_index)
            return
        if append_handler.space.is_full or now() < self._no_room_until:
            self._receiver.abandon()
            append_handler.space.report_full(peer)
            return
        try:
            received_bytes = self._receiver.on_chunk(peer, chunk, data)
        except DiskFullError as error:
            self._no_room_until = now() + NO_ROOM_S
            append_handler.counters.errors["no_room_for_snapshot"] += 1
            logger.error("this node's disk has no room for snapshot %d: %s", chunk.index, error)
            self._receiver.abandon()
            append_handler.space.report_full(peer)
            return
        append_handler.send_queue.send(
            peer, SnapshotReply(chunk.term, chunk.seq, chunk.index, received_bytes)
        )

    def on_arrived(self, peer: str, verified: VerifiedSnapshot) -> None:
        """Install a received snapshot. Called on the event loop once its file is verified and
        durable."""
        append_handler = self._append_handler
        engine, journal = append_handler.engine, append_handler.journal
        snapshot = verified.snapshot
        if snapshot is None:
            append_handler.counters.errors["bad_snapshot"] += 1
            logger.error(
                "a snapshot from the leader cannot be used: %s; asking for it again", verified.why
            )
            return
        if self._is_too_old(snapshot.index):
            return
        members = self._store.members(snapshot)
        if verified.adopt is not None:
            self.run_in_background(verified.adopt())
        else:
            restore_snapshot(self._machine, self._store, snapshot)
        keeps_log = journal.term_at(snapshot.index) == snapshot.term
        keeps_log = keeps_log and append_handler.guards.on("a5_keep_suffix")
        if journal.is_blank and members.log_incarnation != self._member_tracker.log_incarnation:
            # The entry has the same index and term but is of another incarnation.
            keeps_log = False
        if not keeps_log:
            journal.reset(snapshot.index, snapshot.term)
        engine.applied_index = snapshot.index
        engine.commit_index = max(engine.commit_index, snapshot.index)
        self._member_tracker.restored(snapshot.index, members, keep_later=keeps_log)
        self.on_installed(snapshot)
        append_handler.counters.snapshots_installed += 1
        logger.info("installed snapshot %d from %s", snapshot.index, peer)
        self._acknowledge(peer, snapshot.index)

    def _acknowledge(self, peer: str, index: int) -> None:
        """Acknowledge `index`, which must be the snapshot's index or already committed here
        (A5)."""
        term, seq = self._last_term_and_seq
        if not self._append_handler.guards.on("a5_ack_index"):
            index = self._append_handler.journal.last_index  # what the library claims
        if term == self._append_handler.engine.term:
            self._append_handler.send_queue.send_when_durable(
                peer, AppendReply(term, seq, index + 1, False, True)
            )

    def _is_too_old(self, index: int) -> bool:
        append_handler = self._append_handler
        return (
            append_handler.guards.on("a5_snapshot_age")
            and index <= append_handler.engine.commit_index
        )


def restore_snapshot(
    machine: ReplicatedMachine, store: SnapshotStore, snapshot: SnapshotFile
) -> None:
    """Load a snapshot into the state machine. Raises FatalError if it cannot be read or decoded."""
    try:
        machine.restore(store.read(snapshot))
    except (ValueError, OSError) as error:
        raise FatalError(f"snapshot {snapshot.path} cannot be restored: {error}") from error


async def restore_in_background(
    machine: ReplicatedMachine,
    store: SnapshotStore,
    snapshot: SnapshotFile,
    offload: Callable[[Callable[[], InstallState]], Awaitable[InstallState]],
) -> None:
    """Load a snapshot at start-up, in a thread if possible, so that an embedding program can
    run."""
    if not isinstance(machine, LoadsInBackground):
        restore_snapshot(machine, store, snapshot)
        return
    try:
        adopt = await offload(lambda: machine.load(store.read(snapshot)))
    except ValueError as error:
        raise FatalError(f"snapshot {snapshot.path} cannot be restored: {error}") from error
    adopt()()


def choose_snapshot(
    store: SnapshotStore, recovered: RecoveredLog, guards: SafetyGuards = ALL_ON
) -> SnapshotFile | None:
    """Return the newest intact snapshot that the journal continues, or None if none is needed.

    A damaged snapshot is skipped only if the journal reaches back to an older one. Otherwise this
    raises ConsensusStartError.
    """
    problems: list[str] = []
    for snapshot in store.all():
        try:
            store.validate(snapshot)
        except (SnapshotFileError, OSError) as error:
            problems.append(f"snapshot {snapshot.path} is damaged: {error}")
            continue
        if problems and recovered.base_index > snapshot.index:
            break
        for problem in problems:
            logger.error("%s; starting from %s, an older snapshot", problem, snapshot.path)
        _require_no_gap(store, recovered, snapshot.index)
        return snapshot
    if not guards.on("b5_refuse_damage"):
        return None  # what the library does: start with nothing, and vote
    if problems:
        raise ConsensusStartError(
            f"this node cannot start, because {problems[0]}; {RECOVERY_ADVICE}"
        )
    _require_no_gap(store, recovered, 1)
    return None


def align_journal(journal: Journal, snapshot: SnapshotFile | None) -> None:
    """Make the journal consistent with the snapshot after a crash between their writes (B3)."""
    if snapshot is None:
        return
    if journal.getCurrentTerm() < snapshot.term:
        # A received snapshot can become durable before its term does. Without this, the next start
        # would find a log that ends in a later term than the stored one. No vote was sent in that
        # term.
        journal.setCurrentTerm(snapshot.term, None)
    if journal.term_at(snapshot.index) != snapshot.term:
        journal.reset(snapshot.index, snapshot.term)


def _require_no_gap(store: SnapshotStore, recovered: RecoveredLog, index: int) -> None:
    if recovered.base_index > index:
        raise ConsensusStartError(
            f"the journal begins after entry {recovered.base_index}, but {store.folder} has no "
            f"snapshot that reaches so far; {RECOVERY_ADVICE}"
        )


# -- receive ---------------------------------------------------------------------------------------
# Receives a snapshot from the leader into a temporary file, and verifies it.
#
# Each chunk is answered with the offset to continue from, so lost, repeated and reordered chunks
# are harmless. Verification and fsync run in a thread.

INCOMING = "incoming.tmp"
RESERVE_BYTES = 1 << 20  # Only the journal may use the last of the disk's space.


@dataclass(frozen=True)
class VerifiedSnapshot:
    """The result of verifying a complete file."""

    snapshot: SnapshotFile | None
    why: str = ""
    adopt: InstallState | None = None  # Installs the state, if it was loaded in the thread.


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
        guards: SafetyGuards = ALL_ON,
    ) -> None:
        self._verifies_first = guards.on("a5_verify_first")
        self._checks_offset = guards.on("b13_chunk_place")
        self._store = store
        self._storage = store.storage
        self._path = store.folder / INCOMING
        self._verify = verify
        self._on_arrived = on_arrived
        self.load: Callable[[SnapshotFile], InstallState] | None = None
        self._descriptor = -1
        self._key = (0, 0, 0)  # index, term, size
        self._received_bytes = 0
        self._is_verifying = False

    @property
    def is_receiving(self) -> bool:
        """True while a snapshot is being received, verified or loaded."""
        return self._is_verifying or self._descriptor >= 0

    def on_chunk(self, peer: str, chunk: SnapshotChunk, data: bytes) -> int:
        """Store a chunk if it is the next one, and return the number of bytes received so far."""
        key = (chunk.index, chunk.index_term, chunk.size)
        if self._is_verifying:
            return self._received_bytes if key == self._key else 0
        if key != self._key or self._descriptor < 0:
            self._begin(key)
        is_next = chunk.offset == self._received_bytes or not self._checks_offset
        if data and is_next and self._received_bytes + len(data) <= chunk.size:
            self._write(data)
        if self._received_bytes == chunk.size:
            self._finish(peer)
        return self._received_bytes

    def abandon(self) -> None:
        """Drops an unfinished transfer, for example because the log caught up by itself."""
        if not self._is_verifying:
            self._close()
            self._storage.remove(self._path)

    def abandon_up_to(self, index: int) -> None:
        """Drops what a transfer has left behind, unless its snapshot is later than `index`."""
        if self._key[0] <= index:
            self.abandon()

    def _begin(self, key: tuple[int, int, int]) -> None:
        self._close()
        free = self._store.free_bytes(key[2] + RESERVE_BYTES)
        if free < key[2] + RESERVE_BYTES:
            raise DiskFullError(
                f"the snapshot does not fit on the disk: it has {key[2]} bytes, {free} are free"
            )
        self._descriptor = self._storage.open(self._path, OpenMode.REPLACE)
        self._key = key

    def _write(self, data: bytes) -> None:
        try:
            self._storage.write_at(self._descriptor, [data], self._received_bytes)
        except OSError as error:
            raise to_disk_full_error(error) from error
        self._received_bytes += len(data)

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
                if store.archive is not None:
                    store.archive.record_gap(index)
                return self._loaded(snapshot)
            except (SnapshotFileError, OSError) as error:
                return VerifiedSnapshot(None, f"snapshot {index} from {peer}: {error}")

        def done(verified: VerifiedSnapshot) -> None:
            self._is_verifying = False
            self._close()
            self._on_arrived(peer, verified)

        self._verify(job, done)

    def _loaded(self, snapshot: SnapshotFile) -> VerifiedSnapshot:
        if self.load is None:
            return VerifiedSnapshot(snapshot)
        try:
            return VerifiedSnapshot(snapshot, adopt=self.load(snapshot))
        except ValueError, OSError:
            # The installer retries on the event loop and reports the error.
            return VerifiedSnapshot(snapshot)

    def _close(self) -> None:
        if self._descriptor >= 0:
            self._storage.close(self._descriptor)
        self._descriptor = -1
        self._key = (0, 0, 0)
        self._received_bytes = 0
