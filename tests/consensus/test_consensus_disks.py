"""Tests the guards against PySyncObj's storage defects (B1 to B13), switched on and off.

The in-memory disk loses all unsynced data. Each defect has its own scenario here, and
`test_consensus_crashes.py` tests a crash at every storage operation.
"""

import os
from pathlib import Path
from random import Random

import pytest
from consensus_helpers import ListMachine, free_addresses, running, until
from consensus_world import CLUSTER, World, command
from stepped_simulation import Net, NetDisk

from chaos.sim.disk import MemoryStorage, Nothing, PowerCut, Whims
from cluster.consensus import Consensus, ConsensusConfig, ConsensusStartError, ProposalOutcome
from cluster.consensus.io_interfaces import RealHost
from cluster.consensus.log.disk_writer_thread import SegmentFiles
from cluster.consensus.log.file_system_interface import OS_FILES, make_folders, sync_path
from cluster.consensus.log.journal import Journal
from cluster.consensus.log.recovery import RecoveredLog, read_journal, truncate_and_sync
from cluster.consensus.members.member_list import initial_members
from cluster.consensus.network.message_format import (
    HigherTerm,
    PreVote,
    PreVoteReply,
    SnapshotChunk,
)
from cluster.consensus.pysyncobj_adapter import SEND_BYTES, engine_settings
from cluster.consensus.pysyncobj_safety_guards import ALL_ON, SafetyGuards
from cluster.consensus.snapshots.file import SnapshotFile, snapshot_file_name, write_snapshot_file
from cluster.consensus.snapshots.forked_child import run_child
from cluster.consensus.snapshots.receive_and_install import (
    SnapshotReceiver,
    VerifiedSnapshot,
    choose_snapshot,
)
from cluster.consensus.snapshots.snapshotter import Snapshotter
from cluster.consensus.snapshots.store import SnapshotStore

MEMBERS = initial_members(("a:1", "b:1", "c:1"))

FOLDER = Path("/node/journal")
guarded_or_not = pytest.mark.parametrize("guarded", [True, False])


def off(guarded: bool, *names: str) -> frozenset[str]:
    return frozenset() if guarded else frozenset(names)


def open_journal(
    storage: MemoryStorage, guards: SafetyGuards = ALL_ON, segment_bytes: int = 1 << 20
) -> tuple[Journal, NetDisk]:
    make_folders(storage, FOLDER)
    sync_path(storage, FOLDER)
    found = read_journal(storage, FOLDER, CLUSTER)
    truncate_and_sync(storage, FOLDER, found, guards)
    journal = Journal(found, 1, guards)
    files = SegmentFiles(storage, FOLDER, CLUSTER, found, segment_bytes, fsync=True)
    disk = NetDisk(files, journal.on_durable)
    journal.attach(disk)
    return journal, disk


def append(
    journal: Journal, disk: NetDisk, count: int, *, term: int = 1, sync: bool = True
) -> None:
    if journal.getCurrentTerm() < term:
        journal.setCurrentTerm(term, None)
    for _ in range(count):
        journal.add(os.urandom(20), journal.last_index + 1, term)
        journal.start_flush()
        if sync:
            disk.finish()
        else:
            disk.files.append(disk.waiting.popleft())
            disk.files.write()


# B1, B10 ----------------------------------------------------------------------------------------


class MemoryHost(RealHost):
    """A host with real sockets and threads, and an in-memory disk that can lose power."""

    def __init__(self, storage: MemoryStorage) -> None:
        self.storage = storage


