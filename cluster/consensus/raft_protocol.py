"""The protocol logic of one Raft node, without I/O.

The network, disk, clock and scheduling are injected, so the same code runs on asyncio and in a
deterministic simulation. Each call of `RaftCore.run()` (a "run") handles received messages, appends
proposals, sends entries, starts the disk write, commits, applies and then calls callbacks. Errors
never propagate from a run; they go to `on_fatal`.
"""

import logging
from collections.abc import Callable
from functools import partial
from typing import Any

from cluster.utils.auto_slots import AutoSlots

from .component_dependencies import RaftComponent, RaftDependencies
from .counters import RaftCounters
from .log.full_disk_handling import DiskSpace
from .log.hung_disk_detector import HungDiskDetector
from .log.journal import Journal
from .log.segments import JournalBatch
from .members.change_safety_rules import MembershipChanger
from .members.current_configuration import MemberTracker
from .members.member_health import MemberHealth
from .members.member_list import MemberList, initial_members
from .members.refused_connection_messages import COPIED_FOLDER, IN_DOUBT
from .members.rejected_by_peers import PeerRejections
from .network.mesh import (
    Connected,
    Disconnected,
    MessageReceived,
    NetworkEvent,
    RaftNetwork,
    RefusedByPeer,
)
from .network.message_format import (
    Append,
    AppendReply,
    FrameError,
    HealthReport,
    HigherTerm,
    NoSpace,
    PreVote,
    PreVoteReply,
    RaftMessage,
    ReadIndexReply,
    ReadIndexRequest,
    ReadPing,
    ReadPong,
    RequestVote,
    SnapshotChunk,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
)
from .public_types import (
    BatchesProposals,
    ConsensusConfig,
    DefersProposals,
    DetectsDivergence,
    FatalError,
    LogDivergedError,
    ProposalCallback,
    ReadCallback,
    ReadFailure,
    ReplicatedMachine,
    Role,
    RoleCallback,
)
from .pysyncobj_adapter import RaftEngine, RoleTermLeader
from .pysyncobj_patches import now, uniform
from .pysyncobj_safety_guards import SafetyGuards
from .regions.lease import NO_LEASE
from .regions.region_coordinator import RegionCoordinator
from .replication.applier import COMMAND_PREFIX, Applier
from .replication.election import Election
from .replication.follower_appends import AppendHandler
from .replication.linearizable_reads import LinearizableReads
from .replication.proposals import Proposals
from .replication.replicator import CommitAnnouncer, DeferredCall, Replicator
from .replication.replies_awaiting_fsync import SendQueue
from .snapshots.receive_and_install import SnapshotInstaller, VerifiedSnapshot
from .snapshots.store import SnapshotStore

logger = logging.getLogger("quorate.consensus.core")

INTAKE_MAX = 512
DEFERRED_S = (0.015, 0.03)
DEFERRED_ENTRIES_MAX = 64
DEFERRED_BYTES_MAX = 16 << 10  # of one message; larger entries gain nothing by waiting
FAST_PATH_MESSAGES = (Append, AppendReply)


