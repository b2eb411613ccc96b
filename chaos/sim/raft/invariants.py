"""Checks Raft's safety invariants from outside, after every callback of every node.

I1  A term has one leader, elected by a majority of distinct voters of its configuration.
I2  Nodes never disagree about a committed entry, and a majority of the disks holds it.
I3  A leader has every entry that was committed before its term.
I4  An acknowledged proposal is committed, a refused one never is, and each ends exactly once.
I5  Term, commit index and applied index never decrease. A restart loses nothing that was promised.
I6  A vote or acknowledgement is sent only after it is on disk, and is never retracted.
I7  If two logs have an entry with the same index and term, they are equal up to that entry.
I8  A node votes once per term, even across restarts.

One exception is allowed: a single node may lead the same term twice, if a power loss erases that
term from its disk before the node has acknowledged anything.

A `Shadow` keeps each node's last observed state, so a check examines only what changed. The
invariants follow figure 3 of the Raft paper. Two further guarantees are checked: entries that a
leader counts are on the follower's disk, and no message claims what a power loss could undo.
"""

from collections import deque
from collections.abc import Collection

from chaos.sim.raft.protocol_checks import ProtocolChecks
from cluster.consensus import Role
from cluster.consensus.inspection_for_tests import RaftProbe, StateKey
from cluster.consensus.members.member_list import config_of
from cluster.consensus.network.message_format import (
    AppendReply,
    PreVote,
    PreVoteReply,
    RaftMessage,
    RequestVote,
    VoteReply,
)
lazy from chaos.sim.raft.node import Life
lazy from chaos.sim.raft.world import World

STICKY_S = 0.25  # a little less than the shortest election timeout
PROMISE_S = 3.0  # The longest time between a granted pre-vote and the vote.
Entry = tuple[int, bytes]  # term, bytes
Vote = tuple[int, int, str | None]  # log generation, term, voted for


class Shadow:
    """The last observed state of a node. It persists across the node's restarts."""

    def __init__(self, node_id: str) -> None:
        self.id = node_id
        self.life: Life | None = None
        self.mark: StateKey | None = None
        self.first = 1  # terms[0] belongs to this index
        self.terms = [0]
        self.durable = 1
        self.votes: deque[Vote] = deque([(0, 0, None)])  # the first is the newest durable one
        self.spoken_term = 0
        self.promise = (0, 0, 0)  # Last acknowledgement: (term, index, entry's term).
        self.counted: dict[str, int] = {}
        self.heard = -1e9  # The last contact with the leader, by the node's clock.
        self.heard_before = -1e9  # `heard` at the previous check.
        self.voters: tuple[str, ...] = ()  # In the node's own configuration.

    @property
    def last(self) -> int:
        return self.first + len(self.terms) - 1

    @property
    def term(self) -> int:
        return self.mark[0] if self.mark is not None else 0

    def term_at(self, index: int) -> int | None:
        position = index - self.first
        return self.terms[position] if 0 <= position < len(self.terms) else None

    def note_vote(self, probe: RaftProbe) -> None:
        """Track the newest durable vote, and the votes that are not yet durable."""
        term, vote = probe.state_key()[:2]
        if self.votes[-1][1:] != (term, vote):
            self.votes.append((probe.vote_generation, term, vote))
        while len(self.votes) > 1 and self.votes[1][0] <= probe.durable_generation:
            self.votes.popleft()

    def holds(self, index: int, term: int) -> bool:
        """Whether the disk holds this entry. Compacted entries count, and are checked elsewhere."""
        if index > self.durable:
            return False
        return index < self.first or self.term_at(index) == term


