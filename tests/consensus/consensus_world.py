"""One real Raft `RaftCore` with a scripted network, disk and clock."""

from collections import deque
from pathlib import Path
from typing import Any

import pytest
from consensus_helpers import ListMachine

from cluster.consensus import ConsensusConfig, Role
from cluster.consensus.counters import RaftCounters
from cluster.consensus.log.disk_writer_thread import JournalBatch
from cluster.consensus.log.file_system_interface import OS_FILES
from cluster.consensus.log.journal import Journal
from cluster.consensus.log.recovery import RecoveredLog
from cluster.consensus.network.mesh import Connected, Disconnected, MessageReceived, NetworkEvent
from cluster.consensus.network.message_format import (
    EMPTY_BLOB,
    Append,
    AppendReply,
    Blob,
    PreVote,
    PreVoteReply,
    RaftMessage,
    VoteReply,
    encode_entries,
)
from cluster.consensus.pysyncobj_adapter import RaftEngine
from cluster.consensus.pysyncobj_safety_guards import SafetyGuards
from cluster.consensus.raft_protocol import RaftCore
from cluster.consensus.snapshots.receive_and_install import SnapshotInstaller, SnapshotReceiver
from cluster.consensus.snapshots.store import SnapshotStore

CLUSTER = b"c" * 16
Entry = tuple[bytes, int, int]


class ScriptedNetwork:
    def __init__(self) -> None:
        self.inbox: deque[NetworkEvent] = deque()
        self.sent: list[tuple[str, RaftMessage, Blob]] = []
        self.epochs: dict[str, int] = {}
        self.folders: dict[str, str] = {}  # empty: no folder is ever bound
        self.lives: dict[str, str] = {}
        self.told_life = ""
        self.peers: tuple[str, ...] = ()

    def send(self, peer: str, message: RaftMessage, blob: Blob = EMPTY_BLOB) -> bool:
        if not self.epochs.get(peer):
            return False
        self.sent.append((peer, message, blob))
        return True

    def epoch(self, peer: str) -> int:
        return self.epochs.get(peer, 0)

    def writable(self, peer: str) -> bool:
        return True

    def is_receiving(self, peer: str) -> bool:
        return False

    def folder(self, peer: str) -> str:
        return self.folders.get(peer, "")

    def incarnation_of(self, peer: str) -> str | None:
        return self.lives.get(peer)

    def announce_incarnation(self, life: str) -> None:
        self.told_life = life

    def set_peers(self, peers: tuple[str, ...]) -> None:
        self.peers = peers


class ScriptedDisk:
    """A disk whose writes are durable at once, unless `held` is set."""

    def __init__(self) -> None:
        self.held = False
        self.is_full = False
        self.waiting: list[JournalBatch] = []

    def write(self, batch: JournalBatch) -> None:
        self.waiting.append(batch)

    def delete_before(self, index: int) -> None: ...

    def size_bytes(self) -> int:
        return 0

    def close(self) -> None: ...


class World:
    """The node "a:1" among `peers`. Time stands still except in `pass_time`."""

    def __init__(
        self,
        monkeypatch: pytest.MonkeyPatch,
        folder: Path,
        peers: tuple[str, ...] = ("b:1", "c:1"),
        *,
        entries: list[Entry] | None = None,
        term: int = 0,
        disabled: frozenset[str] = frozenset(),
        machine: ListMachine | None = None,
        **settings: Any,
    ) -> None:
        self.now = 100.0
        self.connections = 0
        monkeypatch.setattr("pysyncobj.syncobj.monotonicTime", lambda: self.now)
        self.fatal: list[str] = []
        self.network = ScriptedNetwork()
        self.disk = ScriptedDisk()
        self.machine = machine or ListMachine()
        found = RecoveredLog(entries=list(entries or []), term=term)
        self.journal = Journal(found, 1, SafetyGuards(disabled))
        self.journal.attach(self.disk)
        config = ConsensusConfig(
            "a:1",
            "a:1",
            peers,
            folder,
            disabled_guards=disabled,
            on_fatal=self.fatal.append,
            **settings,
        )
        store = SnapshotStore(OS_FILES, folder, CLUSTER)
        core = self.core = RaftCore(
            config=config,
            machine=self.machine,
            journal=self.journal,
            network=self.network,
            counters=RaftCounters(),
            wake=lambda: None,
            on_role=lambda role, term, leader: None,
            applied=1,
            members=None,
        )
        receiver = SnapshotReceiver(
            store, lambda job, done: done(job()), core.snapshot_arrived, SafetyGuards(disabled)
        )
        installer = SnapshotInstaller(
            core.append_handler, self.machine, receiver, store, core.member_tracker
        )
        core.enable_snapshots(store, installer)

    @property
    def engine(self) -> RaftEngine:
        return self.core.engine

    def run(self) -> None:
        for _ in range(3):
            self.core.run()
            self.finish_disk()

    def finish_disk(self) -> None:
        while self.disk.waiting and not self.disk.held:
            self.core.on_durable(self.disk.waiting.pop(0))

    def connect(self, *peers: str) -> None:
        for peer in peers:
            self.connections += 1  # an epoch is never used again
            self.network.epochs[peer] = self.connections
            self.network.inbox.append(Connected(peer, self.network.epochs[peer]))
        self.run()

    def disconnect(self, peer: str) -> None:
        epoch = self.network.epochs.pop(peer)
        self.network.inbox.append(Disconnected(peer, epoch))
        self.run()

    def receive(self, peer: str, message: RaftMessage, blob: bytes = b"") -> list[RaftMessage]:
        """Delivers one message and returns what was sent back to that peer."""
        self.network.sent.clear()
        epoch = self.network.epochs[peer]
        self.network.inbox.append(MessageReceived(peer, epoch, message, blob))
        self.run()
        return self.sent_to(peer)

    def append(
        self,
        peer: str,
        term: int,
        prev: tuple[int, int],
        *entries: Entry,
        commit: int = 1,
        seq: int = 1,
        life: str | None = None,
    ) -> list[RaftMessage]:
        message = Append(term, seq, commit, prev[0], prev[1], len(entries), life)
        return self.receive(peer, message, b"".join(encode_entries(list(entries)).parts))

    def sent_to(self, peer: str) -> list[RaftMessage]:
        return [message for to, message, _ in self.network.sent if to == peer]

    def pass_time(self, seconds: float) -> None:
        """Advances the time in steps of 10 ms, and runs the node after each step."""
        self.network.sent.clear()
        while seconds > 0:
            self.now += 0.01
            seconds -= 0.01
            self.run()

    def win_election(self, *voters: str) -> None:
        """Lets this node lead with the votes of the given peers."""
        self.connect(*[peer for peer in self.core.config.peers if not self.network.epoch(peer)])
        self.pass_time(0.7)
        question = next(m for _, m, _ in reversed(self.network.sent) if isinstance(m, PreVote))
        for voter in voters:
            self.receive(voter, PreVoteReply(self.engine.term, question.round, True))
        for voter in voters:
            self.receive(voter, VoteReply(self.engine.term))
        assert self.engine.role() is Role.LEADER

    def acknowledge(self, peer: str, index: int, *, seq: int = 99, term: int | None = None) -> None:
        own = self.engine.term if term is None else term
        self.receive(peer, AppendReply(own, seq, index + 1, False, True))

    @property
    def log(self) -> list[tuple[int, int]]:
        return [entry[1:] for entry in self.journal[1:]]


def command(text: str, index: int, term: int) -> Entry:
    return (b"\x00" + text.encode(), index, term)
