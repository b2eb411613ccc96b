"""Read-only views into a running Raft node, for health checks, backups, log replay and access
control.

They are separate from the `Consensus` interface because no protocol decision may depend on them.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple, SupportsBytes

from cluster.utils.node_warning import NodeWarning
from cluster.utils.scratch_files import SpilledBytes

from .log.recovery import RaftEntry
from .log_scrub import LogScrub
from .members.member_health import MemberHealth
from .members.member_list import NO_MEMBERS, MemberList
from .network.mesh import Mesh
from .network.message_format import SnapshotStatus
from .raft_node import Consensus
from .regions.region_coordinator import RegionCoordinator
from .replication.applier import COMMAND_PREFIX
from .snapshots.turns import SnapshotTurns


@dataclass(frozen=True)
class RaftHealth:
    """Conditions that keep a member from taking part in Raft.

    `disk_silent_ms` is how long the journal's current write has been pending.
    `snapshot_is_arriving` means that this node was so far behind that the leader is sending it a
    snapshot.
    """

    disk_is_full: bool = False
    disk_silent_ms: int = 0
    disk_stall_ms: int = 0  # The threshold at which a leader considers its disk hung.
    snapshot_is_arriving: bool = False
    tls_days_left: float | None = None  # None without TLS
    snapshot_error: str = ""  # Set while snapshots keep failing.

    def describe_stall(self) -> str:
        """Return an empty text unless the disk hangs."""
        if 0 < self.disk_stall_ms < self.disk_silent_ms:
            return f"the disk has not answered for {self.disk_silent_ms / 1000:.1f} s"
        return ""


def health_of(consensus: Consensus) -> RaftHealth:
    core, receiver = consensus._core, consensus._receiver
    if core is None:
        return RaftHealth()
    return RaftHealth(
        disk_is_full=core.counters.disk_full,
        disk_silent_ms=round(core.disk_watch.pending_write_s() * 1000),
        disk_stall_ms=core.config.disk_stall_ms,
        snapshot_is_arriving=receiver is not None and receiver.is_receiving,
        tls_days_left=core.counters.tls_days_left,
        snapshot_error=""
        if consensus._snapshotter is None
        else consensus._snapshotter.lasting_error,
    )


def member_health_of(consensus: Consensus) -> MemberHealth | None:
    """Return the members' health reports, or None before the start."""
    return None if consensus._core is None else consensus._core.health


def turns_of(consensus: Consensus) -> SnapshotTurns | None:
    """Return the coordination of snapshots between the nodes, or None before the start."""
    snapshotter = None if consensus._core is None else consensus._snapshotter
    return None if snapshotter is None else snapshotter.turns


def log_scrub_of(consensus: Consensus) -> LogScrub | None:
    """Return the scrub of this node's Raft files, or None before the start."""
    return None if consensus._core is None else consensus._log_scrub


def snapshot_statuses(consensus: Consensus) -> dict[str, SnapshotStatus]:
    """Return what the connected peers have reported about their snapshots and backups."""
    turns = turns_of(consensus)
    return {} if turns is None else turns.peer_statuses()


def regions_of(consensus: Consensus) -> RegionCoordinator | None:
    """Return the node's view of regions and learners, or None if the cluster has neither."""
    core = consensus._core
    return core.regions if core is not None and core.regions.is_in_use else None


def other_clusters(consensus: Consensus) -> list[str]:
    """Return the addresses of present or left-out members at which another cluster has answered."""
    if (core := consensus._core) is None:
        return []
    guests = core.regions.layout.guests
    peers = (peer for peer in core.member_tracker.peers_to_connect if peer not in guests)
    return [*filter(core.doubts.is_other_cluster, peers)]


def join_problem(consensus: Consensus) -> str:
    """Return why the start of a joining node is waiting for its peers, or ""."""
    return consensus._mesh.join_problem if isinstance(consensus._mesh, Mesh) else ""


def awaited_founders(consensus: Consensus) -> list[str]:
    """Return the peers for whose answers this empty node waits before it founds a cluster."""
    if consensus._core is None or consensus._founding_guard is None:
        return []
    return consensus._founding_guard.awaited_founders()


def founding_warnings(consensus: Consensus) -> list[NodeWarning]:
    """Return warnings about peers that are not part of this cluster."""
    if consensus._core is None or consensus._founding_guard is None:
        return []
    return consensus._founding_guard.warnings()


def second_cluster_reason(consensus: Consensus) -> str:
    """Return an explanation if this cluster was founded beside that of a peer, or ""."""
    if consensus._core is None or consensus._founding_guard is None:
        return ""
    return consensus._founding_guard.second_cluster_reason()


def applied_members(consensus: Consensus) -> MemberList:
    """Return the last configuration that this node applied. It is committed but may be stale."""
    core = consensus._core
    return core.member_tracker.at(core.engine.applied_index) if core is not None else NO_MEMBERS


