"""The election in which members of a standby region, usually learners, become the voters of a new
generation during a failover. The code calls this election a *founding*.

It is an election among the founders. The candidate asks them to vote in a term of the new
generation. With a majority, it appends a configuration that has only the founders, and then
campaigns in the ordinary way. Nothing is copied and no node restarts. Every step is an ordinary
journal record, so a founding that a crash interrupts can simply be repeated.

This module does not decide whether a founding is wise, and does not touch the previous voters.
"""

import logging
from collections.abc import Callable

from cluster.consensus.component_dependencies import RaftComponent, RaftDependencies
from cluster.consensus.log.journal import Journal
from cluster.consensus.members.member_list import MemberList, after_failover, config_entry
from cluster.consensus.members.regions_and_generations import (
    NO_LAYOUT,
    FailoverRecord,
    generation_of,
)
from cluster.consensus.network.message_format import (
    FailoverVoteReply,
    FailoverVoteRequest,
    StartFailover,
)
from cluster.consensus.pysyncobj_safety_guards import majority

logger = logging.getLogger("quorate.consensus.founding")


def failovers_after(
    members: MemberList, foundings: tuple[FailoverRecord, ...]
) -> list[FailoverRecord]:
    """Return the failovers in `foundings` that are newer than those in the configuration
    `members`."""
    known_foundings = (members.layout or NO_LAYOUT).foundings
    return [
        each for each in foundings if not known_foundings or each.term > known_foundings[-1].term
    ]


def would_lose_entries(journal: Journal, commit: int, founding: FailoverRecord) -> bool:
    """Return whether the failover `founding` would discard entries that this node may have applied.
    After a restart, those can reach beyond `commit`.
    """
    if not founding.inherits(commit, journal.term_at(commit) or 0):
        return True
    cut_term, next_term = journal.term_at(founding.cut), journal.term_at(founding.cut + 1)
    if cut_term is None or next_term is None:
        return False
    is_old_generation = generation_of(next_term) < founding.generation
    # Entries that follow another entry at the cut are those of a deposed leader.
    return is_old_generation and founding.ends_in(cut_term)


class FailoverElection(RaftComponent):
    """Runs the failover election on one node, as the candidate or as a voter. A node is neither
    unless `may_leave()` says that it is free to leave its generation.
    """

    def __init__(self, dependencies: RaftDependencies, may_leave: Callable[[], bool]) -> None:
        super().__init__(dependencies)
        self._may_leave = may_leave
        self._proposed: MemberList | None = None
        self._votes: set[str] = set()

    def begin(self, order: StartFailover, founders: tuple[str, ...], rank: int) -> None:
        """Start a failover election with this node as the candidate, if it may. On success, the new
        configuration appears in the roster.
        """
        node_id, journal, current = (
            self._config.node_id,
            self._journal,
            self._member_tracker.current,
        )
        term = order.new_term
        if node_id not in founders or not self._may_vote_in(term):
            return
        commit, tail = self._engine.commit_index, dict[int, int]()
        for index in range(commit + 1, journal.last_index + 1):
            tail.setdefault(journal.term_at(index) or 0, index)
        tail = tail or {journal.last_term: journal.last_index}
        term_starts = tuple((index, entry_term) for entry_term, index in tail.items())
        founding = FailoverRecord(
            term=term,
            founders=founders,
            committed=commit,
            cut=journal.last_index,
            tail=term_starts,
            at_ms=order.at_ms,
            by=order.by,
            rank=rank,
        )
        self._proposed = after_failover(current, founding)
        self._engine.vote_in(term, node_id)
        self._votes = set()
        vote_request = FailoverVoteRequest((self._proposed.layout or NO_LAYOUT).foundings)
        for peer in founders:
            if peer != node_id:
                self._send_queue.send_when_durable(peer, vote_request)
        self.on_vote(node_id, FailoverVoteReply(term))

    def _may_vote_in(self, term: int) -> bool:
        is_new = generation_of(term) > self._member_tracker.current.generation
        return is_new and term > self._engine.term and self._may_leave()

    def on_vote_request(self, peer: str, message: FailoverVoteRequest) -> None:
        """Vote, unless this node has entries that the candidate lacks."""
        newer_foundings = failovers_after(self._member_tracker.current, message.foundings)
        if not newer_foundings or not self._may_vote_in(newer_foundings[-1].term):
            return
        if not would_lose_entries(self._journal, self._engine.commit_index, newer_foundings[0]):
            self._engine.vote_in(newer_foundings[-1].term, peer)
            self._send_queue.send_when_durable(peer, FailoverVoteReply(newer_foundings[-1].term))

    def on_vote(self, peer: str, message: FailoverVoteReply) -> None:
        proposed, engine = self._proposed, self._engine
        if proposed is None:
            return
        founding, voter = (proposed.layout or NO_LAYOUT).foundings[-1], proposed.find(peer)
        if not founding.term == message.voted_in == engine.term or voter is None:
            return
        if voter.folder not in ("", self._network.folder(peer)):
            return  # A node that lost its disk has also lost its earlier votes and grants.
        self._votes.add(peer)
        if len(self._votes) < majority(len(founding.founders)):
            return
        self._proposed = None
        if self._journal.last_index == founding.cut:
            logger.warning(
                "a failover is founding generation %d of the cluster after log entry %d, with the "
                "voters %s",
                founding.generation,
                founding.cut,
                ", ".join(founding.founders),
            )
            engine.append(config_entry(proposed))
            engine.deadline = 0.0  # Campaign at once.
