"""The real node on a log whose behaviour the test scripts.

`ScriptedLog` takes the place of Raft, and nothing else is replaced. It does not model a cluster: it
never elects, replicates or times out by itself. The test says who leads, who the peers are, and
whether an entry commits, waits, is refused or loses its response.
"""

import asyncio
from collections import deque
from collections.abc import Sequence
from pathlib import Path
from typing import Any, cast

from cluster.api.app import build_app
from cluster.clock import ManualClock
from cluster.consensus import (
    ConsensusConfig,
    MembershipError,
    PeerStatus,
    ProposalCallback,
    ProposalOutcome,
    ReadError,
    ReadFailure,
    Role,
    TransferError,
)
from cluster.consensus.members.member_list import Member, MemberList, VoterStatus
from cluster.consensus.public_types import RoleCallback
from cluster.machine.commands import Command, decode_batch
from cluster.raft_state import RaftState
from cluster.settings import Settings
from quorate.testing.node_without_raft import SingleNode

NOW_MS = 1_795_000_000_000  # 2026-11-18T11:06:40Z


class ScriptedLog:
    """One member's log, behind the interface of `cluster.consensus.Consensus`. An entry commits
    after `latency_s`, unless the log is `held`."""

    cluster_id, folder_id = "c1", "f1"
    is_leader_ready = True
    _core = _receiver = None  # The health checks treat None as healthy.

    def __init__(
        self,
        config: ConsensusConfig,
        machine: RaftState,
        on_role: RoleCallback,
        latency_s: float = 0.0,
    ) -> None:
        self.machine = machine
        self.on_role = on_role
        self.latency_s = latency_s
        self.role, self.term, self.leader_id = Role.FOLLOWER, 0, cast(str | None, None)
        self.commit_index = self.applied_index = 0
        self.entries: list[bytes] = []
        self.pending: deque[tuple[bytes, ProposalCallback]] = deque()
        self.held = False  # Entries stay in `pending` until the test commits them.
        self.refusing = False  # Entries are refused when they are proposed.
        self.refusal = "no"
        self.fate = ProposalOutcome.APPLIED  # The outcome of an entry when its turn comes.
        self.was_replaced = False  # The next linearizable read finds out that another node leads.
        self.read_failure: ReadFailure | None = None
        self.read_indexes = 0  # The number of linearizable reads.
        self.others: list[PeerStatus] = []
        self.incarnation = ""  # The cluster's incarnation id.
        self.changes: list[tuple[str, ...]] = []  # The requested membership changes.
        self.refusals: list[Exception] = []  # The errors that the next changes raise.
        self._members_epoch = 0

    # -- the script ------------------------------------------------------------------------------

    def become(self, role: Role, leader_id: str | None = None) -> None:
        """Changes this member's role. A follower believes that `leader_id` leads."""
        self.role = role
        self.term += role is Role.LEADER
        self.leader_id = self.machine.node_id if role is Role.LEADER else leader_id
        self.on_role(role, self.term, self.leader_id)

    def add_peer(
        self, node_id: str, url: str | None = None, standing: str = "voter", **meta: str
    ) -> None:
        """Connects another member, or replaces the one with this id."""
        if url is not None:
            meta["http"] = url.removeprefix("http://")
        self.others = [peer for peer in self.others if peer.id != node_id]
        self.others.append(PeerStatus(node_id, True, meta, 0, 0.0, standing))

    def commit(self, count: int = 1) -> None:
        """Gives the oldest pending entries their `fate`."""
        for _ in range(min(count, len(self.pending))):
            entry, callback = self.pending.popleft()
            callback(self.fate, self.apply(entry) if self.fate is ProposalOutcome.APPLIED else None)

    def apply(self, entry: bytes) -> object:
        """Appends a committed entry, which another member may have proposed."""
        self.entries.append(entry)
        self.commit_index = self.applied_index = self.applied_index + 1
        return self.machine.apply(entry, self.applied_index)

    def release(self) -> None:
        """Commits the pending entries, and stops holding new ones."""
        self.held = False
        self.commit(len(self.pending))

    def lose(self, committed: bool) -> None:
        """Loses the response to the oldest proposal, which either commits or never does."""
        entry, callback = self.pending.popleft()
        if committed:
            self.apply(entry)
        callback(ProposalOutcome.UNKNOWN, "lost")

    def doubt(self) -> None:
        """Loses the response to the oldest proposal, which stays pending."""
        entry, callback = self.pending[0]
        self.pending[0] = entry, lambda outcome, results: None
        callback(ProposalOutcome.UNKNOWN, "lost")

    def commands(self) -> list[Command]:
        """Returns the commands of all committed entries."""
        return [command for entry in self.entries for command in decode_batch(entry).commands]

    @property
    def standings(self) -> dict[str, str]:
        """The standing of every other member, by id."""
        return {peer.id: peer.standing for peer in self.others}

    # -- the interface of consensus --------------------------------------------------------------

    def propose(self, entry: bytes, callback: ProposalCallback) -> None:
        loop = asyncio.get_running_loop()
        if self.role is not Role.LEADER or self.refusing:
            loop.call_soon(callback, ProposalOutcome.REFUSED, self.refusal)
            return
        self.pending.append((entry, callback))
        if self.held:
            return
        if self.latency_s:
            loop.call_later(self.latency_s, self.commit)
        else:
            loop.call_soon(self.commit)

    async def read_index(self, timeout_ms: int) -> int:
        self.read_indexes += 1
        await asyncio.sleep(self.latency_s)
        if self.read_failure is not None:
            raise ReadError(self.read_failure)
        if self.was_replaced:
            self.become(Role.FOLLOWER)
        return self.applied_index

    def peers(self) -> list[PeerStatus]:
        return self.others

    def members(self) -> MemberList:
        standings = sorted({self.machine.node_id: "voter", **self.standings}.items())
        members = tuple(Member(name, cast(VoterStatus, standing)) for name, standing in standings)
        return MemberList(self._members_epoch, members, incarnation=self.incarnation)

    async def add_member(self, node_id: str, timeout_ms: int, standing: VoterStatus) -> None:
        self._change("add", node_id, standing)
        self.add_peer(node_id, standing=standing)

    async def remove_member(self, node_id: str, timeout_ms: int) -> None:
        self._change("remove", node_id)
        if node_id not in self.members().ids:
            raise MembershipError("not_a_member", f"{node_id} is not a member")
        self.others = [peer for peer in self.others if peer.id != node_id]

    def _change(self, *change: str) -> None:
        self.changes.append(change)
        if self.refusals:
            raise self.refusals.pop(0)
        self._members_epoch += 1

    async def transfer_leadership(self, target: str | None, timeout_ms: int) -> str:
        """Returns the member that would take over. The roles stay as they are."""
        for peer in self.others:
            if target in (None, peer.id):
                return peer.id
        raise TransferError("no such member is connected")

    def status(self) -> dict[str, Any]:
        return {"fsync_p50_ms": 0.2}

    def wake(self) -> None:
        """Does nothing, because this log applies each entry at once."""


