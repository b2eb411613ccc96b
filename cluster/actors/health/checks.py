"""The health checks, and how each finds its symptom."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from cluster.actors.maintenance.missing_leader_logging import describe_connected_voters
from cluster.actors.storage.account import StorageAccount
from cluster.clock import Clock
from cluster.consensus.members.member_health import (
    API_REACH,
    DISK_ROOM,
    HISTORY,
    LAG,
    MEMORY_ROOM,
    SNAPSHOTS,
)
from cluster.consensus.read_only_views import (
    has_current_commit_index,
    has_leader_contact,
    member_health_of,
)
from cluster.history import History
from cluster.raft_state import RaftState
from cluster.vitals import Vitals
from cluster.vitals.vitals import WARN_SHARE

DIGEST = "digest"
LEADER_CONTACT = "leader_contact"
DISK_FULL_SHARE = 0.99  # A full file system often reports a few free blocks.
MEMORY_MARGINAL_SHARE = 0.65  # A follower needs more memory once it leads.
LAG_MS = 5_000
CATCH_UP_MS = 300_000  # after a start, in which a node replays its log or receives a snapshot


@dataclass
class Probes:
    """Each probe describes a symptom of this node, or returns an empty text."""

    raft: RaftState
    clock: Clock
    vitals: Vitals
    storage: StorageAccount
    history: History
    has_caught_up: bool = False  # since the start
    _joined_ms: int | None = None
    # The commit index at each recent time.
    _commits: dict[int, int] = field(default_factory=dict)

    def leader_contact(self) -> str:
        if has_leader_contact(self.raft.consensus) or not self.raft.voters():
            return ""  # Without voters, the node waits to be added.
        return f"this node has no contact with a leader: {describe_connected_voters(self.raft)}"

    def api_reach(self) -> str:
        raft = self.raft
        members = member_health_of(raft.consensus)
        if members is None or raft.node_id not in raft.voters():
            return ""
        errors = members.api_errors_of(raft.node_id)
        if not errors or not all(errors.values()):
            return ""
        voter = min(errors)
        return (
            f"no other voter can connect to this node's API at {raft.own_url}, "
            f"and {voter} reports: {errors[voter]}"
        )

    def lag(self) -> str:
        """Lag is measured in time, because a busy node is always some entries behind."""
        raft = self.raft
        now_ms = self.clock.monotonic_ms()
        if self._joined_ms is None:
            if not has_current_commit_index(raft.consensus):
                return ""
            self._joined_ms = now_ms
        old_times = [at_ms for at_ms in self._commits if now_ms - at_ms >= LAG_MS]
        for at_ms in old_times[:-1]:
            del self._commits[at_ms]
        self._commits[now_ms] = raft.commit_index
        if not old_times:
            return ""
        if raft.applied_index >= self._commits[old_times[-1]]:
            self.has_caught_up = True
            return ""
        if not self.has_caught_up and now_ms - self._joined_ms < CATCH_UP_MS:
            return ""
        # Learners have `standby_lag_warn_seconds`, and a pause for a snapshot is intended.
        if raft.node_id not in raft.voters() or self.storage.fork_brake.is_on:
            return ""
        return (
            f"this node stays more than {LAG_MS // 1000} s behind, and has applied "
            f"{raft.applied_index} of {raft.commit_index} committed log entries"
        )

    def disk_room(self) -> str:
        if self.storage.disk_share >= DISK_FULL_SHARE:
            return f"no room is left for new work: {self.storage.describe_disk()}"
        return "the disk has no room for the journal" if self.raft.health.disk_is_full else ""

    def is_disk_marginal(self) -> bool:
        return self.storage.disk_share >= WARN_SHARE

    def memory_room(self) -> str:
        memory = self.vitals.memory
        if not (memory.is_exhausted or memory.is_critical):
            return ""
        holders = self.storage.memory_holders()
        return f"the memory has no room for new work: {memory.describe()}{holders}"

    def is_memory_marginal(self) -> bool:
        return self.vitals.memory.share >= MEMORY_MARGINAL_SHARE

    def disk_answers(self) -> str:
        return self.raft.health.describe_stall()

    def snapshots(self) -> str:
        error = self.raft.health.snapshot_error
        return error and f"snapshots keep failing, so the log grows and backups fail: {error}"

    def history_writes(self) -> str:
        error = self.history.write_error
        return error and f"finished jobs wait in memory until the history can be written: {error}"

    def digest(self) -> str:
        if not self.raft.has_diverged:
            return ""
        return "the state of this node differs from that of a majority"


class Check(NamedTuple):
    """A check fails once `symptom` has lasted for `after_ms`, and is then a problem of the kind
    `problem`. `warning` is its id among the node's warnings. A node that `is_marginal` passes
    so narrowly that it relieves no leader."""

    symptom: Callable[[Probes], str]
    after_ms: int
    problem: str
    warning: str
    is_marginal: Callable[[Probes], bool] = lambda probes: False


CHECKS = {
    LEADER_CONTACT: Check(Probes.leader_contact, 10_000, "node_cut_off", "leader_contact"),
    API_REACH: Check(Probes.api_reach, 10_000, "api_unreachable", "api_reach"),
    LAG: Check(Probes.lag, 15_000, "node_lagging", "lag"),
    DISK_ROOM: Check(Probes.disk_room, 5_000, "disk_full", "disk.fill", Probes.is_disk_marginal),
    MEMORY_ROOM: Check(
        Probes.memory_room, 5_000, "memory_full", "memory.fill", Probes.is_memory_marginal
    ),
    "disk_answers": Check(Probes.disk_answers, 5_000, "disk_hanging", "disk.stall"),
    SNAPSHOTS: Check(Probes.snapshots, 5_000, "snapshots_failing", "snapshots"),
    HISTORY: Check(Probes.history_writes, 10_000, "history_failing", "history.writes"),
    DIGEST: Check(Probes.digest, 0, "node_diverged", "divergence"),
}
