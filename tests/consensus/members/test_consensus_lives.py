"""Tests that two incarnations of a cluster (same members, secret and id, other log) never mix."""

import shutil
from itertools import pairwise
from pathlib import Path
from random import Random

import msgspec
import pytest
from consensus_helpers import Cluster, ListMachine, TestNode, running, until
from consensus_world import World
from stepped_simulation import Net, NetNode

from cluster.consensus import ConsensusConfig, ProposalOutcome, Role
from cluster.consensus.members.incarnation import UNNAMED_INCARNATION, are_different_incarnations
from cluster.consensus.members.member_list import (
    MemberList,
    config_entry,
    initial_members,
    with_bound_folders,
)
from cluster.consensus.network.mesh import Connected, RefusedByPeer
from cluster.consensus.network.message_format import (
    AppendReply,
    Hello,
    PreVote,
    PreVoteReply,
    RequestVote,
    VoteReply,
)
from cluster.consensus.snapshots.restored_data_folder import bootstrap, create_data_folder

ABC = ("a:1", "b:1", "c:1")
FOLDERS = {"a:1": "fa", "b:1": "fb", "c:1": "fc"}
FIRST = initial_members(ABC)
LEFT_OVER = "left over from an earlier incarnation"


def restore(config: ConsensusConfig) -> None:
    """Does to one member what `quorate backup restore` does, with the same backup for all."""
    shutil.rmtree(config.data_dir, ignore_errors=True)
    machine = ListMachine()
    machine.entries = [b"backup"]
    with create_data_folder(config.data_dir, config.node_id) as folder:
        bootstrap(
            folder,
            config.node_id,
            config.peers,
            config.cluster_secret,
            index=100,
            term=3,
            origin=b"one backup",
            chunks=machine.snapshot(),
        )


async def start(cluster: Cluster, *positions: int) -> list[TestNode]:
    for position in positions:
        await cluster.restart(position)
    return [cluster.nodes[position] for position in positions]


async def stop(cluster: Cluster, *positions: int) -> None:
    for position in positions:
        await cluster.nodes[position].consensus.stop()


async def commit(nodes: list[TestNode], *entries: bytes) -> None:
    leader = await until(
        lambda: next((node for node in nodes if node.consensus.is_leader_ready), None)
    )
    for entry in entries:
        await leader.propose(entry)
    await until(lambda: all(node.machine.entries[-1:] == [entries[-1]] for node in nodes))


async def test_a_node_left_over_from_the_first_restore_is_refused(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 3)
    try:
        for position in (0, 1):
            restore(cluster.nodes[position].config)
        await commit(await start(cluster, 0, 1), *(b"first %d" % n for n in range(12)))
        await stop(cluster, 0, 1)
        for position in (1, 2):
            restore(cluster.nodes[position].config)
        second = await start(cluster, 1, 2)
        await commit(second, *(b"second %d" % n for n in range(7)))
        (left_over,) = await start(cluster, 0)
        await until(lambda: left_over.fatal)
        assert LEFT_OVER in left_over.fatal[0] and "--join" in left_over.fatal[0]
        own = [b"backup", *(b"first %d" % n for n in range(12))]
        assert left_over.machine.entries == own[: len(left_over.machine.entries)]
        await left_over.consensus.stop()
        await commit(second, b"unharmed")
        # Apply the fix that the error names. The node is still a member, so nobody has to add it.
        shutil.rmtree(left_over.config.data_dir)
        await cluster.restart(0, join=True)
        await commit(cluster.nodes, b"whole again")
        assert (await cluster.all_equal())[0] == b"backup"
        assert [node.fatal for node in cluster.nodes] == [[], [], []]
    finally:
        await cluster.stop()


