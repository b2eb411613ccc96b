"""The follower's side of replication: validates the leader's appends and replies to them.

pysyncobj would truncate the log on every append and commit on every snapshot chunk (A1, A2).
This module rewrites each message into one that the engine handles correctly, and sends the reply
itself.
"""

import logging
from collections.abc import Callable
from dataclasses import dataclass

import msgspec

from cluster.consensus.counters import RaftCounters
from cluster.consensus.log.full_disk_handling import DiskSpace
from cluster.consensus.log.journal import Journal
from cluster.consensus.log.recovery import RaftEntry
from cluster.consensus.members.current_configuration import MemberTracker
from cluster.consensus.members.incarnation import is_incarnation_id
from cluster.consensus.network.message_format import (
    Append,
    AppendReply,
    BytesLike,
    HigherTerm,
    SnapshotChunk,
    decode_entries,
)
from cluster.consensus.public_types import LogDivergedError
from cluster.consensus.pysyncobj_adapter import RaftEngine
from cluster.consensus.pysyncobj_safety_guards import (
    AppendPlan,
    SafetyGuards,
    entries_are_valid,
    plan_append,
)
from cluster.consensus.replication.applier import Applier

from .election import Election
from .replies_awaiting_fsync import SendQueue

logger = logging.getLogger("quorate.consensus.acceptor")