class RaftCore(metaclass=AutoSlots):
    """Connects the components of one Raft node and drives them.

    `wake()` schedules a single `run()`. `later(work, delay_s)` delays commit announcements; it is
    `call_after_delay` on asyncio, and runs the work immediately by default.
    """

    def __init__(  # noqa: PLR0915
        self,
        *,
        config: ConsensusConfig,
        machine: ReplicatedMachine,
        journal: Journal,
        network: RaftNetwork,
        counters: RaftCounters,
        wake: Callable[[], None],
        on_role: RoleCallback,
        applied: int,
        members: MemberList | None = None,
        later: Callable[[DeferredCall, float], object] = lambda work, delay_s: work(),
    ) -> None:
        """Build the components. `members` is the membership as of index `applied`, and defaults to
        the initial membership."""
        self.config = config
        self.journal = journal
        self.network = network
        self.counters = counters
        self.guards = SafetyGuards(config.disabled_guards)
        self.halted = False
        self.intake_open = True
        self.is_transferring = False
        self.before_transfer: Callable[[], None] = lambda: None
        if isinstance(machine, DefersProposals):
            self.before_transfer = machine.before_transfer
        self.pauses_for_snapshot: Callable[[], bool] = lambda: False
        self._watched_peers: Callable[[], tuple[str, ...]] = tuple
        self.on_diverged: Callable[[str], None] = lambda why: None
        self._wake = wake
        self._on_role = on_role
        self._reported_role: RoleTermLeader | None = None
        self._last_run = now()
        self._will_tick = False  # True while the current run has yet to tick the engine.
        self._batching_machine = machine if isinstance(machine, BatchesProposals) else None
        self._is_about_to_apply = False  # True during `on_all_committed`.
        # True if only plain replication is in progress, which allows the fast path.
        self._allows_fast_path = False
        # When a follower must apply its deferred entries; 0 if there are none.
        self._deferred_until = 0.0
        members = members or initial_members((config.node_id, *config.peers))
        self.member_tracker = MemberTracker(config.node_id, members, applied)
        journal.watch(self.member_tracker)
        self.engine = RaftEngine(
            config=config,
            journal=journal,
            hooks=self,
            applied=applied,
            member_tracker=self.member_tracker,
            guards=self.guards,
        )
        self.send_queue = SendQueue(network, journal, self.guards)
        self.proposals = Proposals(config, self.guards, counters)
        self.applier = Applier(
            machine=machine,
            engine=self.engine,
            journal=journal,
            proposals=self.proposals,
            counters=counters,
            guards=self.guards,
        )
        dependencies = RaftDependencies(
            config=config,
            engine=self.engine,
            journal=journal,
            network=network,
            send_queue=self.send_queue,
            guards=self.guards,
            counters=counters,
            member_tracker=self.member_tracker,
        )
        self.space = DiskSpace(dependencies)
        self.doubts = PeerRejections(dependencies)
        self.election = Election(dependencies, self.space)
        self.replicator = Replicator(dependencies, self.space)
        self.health = MemberHealth(dependencies, self.replicator.match_index)
        self.space.rank = self.doubts.rank = self.health.rank
        if isinstance(machine, DetectsDivergence):
            self.replicator.has_wrong_state = lambda: machine.has_diverged
        self.announcer = CommitAnnouncer(
            dependencies,
            self.proposals,
            self.replicator,
            lambda work, delay_s: later(partial(self._run_guarded, work), delay_s),
        )
        self.disk_watch = HungDiskDetector(dependencies, self.replicator)
        self.reads = LinearizableReads(dependencies, self.replicator)
        self.append_handler = AppendHandler(
            engine=self.engine,
            journal=journal,
            send_queue=self.send_queue,
            election=self.election,
            guards=self.guards,
            counters=counters,
            space=self.space,
            member_tracker=self.member_tracker,
            applier=self.applier,
        )
        self.membership = MembershipChanger(
            dependencies, self.proposals, self.replicator, self._may_change
        )
        self.regions = RegionCoordinator(
            dependencies, self.election, self.replicator, self.membership, self.fail
        )
        self.regions.placement.health = self.health
        self.lease = self.regions.lease
        self.reads.lacks_lease = lambda: self.lease.is_missing
        self.events = EventRouter(
            dependencies=dependencies,
            election=self.election,
            replicator=self.replicator,
            reads=self.reads,
            append_handler=self.append_handler,
            rejections=self.doubts,
            space=self.space,
            regions=self.regions,
            fail=self.fail,
        )
        self.events.handlers[HealthReport] = self.health.on_report
        self.member_tracker.on_change = self._members_changed
        self._members_changed()
        if self.member_tracker.is_only_voter:
            self.engine.deadline = 0.0  # A sole voter campaigns immediately.

    # The one loop --------------------------------------------------------------------------

    def run(self) -> None:
        self._run_guarded(self._run)

    def note(self, event: MessageReceived) -> bool:
        """Handle a follower's acknowledgement without a full `run()`, if it allows no progress.
        Return False for any other message.
        """
        message = event.message
        if type(message) is not AppendReply or self.halted or not self.config.fast_paths:
            return False
        return self.replicator.try_record_ack(event.peer, event.epoch, message)

    def try_fast_path(self) -> bool:
        """Try the fast path, which handles a single append or append reply without a full run.

        Return True if the message was handled, and False if the caller must call `run()`.
        """
        inbox = self.network.inbox
        if not self._allows_fast_path or len(inbox) != 1:
            return False
        event = inbox[0]
        if type(event) is not MessageReceived or type(event.message) not in FAST_PATH_MESSAGES:
            return False
        inbox.clear()
        self._run_guarded(self._run_fast_path, event)
        return True

    def _run_fast_path(self, event: MessageReceived) -> None:
        self._note_stall()
        self.events.on_message(event)
        engine = self.engine
        if not self._allows_fast_path or engine.role_term_and_leader() != self._reported_role:
            self._run()
            return
        self.counters.runs += 1
        if engine.is_leader:
            if self.replicator.has_unsent(event.peer):  # The reply may have opened its window.
                self.replicator.send(heartbeat=False)
            self.replicator.commit()
            self._start_next_entry()
            self.applier.apply(engine.commit_index)
            self.proposals.run_callbacks()
            self.announcer.announce_if_advanced()
        else:
            self.journal.start_flush()
            if self._may_defer(event):
                return
            self.applier.apply(engine.commit_index)
        if engine.applied_index < engine.commit_index:
            self.run_soon()

    def _may_defer(self, event: MessageReceived) -> bool:
        """Return whether this follower leaves the committed entries for later.

        While small entries keep arriving, a follower only stores and acknowledges them. It applies
        a few dozen in one go, which takes less than half the CPU time, because the code is then in
        the processor's caches. Any other message ends the wait, and so does a full run, which
        every linearizable read causes. A leader that has no next entry announces the commit."""
        engine, deadline = self.engine, self._deferred_until
        self._deferred_until = 0.0
        if not 0 < len(event.blob) <= DEFERRED_BYTES_MAX or self.applier.is_mid_entry:
            return False
        if not 0 < self.append_handler.leader_commit - engine.applied_index <= DEFERRED_ENTRIES_MAX:
            return False
        if deadline and self._last_run >= deadline:
            return False
        # The followers' deadlines differ, so that one of them is free to acknowledge.
        self._deferred_until = deadline or self._last_run + uniform(*DEFERRED_S)
        return True

    def _run_guarded(self, work: Callable[..., None], *arguments: object) -> None:
        if self.halted:
            return
        try:
            work(*arguments)
        except Exception as error:
            if not isinstance(error, FatalError):
                logger.exception("consensus failed with an internal error, so this node stops")
            if isinstance(error, LogDivergedError):
                self.on_diverged(str(error))
            self.fail(f"consensus: {error if isinstance(error, FatalError) else repr(error)}")

    def _run(self) -> None:
        self._note_stall()
        self._deferred_until = 0.0
        if self.lease.period_ms:
            self.lease.enforce()
        self.space.refresh()
        self.counters.runs += 1
        # This comes before counting acknowledgements, which uses the current voters.
        self.membership.make_automatic_change()
        inbox = self.network.inbox
        while inbox:
            self.events.handle(inbox.popleft())
            if self.halted:
                return
        engine, journal = self.engine, self.journal
        self._will_tick = True
        self._append_and_send()
        if engine.is_leader and engine.applied_index < journal.last_index:
            self.replicator.commit()
            self._start_next_entry()
        self._will_tick = False
        engine.tick()
        journal.start_flush()
        self.disk_watch.check(self._last_run)
        self.proposals.expire()
        self.member_tracker.drop_superseded(engine.applied_index)
        self.reads.step()
        self._report_role()
        self.proposals.run_callbacks()
        self.reads.run_callbacks()
        self.announcer.announce_if_advanced()
        queued = self.proposals.queued
        can_append_more = queued and self.intake_open and not self.membership.is_incarnation_pending
        applied = engine.applied_index
        has_more = can_append_more or (
            applied < self.appliable()
            and journal.is_entry_in_memory(applied + 1)
            and (self.applier.is_mid_entry or not self.applier.is_paused)
        )
        if has_more:
            self._wake()
        is_membership_stable = (
            self.member_tracker.index <= applied and not self.member_tracker.needs_automatic_change
        )
        is_busy = has_more or queued or self.space.is_full or self.reads.is_busy
        # Only a full run checks the lease before it acknowledges anything.
        is_leased = self.lease.period_ms and engine.is_leader
        self._allows_fast_path = (
            is_membership_stable and not (is_busy or is_leased) and self.config.fast_paths
        )

    def run_soon(self) -> None:
        self._allows_fast_path = False
        self._wake()

    def _append_and_send(self) -> None:
        self.take_proposals()
        # Send first: the path through the followers' disks is longer.
        self.replicator.send(heartbeat=False)
        awaits_peers = self.engine.is_leader and not self.member_tracker.is_only_voter
        self.journal.start_flush(is_loop_busy=self._is_about_to_apply, awaits_peers=awaits_peers)

    def _start_next_entry(self) -> None:
        """Let the machine propose before the leader applies, if the disks would be idle
        meanwhile."""
        if self._batching_machine is None or self.applier.is_mid_entry:
            return
        if self.engine.applied_index < self.appliable() == self.journal.last_index:
            self._is_about_to_apply = True
            try:
                self._batching_machine.on_all_committed()
            except Exception:  # As in a callback, a bug must not stop the node.
                self.counters.errors["callback"] += 1
                logger.exception("building a log entry raised an exception: this is a bug")
            self._is_about_to_apply = False

    def on_durable(self, batch: JournalBatch) -> None:
        """Record that a batch is on disk, and send the messages that waited for it."""
        if self.halted:
            return
        self.journal.on_durable(batch)
        self.disk_watch.last_progress_at = now()
        self.send_queue.release()
        if self.engine.is_leader and not self._will_tick and self._disk_write_unblocks():
            self.run_soon()

    def _disk_write_unblocks(self) -> bool:
        """Return whether the leader's finished disk write allows progress. Usually it does not,
        because the entry still waits for the followers' disks."""
        engine = self.engine
        is_behind = engine.applied_index < max(engine.commit_index, engine.noop_index())
        return self.member_tracker.is_only_voter or is_behind or self.replicator.is_commit_due()

    def fail(self, reason: str) -> None:
        """Halt permanently and report the fatal error. The node sends nothing afterwards."""
        if not self.halted:
            self.halted = True
            self.config.on_fatal(reason)
            self.end_all(reason)

    def end_all(self, reason: str) -> None:
        """Fail all pending proposals and reads, and call their callbacks."""
        self.applier.close()
        self.proposals.leadership_lost(reason)
        self.proposals.run_callbacks()
        self.reads.end_all(ReadFailure.STOPPED)
        self.reads.run_callbacks()

    def propose(self, entry: bytes, callback: ProposalCallback) -> None:
        refusal = None
        if self.halted or not self.engine.is_leader:
            refusal = "not the leader"
        elif self.lease.period_ms and not self.lease.is_held:
            refusal = NO_LEASE
        else:
            refusal = self.space.refusal()
        # Later proposals are queued, so that they share a disk write and a message.
        is_first = self._is_about_to_apply or len(self.proposals) == 0
        self.proposals.submit(entry, callback, refusal)
        if is_first and refusal is None:
            self._run_guarded(self._append_and_send)
        if not is_first or self.proposals.needs_run:
            self.run_soon()

    def read_index(self, callback: ReadCallback, timeout_ms: int) -> None:
        self.reads.submit(callback, timeout_ms)
        self.run_soon()

    # State ---------------------------------------------------------------------------------

    def is_leader_ready(self) -> bool:
        engine = self.engine
        if not self.guards.on("ready_after_noop"):
            return engine.is_leader
        return engine.is_leader and engine.applied_index >= engine.noop_index()

    def known_commit_index(self) -> int:
        """Return the highest index known to be committed, including entries that this node lacks.
        Entries that a follower defers do not count yet, so that a busy follower does not appear to
        lag. A follower that lacks committed entries, as with a full disk, really does lag."""
        if self._deferred_until and self.append_handler.leader_commit <= self.engine.commit_index:
            return self.engine.applied_index
        return max(self.engine.commit_index, self.append_handler.leader_commit)

    def appliable(self) -> int:
        """Return the last index that may be applied. A sole voter waits for its own disk (A9)."""
        commit = self.engine.commit_index
        if self.member_tracker.is_only_voter and self.guards.on("a9_own_disk"):
            return min(commit, self.journal.durable_index)
        return commit

    def _may_change(self) -> bool:
        """Return whether membership may change, which needs disk space and a committed entry of the
        leader's term."""
        if self.space.is_full:
            return False
        if not self.guards.on("a7_own_term"):
            return self.engine.is_leader
        return self.intake_open and self.is_leader_ready()

    def _members_changed(self) -> None:
        """Update all components after a configuration was appended, applied or truncated."""
        self._allows_fast_path = False
        self.engine.set_members(self.member_tracker.voters, self.member_tracker.learners)
        if self.engine.is_leader:
            self.replicator.members_changed()
        self.lease.members_changed()
        self.network.announce_incarnation(self.member_tracker.reported_incarnation)
        self._update_peers()

    def watch_peers(self, peers: Callable[[], tuple[str, ...]]) -> None:
        """Also dial the nodes that `peers` returns, although they are not members."""
        self._watched_peers = peers
        self._update_peers()

    def _update_peers(self) -> None:
        has_members = bool(self.member_tracker.current.members)
        peers = self.member_tracker.peers_to_connect if has_members else self.config.peers
        self.network.set_peers((*peers, *self._watched_peers()))

    def reason_to_refuse(self, node_id: str, folder: str, incarnation: str | None = None) -> str:
        """Return the reason to reject a peer, such as a wiped disk or another incarnation, or ""
        (A7)."""
        if not self.guards.on("a7_folder"):
            return ""
        if self.member_tracker.is_copy(node_id, folder, self.network.folder(self.config.node_id)):
            return COPIED_FOLDER
        refusal = self.member_tracker.refusal(
            self.engine.applied_index, node_id, folder, incarnation
        )
        if refusal in ("other_folder", IN_DOUBT) and self._is_replaying_earlier_generation():
            return ""  # After a failover, all the members in that old log may have new folders.
        return refusal

    def _is_replaying_earlier_generation(self) -> bool:
        return self.regions.has_left_generation and not self.regions.is_bound

    def _note_stall(self) -> None:
        now_s = now()
        gap_s = now_s - self._last_run
        self._last_run = now_s
        if gap_s * 1000 > self.counters.stall_max_ms:
            self.counters.stall_max_ms = round(gap_s * 1000, 1)
        if gap_s > self.config.election_min_ms / 2000:
            self.disk_watch.last_progress_at = (
                now_s  # The disk's report may be waiting on the stalled loop.
            )
            self.election.on_stall()

    def _report_role(self) -> None:
        engine = self.engine
        role_state = engine.role_term_and_leader()
        if role_state != self._reported_role:
            self._reported_role = role_state
            self._on_role(engine.role(), engine.term, engine.leader())

    # Hooks of the engine -------------------------------------------------------------------

    def engine_sends(self, peer: str, message: dict[str, Any]) -> None:
        kind, term = message["type"], message["term"]
        if kind == "request_vote":
            request = self.election.request(
                term, message["last_log_index"], message["last_log_term"]
            )
            self.send_queue.send_when_durable(peer, request)
        elif kind == "response_vote":
            self.send_queue.send_when_durable(peer, VoteReply(term))
        else:
            raise FatalError(
                f"internal error in the Raft library: the engine sent {kind}, which is an "
                "unexpected type of message"
            )

    def role_changes(self, old: Role, new: Role) -> None:
        if new is Role.LEADER:
            self.counters.leaderships += 1
            self.replicator.begin()
        elif old is Role.LEADER:
            self.counters.step_downs += 1
            self.replicator.end()
            self.lease.leadership_ended()
            self.proposals.leadership_lost("leadership was lost")

    def before_tick(self) -> None:
        if self.engine.is_leader:
            self.replicator.commit()
        else:
            self.election.before_tick()

    def heartbeat_due(self) -> None:
        self.replicator.send(heartbeat=True)

    def take_proposals(self) -> None:
        engine, queued = self.engine, self.proposals.queued
        if not queued or not self.intake_open or not engine.is_leader:
            return
        if self.membership.is_incarnation_pending:
            return
        for _ in range(min(queued, INTAKE_MAX)):
            proposal = self.proposals.next_queued()
            index = engine.append(COMMAND_PREFIX + proposal.entry)
            self.proposals.entered(proposal, index, engine.term)

    def apply_committed(self) -> None:
        self.applier.apply(self.appliable())

    # Snapshots -----------------------------------------------------------------------------

    def snapshot_arrived(self, peer: str, verified: VerifiedSnapshot) -> None:
        if self.halted or self.events.installer is None:
            return
        try:
            self.events.installer.on_arrived(peer, verified)
        except Exception as error:
            self.fail(f"a received snapshot cannot be installed: {error!r}")
        self.run_soon()

    def enable_snapshots(self, store: SnapshotStore, installer: SnapshotInstaller) -> None:
        self.replicator.snapshots = store
        self.events.installer = installer


