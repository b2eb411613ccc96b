"""Checks each node's protocol rules by observing the messages that it receives and sends.

Few of these rules are needed for safety on their own, and another rule masks most violations. The
global invariants would therefore not notice, so each rule is checked directly.
"""

from collections.abc import Mapping

from cluster.consensus import Role
from cluster.consensus.members.member_list import MemberList
from cluster.consensus.network.message_format import (
    Append,
    AppendReply,
    HigherTerm,
    PreVote,
    PreVoteReply,
    RaftMessage,
    RequestVote,
    SnapshotChunk,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
)
lazy from chaos.sim.raft.invariants import Shadow
lazy from chaos.sim.raft.node import Life
lazy from chaos.sim.raft.world import World
lazy from cluster.consensus.inspection_for_tests import RaftProbe

REST_S = 0.25  # a little less than the shortest election timeout
NEARLY_ENTRIES = 300  # A new member may get its vote when it lags by at most this many entries.
OLD_TERM_SENDERS = (Append, RequestVote, SnapshotChunk)
Question = tuple[str, int, int]  # kind, term, number


class Manners:
    """The messages that one node process has received and not yet acted on."""

    def __init__(self, life: Life) -> None:
        self.life = life
        self.asked: dict[tuple[str, Question], int] = {}  # (peer, request) -> connection
        self.owes: dict[str, tuple[int, int]] = {}  # peer -> (connection, peer's stale term)
        self.told: dict[str, tuple[int, int]] = {}  # peer -> (connection, higher term)
        self.led_at = -1e9  # when it was last seen leading, on its own clock
        self.followed_at = -1e9  # Last contact with a leader; kept when a connection closes.
        self.sent: dict[tuple[str, int, int], int] = {}  # peer, connection, term: the last entry
        self.rounds: dict[tuple[str, int, int], tuple[int, int]] = {}  # lowest reset, how many


