"""Installs snapshots from the leader, and reconciles the log with the snapshot at start-up.

A snapshot at or below the commit index is acknowledged but not installed (A5). If the log contains
the snapshot's last entry, the entries after it are kept (Raft 7); otherwise the log is discarded.
`before_truncate` is not called here, because the state machine never saw the skipped entries.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable

from cluster.consensus.log.journal import Journal
from cluster.consensus.log.recovery import FIX, Recovered
from cluster.consensus.log.segments import DiskFullError
from cluster.consensus.members.current_configuration import Roster
from cluster.consensus.network.message_format import AppendReply, SnapshotChunk, SnapshotReply
from cluster.consensus.public_types import (
    Adopt,
    ConsensusStartError,
    FatalError,
    LoadsInBackground,
    ReplicatedMachine,
)
from cluster.consensus.pysyncobj_patches import now
from cluster.consensus.replication.follower_appends import Acceptor
from cluster.consensus.safety_guards import ALL_ON, Guards

from .file import SnapshotFile, SnapshotFileError
from .receive import SnapshotReceiver, VerifiedSnapshot
from .store import SnapshotStore

NO_ROOM_S = 5.0  # After running out of space, refuse chunks for this long.

logger = logging.getLogger("quorate.consensus.install")


class Installer:
    """Handles snapshot chunks on a follower and installs the finished snapshot."""

    def __init__(
        self,
        acceptor: Acceptor,
        machine: ReplicatedMachine,
        receiver: SnapshotReceiver,
        store: SnapshotStore,
        roster: Roster,
    ) -> None:
        self._roster = roster
        self._acceptor = acceptor
        self._machine = machine
        self._receiver = receiver
        self._store = store
        self.run_aside: Callable[[Callable[[], None]], None] = lambda job: job()
        if isinstance(machine, LoadsInBackground):
            loads = machine
            receiver.load = lambda snapshot: loads.load(store.read(snapshot))
        self._no_room_until = 0.0
        self._last: tuple[int, int] = (0, 0)  # term and seq of the latest chunk
        self.on_installed: Callable[[SnapshotFile], None] = lambda snapshot: None

    def on_chunk(self, peer: str, chunk: SnapshotChunk, data: bytes) -> None:
        """Store a snapshot chunk. Every chunk gets a reply, to show that this node is alive
        (C4)."""
        acceptor = self._acceptor
        self._last = (chunk.term, chunk.seq)
        if self._is_too_old(chunk.index):
            self._receiver.abandon()
            self._acknowledge(peer, acceptor.engine.commit_index)
            return
        if acceptor.space.is_out or now() < self._no_room_until:
            self._receiver.abandon()
            acceptor.space.report_full(peer)
            return
        try:
            have = self._receiver.on_chunk(peer, chunk, data)
        except DiskFullError as error:
            self._no_room_until = now() + NO_ROOM_S
            acceptor.counters.errors["no_room_for_snapshot"] += 1
            logger.error("this node's disk has no room for snapshot %d: %s", chunk.index, error)
            self._receiver.abandon()
            acceptor.space.report_full(peer)
            return
        acceptor.send_queue.send(peer, SnapshotReply(chunk.term, chunk.seq, chunk.index, have))

    def on_arrived(self, peer: str, arrived: VerifiedSnapshot) -> None:
        """Install a received snapshot. Called on the event loop once its file is verified and
        durable."""
        acceptor = self._acceptor
        engine, journal = acceptor.engine, acceptor.journal
        snapshot = arrived.snapshot
        if snapshot is None:
            acceptor.counters.errors["bad_snapshot"] += 1
            logger.error(
                "a snapshot from the leader cannot be used: %s; asking for it again", arrived.why
            )
            return
        if self._is_too_old(snapshot.index):
            return
        members = self._store.members(snapshot)
        if arrived.adopt is not None:
            self.run_aside(arrived.adopt())
        else:
            restore(self._machine, self._store, snapshot)
        keeps_log = journal.term_at(snapshot.index) == snapshot.term
        keeps_log = keeps_log and acceptor.guards.on("a5_keep_suffix")
        if journal.is_blank and members.log_incarnation != self._roster.log_incarnation:
            # The entry has the same index and term but is of another incarnation.
            keeps_log = False
        if not keeps_log:
            journal.reset(snapshot.index, snapshot.term)
        engine.applied_index = snapshot.index
        engine.commit_index = max(engine.commit_index, snapshot.index)
        self._roster.restored(snapshot.index, members, keep_later=keeps_log)
        self.on_installed(snapshot)
        acceptor.counters.snapshots_installed += 1
        logger.info("installed snapshot %d from %s", snapshot.index, peer)
        self._acknowledge(peer, snapshot.index)

    def _acknowledge(self, peer: str, index: int) -> None:
        """Acknowledge `index`, which must be the snapshot's index or already committed here
        (A5)."""
        term, seq = self._last
        if not self._acceptor.guards.on("a5_ack_index"):
            index = self._acceptor.journal.last_index  # what the library claims
        if term == self._acceptor.engine.term:
            self._acceptor.send_queue.send_when_durable(
                peer, AppendReply(term, seq, index + 1, False, True)
            )

    def _is_too_old(self, index: int) -> bool:
        acceptor = self._acceptor
        return acceptor.guards.on("a5_snapshot_age") and index <= acceptor.engine.commit_index


def restore(machine: ReplicatedMachine, store: SnapshotStore, snapshot: SnapshotFile) -> None:
    """Load a snapshot into the state machine. Raises FatalError if it cannot be read or decoded."""
    try:
        machine.restore(store.read(snapshot))
    except (ValueError, OSError) as error:
        raise FatalError(f"snapshot {snapshot.path} cannot be restored: {error}") from error


async def restore_in_background(
    machine: ReplicatedMachine,
    store: SnapshotStore,
    snapshot: SnapshotFile,
    offload: Callable[[Callable[[], Adopt]], Awaitable[Adopt]],
) -> None:
    """Load a snapshot at start-up, in a thread if possible, so that an embedding program can
    run."""
    if not isinstance(machine, LoadsInBackground):
        restore(machine, store, snapshot)
        return
    try:
        adopt = await offload(lambda: machine.load(store.read(snapshot)))
    except ValueError as error:
        raise FatalError(f"snapshot {snapshot.path} cannot be restored: {error}") from error
    adopt()()


def choose_snapshot(
    store: SnapshotStore, found: Recovered, guards: Guards = ALL_ON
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
        if problems and found.base_index > snapshot.index:
            break
        for problem in problems:
            logger.error("%s; starting from %s, an older snapshot", problem, snapshot.path)
        _check_reach(store, found, snapshot.index)
        return snapshot
    if not guards.on("b5_refuse_damage"):
        return None  # what the library does: start with nothing, and vote
    if problems:
        raise ConsensusStartError(f"this node cannot start, because {problems[0]}; {FIX}")
    _check_reach(store, found, 1)
    return None


def align(journal: Journal, snapshot: SnapshotFile | None) -> None:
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


def _check_reach(store: SnapshotStore, found: Recovered, index: int) -> None:
    if found.base_index > index:
        raise ConsensusStartError(
            f"the journal begins after entry {found.base_index}, but {store.folder} has no "
            f"snapshot that reaches so far; {FIX}"
        )