@pytest.mark.counts_work
@pytest.mark.real
@guarded_or_not
async def test_b1_what_was_acknowledged_survives_a_power_loss(guarded: bool) -> None:
    """PySyncObj acknowledges 100 entries without a single sync call (d01)."""
    storage = MemoryStorage()
    address = free_addresses(1)[0]
    config = ConsensusConfig(
        address, address, (), Path("/node"), disabled_guards=off(guarded, "b1_fsync")
    )

    async def start() -> tuple[Consensus, ListMachine]:
        machine = ListMachine()
        node = Consensus(config, machine, lambda *_: None, host=MemoryHost(storage))
        await node.start()
        await until(lambda: node.is_leader_ready)
        return node, machine

    node, _ = await start()
    outcomes: list[ProposalOutcome] = []
    for number in range(20):
        node.propose(b"%d" % number, lambda outcome, result: outcomes.append(outcome))
    await until(lambda: len(outcomes) == 20)
    assert set(outcomes) == {ProposalOutcome.APPLIED}
    node.abort()
    await node.stop()  # Waits until the node no longer uses its disk.
    storage.power_loss(Nothing())
    if not guarded:
        with pytest.raises(ConsensusStartError, match="journal"):
            await start()
        return
    node, machine = await start()
    await node.stop()
    assert machine.entries == [b"%d" % number for number in range(20)]


@guarded_or_not
def test_b1_a_restart_syncs_the_entries_that_it_recovers(guarded: bool) -> None:
    """The process dies between write and sync, and the next one reads from the page cache."""
    storage = MemoryStorage()
    journal, disk = open_journal(storage)
    append(journal, disk, 3)
    append(journal, disk, 2, sync=False)
    storage.kill()
    journal, _ = open_journal(storage, SafetyGuards(off(guarded, "b1_settle")))
    assert journal.durable_index == 6  # it may acknowledge them from here on
    storage.power_loss(Nothing())
    assert (read_journal(storage, FOLDER, CLUSTER).last_index == 6) is guarded


# B2 ---------------------------------------------------------------------------------------------


def test_b2_compaction_can_be_killed_between_any_two_steps() -> None:
    """Compaction deletes whole files, oldest first, so the remaining log never has a gap."""
    step = 0
    while True:
        storage = MemoryStorage()
        journal, disk = open_journal(storage, segment_bytes=300)
        append(journal, disk, 60)
        last = journal.last_index
        cut_at = storage.operations + step

        def before(operation: str, path: Path, storage: MemoryStorage = storage) -> None:
            if storage.operations >= cut_at:  # noqa: B023 (called within this turn)
                raise PowerCut

        storage.before = before
        try:
            disk.delete_before(40)
            survived = True
        except PowerCut:
            survived = False
        storage.before = lambda operation, path: None
        storage.power_loss(Whims(Random(step)))
        found = read_journal(storage, FOLDER, CLUSTER)
        assert found.last_index == last, step
        assert found.base_index <= 40
        assert [e[1] for e in found.entries] == list(range(found.base_index + 1, last + 1))
        if survived:
            break
        step += 1
    assert step > 3


# B3 ---------------------------------------------------------------------------------------------


@guarded_or_not
def test_b3_the_log_is_aligned_with_a_newer_snapshot_at_start(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, guarded: bool
) -> None:
    """The node published a received snapshot, and died before it replaced its log.

    Without the alignment, it would vote as if it lacked entries that it has applied.
    """
    logs = {letter: [1, 1, 1] for letter in "abc"}
    net = Net(monkeypatch, tmp_path, logs=logs, disabled=off(guarded, "b3_align"))
    # Trimming an unaligned log at the start would raise an error before the node can vote.
    if not guarded:
        monkeypatch.setattr(Journal, "trailing_index", lambda journal, *_: journal.first_index)
    net.crash("a")
    with (tmp_path / "a" / "snapshots" / snapshot_file_name(9, 2)).open("wb") as file:
        chunks = [(1).to_bytes(4, "big"), b"x"] * 8
        cluster = net["b"].end.cluster_id
        write_snapshot_file(file, cluster=cluster, index=9, term=2, members=MEMBERS, chunks=chunks)
    a = net.restart("a")
    assert len(a.applied) == 8
    net.hold("ab")
    net.now += 1.0
    net.inject("ba", PreVote(3, 5, 1, 1))  # a log that lacks entries 6 to 9
    net.flow()
    answers = [m for m in net.waiting("ab") if isinstance(m, PreVoteReply)]
    assert answers[-1].granted is not guarded
    assert (a.journal.last_index, a.term) == ((9, 2) if guarded else (4, 1))


# B5 ---------------------------------------------------------------------------------------------