async def test_a_node_left_over_from_a_cluster_that_began_anew_is_refused(tmp_path: Path) -> None:
    async with running(tmp_path, 3) as cluster:
        await commit(cluster.nodes, b"first")
        await stop(cluster, 0, 1, 2)
        for position in (1, 2):
            shutil.rmtree(cluster.nodes[position].config.data_dir)
        old_disk = cluster.nodes[0].config.data_dir
        await cluster.restart(0, data_dir=tmp_path / "new disk")
        second = await start(cluster, 1, 2)
        await commit(cluster.nodes, b"second")
        left_over = await cluster.restart(0, data_dir=old_disk)
        await until(lambda: left_over.fatal)
        assert LEFT_OVER in left_over.fatal.pop()
        await commit(second, b"unharmed")


async def test_a_restored_node_without_an_incarnation_joins_any(tmp_path: Path) -> None:
    async with running(tmp_path, 3) as cluster:
        await stop(cluster, 0, 1, 2)
        for node in cluster.nodes:
            restore(node.config)
        await start(cluster, 0)
        await stop(cluster, 0)  # alone it has no majority
        await commit(await start(cluster, 1, 2), b"without it")
        await start(cluster, 0)
        await commit(cluster.nodes, b"with it")
        assert await cluster.all_equal() == [b"backup", b"without it", b"with it"]
        lives = {node.consensus.members().incarnation for node in cluster.nodes}
        assert len(lives) == 1 and "" not in lives


async def test_of_two_competing_incarnations_only_one_goes_on(tmp_path: Path) -> None:
    """Node 0 belongs to the first incarnation, and node 1 is restored again. Node 2 has never met a
    leader, so it can join either."""
    cluster = Cluster(tmp_path, 3)
    try:
        for node in cluster.nodes:
            restore(node.config)
        await commit(await start(cluster, 0, 1), b"first")
        await stop(cluster, 0, 1)
        restore(cluster.nodes[1].config)
        await start(cluster, 2, 0, 1)
        await until(lambda: cluster.nodes[0].fatal or cluster.nodes[1].fatal)
        rest = [node for node in cluster.nodes if not node.fatal]
        assert len(rest) == 2 and cluster.nodes[2] in rest
        await commit(rest, b"last")
        before = [b"backup", b"first"] if cluster.nodes[0] in rest else [b"backup"]
        assert [node.machine.entries for node in rest] == [[*before, b"last"]] * 2
    finally:
        await cluster.stop()