class ScriptedNode(SingleNode):
    """The real node on a `ScriptedLog` and a manual clock. It leads as soon as it is created.

    Of the background tasks, only the dispatcher runs, so every log entry is caused by the test.
    The node opens no port: serve its `app`. Create the node inside a running event loop.
    """

    log_type = ScriptedLog

    def __init__(
        self, folder: Path, entries: Sequence[bytes] = (), now_ms: int = NOW_MS, **settings: Any
    ) -> None:
        """`entries` is the log of an earlier leader, which the node replays before it leads."""
        self.wall = ManualClock(now_ms)  # `clock` follows it, but is guarded against jumps.
        super().__init__(Settings(data=folder, **settings), self.wall)
        self.assemble(seed=1)
        self.log = cast(ScriptedLog, self.raft.consensus)
        self.log.incarnation = "ab" * 8
        self.app = build_app(self.parts)
        for entry in entries:
            self.log.apply(entry)
        self.log.term = self.raft.state.epoch
        self.lead()
        self._opened_at = self.raft.applied_index

    @property
    def writes(self) -> int:
        """The number of log entries since the node first became the leader."""
        return self.raft.applied_index - self._opened_at

    def rename(self, node_id: str, url: str) -> None:
        """Gives the node another id, and the URL at which the test serves it."""
        if self.log.leader_id == self.raft.node_id:
            self.log.leader_id = node_id
        self.raft.node_id, self.raft.own_url = node_id, url

    def lead(self) -> None:
        """Wins an election, and commits the entry that opens the epoch."""
        if self.log.others:
            self.clock.guard.has_majority_agreed = True  # Scripted peers cannot confirm the clock.
        held, self.log.held = self.log.held, True
        self.log.become(Role.LEADER)
        self.log.release()
        self.log.held = held
        assert self.raft.is_leader

    def follow(self, leader_id: str | None, url: str | None = None) -> None:
        """Follows the member with this id and URL, or loses the leader."""
        if leader_id is not None:
            self.log.add_peer(leader_id, url)
        self.log.become(Role.FOLLOWER, leader_id)

    def set_level(self, level: int) -> None:
        """Puts the node at a feature level, as if the cluster had not been raised beyond it. For
        the rows of a level that is not served, use a log from `tests/api/stored_logs`."""
        self.raft.feature_level = self.raft.state.level = level

    async def close(self) -> None:
        await self.leader_duties.stopped()
        await self.peer_clocks.close()
        await self.fetcher._source.close()
        await self._close_files()
        assert not self.raft.listener_errors_total, "a listener raised an exception: see the log"