@guarded_or_not
@pytest.mark.parametrize("damage", ["flipped", "empty", "missing"])
def test_b5_a_node_without_its_snapshot_does_not_start(
    tmp_path: Path, damage: str, guarded: bool
) -> None:
    """PySyncObj logs the error, votes, becomes leader, and never applies anything (d06)."""
    path = tmp_path / snapshot_file_name(7, 1)
    if damage != "missing":
        with path.open("wb") as file:
            write_snapshot_file(
                file, cluster=CLUSTER, index=7, term=1, members=MEMBERS, chunks=[b"state"]
            )
    if damage == "flipped":
        data = bytearray(path.read_bytes())
        data[60] ^= 1
        path.write_bytes(data)
    elif damage == "empty":
        path.write_bytes(b"")
    found = RecoveredLog(base_index=7, base_term=1, term=1)
    store = SnapshotStore(OS_FILES, tmp_path, CLUSTER)
    guards = SafetyGuards(off(guarded, "b5_refuse_damage"))
    if guarded:
        with pytest.raises(ConsensusStartError, match=r"damaged|no snapshot"):
            choose_snapshot(store, found, guards)
    else:
        assert choose_snapshot(store, found, guards) is None


# B7 ---------------------------------------------------------------------------------------------


@guarded_or_not
def test_b7_a_damaged_entry_is_never_read(guarded: bool) -> None:
    storage = MemoryStorage()
    journal, disk = open_journal(storage)
    journal.setCurrentTerm(1, None)
    for index in range(2, 6):
        journal.add(b"payload %d" % index, index, 1)
        journal.start_flush()
        disk.finish()
    path = next(path for path in storage.files() if b"payload 3" in storage.read(path))
    storage.flip_bit(path, storage.read(path).index(b"payload 3"), 5)
    guards = SafetyGuards(off(guarded, "b7_checksums"))
    if guarded:
        with pytest.raises(ConsensusStartError, match="corrupt"):
            read_journal(storage, FOLDER, CLUSTER, guards)
    else:
        assert read_journal(storage, FOLDER, CLUSTER, guards).entries[1][0] == b"Payload 3"


def test_b7_stale_records_in_a_reused_file_are_not_recovered() -> None:
    """Each segment has its own nonce, and batches are numbered without a gap."""
    storage = MemoryStorage()
    journal, disk = open_journal(storage)
    append(journal, disk, 5)
    old = storage.read(storage.files()[-1])
    storage = MemoryStorage()
    journal, disk = open_journal(storage)
    append(journal, disk, 2)
    path = storage.files()[-1]
    new = storage.read(path)
    storage.overwrite(path, new + old[len(new) :])
    assert read_journal(storage, FOLDER, CLUSTER).last_index == 3


# B8 ---------------------------------------------------------------------------------------------


@guarded_or_not
def test_b8_a_full_disk_is_noticed_before_anything_is_promised(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, guarded: bool
) -> None:
    """PySyncObj dies of SIGBUS. Waiting silently would be no better for a client."""
    world = World(monkeypatch, tmp_path, disabled=off(guarded, "b8_full_disk"))
    world.win_election("b:1")
    world.disk.is_full = world.disk.held = True
    world.run()
    outcomes: list[ProposalOutcome] = []
    world.core.propose(b"x", lambda outcome, result: outcomes.append(outcome))
    world.run()
    assert outcomes == ([ProposalOutcome.REFUSED] if guarded else [])
    world.receive("b:1", HigherTerm(5))  # somebody else leads
    world.append("b:1", 5, (2, 1), command("y", 3, 5))
    assert (world.journal.term_at(3) == 5) is not guarded
    world.disk.held = False  # A node whose term is not on disk never campaigns, guarded or not.
    world.run()
    world.network.sent.clear()
    world.pass_time(2.0)
    asked = any(isinstance(m, PreVote) for _, m, _ in world.network.sent)
    assert asked is not guarded


# B11 --------------------------------------------------------------------------------------------