class ProtocolChecks:
    def __init__(self, world: World, shadows: Mapping[str, Shadow]) -> None:
        self._world = world
        self._shadows = shadows
        self._manners: dict[str, Manners] = {}

    def _of(self, life: Life) -> Manners:
        manners = self._manners.get(life.id)
        if manners is None or manners.life is not life:
            manners = self._manners[life.id] = Manners(life)
        return manners

    # Received messages -----------------------------------------------------------------------

    def on_taken(self, life: Life, peer: str, epoch: int, message: RaftMessage) -> None:
        manners, probe = self._of(life), life.probe
        if (question := _question(message)) is not None:
            manners.asked[peer, question] = epoch
        if probe is None or life.host.epoch(peer) != epoch:
            return
        term = probe.state_key()[0]
        if isinstance(message, OLD_TERM_SENDERS) and message.term < term:
            manners.owes[peer] = (epoch, message.term)
        if isinstance(message, HigherTerm | PreVoteReply) and message.term > term:
            manners.told[peer] = (epoch, message.term)
        if isinstance(message, AppendReply) and message.reset and message.term == term:
            manners.sent.pop((peer, epoch, term), None)
            self._count_round(manners, (peer, epoch, term), message.next_index)

    def _count_round(self, manners: Manners, who: tuple[str, int, int], reset_to: int) -> None:
        """Check that finding where a follower's log diverges takes about one round per term."""
        lowest, count = manners.rounds.get(who, (1 << 60, 0))
        if reset_to >= lowest:
            return
        manners.rounds[who] = (reset_to, count + 1)
        terms = len(set(self._shadows[who[0]].terms))
        if count + 1 > terms + 2:
            self._fail(
                f"{manners.life.id} needs {count + 1} rounds to find where the log of {who[0]}"
                f" differs, which has {terms} terms"
            )

    # Sent messages ---------------------------------------------------------------------------

    def on_sent(self, life: Life, peer: str, message: RaftMessage) -> None:
        manners = self._of(life)
        if (answered := _answered(message)) is not None:
            asked_on = manners.asked.get((peer, answered))
            if asked_on not in (None, life.host.epoch(peer)):
                self._fail(
                    f"{life.id} answers {peer} on connection {life.host.epoch(peer)} what was"
                    f" asked on connection {asked_on}: {message}"
                )
        if peer in manners.owes and getattr(message, "term", 0) > manners.owes[peer][1]:
            del manners.owes[peer]
        if isinstance(message, TimeoutNow):
            self._check_handover(life, peer, message)
        elif isinstance(message, PreVote):
            self._check_rest(life, manners)
        elif isinstance(message, Append) and message.count:
            self._check_once(manners, peer, message)

    def _check_once(self, manners: Manners, peer: str, message: Append) -> None:
        """A3: entries are not resent on one connection, unless the follower asks for them."""
        life = manners.life
        stream = (peer, life.host.epoch(peer), message.term)
        sent = manners.sent.get(stream, 0)
        if message.prev_index < sent:
            self._fail(
                f"{life.id} sends entries from {message.prev_index + 1} on to {peer}, which was"
                f" sent {sent} already and did not ask"
            )
        manners.sent[stream] = message.prev_index + message.count

    def _check_handover(self, life: Life, peer: str, message: TimeoutNow) -> None:
        """C11: the target of a leadership transfer already has the whole log."""
        probe, heir = life.probe, self._shadows[peer]
        if probe is None or heir.term > message.term:
            return
        last = probe.last_index
        if not heir.holds(last, probe.term_at(last) or 0):
            self._fail(
                f"{life.id} hands over to {peer}, whose disk holds {heir.durable} of {last} entries"
            )

    def _check_rest(self, life: Life, manners: Manners) -> None:
        """C2: a former leader gives the others time to elect a leader before it campaigns."""
        rested_s = life.clock.monotonic() - manners.led_at
        if rested_s < REST_S and manners.followed_at < manners.led_at:
            self._fail(f"{life.id} wants to lead again {rested_s:.3f} s after it led")

    # Node state ------------------------------------------------------------------------------

    def look(self, life: Life, probe: RaftProbe) -> None:
        manners = self._of(life)
        if probe.state_key()[2] is Role.LEADER:
            manners.led_at = life.clock.monotonic()
            self._check_ready(life, probe)
        manners.followed_at = max(manners.followed_at, probe.leader_contact_at)
        if (manners.owes or manners.told) and life.host.has_read_all and not probe.is_halted:
            self._check_terms(manners, probe)

    def _check_terms(self, manners: Manners, probe: RaftProbe) -> None:
        """C3: a node corrects a peer that sends a stale term, and adopts a higher term."""
        life = manners.life
        for peer, (epoch, term) in manners.told.items():
            if life.host.epoch(peer) == epoch and probe.state_key()[0] < term:
                self._fail(
                    f"{life.id} goes on in term {probe.state_key()[0]}, {peer} told it of {term}"
                )
        manners.told.clear()
        if probe.state_key()[6] > probe.durable_generation:
            return  # Its reply may still be waiting for the disk.
        for peer, (epoch, term) in manners.owes.items():
            if life.host.epoch(peer) == epoch:
                self._fail(f"{life.id} does not tell {peer} that term {term} is over")
        manners.owes.clear()

    def check_suffix(self, life: Life, probe: RaftProbe) -> None:
        """A5: if the log holds a snapshot's last entry, installing the snapshot keeps all later
        entries. This does not apply across a restart, which may lose entries that were not durable.
        """
        before, first = self._shadows[life.id], probe.first_index
        if not before.first < first == probe.last_index < before.last:
            return
        if before.term_at(first) == probe.term_at(first):
            self._fail(f"{life.id} drops {first + 1} to {before.last} for snapshot {first}")

    # Leaders ---------------------------------------------------------------------------------

    def _check_ready(self, life: Life, probe: RaftProbe) -> None:
        """Check that a leader is ready only after it has applied an entry of its own term."""
        term, applied = probe.state_key()[0], probe.state_key()[4]
        if life.consensus.is_leader_ready and probe.term_at(applied) != term:
            self._fail(f"{life.id} is ready to lead term {term} with an applied index of {applied}")

    def check_change(self, life: Life, probe: RaftProbe, index: int, members: MemberList) -> None:
        """A7: check the preconditions of the membership change that a leader appends at `index`."""
        term, commit = probe.state_key()[0], probe.state_key()[3]
        if probe.term_at(commit) != term:
            self._fail(f"{life.id} changes the members before it commits in term {term}")
        before = self._shadows[life.id].voters
        for comer in [voter for voter in members.voters if voter not in before]:
            durable = self._shadows[comer].durable
            if index - durable > NEARLY_ENTRIES:
                self._fail(f"{comer} gets its vote at entry {index}, its disk ends at {durable}")

    def _fail(self, reason: str) -> None:
        self._world.fail(reason)


def _question(message: RaftMessage) -> Question | None:
    match message:
        case Append():
            return ("append", message.term, message.seq)
        case SnapshotChunk():
            return ("chunk", message.term, message.seq)
        case RequestVote():
            return ("vote", message.term, 0)
        case PreVote():
            return ("prevote", 0, message.round)
        case _:
            return None


def _answered(message: RaftMessage) -> Question | None:
    """Return the request that a message answers. The notice that a snapshot is installed does not
    count as an answer, because it may be sent on a later connection than the chunks used."""
    match message:
        case AppendReply():
            return ("append", message.term, message.seq)
        case SnapshotReply():
            return ("chunk", message.term, message.seq)
        case VoteReply():
            return ("vote", message.term, 0)
        case PreVoteReply():
            return ("prevote", 0, message.round)
        case _:
            return None