@dataclass
class AppendHandler:
    """Handles the leader's appends on a follower."""

    engine: RaftEngine
    journal: Journal
    send_queue: SendQueue
    election: Election
    guards: SafetyGuards
    counters: RaftCounters
    space: DiskSpace
    member_tracker: MemberTracker
    applier: Applier
    leader_commit: int = 0  # The highest commit index that this term's leader reported.
    leader_commit_term: int = 0
    matched_index: int = 0  # The log matches this term's leader up to this index.
    compared_index: int = (
        0  # The log was compared entry by entry with the leader's up to this index.
    )

    def __post_init__(self) -> None:
        self.has_room_for_backlog: Callable[[], bool] = lambda: False  # see `SnapshotTurns`
        self._keeps_matching = self.guards.on("a2_keep_matching")
        self._backs_up_by_term = self.guards.on("c7_whole_term")

    def on_append(self, peer: str, message: Append, blob: BytesLike) -> None:  # noqa: PLR0912
        if self.member_tracker.is_other_incarnation(message.incarnation):
            self.counters.dropped["append_of_other_life"] += 1
            return
        if not self._is_from_leader(peer, message.term):
            return
        entries = decode_entries(blob, message.count, message.prev_index + 1)
        if not entries_are_valid(message, entries):
            self.counters.dropped["unsound_entries"] += 1
            return
        self._note_commit(message.term, message.commit_index)
        if self.space.is_full:  # With a full disk, treat the append as a heartbeat.
            message, entries = msgspec.structs.replace(message, count=0), []
        plan = self._plan(message, entries)
        if plan.fatal is not None:
            raise LogDivergedError(plan.fatal)
        self._deliver_to_engine(peer, message.term, plan, message.commit_index)
        if plan.reset_to is None:
            self.matched_index = max(self.matched_index, plan.matched)
        if (
            self.member_tracker.is_incarnation_uncommitted
            and self.member_tracker.index <= self.engine.commit_index
        ):
            self.member_tracker.mark_incarnation_committed()
        if message.seq == 0:
            return  # A commit announcement needs no reply.
        if self.space.is_full:
            self.space.report_full(peer)
        if plan.reset_to is not None:
            reply = AppendReply(message.term, message.seq, plan.reset_to, True, False)
            self.send_queue.send_when_durable(peer, reply)
        elif (
            self.applier.backlog_end
            and self.applier.is_behind()
            and not self.has_room_for_backlog()
        ):
            # Acknowledging less closes the leader's window, so the backlog cannot fill this node.
            self._answer_heartbeat(peer, message, min(plan.matched, self.engine.applied_index))
        elif message.count:
            reply = AppendReply(message.term, message.seq, plan.matched + 1, False, True)
            self.send_queue.send_when_durable(peer, reply)
        else:
            self._answer_heartbeat(peer, message, plan.matched)

    def on_chunk_received(self, peer: str, message: SnapshotChunk) -> bool:
        """Treat a snapshot chunk as a heartbeat. Return whether it came from the current leader."""
        if not self._is_from_leader(peer, message.term):
            return False
        self._note_commit(message.term, message.index)
        empty_plan = AppendPlan(self.journal.last_index, self.journal.last_term, [])
        commit = self.engine.commit_index
        if not self.guards.on("a1_chunk_commit"):
            commit = message.index  # what the library does: commit without a match
        self._deliver_to_engine(peer, message.term, empty_plan, commit, bounded=False)
        return True

    def _note_commit(self, term: int, index: int) -> None:
        """Record the leader's commit index. It resets with each term, so a wrong value cannot
        persist."""
        if term > self.leader_commit_term:
            self.leader_commit_term, self.leader_commit = term, 0
            self.matched_index = self.compared_index = 0
            if self.journal.last_term == term:
                # Only this term's leader can have sent that entry.
                self.matched_index = self.journal.last_index
        self.leader_commit = max(self.leader_commit, index)

    def _is_from_leader(self, peer: str, term: int) -> bool:
        engine = self.engine
        if term < engine.term:
            self.counters.dropped["old_leader"] += 1
            if self.guards.on("c3_higher_term"):
                self.send_queue.send_when_durable(peer, HigherTerm(engine.term))
            return False
        leader = engine.leader()
        if term == engine.term and (engine.is_leader or leader not in (None, peer)):
            self.counters.errors["two_leaders"] += 1
            logger.critical(
                "two Raft leaders in one term: %s claims term %d, which %s leads; its message is "
                "ignored",
                peer,
                term,
                leader,
            )
            return False
        return True

    def _plan(self, message: Append, entries: list[RaftEntry]) -> AppendPlan:
        is_same_incarnation = (
            is_incarnation_id(message.incarnation)
            and message.incarnation == self.member_tracker.log_incarnation
        )
        if message.incarnation is not None and not is_same_incarnation and self.journal.is_blank:
            return self._plan_from_beginning(message, entries)
        return self._plan_by_terms(message, entries)

    def _plan_from_beginning(self, message: Append, entries: list[RaftEntry]) -> AppendPlan:
        """Plan an append for a log that has no committed incarnation id.

        Two incarnations start from the same state and terms, so different entries can have the
        same index and term. The log is therefore compared with each new leader's from the start,
        entry by entry. Whatever differs is discarded, including committed no-ops and an
        uncommitted id.
        """
        journal, engine = self.journal, self.engine
        first_index, end = journal.first_index, (journal.last_index, journal.last_term)
        compared = max(first_index, self.compared_index)
        is_matched_without_id = self.matched_index >= first_index and not is_incarnation_id(
            self.member_tracker.log_incarnation
        )
        if message.prev_index > compared and not is_matched_without_id:
            return AppendPlan(*end, [], reset_to=compared + 1)
        plan = plan_append(journal, first_index, message, entries, agreed=self.matched_index)
        if message.prev_index <= compared:
            self.compared_index = max(compared, plan.matched)
        if plan.prev_index < engine.commit_index:
            engine.commit_index = plan.prev_index
            engine.applied_index = min(engine.applied_index, plan.prev_index)
        return plan

    def _plan_by_terms(self, message: Append, entries: list[RaftEntry]) -> AppendPlan:
        if self._keeps_matching:
            return plan_append(
                self.journal,
                self.engine.commit_index,
                message,
                entries,
                agreed=self.matched_index,
                whole_terms=self._backs_up_by_term,
            )
        local_term = self.journal.term_at(message.prev_index)
        if local_term != message.prev_term:
            end = (self.journal.last_index, self.journal.last_term)
            return AppendPlan(*end, [], reset_to=min(message.prev_index, end[0] + 1))
        matched = message.prev_index + len(entries)
        return AppendPlan(message.prev_index, message.prev_term, entries, matched)

    def _deliver_to_engine(
        self, peer: str, term: int, plan: AppendPlan, commit: int, *, bounded: bool = True
    ) -> None:
        """Pass the planned append to the engine, limiting the commit index to the matched
        entries."""
        if bounded:
            matched = plan.matched if plan.reset_to is None else 0
            commit = min(commit, matched)
        extends_log = plan.prev_index == self.journal.last_index  # The append needs no truncation.
        if not extends_log or not self.engine.append_directly(peer, term, commit, plan.entries):
            self.engine.deliver(
                peer,
                {
                    "type": "append_entries",
                    "term": term,
                    "commit_index": commit,
                    "entries": plan.entries,
                    "prevLogIdx": plan.prev_index,
                    "prevLogTerm": plan.prev_term,
                },
            )
        self.election.note_leader_contact()

    def _answer_heartbeat(self, peer: str, message: Append, matched: int) -> None:
        """Reply without waiting for entries to be written, acknowledging only those already
        durable."""
        journal = self.journal
        if journal.hard_state_generation <= journal.durable_generation:
            acked_index = min(matched, journal.durable_index)
            reply = AppendReply(message.term, message.seq, acked_index + 1, False, True)
            self.send_queue.send(peer, reply)
        else:
            reply = AppendReply(message.term, message.seq, matched + 1, False, True)
            self.send_queue.send_when_durable(peer, reply)
