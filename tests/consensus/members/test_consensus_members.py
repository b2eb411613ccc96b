"""Tests the rules for membership changes, on member lists and on one scripted Raft core."""

from collections.abc import Callable
from pathlib import Path

import pytest
from consensus_world import World

from cluster.consensus import MembershipError, ProposalOutcome, Role
from cluster.consensus.members.current_configuration import MemberTracker
from cluster.consensus.members.member_list import (
    CONFIG_PREFIX,
    Member,
    MemberList,
    config_entry,
    decode_members,
    encode_members,
    initial_members,
    is_single_step,
    with_bound_folders,
    with_member,
    with_voter,
    without_member,
)
from cluster.consensus.network.mesh import RefusedByPeer
from cluster.consensus.network.message_format import (
    Append,
    PreVote,
    PreVoteReply,
    RequestVote,
    VoteReply,
)

MakeWorld = Callable[..., World]

ABC = initial_members(("a:1", "b:1", "c:1"))


@pytest.fixture
def make(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> MakeWorld:
    def build(*disabled: str, **options: object) -> World:
        return World(monkeypatch, tmp_path, disabled=frozenset(disabled), **options)  # type: ignore[arg-type]

    return build


# Values -----------------------------------------------------------------------------------------


def test_steps_change_one_voter_at_most() -> None:
    joined = with_member(ABC, "d:1", "joining")
    assert joined.voters == ABC.voters and joined.find("d:1") == Member("d:1", "joining")
    voting = with_voter(joined, "d:1")
    assert voting.voters == ("a:1", "b:1", "c:1", "d:1")
    smaller = without_member(with_bound_folders(voting, {"b:1": "f1"}), "b:1")
    assert smaller.voters == ("a:1", "c:1", "d:1") and smaller.removed == (("b:1", "f1"),)
    assert is_single_step(joined, voting) and not is_single_step(ABC, voting)
    assert decode_members(encode_members(smaller)) == smaller


@pytest.mark.parametrize(
    ("step", "code"),
    [
        (lambda: with_member(ABC, "b:1", "joining"), "already_member"),
        (lambda: without_member(ABC, "x:1"), "not_a_member"),
        (lambda: without_member(initial_members(("a:1",)), "a:1"), "last_voter"),
    ],
)
def test_impossible_steps_say_why(step: Callable[[], MemberList], code: str) -> None:
    with pytest.raises(MembershipError) as caught:
        step()
    assert caught.value.code == code


@pytest.mark.parametrize("data", [b"", b"\xc0", encode_members(MemberList(1, ABC.members[::-1]))])
def test_an_unsound_configuration_is_refused(data: bytes) -> None:
    with pytest.raises(ValueError):
        decode_members(data)


def test_a_folder_is_bound_for_good() -> None:
    bound = with_bound_folders(ABC, {"b:1": "f1"})
    assert [bound.refusal("b:1", folder) for folder in ("f1", "f2")] == ["", "other_folder"]
    assert bound.refusal("c:1", "anything") == bound.refusal("stranger:1", "f1") == ""
    again = with_member(without_member(bound, "b:1"), "b:1", "joining")
    assert [again.refusal("b:1", folder) for folder in ("f1", "f2")] == ["removed", ""]


def test_the_roster_follows_the_log() -> None:
    roster = MemberTracker("a:1", ABC, 1)
    four = with_member(ABC, "d:1", "voter")
    roster.on_appended(5, four)
    assert roster.quorum == 3 and roster.voters == ("b:1", "c:1", "d:1")
    assert roster.at(4) == ABC and roster.at(5) == four
    roster.truncate_from(5)
    assert roster.current == ABC and roster.quorum == 2
    three = without_member(four, "c:1")
    roster.on_appended(6, four)
    roster.on_appended(7, three)
    assert roster.peers_to_connect == ("b:1", "c:1", "d:1") and roster.voters == ("b:1", "d:1")
    roster.drop_superseded(7)
    assert roster.peers_to_connect == ("b:1", "d:1")
    roster.truncate_from(3)
    assert roster.current == three  # what is applied is never taken back


# One core ---------------------------------------------------------------------------------------


def lead(world: World) -> None:
    world.win_election("b:1")
    world.acknowledge("b:1", world.journal.last_index)
    assert world.core.is_leader_ready()


def add(world: World, node_id: str) -> list[ProposalOutcome]:
    ended: list[ProposalOutcome] = []
    world.core.membership.add(node_id, "joining", lambda outcome, _: ended.append(outcome))
    world.run()
    return ended


def refused(world: World, node_id: str) -> str:
    with pytest.raises(MembershipError) as caught:
        add(world, node_id)
    return caught.value.code


@pytest.mark.parametrize("guarded", [True, False])
def test_a7_no_second_change_before_the_first_is_committed(make: MakeWorld, guarded: bool) -> None:
    """PySyncObj #133: two pending changes made {A, D, E} and {B, C} acknowledge writes."""
    world = make(*([] if guarded else ["a7_one_change"]))
    lead(world)
    world.core.membership.remove("c:1", lambda outcome, _: None)
    if guarded:
        assert refused(world, "d:1") == "change_pending"
        world.acknowledge("b:1", world.journal.last_index)
    assert add(world, "d:1") == []
    assert world.core.member_tracker.current.ids == ("a:1", "b:1", "d:1")


def test_a7_no_change_before_an_entry_of_the_own_term_is_committed(make: MakeWorld) -> None:
    world = make()
    world.win_election("b:1")
    assert refused(world, "d:1") == "change_pending"
    world.acknowledge("b:1", world.journal.last_index)
    assert add(world, "d:1") == []
    unguarded = make("a7_own_term")
    unguarded.win_election("b:1")
    assert add(unguarded, "d:1") == []


@pytest.mark.parametrize("guarded", [True, False])
def test_a7_a_new_member_votes_only_when_it_has_caught_up(make: MakeWorld, guarded: bool) -> None:
    world = make(*([] if guarded else ["a7_catch_up"]))
    lead(world)
    for number in range(400):
        world.core.propose(b"%d" % number, lambda outcome, result: None)
    world.run()
    world.acknowledge("b:1", world.journal.last_index)
    ended = add(world, "d:1")
    world.connect("d:1")
    world.acknowledge("b:1", world.journal.last_index)
    assert ended == [ProposalOutcome.APPLIED]
    assert ("d:1" in world.core.member_tracker.voters) is not guarded
    if guarded:
        world.acknowledge("d:1", 10)
        assert "d:1" not in world.core.member_tracker.voters
        world.acknowledge("d:1", world.journal.last_index)
        assert "d:1" in world.core.member_tracker.voters and world.core.member_tracker.quorum == 3


def test_a_learner_is_sent_everything_and_counts_for_nothing(make: MakeWorld) -> None:
    world = make()
    lead(world)
    ended = add(world, "d:1")
    world.connect("d:1")
    world.pass_time(0.1)
    assert any(isinstance(m, Append) for m in world.sent_to("d:1"))
    world.acknowledge("d:1", world.journal.last_index)
    assert ended == [] and world.engine.commit_index < world.journal.last_index
    world.acknowledge("b:1", world.journal.last_index)
    assert ended == [ProposalOutcome.APPLIED]


@pytest.mark.parametrize("guarded", [True, False])
def test_a_lone_voter_sends_nothing_before_its_disk_knows_the_term(
    make: MakeWorld, guarded: bool
) -> None:
    """A lone voter elects itself at once. After a power loss it would lead the same term again with
    other entries at the same indexes, and its learner could not tell them apart."""
    world = make(*([] if guarded else ["persist_then_speak"]), peers=())
    world.run()
    add(world, "b:1")
    world.connect("b:1")
    world.pass_time(0.1)
    world.disk.held = True
    world.engine.step_down()
    world.engine.deadline = 0.0
    world.core.propose(b"new", lambda outcome, result: None)
    world.pass_time(0.2)
    assert world.engine.is_leader and world.engine.term == 2
    sent = [m for m in world.sent_to("b:1") if isinstance(m, Append) and m.term == 2]
    assert (sent == []) is guarded
    world.disk.held = False
    world.finish_disk()
    world.pass_time(0.1)
    assert any(isinstance(m, Append) and m.term == 2 for m in world.sent_to("b:1"))


def test_a_configuration_counts_from_its_place_in_the_log(make: MakeWorld) -> None:
    world = make(entries=[(b"\x00x", 2, 1)], term=1)
    world.connect("b:1")
    four = with_member(ABC, "d:1", "voter")
    world.append("b:1", 1, (2, 1), (config_entry(four), 3, 1))
    assert world.core.member_tracker.quorum == 3 and world.network.peers == ("b:1", "c:1", "d:1")
    world.connect("c:1")
    world.append("c:1", 2, (2, 1), (b"\x00y", 3, 2))
    assert world.core.member_tracker.quorum == 2 and world.network.peers == ("b:1", "c:1")


def test_a_new_node_at_the_address_of_a_former_sole_member_never_campaigns(make: MakeWorld) -> None:
    """While it catches up, the newest configuration in its log has no voter but its address."""
    world = make(join=True)
    world.network.folders["a:1"] = "new"
    world.connect("b:1")
    alone = with_bound_folders(initial_members(["a:1"]), {"a:1": "old"})
    world.append("b:1", 5, (1, 0), (config_entry(alone), 2, 1))
    world.pass_time(3)
    assert (world.engine.role(), world.engine.term) == (Role.FOLLOWER, 5)


def test_a_node_that_is_no_voter_never_campaigns(make: MakeWorld) -> None:
    world = make(entries=[(b"\x00x", 2, 1)], term=1)
    world.connect("b:1", "c:1")
    without = MemberList(1, tuple(m for m in ABC.members if m.id != "a:1"))
    world.append("b:1", 1, (2, 1), (config_entry(without), 3, 1))
    world.pass_time(3)
    assert not [m for _, m, _ in world.network.sent if isinstance(m, PreVote | RequestVote)]
    # But it still gives its vote: the candidate may know more than this node does.
    replies = world.receive("c:1", RequestVote(2, 9, 2, True))
    assert replies == [VoteReply(2)]


@pytest.mark.parametrize("guarded", [True, False])
def test_a6_the_vote_of_a_node_that_is_no_member_does_not_count(
    make: MakeWorld, guarded: bool
) -> None:
    world = make(*([] if guarded else ["a6_members_only"]))
    world.connect("b:1", "c:1", "ghost:1")
    world.pass_time(0.7)
    question = next(m for _, m, _ in reversed(world.network.sent) if isinstance(m, PreVote))
    world.receive("ghost:1", PreVoteReply(0, question.round, True))
    assert world.engine.role() is Role.FOLLOWER
    world.receive("b:1", PreVoteReply(0, question.round, True))
    assert world.engine.role() is Role.CANDIDATE
    world.receive("ghost:1", VoteReply(world.engine.term))
    assert (world.engine.role() is Role.CANDIDATE) is guarded
    world.receive("b:1", VoteReply(world.engine.term))
    assert world.engine.role() is Role.LEADER


@pytest.mark.parametrize("guarded", [True, False])
def test_a7_a_member_with_another_folder_is_not_let_in(make: MakeWorld, guarded: bool) -> None:
    """A wiped disk has forgotten its votes and what it acknowledged."""
    world = make(*([] if guarded else ["a7_folder"]))
    world.network.folders = {"a:1": "fa", "b:1": "fb"}
    lead(world)
    world.acknowledge("b:1", world.journal.last_index)
    assert (
        world.core.reason_to_refuse("b:1", "fb") == world.core.reason_to_refuse("c:1", "new") == ""
    )
    assert (world.core.reason_to_refuse("b:1", "wiped") == "other_folder") is guarded


BOUND = with_bound_folders(ABC, {"a:1": "fa", "b:1": "fb", "c:1": "fc"})


def a_log_of(*steps: MemberList) -> list[tuple[bytes, int, int]]:
    return [(config_entry(members), index, 1) for index, members in enumerate(steps, 2)]


def test_a7_a_wiped_disk_is_not_let_in_by_a_node_that_has_just_started(make: MakeWorld) -> None:
    """A new process has applied nothing. With the wiped node, a majority could lose an entry."""
    world = make(entries=a_log_of(BOUND), term=1)
    assert world.engine.applied_index == 1
    assert world.core.reason_to_refuse("b:1", "fb") == ""
    # The peer may retry, and is not told to stop.
    assert world.core.reason_to_refuse("b:1", "wiped") == "folder_in_doubt"
    world.connect("c:1")
    world.append("c:1", 1, (2, 1), commit=2)
    assert world.core.reason_to_refuse("b:1", "wiped") == "other_folder"


def test_a_node_that_comes_back_with_a_new_folder_is_let_in_by_the_log(make: MakeWorld) -> None:
    gone = without_member(BOUND, "b:1")
    back = with_member(gone, "b:1", "joining")
    world = make(entries=a_log_of(BOUND), term=1)
    world.connect("c:1")
    world.append("c:1", 1, (2, 1), (config_entry(gone), 3, 1), commit=2)
    assert world.core.reason_to_refuse("b:1", "fb") == ""  # the removal may be taken back
    assert world.core.reason_to_refuse("b:1", "new") == "folder_in_doubt"
    world.append("c:1", 1, (3, 1), (config_entry(back), 4, 1), commit=2)
    assert world.core.reason_to_refuse("b:1", "new") == ""
    assert world.core.reason_to_refuse("b:1", "fb") == "folder_in_doubt"
    world.append("c:1", 1, (4, 1), commit=4)
    assert world.core.reason_to_refuse("b:1", "new") == ""
    assert world.core.reason_to_refuse("b:1", "fb") == "removed"


def test_a_member_is_known_by_its_folder_only_once_it_answers(make: MakeWorld) -> None:
    """The connection may be left from an earlier process whose folder was emptied since."""
    world = make()
    lead(world)
    add(world, "d:1")
    world.connect("d:1")
    world.network.folders = {"d:1": "of a dead process"}
    world.acknowledge("b:1", world.journal.last_index)
    world.pass_time(0.05)
    assert world.core.member_tracker.current.find("d:1") == Member("d:1", "joining", "")
    world.network.folders = {"d:1": "new"}
    world.acknowledge("d:1", world.journal.last_index)
    assert world.core.member_tracker.current.find("d:1") == Member("d:1", "joining", "new")


@pytest.mark.parametrize("joins", [False, True])
def test_a_joining_node_survives_a_refusal_by_a_lagging_member(
    make: MakeWorld, joins: bool
) -> None:
    world = make(join=joins)
    world.network.folders = {"a:1": "new"}
    world.network.inbox.append(RefusedByPeer("b:1", "other_folder"))
    world.run()
    assert bool(world.fatal) is not joins
    rebound = with_bound_folders(without_member(BOUND, "a:1"), {"b:1": "fb"})
    rebound = with_bound_folders(with_member(rebound, "a:1", "voter"), {"a:1": "new"})
    member = make(entries=a_log_of(BOUND, rebound), term=1)
    member.network.folders = {"a:1": "new"}
    member.network.inbox.append(RefusedByPeer("b:1", "other_folder"))
    member.run()
    assert not member.fatal


def test_the_leader_does_not_remove_itself_nor_the_majority(make: MakeWorld) -> None:
    world = make()
    lead(world)
    for target, code in (("a:1", "is_leader"), ("x:1", "not_a_member")):
        with pytest.raises(MembershipError) as caught:
            world.core.membership.remove(target, lambda outcome, _: None)
        assert caught.value.code == code
    world.disconnect("c:1")
    with pytest.raises(MembershipError) as caught:
        world.core.membership.remove("b:1", lambda outcome, _: None)
    assert caught.value.code == "no_majority" and "c:1" in str(caught.value)


def test_an_unreadable_configuration_from_a_leader_is_not_stored(make: MakeWorld) -> None:
    world = make(term=1)
    world.connect("b:1")
    world.append("b:1", 1, (1, 0), (CONFIG_PREFIX + b"\xc1", 2, 1))
    assert world.log == [] and world.core.counters.dropped["unsound_entries"] == 1
