"""Controls elections: pre-vote, leader stickiness, leadership transfer and fast failover.

The engine counts votes and changes roles. This module decides when it may campaign and which vote
requests it sees (Raft thesis 4.2.3 and 9.6). A pre-vote reply carries the voter's term, and a
higher term is adopted. Otherwise a node with a higher term and a shorter log could be locked out
forever (etcd #8243, #8501).
"""

import math
from collections.abc import Callable

from cluster.consensus.component_dependencies import RaftComponent, RaftDependencies
from cluster.consensus.log.full_disk_handling import DiskSpace
from cluster.consensus.members.incarnation import is_incarnation_id
from cluster.consensus.members.regions_and_generations import generation_of
from cluster.consensus.network.message_format import (
    HigherTerm,
    PreVote,
    PreVoteReply,
    RequestVote,
    TimeoutNow,
    VoteReply,
)
from cluster.consensus.public_types import Role
from cluster.consensus.pysyncobj_patches import now, uniform
from cluster.consensus.pysyncobj_safety_guards import log_is_up_to_date

STALL_RESETS_MAX = 3


class Election(RaftComponent):
    """Decides when this node campaigns and which candidates it considers."""

    def __init__(self, dependencies: RaftDependencies, space: DiskSpace) -> None:
        super().__init__(dependencies)
        self._space = space
        self.last_contact_at = -math.inf
        self._contact_before_loss = -math.inf
        self.campaigns_from = -math.inf  # see `EmptiedNodeFencing`
        self.awaits_founders: Callable[[], bool] = lambda: False  # see `FoundingGuard`
        self._stall_resets = 0
        self._pre_vote_round = 0
        self._pre_votes: set[str] = set()
        self._won_pre_vote = False
        self._transfer_requested = False  # a transfer: campaign without pre-vote
        self._is_transfer = False  # The current campaign's vote requests carry the transfer flag.
        self._pre_vote_term = 0  # the term in which the running round of pre-votes began
        self.granted_pre_vote: tuple[str, int] = ("", 0)
        self._pre_vote_granted_at = -math.inf
        self._votes: set[tuple[int, str]] = set()

    # What the driver tells -----------------------------------------------------------------

    def note_leader_contact(self) -> None:
        """Record a valid append from the current leader, and abandon any pre-vote."""
        self.last_contact_at = now()
        self._stall_resets = 0
        self._won_pre_vote = False
        self._pre_votes.clear()

    @property
    def last_contact(self) -> float:
        """When this node last heard a leader, even if that leader's connection has closed since."""
        return max(self.last_contact_at, self._contact_before_loss)

    def on_stall(self) -> None:
        """Restart the election timeout after this node stalled, as the leader is probably fine."""
        if self._engine.is_leader or self._engine.deadline <= 0:
            return
        # Limited, so that a constantly stalling host still holds elections.
        if self._stall_resets < STALL_RESETS_MAX:
            self._stall_resets += 1
            self._engine.rearm()
            # Pre-votes from before the stall are stale. Using them could depose a healthy leader.
            self._pre_votes.clear()
            self._won_pre_vote = False

    def peer_lost(self, peer: str) -> None:
        """Start an election early if the leader's connection closed, as its process has probably
        died."""
        engine = self._engine
        if engine.leader() != peer or not self._guards.on("disconnect_hint"):
            return
        engine.forget_leader()
        self._contact_before_loss, self.last_contact_at = self.last_contact, -math.inf
        early_deadline = now() + uniform(0, self._config.disconnect_hint_ms / 1000)
        engine.deadline = min(engine.deadline, early_deadline)

    def before_tick(self) -> None:
        """When the election deadline has passed, decide whether to wait, pre-vote or campaign."""
        engine = self._engine
        if engine.deadline >= now():
            return
        # A vote that only the configuration of an earlier generation gives to this node is void.
        is_voter = self._member_tracker.is_voter and (
            generation_of(engine.term) <= self._member_tracker.current.generation
        )
        is_voter = is_voter and not self._is_at_former_sole_voters_address()
        is_too_early = now() < self.campaigns_from or self.awaits_founders()
        if not is_voter or not self._space.may_campaign() or is_too_early:
            self._transfer_requested = self._won_pre_vote = False
            engine.rearm()  # Non-voters and nodes with a full disk do not campaign.
            return
        self._is_transfer = self._transfer_requested
        if self._transfer_requested or self._won_pre_vote or self._member_tracker.is_only_voter:
            self._transfer_requested = self._won_pre_vote = False
            self._counters.elections_started += 1
            return
        leader = engine.leader()
        if leader is not None and self._network.is_receiving(leader):
            engine.rearm()  # a large append is on its way
            return
        if self._journal.hard_state_generation > self._journal.durable_generation:
            # The vote requests of the last campaign still wait for the disk. Another campaign would
            # only raise this node's term above that of the leader whom the others elect.
            engine.rearm()
            engine.forget_leader()
            return
        if not self._guards.on("c2_prevote"):
            self._counters.elections_started += 1
            return
        engine.rearm()
        engine.forget_leader()  # After a full timeout, the leader is unknown.
        self._start_pre_vote()

    def _is_at_former_sole_voters_address(self) -> bool:
        """Return whether this node is catching up on entries from a time when another data folder
        at its address was the only voter. No peer could keep it from winning that election."""
        tracker = self._member_tracker
        node_id = self._config.node_id
        return tracker.is_only_voter and bool(
            tracker.current.refusal(node_id, self._network.folder(node_id))
        )

    def is_sticky(self) -> bool:
        """Return whether a leader was active within the minimum election timeout. On the leader,
        that means a majority responded."""
        window = self._config.election_min_ms / 1000
        engine = self._engine
        if not engine.is_leader:
            return now() - self.last_contact_at < window
        in_contact = sum(
            now() - engine.last_response_at(peer) < window for peer in self._member_tracker.voters
        )
        return in_contact + 1 >= self._member_tracker.quorum

    # Pre-vote ----------------------------------------------------------------------------

    def _start_pre_vote(self) -> None:
        self._pre_vote_round += 1
        self._pre_vote_term = self._engine.term
        self._pre_votes = {self._config.node_id}
        self._counters.prevotes_started += 1
        journal, incarnation = self._journal, self._member_tracker.log_incarnation
        pre_vote = PreVote(
            self._engine.term + 1,
            journal.last_index,
            journal.last_term,
            self._pre_vote_round,
            incarnation,
        )
        for peer in self._member_tracker.voters:
            self._send_queue.send(peer, pre_vote)

    def on_pre_vote(self, peer: str, message: PreVote) -> None:
        """Answer a pre-vote request, without changing this node's term or vote."""
        term = self._engine.term
        loses_tiebreak = (
            self._pre_votes and self._engine.leader() is None and peer < self._config.node_id
        )
        granted = (
            message.term > term
            and not self.is_sticky()
            and not self._would_found_too_early(message)
            and not self._member_tracker.is_other_incarnation(message.incarnation)
            and log_is_up_to_date(*self._candidate_log_end(peer, message), *self._own_log_end)
        )
        if granted:
            self.granted_pre_vote = (peer, message.term)
            self._pre_vote_granted_at = now()
            self._delay_campaign(abandon=bool(loses_tiebreak))
        self._send_queue.send_when_durable(peer, PreVoteReply(term, message.round, granted))

    def _would_found_too_early(self, message: PreVote | RequestVote) -> bool:
        """Return whether the candidate would found a cluster while this node still awaits a peer.
        The answers that the candidate has may be older than that peer's data."""
        return not message.incarnation and self.awaits_founders()

    @property
    def _own_log_end(self) -> tuple[int, int]:
        return self._journal.last_term, self._journal.last_index

    def _candidate_log_end(self, peer: str, message: PreVote | RequestVote) -> tuple[int, int]:
        """Return the (term, index) of a candidate's last entry, for the up-to-date check.

        A blank log loses to a log with a committed incarnation id, whatever its terms. Otherwise
        neither node could be elected.
        """
        end, incarnation = (message.last_term, message.last_index), message.incarnation
        has_committed_incarnation = (
            incarnation
            and is_incarnation_id(incarnation)
            and incarnation == self._network.incarnation_of(peer)
        )
        if (
            has_committed_incarnation
            and incarnation != self._member_tracker.log_incarnation
            and self._journal.is_blank
        ):
            return max(end, self._own_log_end)
        return end

    def _delay_campaign(self, *, abandon: bool) -> None:
        """Delay this node's own campaign after granting a pre-vote, to avoid a split vote."""
        if abandon:
            self._pre_votes.clear()
            self._won_pre_vote = False
        engine = self._engine
        if (
            not self._won_pre_vote
            and engine.deadline > 0
            and not self._member_tracker.is_only_voter
        ):
            engine.deadline = max(engine.deadline, now() + self._campaign_delay_s())

    def _campaign_delay_s(self) -> float:
        return uniform(0.25, 0.5) * self._config.election_min_ms / 1000

    def on_pre_vote_reply(self, peer: str, message: PreVoteReply) -> None:
        engine = self._engine
        if message.term > engine.term:
            if self._guards.on("c3_adopt_term"):
                engine.adopt_term(message.term)
            return
        if engine.is_leader or message.round != self._pre_vote_round or not message.granted:
            return
        if not self._pre_votes or self._pre_vote_term != engine.term:
            return  # a leader was heard since, the round is already won, or the question is stale
        self._pre_votes.add(peer)
        if self._member_tracker.is_majority(self._pre_votes):
            self._pre_votes.clear()  # late answers must not start a second campaign
            self._won_pre_vote = True
            engine.deadline = 0.0

    # Votes ---------------------------------------------------------------------------------

    def request(self, term: int, last_index: int, last_term: int) -> RequestVote:
        """Build the vote request for the engine's campaign."""
        incarnation = self._member_tracker.log_incarnation
        return RequestVote(term, last_index, last_term, self._is_transfer, incarnation)

    def on_request_vote(self, peer: str, message: RequestVote) -> None:
        engine = self._engine
        if message.term < engine.term:
            if self._guards.on("c3_higher_term"):
                self._send_queue.send_when_durable(peer, HigherTerm(engine.term))
            return
        if self._member_tracker.is_other_incarnation(message.incarnation):
            self._counters.dropped["vote_of_other_life"] += 1
            return
        if self._would_found_too_early(message):
            return
        if message.term == engine.term and engine.role() is Role.CANDIDATE:
            # The votes are split already; do not wait a whole timeout to try again.
            engine.deadline = min(engine.deadline, now() + self._campaign_delay_s())
        # A candidate that got the pre-vote also gets the vote, even if the old leader has
        # reappeared. The old term is over anyway, and refusing would leave the cluster without a
        # leader. This applies only to a campaign that follows promptly, not to a delayed request.
        is_recent = now() - self._pre_vote_granted_at < self._config.election_max_ms / 1000
        has_pre_vote = is_recent and self.granted_pre_vote == (peer, message.term)
        sticky = self._guards.on("c2_stickiness") and self.is_sticky() and not has_pre_vote
        is_transfer = message.transfer and peer in self._member_tracker.voters
        if message.term > engine.term and sticky and not is_transfer:
            self._counters.dropped["sticky_vote"] += 1
            return
        last_term, last_index = self._candidate_log_end(peer, message)
        engine.deliver(
            peer,
            {
                "type": "request_vote",
                "term": message.term,
                "last_log_index": last_index,
                "last_log_term": last_term,
            },
        )

    def on_vote_reply(self, peer: str, message: VoteReply) -> None:
        """Pass on one vote per voter and term, because the engine only counts messages (A6)."""
        vote = (message.term, peer)
        if self._guards.on("a6_members_only") and peer not in self._member_tracker.voters:
            self._counters.dropped["foreign_vote"] += 1
            return
        if self._guards.on("a6_vote_once"):
            if vote in self._votes:
                self._counters.dropped["second_vote"] += 1
                return
            self._votes = {seen for seen in self._votes if seen[0] == message.term} | {vote}
        self._engine.deliver(peer, {"type": "response_vote", "term": message.term})

    def on_higher_term(self, message: HigherTerm) -> None:
        if message.term > self._engine.term:
            self._engine.adopt_term(message.term)

    def on_timeout_now(self, peer: str, message: TimeoutNow) -> None:
        """Campaign immediately, with the transfer flag, because the leader is handing over."""
        engine = self._engine
        if message.term != engine.term or engine.leader() != peer or engine.is_leader:
            self._counters.dropped["stale_transfer"] += 1
            return
        self._transfer_requested = True
        engine.deliver(peer, {"type": "timeout_now", "term": message.term})