class Invariants:
    def __init__(self, world: World, members: tuple[str, ...]) -> None:
        self._world = world
        self._is_lone = len(members) == 1
        self.shadows = {node_id: Shadow(node_id) for node_id in members}
        self.protocol_checks = ProtocolChecks(world, self.shadows)
        self.leaders: dict[int, tuple[str, Life]] = {}
        self.committed: dict[int, Entry] = {}
        self.committed_in: list[tuple[int, int]] = []  # (committing node's term, highest index)
        self.top = 1  # highest committed index
        self.members = self.voters = members  # by the newest committed configuration
        self._known: dict[tuple[int, int], tuple[int, bytes]] = {}  # -> previous term, bytes
        self._votes: dict[tuple[str, int], str] = {}
        self._voters: dict[tuple[str, int, int], dict[str, None]] = {}  # candidate, life, term
        self._would_vote: dict[tuple[str, int, int], dict[str, None]] = {}  # candidate, life, round
        self._campaigns: dict[tuple[str, int], dict[int, None]] = {}  # candidate, life: terms
        self._fewest: dict[tuple[str, int], int] = {}
        self._transfers: dict[tuple[str, int], None] = {}
        self._wanted: dict[tuple[str, int, int], int] = {}  # candidate, life, round: the term
        self._granted_at: dict[tuple[str, str, int], float] = {}  # voter, candidate, term

    def _fail(self, reason: str) -> None:
        self._world.fail(reason)

    # Messages ------------------------------------------------------------------------------

    def on_sent(self, life: Life, peer: str, message: RaftMessage) -> None:
        self.protocol_checks.on_sent(life, peer, message)
        if isinstance(message, AppendReply):
            if message.success:
                self._check_promise(life, message)
        elif isinstance(message, VoteReply):
            self._vote(life, message.term, peer)
        elif isinstance(message, RequestVote):
            self._vote(life, message.term, life.id)
            if message.transfer:
                self._transfers[life.id, message.term] = None
            self._check_campaign(life, message)
        elif isinstance(message, PreVoteReply) and message.granted:
            asked = (peer, self._world.machines[peer].lives, message.round)
            self._granted_at[life.id, peer, self._wanted.get(asked, 0)] = self._world.loop.time()
            self._grant_round(life.id, peer, message.round)
        elif isinstance(message, PreVote):
            self._wanted[life.id, life.node.lives, message.round] = message.term
            self._needed(life)

    def on_taken(self, life: Life, peer: str, epoch: int, message: RaftMessage) -> None:
        """Record a received message. A vote counts only when it arrives."""
        self.protocol_checks.on_taken(life, peer, epoch, message)
        if isinstance(message, VoteReply):
            key = (life.id, life.node.lives, message.term)
            self._voters.setdefault(key, {})[peer] = None

    def _check_promise(self, life: Life, message: AppendReply) -> None:
        """I6: an acknowledgement covers only entries that are on disk when it is sent."""
        probe, index = life.probe, message.next_index - 1
        shadow = self.shadows[life.id]
        if probe is None:
            return
        if index > probe.durable_index:
            self._fail(f"{life.id} acknowledges {index}, its disk holds {probe.durable_index}")
        self._check_said(life, message.term)
        term = probe.term_at(index)
        if term is not None and (message.term, index) >= shadow.promise[:2]:
            shadow.promise = (message.term, index, term)

    def _check_said(self, life: Life, term: int) -> None:
        """Check that the term of an outgoing message is already on disk."""
        shadow = self.shadows[life.id]
        if life.probe is not None:
            shadow.note_vote(life.probe)
        if shadow.votes[0][1] < term:
            self._fail(f"{life.id} speaks of term {term}, its disk holds {shadow.votes[0][1:]}")
        shadow.spoken_term = max(shadow.spoken_term, term)

    def _vote(self, life: Life, term: int, candidate: str) -> None:
        """I8: a node votes once per term, even across restarts."""
        known = self._votes.setdefault((life.id, term), candidate)
        if known != candidate:
            self._fail(f"{life.id} votes for {known} and {candidate} in term {term}")
        self._check_said(life, term)

    def _grant_round(self, voter: str, candidate: str, number: int) -> None:
        key = (candidate, self._world.machines[candidate].lives, number)
        friends = self._would_vote.setdefault(key, {})
        friends[voter] = None

    def _check_campaign(self, life: Life, message: RequestVote) -> None:
        """Check that a node starts an election only after a majority granted its pre-vote."""
        if message.transfer or life.probe is None:
            return
        key = (life.id, life.node.lives)
        terms = self._campaigns.setdefault(key, {})
        if message.term in terms:
            return
        terms[message.term] = None
        needed = self._needed(life)
        rounds = [set(by) for (*whose, _), by in self._would_vote.items() if tuple(whose) == key]
        if len(terms) > sum(len(by) >= needed for by in rounds):
            self._fail(f"{life.id} campaigns in term {message.term}, which nobody asked for")

    def _needed(self, life: Life) -> int:
        """Return the fewest pre-votes from peers that this process has needed to win a round. The
        membership may have changed since that round, for example while a request waited for fsync.
        """
        key = (life.id, life.node.lives)
        now = len(life.probe.voters) // 2 if life.probe is not None else 0
        needed = self._fewest[key] = min(now, self._fewest.get(key, now))
        return needed

    def stopped(self, life: Life) -> None:
        """Record that a clean shutdown made the whole log durable, unless the disk was full."""
        probe, disk = life.probe, life.host.disk
        if probe is None or disk is None or not disk.is_flushed:
            return
        shadow = self.shadows[life.id]
        shadow.durable = probe.last_index
        shadow.votes = deque([shadow.votes[-1]])

    def forget(self, node_id: str) -> None:
        """Reset the shadow of a node that lost its disk and rejoined as a new member."""
        self.shadows[node_id] = Shadow(node_id)

    # Node state ----------------------------------------------------------------------------

    def look(self, life: Life) -> None:
        probe = life.probe
        if probe is None:
            return
        self.protocol_checks.look(life, probe)
        mark = probe.state_key()
        shadow = self.shadows[life.id]
        shadow.heard_before, shadow.heard = shadow.heard, probe.leader_contact_at
        before = shadow.mark
        if shadow.life is not life:
            self._recovered(life, shadow, probe)
            before = None
        elif mark == before:
            return
        else:
            self.protocol_checks.check_suffix(life, probe)
        shadow.mark = mark
        if before is None or mark[5] != before[5] or mark[6] != before[6]:
            self._compare_log(life, shadow, probe)
        else:
            self._follow_trim(shadow, probe)
        self._check_monotone(life, before, mark)
        shadow.durable = probe.durable_index
        in_term, index, _ = shadow.promise
        if index > max(shadow.durable, probe.first_index) and mark[0] == in_term:
            self._fail(f"{life.id} acknowledged {index}, its disk is back at {shadow.durable}")
        shadow.note_vote(probe)
        self._check_calm(life, shadow, probe, before, mark)
        if mark[2] is Role.LEADER:
            self._check_leader(life, shadow, probe, before)
        shadow.voters = probe.voters
        if before is None or mark[3] > before[3]:
            self._committed(life, shadow, probe, before[3] if before else 1, mark[3])

    def _recovered(self, life: Life, shadow: Shadow, probe: RaftProbe) -> None:
        """Check that a restart preserved everything that was durable or promised to others."""
        term, vote = probe.state_key()[:2]
        _, durable_term, durable_vote = shadow.votes[0]
        said = max(durable_term, shadow.spoken_term)
        if term < said:
            self._fail(f"{life.id} restarts in term {term} after it spoke of {said}")
        if term == durable_term and durable_vote is not None and vote != durable_vote:
            self._fail(f"{life.id} forgot its vote for {durable_vote} in term {term}")
        shadow.votes = deque([(0, term, vote)])  # read from the disk
        if self._is_lone:
            self._forget_unsaid(term, probe.last_index)
        for index in (shadow.durable, shadow.promise[1]):
            old = shadow.term_at(index) if index == shadow.durable else shadow.promise[2]
            if index <= max(1, probe.first_index) or old is None:
                continue
            if probe.term_at(index) != old:
                self._fail(
                    f"{life.id} restarts without entry {index} of term {old}, which was durable; "
                    f"its log ends at {probe.last_index}"
                )
        shadow.life = life
        shadow.counted = {}
        shadow.heard = shadow.heard_before = -1e9

    def _forget_unsaid(self, term: int, last: int) -> None:
        """Forget the terms and entries that a single node lost. It leads before its term is on
        disk, so after a power loss it may reuse terms and indexes that it never acknowledged."""
        self.leaders = {led: by for led, by in self.leaders.items() if led <= term}
        self._known = {key: entry for key, entry in self._known.items() if key[0] <= last}

    def _follow_trim(self, shadow: Shadow, probe: RaftProbe) -> None:
        drop = probe.first_index - shadow.first
        if drop > 0:
            del shadow.terms[:drop]
            shadow.first += drop

    def _compare_log(self, life: Life, shadow: Shadow, probe: RaftProbe) -> None:
        """Find the truncated and appended entries, and check I7 (log matching)."""
        first, last = probe.first_index, probe.last_index
        same = min(shadow.last, last)
        while same >= max(first, shadow.first) and probe.term_at(same) != shadow.term_at(same):
            same -= 1
        if same < shadow.last:
            self._check_cut(life, shadow, probe, same)
        if same < max(first, shadow.first):  # a snapshot took the place of the log
            same = first
            shadow.first, shadow.terms = first, [probe.term_at(first) or 0]
        else:
            del shadow.terms[same - shadow.first + 1 :]
            self._follow_trim(shadow, probe)
        term = probe.term_at(same) or 0
        for index in range(same + 1, last + 1):
            content, _, own = probe.entry_at(index)
            known = self._known.setdefault((index, own), (term, content))
            if known[0] != term or known[1] != content:
                self._fail(f"{life.id} holds another entry {index} of term {own} than others do")
            term = own
            shadow.terms.append(own)
            configuration = config_of(content)
            if configuration is not None and probe.state_key()[:3:2] == (own, Role.LEADER):
                self.protocol_checks.check_change(life, probe, index, configuration)

    def _check_cut(self, life: Life, shadow: Shadow, probe: RaftProbe, keeps: int) -> None:
        """Check that a follower does not drop an entry in the term in which it acknowledged it."""
        in_term, index, term = shadow.promise
        if keeps >= index or probe.first_index >= index or probe.term_at(index) == term:
            return
        if probe.state_key()[0] == in_term:
            self._fail(f"{life.id} drops entry {index}, which it acknowledged in term {in_term}")
        shadow.promise = (in_term, keeps, shadow.term_at(keeps) or 0)

    def _check_monotone(self, life: Life, before: StateKey | None, mark: StateKey) -> None:
        """I5: term, commit index and applied index never decrease."""
        if mark[3] > max(mark[5], 1):
            self._fail(f"{life.id} commits {mark[3]}, its log ends at {mark[5]}")
        if mark[4] > mark[3]:
            self._fail(f"{life.id} applied {mark[4]}, committed is {mark[3]}")
        if before is None:
            return
        for position, name in ((0, "term"), (3, "commit index"), (4, "applied index")):
            if mark[position] < before[position]:  # type: ignore[operator]
                self._fail(
                    f"the {name} of {life.id} went back: {before[position]}, {mark[position]}"
                )

    def _check_calm(
        self, life: Life, shadow: Shadow, probe: RaftProbe, before: StateKey | None, mark: StateKey
    ) -> None:
        """Check that a node with a live leader grants no vote, except by pre-vote or transfer."""
        candidate = mark[1]
        if before is None or mark[:2] == before[:2] or candidate in (None, life.id):
            return
        # A closed connection to the leader cancels the earlier contact.
        silent_s = life.clock.monotonic() - min(shadow.heard_before, shadow.heard)
        whom = (str(candidate), mark[0])
        granted_s = self._world.loop.time() - self._granted_at.get((life.id, *whom), -9.0)
        arranged = (
            granted_s < PROMISE_S or whom in self._transfers or whom == probe.granted_pre_vote
        )
        if silent_s < STICKY_S and not arranged and mark[0] == before[0] + 1:
            self._fail(f"{life.id} votes for {candidate}, its leader spoke {silent_s:.3f} s ago")

    # Leaders -------------------------------------------------------------------------------

    def _check_leader(
        self, life: Life, shadow: Shadow, probe: RaftProbe, before: StateKey | None
    ) -> None:
        term = shadow.term
        if before is None or before[2] is not Role.LEADER or before[0] != term:
            self._elected(life, shadow, probe, term)
        elif probe.state_key()[3] > before[3] and probe.term_at(probe.state_key()[3]) != term:
            self._fail(f"{life.id} leads term {term} and commits an entry of an earlier one")
        for peer in [peer for peer in shadow.counted if peer not in probe.voters]:
            del shadow.counted[peer]  # The peer left, and would return with a new disk.
        for peer in probe.voters:
            if peer == life.id:
                continue
            other = self.shadows[peer]
            counted = probe.match_index(peer)
            known = shadow.counted.get(peer, 0)
            if counted == known:
                continue
            shadow.counted[peer] = counted
            if counted < known:
                self._fail(f"{life.id} takes back what {peer} acknowledged: {known}, {counted}")
            expected = probe.term_at(counted)
            if counted <= 1 or expected is None or other.term > term:
                continue
            if not other.holds(counted, expected):
                self._fail(
                    f"{life.id} counts entry {counted} of term {expected} for {peer}, whose disk "
                    f"ends at {other.durable} with term {other.term_at(other.durable)}"
                )

    def _elected(self, life: Life, shadow: Shadow, probe: RaftProbe, term: int) -> None:
        self._world.trace(f"{life.id} leads term {term}, log ends at {shadow.last}")
        known = self.leaders.setdefault(term, (life.id, life))
        if known[1] is not life:
            self._fail(f"term {term} has two leaders: {known[0]} and {life.id}")
        shadow.counted = {}
        voters = [life.id, *self._voters.get((life.id, life.node.lives, term), {})]
        if not is_majority(voters, probe.voters):
            self._fail(f"{life.id} leads term {term} with the votes of {voters}")
        highest = 1
        for in_term, index in self.committed_in:
            if in_term >= term:
                break
            highest = index
        if highest > shadow.last:
            self._fail(f"{life.id} leads term {term} without the committed entry {highest}")
        elif highest > shadow.first and shadow.term_at(highest) != self.committed[highest][0]:
            self._fail(f"{life.id} leads term {term} with another entry {highest} than committed")

    # Commits -------------------------------------------------------------------------------

    def _committed(self, life: Life, shadow: Shadow, probe: RaftProbe, low: int, high: int) -> None:
        """I2: nodes never disagree about a committed entry."""
        voters = probe.voters
        for index in range(max(low + 1, probe.first_index + 1), high + 1):
            content, _, term = probe.entry_at(index)
            known = self.committed.get(index)
            if known is None:
                self.committed[index] = (term, content)
                self.top = max(self.top, index)
                configuration = config_of(content)
                if configuration is not None:
                    self.members, self.voters = configuration.ids, configuration.voters
                    voters = self.voters  # The next change is proposed only after this commit.
                    self._world.trace(f"members {configuration.members}")
                self._world.entry_committed(index, content)
            elif known[0] != term or known[1] != content:
                self._fail(f"{life.id} commits another entry {index}: term {term}, not {known[0]}")
        if high > self.top:
            self._fail(f"{life.id} has a snapshot up to {high}, committed is {self.top}")
        if high > 1 and (not self.committed_in or high > self.committed_in[-1][1]):
            self._first_to_commit(life, shadow, voters, high)

    def _first_to_commit(
        self, life: Life, shadow: Shadow, voters: Collection[str], high: int
    ) -> None:
        """Check that a newly committed entry is on the disks of a majority of the voters."""
        term = self.committed[high][0]
        if self.committed_in and self.committed_in[-1][0] == shadow.term:
            self.committed_in.pop()
        self.committed_in.append((shadow.term, high))
        holders = [node_id for node_id, one in self.shadows.items() if one.holds(high, term)]
        if not is_majority(holders, voters):
            self._fail(f"{life.id} commits entry {high} of term {term} held by {holders} only")


def is_majority(nodes: list[str], voters: Collection[str]) -> bool:
    return 2 * sum(node_id in voters for node_id in nodes) > len(voters)
