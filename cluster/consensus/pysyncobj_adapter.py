"""A subclass of pysyncobj's `SyncObj` that routes messages, log, apply and timers to our code.

The library still handles roles, votes and the appends that truncate a follower's log. Its private
methods can be overridden because `self.__x()` inside `SyncObj` means `self._SyncObj__x()`;
`pysyncobj_patches.py` checks that the library's source is unchanged. The overrides forward to
`EngineHooks`.
"""

from typing import Any, Protocol, Self

from pysyncobj.config import SyncObjConf
from pysyncobj.node import Node
from pysyncobj.syncobj import SyncObj
from pysyncobj.transport import Transport

from .log.journal import Journal
from .log.recovery import RaftEntry
from .members.current_configuration import MemberTracker
from .public_types import ConsensusConfig, FatalError, Role
from .pysyncobj_patches import now, uniform
from .pysyncobj_safety_guards import ALL_ON, SafetyGuards

_ROLES = {0: Role.FOLLOWER, 1: Role.CANDIDATE, 2: Role.LEADER}
NEVER_S = 10**9
# These private fields are read many times per entry. Each is a slot with a public alias, which
# avoids the cost of a property.
PRIVATE_FIELDS = {
    "term": "_SyncObj__raftCurrentTerm",
    "commit_index": "_SyncObj__raftCommitIndex",
    "applied_index": "_SyncObj__raftLastApplied",
    "deadline": "_SyncObj__raftElectionDeadline",
}
RoleTermLeader = tuple[int, int, Node | None]  # The library's role, term and leader.
SEND_BYTES = (
    20 << 20
)  # above entry_bytes_max, so the library's own splitting is never reached (B12)


class EngineMember(int, Node):  # type: ignore[misc]
    """A cluster member as the library sees it. It is also the integer made from its id's bytes, so
    its hash is the same in every process (for replayable simulations) and is computed in C."""

    def __new__(cls, id: str) -> Self:
        return super().__new__(cls, int.from_bytes(id.encode()))

    def __init__(self, id: str) -> None:
        Node.__init__(self, id)
        self.name = id  # Equal to the property `id`, but faster to read.


class MembersById(dict[str, EngineMember]):
    """Maps node ids to `EngineMember` objects, creating each on first use."""

    def __missing__(self, peer: str) -> EngineMember:
        self[peer] = member = EngineMember(peer)
        return member


class EngineHooks(Protocol):
    """The callbacks that the engine makes into `RaftCore`. They may raise only FatalError."""

    def engine_sends(self, peer: str, message: dict[str, Any]) -> None: ...
    def role_changes(self, old: Role, new: Role) -> None: ...
    def before_tick(self) -> None: ...
    def heartbeat_due(self) -> None: ...
    def apply_committed(self) -> None: ...


class EngineTransport(Transport):  # type: ignore[misc]
    """A pysyncobj transport that passes outgoing messages to `EngineHooks` instead of a socket."""

    def __init__(self, hooks: EngineHooks) -> None:
        super().__init__(None, None, [])
        self._hooks = hooks

    def send(self, node: EngineMember, message: dict[str, Any]) -> bool:
        self._hooks.engine_sends(node.id, message)
        return True


def engine_settings(config: ConsensusConfig, journal: Journal, guards: SafetyGuards) -> SyncObjConf:
    fallback_ms = max(config.leader_fallback_ms, config.election_max_ms)
    if not guards.on("c2_check_quorum"):
        fallback_ms = NEVER_S * 1000
    return SyncObjConf(
        autoTick=False,
        appendEntriesUseBatch=True,
        commandsWaitLeader=False,
        dynamicMembershipChange=False,
        journalFile=journal,
        fullDumpFile=None,
        useFork=False,
        password=None,
        tcp_keepalive=None,
        appendEntriesPeriod=config.heartbeat_ms / 1000,
        raftMinTimeout=config.election_min_ms / 1000,
        raftMaxTimeout=config.election_max_ms / 1000,
        leaderFallbackTimeout=fallback_ms / 1000,
        connectionTimeout=max(1.0, config.election_max_ms / 1000),
        appendEntriesBatchSizeBytes=SEND_BYTES,
        logCompactionMinEntries=NEVER_S,
        logCompactionMinTime=NEVER_S,
    )