class RestoredNet(Net):
    """Three nodes that were restored from one backup. They are down until `restart`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, folder: Path, seed: int) -> None:
        self.rng = Random(seed)
        self.ended: dict[str, str] = {}
        super().__init__(monkeypatch, folder, binds_folders=True)
        monkeypatch.setattr("pysyncobj.syncobj.random", self.rng)
        for node_id, config in self.configs.items():
            self.crash(node_id[0])
            restore(config)

    def run(self) -> bool:
        moved = super().run()
        self.bury()
        return moved

    def bury(self) -> None:
        """Takes down the nodes that have stopped with a fatal error, and records why."""
        for node in list(self.nodes.values()):
            if node.fatal:
                self.ended[node.id[0]] = node.fatal[0]
                self.crash(node.id[0])

    def stumble(self, steps: int) -> None:
        """Delivers messages, finishes writes and advances time in random order, as under load."""
        for _ in range(steps):
            match self.rng.random():
                case chance if chance < 0.7:
                    if waiting := [pipe for pipe in self.fabric.pipes() if pipe.queue]:
                        self.rng.choice(sorted(waiting, key=lambda pipe: pipe.direction)).deliver()
                case chance if chance < 0.9:
                    if self.nodes:
                        node = self.nodes[self.rng.choice(sorted(self.nodes))]
                        node.core.run()
                        node.disk.finish()
                case chance if chance < 0.97:
                    self.now += self.rng.choice((0.01, 0.05, 0.2))
                case _:
                    self.connect_all()
            self.bury()

    def settle(self, seconds: float) -> None:
        """Runs for `seconds` with all links working."""
        for _ in range(round(seconds / 0.1)):
            self.connect_all()
            self.pass_time(0.1)

    @property
    def leader(self) -> NetNode | None:
        return next((node for node in self.nodes.values() if node.role is Role.LEADER), None)

    def commit(self, entry: bytes) -> None:
        for _ in range(100):
            if self.leader is not None and self.leader.core.is_leader_ready():
                leader = self.leader
                leader.propose(entry)
                self.settle(0.3)
                assert leader.outcomes[entry] is ProposalOutcome.APPLIED
                return
            self.settle(0.1)
        raise AssertionError("nobody leads")


@pytest.mark.parametrize("seed", [16, 18, 24, 28, 30, 38])
def test_no_order_of_messages_and_writes_mixes_two_incarnations(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, seed: int
) -> None:
    """The scenario of the previous test, where c has met no leader. If only terms tell entries
    apart, each of these seeds makes two nodes apply different entries, or one change its
    incarnation."""
    net = RestoredNet(monkeypatch, tmp_path, seed=seed)
    net.restart("a")
    net.restart("b")
    net.commit(b"first")
    net.crash("a")
    net.crash("b")
    restore(net.configs["b:1"])
    for letter in net.rng.sample("abc", 3):
        net.restart(letter)
        net.stumble(net.rng.choice((0, 10, 100)))
    net.stumble(600)
    net.settle(8)
    assert [*net.ended] in (["a"], ["b"])
    net.commit(b"last")
    before = [b"backup"] if "a" in net.ended else [b"backup", b"first"]
    assert [node.applied for node in net.nodes.values()] == [[*before, b"last"]] * 2


# Entries of two incarnations with the same index and term -----------------------------------------


def test_a_log_without_a_settled_incarnation_is_replaced_by_the_leaders(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    world = World(monkeypatch, tmp_path)
    world.connect("b:1", "c:1")
    other = config_entry(with_bound_folders(FIRST, {"b:1": "fb"}, "two"))
    world.append("b:1", 1, (1, 0), (NO_OP, 2, 1), (NO_OP, 3, 1), commit=2, life="")
    world.append("b:1", 1, (3, 1), (other, 4, 1), commit=2, life="two")
    log = [*log_of(NO_OP, config_entry(NAMED), PROPOSAL), (NO_OP, 5, 2)]
    (reply,) = world.append("c:1", 2, (4, 1), log[-1], commit=4, life="one")
    assert reply == AppendReply(2, 1, 2, reset=True, success=False)
    world.append("c:1", 2, (1, 0), *log, commit=4, life="one")
    assert world.journal[1:] == log and world.machine.entries == [b"job"]
    assert world.network.told_life == "one" and not world.fatal


def test_another_incarnation_id_is_replaced_when_entries_come_one_by_one(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    world = World(monkeypatch, tmp_path)
    world.connect("b:1", "c:1")
    world.append("b:1", 1, (1, 0), (NO_OP, 2, 1), life="")
    world.append(
        "b:1", 1, (2, 1), (config_entry(with_bound_folders(FIRST, {}, "two")), 3, 1), life="two"
    )
    log = [*log_of(NO_OP, config_entry(NAMED), PROPOSAL), (NO_OP, 5, 2)]
    for before, entry in pairwise([(b"", 1, 0), *log]):
        world.append("c:1", 2, before[1:], entry, commit=4, life="one")
    assert world.journal[1:] == log and world.machine.entries == [b"job"]


def test_a_node_follows_and_elects_nobody_whose_log_lacks_its_incarnation(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    log = log_of(NO_OP, config_entry(NAMED), PROPOSAL)
    world = World(monkeypatch, tmp_path, entries=log, term=1)
    world.connect("b:1", "c:1")
    for life in ("", "two"):
        assert world.append("b:1", 2, (1, 0), (NO_OP, 2, 2), life=life) == []
        assert world.receive("b:1", RequestVote(2, 9, 2, False, life)) == []
        assert world.receive("b:1", PreVote(2, 9, 2, 1, life)) == [PreVoteReply(1, 1, False)]
    assert world.journal[1:] == log
    assert world.receive("b:1", PreVote(2, 9, 2, 1, "one")) == [PreVoteReply(1, 1, True)]


def test_a_node_without_an_incarnation_votes_for_one_that_has_committed_one(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """The voter's log has higher terms, but it cannot win itself, so neither node could lead."""
    world = World(monkeypatch, tmp_path, entries=[(NO_OP, 2, 7)], term=7)
    world.connect("b:1", "c:1")
    question, request = PreVote(8, 4, 1, 1, "one"), RequestVote(8, 4, 1, False, "one")
    assert world.receive("b:1", question) == [PreVoteReply(7, 1, False)]  # not committed there
    world.network.lives = {"b:1": "one"}
    assert world.receive("b:1", question) == [PreVoteReply(7, 1, True)]
    assert world.receive("b:1", request) == [VoteReply(8)]