# -- network event routing -------------------------------------------------------------------------
# Routes network events to the Raft components, and drops and counts invalid messages.

# This allows several elections per second for longer than any node could be offline. A faulty node
# could still leap this far a billion times before terms run out. The limit also keeps
# generations apart, so it must stay below half of `TERMS_PER_GENERATION`.
TERM_JUMP_MAX = 1 << 32


class EventRouter(RaftComponent):
    """Dispatches network events. `fail(reason)` stops the node if a peer rejects it permanently."""

    def __init__(
        self,
        dependencies: RaftDependencies,
        election: Election,
        replicator: Replicator,
        reads: LinearizableReads,
        append_handler: AppendHandler,
        rejections: PeerRejections,
        space: DiskSpace,
        regions: RegionCoordinator,
        fail: Callable[[str], None],
    ) -> None:
        super().__init__(dependencies)
        self._election = election
        self._replicator = replicator
        self._append_handler = append_handler
        self._rejections = rejections
        self._fencing = regions.fencing
        self._fail = fail
        self._accepts_old_connections = not dependencies.guards.on("old_connection")
        self.installer: SnapshotInstaller | None = None
        self.handlers: dict[type[RaftMessage], Callable[[str, Any], None]] = {
            AppendReply: replicator.on_reply,
            SnapshotReply: replicator.on_snapshot_reply,
            PreVote: election.on_pre_vote,
            PreVoteReply: election.on_pre_vote_reply,
            RequestVote: election.on_request_vote,
            VoteReply: election.on_vote_reply,
            HigherTerm: lambda _, message: election.on_higher_term(message),
            TimeoutNow: election.on_timeout_now,
            NoSpace: space.on_follower_full,
            ReadPing: reads.on_ping,
            ReadPong: reads.on_pong,
            ReadIndexRequest: reads.on_ask,
            ReadIndexReply: reads.on_answer,
            **regions.handlers,
        }

    def handle(self, event: NetworkEvent) -> None:
        if isinstance(event, MessageReceived):
            self.on_message(event)
        elif isinstance(event, Connected):
            self._rejections.on_connected(event.peer)
            self._fencing.peer_connected(event.peer)
            self._engine.peer_connected(event.peer)
            self._replicator.peer_connected(event.peer)
        elif isinstance(event, RefusedByPeer):
            if (reason := self._rejections.on_refused(event)) is not None:
                self._fail(reason)
        elif isinstance(event, Disconnected) and not self._network.epoch(event.peer):
            self._engine.peer_disconnected(event.peer)
            self._election.peer_lost(event.peer)

    def on_message(self, event: MessageReceived) -> None:
        peer, message, blob = event.peer, event.message, event.blob
        if event.epoch != self._network.epoch(peer) and not self._accepts_old_connections:
            self._counters.dropped["old_connection"] += 1
            return
        if implausibility := implausibility_of(message, len(blob), self._engine.term):
            self._counters.dropped[implausibility] += 1
            return
        handler = self.handlers.get(type(message))
        try:
            if handler is not None:
                handler(peer, message)
            elif isinstance(message, Append):
                self._append_handler.on_append(peer, message, blob)
            elif isinstance(message, SnapshotChunk):
                if (
                    self._append_handler.on_chunk_received(peer, message)
                    and self.installer is not None
                ):
                    self.installer.on_chunk(peer, message, bytes(blob))
            else:
                self._counters.dropped["unexpected_message"] += 1
        except FrameError as error:
            self._counters.dropped[error.reason] += 1