@pytest.mark.real
@pytest.mark.parametrize("error", [KeyboardInterrupt, SystemExit, MemoryError, ValueError])
def test_b11_a_forked_child_never_returns_into_the_node(error: type[BaseException]) -> None:
    """In PySyncObj, a KeyboardInterrupt turns the child into a second node on the same sockets."""
    reader, writer = os.pipe()
    child = os.fork()
    if child == 0:
        try:

            def work() -> None:
                raise error("stop")

            run_child(work, writer)
        finally:
            os._exit(99)  # run_child must never return.
    os.close(writer)
    _, status = os.waitpid(child, 0)
    said = os.read(reader, 100)
    os.close(reader)
    assert os.waitstatus_to_exitcode(status) == 1
    assert error.__name__.encode() in said


# B12 --------------------------------------------------------------------------------------------


def test_b12_no_entry_is_large_enough_to_be_split_by_the_library(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """PySyncObj's sender is not used, and its batch limit is above our entry limit anyway."""
    world = World(monkeypatch, tmp_path)
    settings = engine_settings(world.core.config, world.journal, ALL_ON)
    assert settings.appendEntriesBatchSizeBytes == SEND_BYTES > world.core.config.entry_bytes_max
    world.win_election("b:1")
    outcomes: list[ProposalOutcome] = []
    too_large = b"x" * (world.core.config.entry_bytes_max + 1)
    world.core.propose(too_large, lambda outcome, result: outcomes.append(outcome))
    world.run()
    assert outcomes == [ProposalOutcome.REFUSED]


# B13, A5 ----------------------------------------------------------------------------------------


class Reception:
    """A snapshot receiver and the snapshots that it has received."""

    def __init__(self, folder: Path, guards: SafetyGuards) -> None:
        folder.mkdir()
        self.store = SnapshotStore(OS_FILES, folder, CLUSTER)
        self.arrived: list[VerifiedSnapshot] = []
        self.receiver = SnapshotReceiver(
            self.store,
            lambda job, done: done(job()),
            lambda peer, arrived: self.arrived.append(arrived),
            guards,
        )

    def take(self, data: bytes, offset: int, size: int) -> int:
        chunk = SnapshotChunk(1, 1, 7, 1, len(data), offset)
        return self.receiver.on_chunk("a", chunk, data[offset : offset + size])


def snapshot_bytes(path: Path) -> bytes:
    with path.open("wb") as file:
        write_snapshot_file(
            file,
            cluster=CLUSTER,
            index=7,
            term=1,
            members=MEMBERS,
            chunks=[b"first", b"second" * 50],
        )
    return path.read_bytes()


@guarded_or_not
def test_b13_a_lost_chunk_leaves_no_hole(tmp_path: Path, guarded: bool) -> None:
    """The connection flaps between two ticks and loses a chunk, but the transfer continues."""
    data = snapshot_bytes(tmp_path / "made")
    reception = Reception(tmp_path / "in", SafetyGuards(off(guarded, "b13_chunk_place")))
    assert reception.take(data, 0, 100) == 100
    have = reception.take(data, 200, 100)  # 100 to 200 never came
    assert have == (100 if guarded else 200)
    for offset in range(100, len(data), 100):
        reception.take(data, offset, 100)
    if guarded:
        assert reception.arrived[-1].snapshot is not None
    else:
        assert not any(arrived.snapshot for arrived in reception.arrived)


@guarded_or_not
def test_a5_a_damaged_snapshot_is_never_published(tmp_path: Path, guarded: bool) -> None:
    """PySyncObj renames the file over the good snapshot before it checks the content (B5)."""
    data = bytearray(snapshot_bytes(tmp_path / "made"))
    data[80] ^= 4
    reception = Reception(tmp_path / "in", SafetyGuards(off(guarded, "a5_verify_first")))
    reception.take(bytes(data), 0, len(data))
    assert (reception.store.all() == []) is guarded
    assert (reception.arrived[-1].snapshot is None) is guarded


@guarded_or_not
def test_a5_a_damaged_snapshot_is_fatal_only_without_verification(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, guarded: bool
) -> None:
    disabled = off(guarded, "a5_verify_first")
    world = World(monkeypatch, tmp_path, entries=[command("x", 2, 1)], term=1, disabled=disabled)
    world.connect("b:1")
    data = bytearray(snapshot_bytes(tmp_path / "made"))
    data[80] ^= 4
    world.receive("b:1", SnapshotChunk(1, 1, 7, 1, len(data), 0), bytes(data))
    assert (world.fatal == []) is guarded
    assert world.log == [(2, 1)]


# C5 ---------------------------------------------------------------------------------------------


@guarded_or_not
async def test_c5_a_follower_that_lags_a_little_needs_no_snapshot(
    tmp_path: Path, guarded: bool
) -> None:
    """PySyncObj keeps one entry, so a follower two entries behind needs a whole snapshot."""
    disabled = off(guarded, "c5_trailing_log")
    async with running(tmp_path, 3, trailing_entries=100, disabled_guards=disabled) as cluster:
        leader = await cluster.leader()
        position = cluster.nodes.index(cluster.followers(leader)[0])
        await cluster.nodes[position].consensus.stop()
        await cluster.commit(*[b"%d" % number for number in range(20)])
        await leader.consensus.snapshot_now()
        node = await cluster.restart(position)
        await cluster.all_equal()
        assert node.consensus.status()["snapshots_installed"] == (0 if guarded else 1)


@guarded_or_not
def test_c5_a_transfer_outlives_the_next_snapshot(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, guarded: bool
) -> None:
    """Otherwise each new snapshot restarts the transfer, and a slow follower never catches up."""
    entries = [command("x", index, 1) for index in range(2, 30)]
    disabled = off(guarded, "c5_keep_transfer")
    world = World(
        monkeypatch, tmp_path, entries=entries, term=1, disabled=disabled, trailing_entries=0
    )
    core = world.core
    world.win_election("c:1")
    world.acknowledge("c:1", world.journal.last_index)

    def publish(index: int) -> SnapshotFile:
        with (tmp_path / "t").open("wb") as file:
            write_snapshot_file(
                file, cluster=CLUSTER, index=index, term=1, members=MEMBERS, chunks=[b"state"]
            )
        return store.publish(tmp_path / "t", index, 1)

    store = SnapshotStore(OS_FILES, tmp_path, CLUSTER)
    snapshotter = Snapshotter(core, world.machine, store, world.disk, RealHost())
    snapshotter.record_newest(publish(10))
    snapshotter._compact()
    world.core.replicator._progress["b:1"].next_index = 2
    world.pass_time(0.06)
    assert core.replicator.lowest_sender_index() == 10
    snapshotter.record_newest(publish(25))
    snapshotter._compact()
    assert core.replicator.lowest_sender_index() == (10 if guarded else None)
    assert world.journal.first_index == (10 if guarded else 25)  # what the follower needs next


@pytest.mark.parametrize("is_large", [False, True])
def test_c5_the_log_for_a_transfer_grows_with_the_snapshot_and_outlives_the_transfer(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, is_large: bool
) -> None:
    """A large state takes long to send, so the log can outgrow any fixed limit meanwhile."""
    entries = [command("x" * 20, index, 1) for index in range(2, 30)]
    small = {"trailing_entries": 0, "trailing_bytes": 1, "snapshot_journal_bytes": 1}
    world = World(monkeypatch, tmp_path, entries=entries, term=1, **small)
    world.win_election("c:1")
    world.acknowledge("c:1", world.journal.last_index)
    store = SnapshotStore(OS_FILES, tmp_path, CLUSTER)
    snapshotter = Snapshotter(world.core, world.machine, store, world.disk, RealHost())
    world.core.replicator.snapshots = store

    def compact_at(index: int) -> int:
        with (tmp_path / "t").open("wb") as file:
            chunks = [Random(1).randbytes(5_000 if is_large else 5)]
            write_snapshot_file(
                file, cluster=CLUSTER, index=index, term=1, members=MEMBERS, chunks=chunks
            )
        snapshotter.record_newest(store.publish(tmp_path / "t", index, 1))
        snapshotter._compact()
        return world.journal.first_index

    compact_at(10)
    world.core.replicator._progress["b:1"].next_index = 2
    world.pass_time(0.06)
    assert compact_at(20) == (10 if is_large else 20)
    if is_large:
        world.acknowledge("b:1", 10)
        world.acknowledge("b:1", 15)
        assert compact_at(25) == 15
    world.acknowledge("b:1", world.journal.last_index)
    assert compact_at(28) == 28