class RaftEngine(SyncObj):  # type: ignore[misc]
    """pysyncobj's Raft node, with typed access to its private state and with our overrides.

    It must not define properties, because `SyncObj.__init__` evaluates them all before the state
    exists.
    """

    __slots__ = tuple(PRIVATE_FIELDS.values())
    term: int
    commit_index: int
    applied_index: int
    deadline: float  # The election deadline.

    def __init__(
        self,
        config: ConsensusConfig,
        journal: Journal,
        hooks: EngineHooks,
        applied: int,
        member_tracker: MemberTracker,
        guards: SafetyGuards = ALL_ON,
    ) -> None:
        self._hooks = hooks
        self._rearms = guards.on("c2_rearm")
        self._config = config
        self._journal = journal
        self._nodes = MembersById()
        self._engine_transport = EngineTransport(hooks)
        self.term = self.commit_index = self.applied_index = 0
        self.deadline = 0.0
        self.is_leader = False
        super().__init__(
            EngineMember(config.node_id),
            [self._nodes[peer] for peer in member_tracker.voters],
            conf=engine_settings(config, journal, guards),
            nodeClass=EngineMember,
            transport=self._engine_transport,
        )
        self._SyncObj__needLoadDumpFile = False
        self._SyncObj__raftLastApplied = applied
        self._SyncObj__raftCommitIndex = max(applied, journal.getRaftCommitIndex())
        self.set_members(member_tracker.voters, member_tracker.learners)

    # Typed state ---------------------------------------------------------------------------

    def role_term_and_leader(self) -> RoleTermLeader:
        """Return an opaque (role, term, leader) tuple, for detecting changes."""
        return self._SyncObj__raftState, self._SyncObj__raftCurrentTerm, self._SyncObj__raftLeader

    def role(self) -> Role:
        return _ROLES[self._SyncObj__raftState]

    def leader(self) -> str | None:
        node: EngineMember | None = self._SyncObj__raftLeader
        return None if node is None else node.name

    def forget_leader(self) -> None:
        self._SyncObj__raftLeader = None

    def noop_index(self) -> int:
        """Return the index of the no-op entry that this node appended when it last became leader,
        or 0 if it never did.
        """
        return int(self._SyncObj__noopIDx or 0)

    def last_response_at(self, peer: str) -> float:
        """Return when the leader last got a response from `peer`, on the engine's clock."""
        return float(self._SyncObj__lastResponseTime.get(self._nodes[peer], 0.0))

    def note_answer(self, peer: str) -> None:
        self._SyncObj__lastResponseTime[self._nodes[peer]] = now()

    def heartbeat_due_at(self) -> float:
        """Return when the leader's next heartbeat is due."""
        return float(self._SyncObj__newAppendEntriesTime)

    def rearm(self) -> None:
        """Reset the election deadline to a full random timeout. This also ends a failed leadership
        transfer to this node; otherwise heartbeats would not reset the deadline until another node
        leads."""
        self._SyncObj__transferInProgress = False
        config = self._config
        delay = uniform(config.election_min_ms, config.election_max_ms) / 1000
        self.deadline = now() + delay

    # Members -------------------------------------------------------------------------------

    def set_members(self, voters: tuple[str, ...], learners: tuple[str, ...]) -> None:
        """Set the voters and learners directly, as the library's membership change is unsafe
        (A7)."""
        self._SyncObj__otherNodes = {self._nodes[peer] for peer in voters}
        self._SyncObj__readonlyNodes = {self._nodes[peer] for peer in learners}
        current_nodes = {self._nodes[peer] for peer in (*voters, *learners)}
        indexes = (self._SyncObj__raftNextIndex, self._SyncObj__raftMatchIndex)
        for table in (*indexes, self._SyncObj__lastResponseTime):
            for node in [node for node in table if node not in current_nodes]:
                del table[node]
        if self.is_leader:
            for node in current_nodes:
                indexes[0].setdefault(node, self._journal.last_index + 1)
                indexes[1].setdefault(node, 0)
                self._SyncObj__lastResponseTime.setdefault(node, now())

    # Steps ---------------------------------------------------------------------------------

    def deliver(self, peer: str, message: dict[str, Any]) -> None:
        """Hands a message that passed the guards to the engine."""
        self._SyncObj__onMessageReceived(self._nodes[peer], message)

    def append_directly(self, peer: str, term: int, commit: int, entries: list[RaftEntry]) -> bool:
        """Append entries at the end of the log and advance the commit index, bypassing the library.

        Return False without changes if the leader or term is new, or a transfer is in progress.
        """
        is_known_leader = (
            self._SyncObj__raftLeader == self._nodes[peer] and self._SyncObj__raftState == 0
        )
        if not is_known_leader or term != self.term or self._SyncObj__transferInProgress:
            return False
        self.rearm()
        journal = self._journal
        for command, index, entry_term in entries:
            journal.add(command, index, entry_term)
        self.commit(max(self.commit_index, min(commit, journal.last_index)))
        return True

    def peer_connected(self, peer: str) -> None:
        self._engine_transport._onNodeConnected(self._nodes[peer])

    def peer_disconnected(self, peer: str) -> None:
        self._engine_transport._onNodeDisconnected(self._nodes[peer])

    def adopt_term(self, term: int) -> None:
        """Become a follower in a higher term, and wait a full election timeout for its leader."""
        self._SyncObj__setCurrentTerm(term, None)
        self._SyncObj__setState(0)
        self.forget_leader()
        self.rearm()

    def vote_in(self, term: int, candidate: str) -> None:
        """Become a follower in a higher term, with the vote of that term given to `candidate`."""
        self.adopt_term(term)
        self._SyncObj__setCurrentTerm(term, candidate)

    def commit(self, index: int) -> None:
        """Set the commit index. The library assumes that the leader's disk holds the whole log, so
        it is given no acknowledgements and commits by itself only on a sole voter."""
        self._SyncObj__raftCommitIndex = index
        self._journal.setRaftCommitIndex(index)

    def step_down(self) -> None:
        """Become a follower in the same term. The others elect a leader after their timeouts."""
        self._SyncObj__setState(0)
        self.forget_leader()

    def append(self, command: bytes) -> int:
        """Adds a command of the current term to a leader's log and returns its index."""
        index = self._journal.last_index + 1
        self._journal.add(command, index, self.term)
        return index

    def tick(self) -> None:
        """Tick the library if an election or heartbeat is due; otherwise only apply entries."""
        # The library campaigns as soon as it sees that the deadline has passed. The hook decides
        # whether it may, so the deadline must have passed before the hook reads the clock.
        if self.is_leader or self._is_turn_due():
            self._hooks.before_tick()
            if self._is_turn_due():
                self.doTick(0.0)
                return
        self._hooks.apply_committed()

    def _is_turn_due(self) -> bool:
        if self._SyncObj__raftState != 2:
            return bool(self._SyncObj__raftElectionDeadline < now())
        return bool(now() > self._SyncObj__newAppendEntriesTime)

    # Overrides -----------------------------------------------------------------------------

    def _SyncObj__setState(self, new: int) -> None:
        state: dict[str, Any] = self.__dict__
        old = int(state["_SyncObj__raftState"])
        state["_SyncObj__raftState"] = new
        self.is_leader = new == 2
        if old == new:
            return
        if old == 2 and self._rearms:
            # A deposed leader's deadline has long passed, so it would campaign at once.
            self.rearm()
        self._hooks.role_changes(_ROLES[old], _ROLES[new])

    def _SyncObj__sendAppendEntries(self) -> None:
        self._SyncObj__newAppendEntriesTime = now() + self._config.heartbeat_ms / 1000
        self._hooks.heartbeat_due()

    def _SyncObj__applyLogEntries(self) -> bool:
        self._hooks.apply_committed()
        return False

    def _checkCommandsToApply(self) -> None:
        """Do nothing. `RaftCore` appends proposals before the tick, so that they are sent
        earlier."""

    def _SyncObj__sendNextNodeIdx(self, *arguments: object, **named: object) -> None:
        """Do nothing. `AppendHandler` replies to appends after the disk write, with term and
        sequence."""

    def _SyncObj__tryLogCompaction(self) -> None:
        """Do nothing. `Snapshotter` compacts the log."""

    def _SyncObj__loadDumpFile(self, clearJournal: bool) -> None:
        raise FatalError(
            "internal error in the Raft library: the engine tried to load a snapshot by itself"
        )

    def _SyncObj__doApplyCommand(self, command: bytes) -> object:
        raise FatalError(
            "internal error in the Raft library: the engine tried to apply a command by itself"
        )

    def _SyncObj__parseChangeClusterRequest(self, command: bytes) -> None:
        """Do nothing. Membership uses our own entries, and the log is never unpickled (A7)."""

    def _applyCommand(self, command: bytes, callback: object, commandType: object = None) -> None:
        raise FatalError(
            "internal error: a command was given directly to the Raft library, but commands "
            "enter through the proposals only"
        )


for _name, _field in PRIVATE_FIELDS.items():
    setattr(RaftEngine, _name, getattr(RaftEngine, _field))