def implausibility_of(message: RaftMessage, blob_bytes: int, own_term: int) -> str:
    """Return the counter name for an impossible message, or "" if the message is plausible.

    The decoder checks types and ranges, and Raft assumes that members do not lie. These checks only
    keep a bug in one member from causing irreversible harm, especially a term so high that no
    election could follow it.
    """
    if getattr(message, "term", 0) > own_term + TERM_JUMP_MAX:
        return "absurd_term"
    is_implausible = IMPLAUSIBILITY_CHECKS.get(type(message))
    return "absurd_message" if is_implausible and is_implausible(message, blob_bytes) else ""


def _is_implausible_append(message: Append, blob_bytes: int) -> bool:
    return message.prev_term > message.term or bool(blob_bytes) != bool(message.count)


def _is_implausible_campaign(message: RequestVote | PreVote, blob_bytes: int) -> bool:
    return message.last_term > message.term


def _is_implausible_chunk(message: SnapshotChunk, blob_bytes: int) -> bool:
    return message.index_term > message.term or message.offset + blob_bytes > message.size


IMPLAUSIBILITY_CHECKS: dict[type[RaftMessage], Callable[[Any, int], bool]] = {
    Append: _is_implausible_append,
    RequestVote: _is_implausible_campaign,
    PreVote: _is_implausible_campaign,
    SnapshotChunk: _is_implausible_chunk,
}