def applied_entries(consensus: Consensus, after: int) -> list[tuple[int, SupportsBytes]] | None:
    """Return (index, command) for each applied entry after the index `after`, or None if the log
    was compacted past it. No-ops and configurations are omitted. `bytes(command)` may read from
    disk."""
    core, journal = consensus._core, consensus._journal
    if core is None or journal is None or not journal.first_index <= after:
        return None
    count = core.engine.applied_index - after
    entries = journal.held_entries(after + 1, journal.log_bytes, count) if count > 0 else []
    return _commands(entries)


def _commands(entries: list[RaftEntry]) -> list[tuple[int, SupportsBytes]]:
    return [
        (index, _LazyCommand(command))
        for command, index, _ in entries
        if isinstance(command, SpilledBytes) or command[:1] == COMMAND_PREFIX
    ]


class LogTail(NamedTuple):
    """The end of the log. `entries` are as in `applied_entries`, and may be uncommitted. `size` is
    their number of bytes."""

    entries: list[tuple[int, SupportsBytes]]
    size: int
    last_index: int
    last_term: int


def log_tail(consensus: Consensus, after: int) -> LogTail:
    """Return all entries after the index `after`, which must not be below the applied index."""
    core = consensus._core
    if core is None:
        return LogTail([], 0, 0, 0)
    journal = core.journal
    count = journal.last_index - after
    entries = journal.held_entries(after + 1, journal.log_bytes, count) if count > 0 else []
    size = sum(len(entry[0]) for entry in entries)
    return LogTail(_commands(entries), size, journal.last_index, journal.last_term)


def term_at(consensus: Consensus, index: int) -> int | None:
    """Return the term of an entry, or None if the log does not have it."""
    return None if consensus._core is None else consensus._core.journal.term_at(index)


def has_leader_contact(consensus: Consensus) -> bool:
    """Return whether this node leads or has heard from its leader lately. A learner never
    campaigns, so it goes on naming a leader that has failed."""
    core = consensus._core
    if core is None or core.engine.is_leader:
        return True
    leader = core.engine.leader()
    if leader is None or not core.network.epoch(leader):
        return False
    return core.lease.silent_s() * 1000 < core.config.election_max_ms


def has_current_commit_index(consensus: Consensus) -> bool:
    """Return whether the known commit index is of this term, or beyond this node's log. After a
    start or an election, it may be far too low until then."""
    if (core := consensus._core) is None:
        return True
    index = core.known_commit_index()
    is_current = index > core.journal.last_index or core.journal.term_at(index) == core.engine.term
    return is_current and core.engine.leader() is not None


def is_replica_current(consensus: Consensus) -> bool:
    """Return whether this node has applied all that a live leader has reported as committed. A new
    leader's commit index counts only once an entry of its own term is committed."""
    core = consensus._core
    if core is None:
        return True
    applied = core.engine.applied_index
    return (
        applied >= core.known_commit_index()
        and core.journal.term_at(applied) == core.engine.term
        and has_leader_contact(consensus)
    )


def may_lack_entries(consensus: Consensus) -> bool:
    """Return whether this node's log may lack more than the latest writes: it has not heard from a
    leader since its start, or has not received all that the leader has committed."""
    core = consensus._core
    if core is None or core.engine.is_leader:
        return False
    append_handler = core.append_handler
    if not append_handler.leader_commit_term:
        return not core.counters.leaderships
    return (
        append_handler.leader_commit > core.engine.commit_index
        or core.journal.last_term < append_handler.leader_commit_term
    )


def is_empty(consensus: Consensus) -> bool:
    """Return whether this node has neither a snapshot nor any command in its log."""
    core = consensus._core
    return core is not None and core.journal.first_index <= 1 and core.journal.is_blank


def connected_peers(consensus: Consensus) -> dict[str, dict[str, str]]:
    """Return the handshake metadata of each connected node. Unlike `Consensus.peers`, this includes
    a leader that is missing from the membership that this node knows so far."""
    core = consensus._core
    if core is None or (mesh := consensus._mesh) is None:
        return {}
    peer_ids = sorted(
        {*core.member_tracker.peers_to_connect, *core.config.peers, core.engine.leader() or ""}
    )
    return {peer: mesh.meta(peer) for peer in peer_ids if mesh.epoch(peer)}


class _LazyCommand(NamedTuple):
    command: bytes | SpilledBytes

    def __bytes__(self) -> bytes:
        return bytes(self.command)[1:]


def observe_timer(consensus: Consensus, listener: Callable[[float], None]) -> None:
    """Call `listener(due_at)` whenever the node's timer fires, which is many times a second even
    when idle. `due_at` is the scheduled time on the monotonic clock."""
    consensus._ticker.on_due = listener