# The incarnation that a data folder announces -----------------------------------------------------


def log_of(*commands: bytes) -> list[tuple[bytes, int, int]]:
    return [(command, index, 1) for index, command in enumerate(commands, 2)]


NAMED = with_bound_folders(FIRST, {"a:1": "fa"}, "one")
PROPOSAL = b"\x00job"
NO_OP = b"\x01"
# An earlier release writes three fields.
UNNAMED_ENTRY = b"\x20" + msgspec.msgpack.encode(
    [1, with_bound_folders(FIRST, FOLDERS).members, []]
)


@pytest.mark.parametrize(
    ("commands", "said"),
    [
        ([NO_OP], ""),
        ([NO_OP, config_entry(NAMED)], ""),  # its leader may have failed before it was committed
        ([NO_OP, config_entry(NAMED), NO_OP], ""),
        ([NO_OP, config_entry(NAMED), PROPOSAL], "one"),
        (
            [NO_OP, config_entry(NAMED), config_entry(with_bound_folders(NAMED, {"b:1": "fb"}))],
            "one",
        ),
        ([NO_OP, UNNAMED_ENTRY, PROPOSAL], UNNAMED_INCARNATION),
        (
            [
                NO_OP,
                UNNAMED_ENTRY,
                PROPOSAL,
                config_entry(with_bound_folders(FIRST, FOLDERS, "one")),
            ],
            UNNAMED_INCARNATION,
        ),
    ],
)
def test_a_node_announces_its_incarnation_once_that_is_committed(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, commands: list[bytes], said: str
) -> None:
    world = World(monkeypatch, tmp_path, entries=log_of(*commands), term=1)
    assert world.network.told_life == said


