"""Read-only views into a running Raft node, for health checks, backups and log replay.

They are separate from the `Consensus` interface because no protocol decision may depend on them.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple, SupportsBytes

from cluster.scratch_files import Spilled

from .members.member_list import NOBODY, MemberList
from .raft_node import Consensus
from .regions.region_coordinator import Regions
from .replication.applier import COMMAND


@dataclass(frozen=True)
class Health:
    """Conditions that keep a member from taking part in Raft.

    `disk_silent_ms` is how long the journal's current write has been pending.
    `snapshot_is_arriving` means that this node was so far behind that the leader is sending it a
    snapshot.
    """

    disk_is_full: bool = False
    disk_silent_ms: int = 0
    disk_stall_ms: int = 0  # The threshold at which a leader considers its disk hung.
    snapshot_is_arriving: bool = False


def health_of(consensus: Consensus) -> Health:
    core, receiver = consensus._core, consensus._receiver
    if core is None:
        return Health()
    return Health(
        core.counters.disk_full,
        round(core.disk_watch.silent_s() * 1000),
        core.config.disk_stall_ms,
        receiver is not None and receiver.is_receiving,
    )


def regions_of(consensus: Consensus) -> Regions | None:
    """Return the node's view of regions and learners, or None if the cluster has neither."""
    core = consensus._core
    return core.regions if core is not None and core.regions.is_in_use else None


def applied_members(consensus: Consensus) -> MemberList:
    """Return the last configuration that this node applied. It is committed but may be stale."""
    core = consensus._core
    return core.roster.at(core.engine.applied_index) if core is not None else NOBODY


def applied_entries(consensus: Consensus, after: int) -> list[tuple[int, SupportsBytes]] | None:
    """Return (index, command) for each applied entry after the index `after`, or None if the log
    was compacted past it. No-ops and configurations are omitted. `bytes(command)` may read from
    disk."""
    core, journal = consensus._core, consensus._journal
    if core is None or journal is None or not journal.first_index <= after:
        return None
    count = core.engine.applied_index - after
    entries = journal.held_entries(after + 1, journal.log_bytes, count) if count > 0 else []
    return [
        (index, _Applied(command))
        for command, index, _ in entries
        if isinstance(command, Spilled) or command[:1] == COMMAND
    ]


class _Applied(NamedTuple):
    command: bytes | Spilled

    def __bytes__(self) -> bytes:
        return bytes(self.command)[1:]


def observe_timer(consensus: Consensus, listener: Callable[[float], None]) -> None:
    """Call `listener(due_at)` whenever the node's timer fires, which is many times a second even
    when idle. `due_at` is the scheduled time on the monotonic clock."""
    consensus._ticker.on_due = listener
