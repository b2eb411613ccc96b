"""Tests the scenarios in the figures of the Raft paper, and bugs that PySyncObj once had.

Each runs on real cores, over links that deliver in the order that the scenario needs. Entry i of
the paper is entry i + 1 here, because the first real entry has index 2.
"""

from collections.abc import Callable
from pathlib import Path

import pytest
from stepped_simulation import Net

from cluster.consensus import ProposalOutcome, Role

MakeNet = Callable[..., Net]


@pytest.fixture
def make(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> MakeNet:
    def build(count: int = 3, *disabled: str, **options: object) -> Net:
        return Net(monkeypatch, tmp_path, count, disabled=disabled, **options)  # type: ignore[arg-type]

    return build


def digits(terms: str) -> list[int]:
    return [int(term) for term in terms]


FIGURE_7 = {
    "a": "111445566",  # lacks an entry
    "b": "1114",  # lacks many
    "c": "11144556666",  # has one too many
    "d": "111445566677",  # has two of a later term
    "e": "1114444",  # both
    "f": "11122233333",  # both, over two terms
    "g": "1114455666",  # the leader of term 8
}


def test_figure_7_every_follower_ends_with_the_leaders_log(make: MakeNet) -> None:
    logs = {letter: digits(terms) for letter, terms in FIGURE_7.items()}
    net = make(7, logs=logs, terms=dict.fromkeys(logs, 7))
    leader = net.elect("g")
    assert leader.term == 8
    voters = {x.id[0] for x in net.nodes.values() if x.journal.getVotedForNodeId() == "g:1"}
    assert voters == {"a", "b", "e", "f", "g"}  # The logs of c and d are ahead of the candidate's.
    for node in net.nodes.values():
        assert node.terms == digits("11144556668"), node.id
        assert node.journal.durable_index == 12
    net.pass_time(0.1)
    assert {node.commit for node in net.nodes.values()} == {12}
    assert net.disagreement() == ""


def replicate_an_old_entry_to_a_majority(net: Net) -> None:
    """Figure 8 (c): a leads term 4, and sends b and c entry 3 of term 2 but not its own no-op."""
    a, majority = net["a"], ("b", "c")
    net.now += 1.0
    for node in net.nodes.values():
        node.core.engine.rearm()
    out = [f"a{letter}" for letter in "bcde" if f"{letter}:1" in net.nodes]
    net.hold(*out)
    a.campaign()
    for _ in ("pre-vote", "vote"):
        for pair in out:
            if net.waiting(pair):
                net.deliver(pair)
        net.flow()
    assert (a.role, a.term, a.log[-1]) == (Role.LEADER, 4, (4, 4))
    for letter in majority:
        net.deliver(f"a{letter}")  # the no-op does not fit there yet
        net.flow()
        net.deliver(f"a{letter}")  # entry 3 of term 2, alone
        net.flow()
        assert net[letter].log[-1] == (3, 2)
    assert all(a.core.replicator.match_index(f"{letter}:1") == 3 for letter in majority)


@pytest.mark.parametrize("guarded", [True, False])
def test_figure_8_an_entry_of_an_old_term_is_not_committed_by_counting(
    make: MakeNet, guarded: bool
) -> None:
    """Figure 8 (d): node e overwrites the entry."""
    disabled = () if guarded else ("own_term_commit",)
    net = make(
        5,
        *disabled,
        logs={"a": [1, 2], "b": [1], "c": [1], "d": [1], "e": [1, 3]},
        terms={"a": 3},
        append_entries_max=1,
    )
    net.crash("e")
    replicate_an_old_entry_to_a_majority(net)
    assert net["a"].commit == (1 if guarded else 3)
    net.isolate("a")
    net.restart("e")
    net.isolate("a")
    net.pass_time(0.3)
    net.elect("e")
    assert net["b"].terms[:2] == [1, 3]
    net.heal()
    net.pass_time(1.0)
    if guarded:
        assert net["a"].terms == net["e"].terms
        assert net.disagreement() == ""
        assert net["a"].fatal == []
    else:
        assert "committed entry 3" in net["a"].fatal[0]


def test_figure_8_an_entry_of_the_own_term_commits_all_before_it(make: MakeNet) -> None:
    """Figure 8 (e): once a majority has an entry of term 4, node e cannot be elected."""
    net = make(
        5,
        logs={"a": [1, 2], "b": [1], "c": [1], "d": [1], "e": [1, 3]},
        terms={"a": 3},
        append_entries_max=1,
    )
    net.crash("e")
    replicate_an_old_entry_to_a_majority(net)
    for letter in ("b", "c"):
        net.deliver(f"a{letter}", len(net.waiting(f"a{letter}")))
    net.flow()
    assert net["a"].commit == 4
    net.crash("a")
    net.heal()
    e = net.restart("e")
    net.now += 1.0
    e.campaign()
    net.flow()
    assert e.role is not Role.LEADER
    net.pass_time(3.0)
    assert {node.terms[1] for node in net.nodes.values()} == {2}
    assert net.disagreement() == ""


def test_pysyncobj_169_three_nodes_do_not_commit_old_terms_either(make: MakeNet) -> None:
    net = make(3, logs={"a": [1, 2], "b": [1], "c": [1]}, terms={"a": 3}, append_entries_max=1)
    net.crash("c")
    net.now += 1.0
    net["a"].campaign()
    net.hold("ab")
    for _ in ("pre-vote", "vote", "no-op", "entry 3"):
        net.deliver("ab")
        net.flow()
    assert net["a"].core.replicator.match_index("b:1") == 3
    assert net["a"].commit == 1
    net.deliver("ab")
    net.flow()
    assert net["a"].commit == 4


def test_pysyncobj_166_the_commit_index_never_goes_back(make: MakeNet) -> None:
    """A new leader that knows of fewer committed entries than a follower."""
    net = make(3)
    a = net.elect("a")
    net.hold("ab", "ac")
    a.propose(b"x")
    net.flow()
    net.deliver("ab")
    net.deliver("ac")
    net.flow()  # the followers are not told of the commit
    assert (a.commit, net["b"].commit) == (3, 2)
    net.pipe("ab").queue.clear()
    net.release("ab")
    net.hold("ba")
    net.now += 1.0
    net["b"].campaign()
    seen = [a.commit]
    for _ in range(20):
        net.flow()
        if net.waiting("ba"):
            net.deliver("ba")
        seen.append(a.commit)
    assert net["b"].role is Role.LEADER
    assert seen == sorted(seen)
    assert seen[-1] >= 4


def test_pysyncobj_167_the_match_index_never_goes_back(make: MakeNet) -> None:
    """Replies arrive from before and after a lost connection."""
    net = make(3, append_entries_max=1)
    a = net.elect("a")
    net.hold("ba")
    a.propose(b"one", b"two", b"three")
    net.flow()
    seen = []
    for _ in range(3):
        net.deliver("ba")
        net.flow()
        seen.append(a.core.replicator.match_index("b:1"))
    net.disconnect("a:1", "b:1")
    net.connect("a:1", "b:1")
    for _ in range(10):
        net.pass_time(0.05)
        while net.waiting("ba"):
            net.deliver("ba")
            seen.append(a.core.replicator.match_index("b:1"))
    assert seen == sorted(seen)
    assert seen[-1] == 5


@pytest.mark.parametrize("seed", range(6))
def test_what_a_leader_counts_is_on_the_followers_disk(make: MakeNet, seed: int) -> None:
    """With random delivery, resets and slow disks, match indexes are correct and never fall."""
    import random

    chance = random.Random(seed)
    net = make(3)
    a = net.elect("a")
    last: dict[str, int] = {}
    for number in range(300):
        step = chance.random()
        pair = chance.choice(["ab", "ba", "ac", "ca"])
        if step < 0.3:
            a.propose(b"%d" % number)
        elif step < 0.33:
            net.disconnect(f"{pair[0]}:1", f"{pair[1]}:1")
            net.connect(f"{pair[0]}:1", f"{pair[1]}:1")
        elif step < 0.4:
            node = net[chance.choice("bc")]
            node.disk.held = not node.disk.held
        elif step < 0.45:
            net.now += 0.01
            net.run()
        elif net.waiting(pair):
            net.deliver(pair)
            net.nodes[f"{pair[1]}:1"].disk.finish()
        for peer in ("b:1", "c:1"):
            match = a.core.replicator.match_index(peer)
            follower = net.nodes[peer]
            assert match >= last.get(peer, 0)
            assert match <= follower.journal.durable_index
            assert match == 0 or follower.journal.term_at(match) == a.journal.term_at(match)
            last[peer] = match
    for node in net.nodes.values():
        node.disk.held = False
    net.pass_time(0.5)
    assert a.role is Role.LEADER
    assert net["b"].log == net["c"].log == a.log
    assert set(a.outcomes.values()) == {ProposalOutcome.APPLIED}