def test_an_uncommitted_incarnation_is_replaced_by_the_next_leaders(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    world = World(monkeypatch, tmp_path, entries=log_of(NO_OP, config_entry(NAMED)), term=1)
    other = with_bound_folders(FIRST, {"b:1": "fb"}, "two")
    world.connect("b:1")
    world.append("b:1", 2, (2, 1), (NO_OP, 3, 2), (config_entry(other), 4, 2), commit=2)
    assert (world.core.member_tracker.current.incarnation, world.network.told_life) == ("two", "")
    world.append("b:1", 2, (4, 2), (PROPOSAL, 5, 2), commit=4)
    assert world.network.told_life == "two"
    assert world.core.reason_to_refuse("c:1", "fc", "one") == "other_life"
    assert (
        world.core.reason_to_refuse("c:1", "fc", "")
        == world.core.reason_to_refuse("c:1", "fc", None)
        == ""
    )


def test_a_leader_appends_no_proposal_before_its_incarnation_is_committed(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    world = World(monkeypatch, tmp_path)
    world.network.folders = {"a:1": "fa"}
    answers: list[object] = []
    world.win_election("b:1")
    world.core.propose(b"job", lambda outcome, _: answers.append(outcome))
    world.acknowledge("b:1", 2)
    assert [command[:1] for command, _, _ in world.journal[1:]] == [NO_OP, b"\x20"]
    assert world.machine.entries == []
    world.acknowledge("b:1", 3)
    world.acknowledge("b:1", 4)
    assert world.machine.entries == [b"job"] and len(answers) == 1
    assert world.network.told_life == world.core.member_tracker.current.incarnation != ""


def test_a_leader_of_an_unnamed_incarnation_takes_the_name_that_others_know(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    world = World(monkeypatch, tmp_path, entries=log_of(UNNAMED_ENTRY, PROPOSAL), term=1)
    world.network.folders = FOLDERS
    world.network.lives = {"b:1": UNNAMED_INCARNATION, "c:1": "known"}
    world.win_election("b:1")
    world.acknowledge("b:1", world.journal.last_index)
    assert world.core.member_tracker.current.incarnation == "known"


def test_an_incarnation_that_an_earlier_release_forgot_gets_the_same_name(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """After an upgrade, a downgrade and another upgrade, some logs still have the first name, so
    every leader must derive the same one."""
    names = []
    for leader_knows in ("nobody", "the folders of others"):
        world = World(
            monkeypatch, tmp_path / leader_knows, entries=log_of(UNNAMED_ENTRY, PROPOSAL), term=1
        )
        world.network.folders = FOLDERS
        world.network.lives = {"b:1": None, "c:1": UNNAMED_INCARNATION if names else None}
        world.win_election("b:1")
        world.acknowledge("b:1", world.journal.last_index)
        names.append(world.core.member_tracker.current.incarnation)
    assert names[0] == names[1] != ""
    assert (
        with_bound_folders(FIRST, {**FOLDERS, "a:1": "of another life"}).incarnation_from_folders
        != names[0]
    )


def test_members_of_an_earlier_release_leave_the_name_out_and_it_stays(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    entries = log_of(config_entry(NAMED), PROPOSAL, UNNAMED_ENTRY)
    world = World(monkeypatch, tmp_path, entries=entries, term=1)
    assert world.core.member_tracker.current.incarnation == world.network.told_life == "one"
    assert world.core.member_tracker.current.find("c:1") is not None


@pytest.mark.parametrize(
    ("own", "theirs", "is_bound", "expected"),
    [
        ("one", "one", False, False),
        ("one", "two", True, True),
        ("one", "", False, False),
        ("one", None, False, False),  # an earlier release
        ("one", UNNAMED_INCARNATION, True, False),  # it was away during the upgrade
        ("one", UNNAMED_INCARNATION, False, True),
        ("", "two", False, False),
        (UNNAMED_INCARNATION, "two", False, False),  # the side that has the name checks the folder
    ],
)
def test_which_incarnations_count_as_different(
    own: str, theirs: str | None, is_bound: bool, expected: bool
) -> None:
    assert are_different_incarnations(own, theirs, is_bound=is_bound) is expected


def test_only_a_majority_of_another_incarnation_stops_a_node(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    world = World(monkeypatch, tmp_path)
    for _ in range(3):
        world.network.inbox.append(RefusedByPeer("b:1", "other_life"))
    world.run()
    assert not world.fatal
    world.network.inbox += [Connected("b:1", 1), RefusedByPeer("c:1", "other_life")]
    world.run()
    assert not world.fatal  # b:1 now belongs to this incarnation
    world.network.inbox.append(RefusedByPeer("b:1", "other_life"))
    world.run()
    assert "b:1 and c:1" in world.fatal[0] and LEFT_OVER in world.fatal[0]


def test_earlier_releases_read_what_this_one_says() -> None:
    class OldHello(msgspec.Struct, tag=1, array_like=True, frozen=True):
        protocol: int
        cluster_id: bytes
        node_id: str
        folder_id: str
        boot_id: bytes
        meta: dict[str, str]

    class OldMembers(msgspec.Struct, frozen=True, array_like=True):
        epoch: int
        members: tuple[object, ...]
        removed: tuple[tuple[str, str], ...] = ()

    old = OldHello(2, b"c", "a:1", "fa", b"b", {})
    new = msgspec.msgpack.decode(msgspec.msgpack.encode(old), type=Hello)
    assert new.incarnation is None
    said = msgspec.msgpack.encode(msgspec.structs.replace(new, incarnation="one"))
    assert msgspec.msgpack.decode(said, type=OldHello) == old
    members = msgspec.msgpack.decode(config_entry(NAMED)[1:], type=OldMembers)
    assert (members.epoch, len(members.members)) == (1, 3)
    assert msgspec.msgpack.decode(UNNAMED_ENTRY[1:], type=MemberList).incarnation == ""
