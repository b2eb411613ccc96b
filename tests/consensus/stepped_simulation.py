"""The Raft simulation, stepped by hand to force one exact interleaving.

The nodes are real `Consensus` objects on the network of `chaos.sim.raft`, but no event loop runs. A
message waits in its pipe, a write waits at its disk, and a node stands still until the test moves
it. A node has a letter, and a pair such as "ab" is the direction from a to b.
"""

import random
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import replace
from itertools import combinations
from pathlib import Path
from typing import Any, cast

import pytest
from consensus_helpers import ListMachine

from chaos.sim.raft.network import End, Fabric, Pipe
from cluster.consensus import Consensus, ConsensusConfig, ProposalOutcome, Role
from cluster.consensus.io_interfaces import OnDurable, RealHost
from cluster.consensus.log.disk_writer_thread import JournalBatch, SegmentFiles
from cluster.consensus.network.message_format import Append, FrameDecoder, RaftMessage
from cluster.consensus.snapshots.file import snapshot_file_name, write_snapshot_file
from quorate.testing.simulation.virtual_time_loop import run_virtual

STEP_S = 0.01
OPEN_NETS: list[Net] = []  # `conftest.py` closes these after each test.


class NetDisk:
    """A journal folder. While `held` is set, batches stay unwritten and are lost in a crash."""

    def __init__(self, files: SegmentFiles, finished: Callable[[JournalBatch], None]) -> None:
        self.files = files
        self.held = False
        self.is_full = False
        self.waiting: deque[JournalBatch] = deque()
        self._finished = finished

    def write(self, batch: JournalBatch) -> None:
        self.waiting.append(batch)

    def finish(self) -> bool:
        """Writes and syncs the waiting batches. Returns whether there were any."""
        if self.held or not self.waiting:
            return False
        while self.waiting and not self.held:
            batch = self.waiting.popleft()
            self.files.append(batch)
            self.files.sync()
            self._finished(batch)
        return True

    def collect(self) -> None:
        """Does nothing, because `finish` reports every write."""

    def delete_before(self, index: int) -> None:
        self.files.delete_before(index)

    def size_bytes(self) -> int:
        return self.files.size_bytes()

    def close(self) -> None:
        self.files.close()

    abandon = close


class SteppedFabric(Fabric):
    """Connections that deliver nothing and never redial by themselves."""

    def __init__(self) -> None:
        super().__init__(cast(Any, self), random.Random(0), self)

    def time(self) -> float:
        return 0.0

    def call_later(self, delay_s: float, call: Callable[..., None], *args: Any, **_: Any) -> None:
        """Takes the place of the event loop: both ends learn of a connection's changes at once."""
        call(*args)

    def is_cut(self, pipe: Pipe) -> bool:
        return True

    def _ignore(self, *arguments: Any) -> None: ...

    call_soon = _dial_later = on_sent = on_taken = _ignore


class SteppedHost(RealHost):
    def __init__(self, node: NetNode, fabric: Fabric, *, binds_folders: bool) -> None:
        self._node = node
        self.end = End(fabric, cast(Any, node), lambda: None, {})
        if not binds_folders:  # Leaders then write no entries but their no-ops.
            self.end.folder = lambda peer: ""  # type: ignore[method-assign]

    def open_network(self, *unused: object) -> End:
        return self.end

    def open_disk(self, files: SegmentFiles, on_durable: OnDurable, on_error: object) -> NetDisk:
        self._node.disk = NetDisk(files, lambda batch: on_durable(batch, 0.0, 0, 0))
        return self._node.disk

    async def offload(self, job: Callable[[], Any]) -> Any:
        return job()


class NetNode(Consensus):
    """One process of a node. It recovers from its folder like any other, but has no timer."""

    context = None  # The fabric asks for it.
    disk: NetDisk

    def __init__(self, net: Net, config: ConsensusConfig) -> None:
        self.id, self.snapshots = config.node_id, config.data_dir / "snapshots"
        self.fatal: list[str] = []
        self.outcomes: dict[bytes, ProposalOutcome] = {}
        self.machine = ListMachine()
        host = SteppedHost(self, net.fabric, binds_folders=net.binds_folders)
        super().__init__(
            replace(config, on_fatal=self.fatal.append), self.machine, self._ignore, host
        )
        run_virtual(self.start())
        assert self._core is not None and self._core.events.installer is not None
        self.core, self.journal, self.end = self._core, self._core.journal, host.end
        self._core.events.installer.run_in_background = lambda job: job()

    def _ignore(self, *arguments: Any) -> None: ...

    wake = _tick = _notify_role = _ignore

    def _run(self) -> None:
        self.core.run()

    def _verify(self, job: Callable[[], Any], done: Callable[[Any], None]) -> None:
        done(job())

    @property
    def commit(self) -> int:
        return self.core.engine.commit_index

    @property
    def applied(self) -> list[bytes]:
        return self.machine.entries

    @property
    def log(self) -> list[tuple[int, int]]:
        """The (index, term) of each entry in memory."""
        return [entry[1:] for entry in self.journal[1:]]

    @property
    def terms(self) -> list[int]:
        return [term for _, term in self.log]

    def propose(self, *entries: bytes) -> None:
        for entry in entries:

            def done(outcome: ProposalOutcome, result: object, entry: bytes = entry) -> None:
                assert entry not in self.outcomes, "a callback was called twice"
                self.outcomes[entry] = outcome

            self.core.propose(entry, done)
            self.core.run()  # Sends each entry in a separate message.

    def write_log(self, terms: list[int], term: int) -> None:
        """Stores a current term, and entries with these terms from index 2 on."""
        self.journal.setCurrentTerm(max([term, *terms]), None)
        for index, at in enumerate(terms, start=2):
            self.journal.add(b"\x00%d:%d" % (index, at), index, at)
        self.journal.start_flush()
        self.disk.finish()

    def campaign(self) -> None:
        """Expires the node's election timeout, so that it starts a campaign."""
        self.core.engine.deadline = 0.0
        self.core.run()

    def compact(self) -> int:
        """Writes a snapshot of what is applied and forgets the log before it."""
        index = self.core.engine.applied_index
        term = self.journal.term_at(index)
        assert term is not None
        with (self.snapshots / snapshot_file_name(index, term)).open("wb") as file:
            chunks = self.machine.snapshot()
            write_snapshot_file(
                file,
                cluster=self.end.cluster_id,
                index=index,
                term=term,
                members=self.core.member_tracker.at(index),
                chunks=chunks,
            )
        self.journal.trim(index)
        return index


class Net:
    """A cluster of the nodes "a:1", "b:1" and so on. `flow()` delivers their messages."""

    def __init__(
        self,
        monkeypatch: pytest.MonkeyPatch,
        folder: Path,
        count: int = 3,
        *,
        disabled: Iterable[str] = (),
        logs: dict[str, list[int]] | None = None,
        terms: dict[str, int] | None = None,
        binds_folders: bool = False,
        **settings: Any,
    ) -> None:
        self.now = 100.0
        monkeypatch.setattr("pysyncobj.syncobj.monotonicTime", lambda: self.now)
        monkeypatch.setattr("pysyncobj.syncobj.random", random.Random(count))
        monkeypatch.setattr("cluster.consensus.raft_node.call_after_delay", lambda work, _: work())
        self.fabric, self.binds_folders = SteppedFabric(), binds_folders
        self.held: set[tuple[str, str]] = set()  # `flow` leaves out these directions.
        ids = [f"{letter}:1" for letter in "abcdefghi"[:count]]
        self.configs = {
            node_id: ConsensusConfig(
                node_id,
                node_id,
                tuple(other for other in ids if other != node_id),
                folder / node_id[0],
                disabled_guards=frozenset(disabled),
                fsync=False,
                segment_bytes=1 << 20,
                **settings,
            )
            for node_id in ids
        }
        for letter in sorted({*(logs or {}), *(terms or {})}):
            log, term = (logs or {}).get(letter, []), (terms or {}).get(letter, 0)
            node = NetNode(self, self.configs[f"{letter}:1"])
            node.write_log(log, term)
            node.abort()
        self.nodes = {node_id: NetNode(self, self.configs[node_id]) for node_id in ids}
        OPEN_NETS.append(self)
        self.connect_all()
        self.run()

    def __getitem__(self, letter: str) -> NetNode:
        return self.nodes[f"{letter}:1"]

    # Links -----------------------------------------------------------------------------------

    def connect(self, one: str, other: str) -> None:
        self.fabric.dial(one, other)

    def connect_all(self) -> None:
        for one, other in combinations(sorted(self.nodes), 2):
            self.connect(one, other)

    def disconnect(self, one: str, other: str) -> None:
        """Closes the connection. Both ends notice, and messages in flight are lost."""
        self.fabric.reset_between(one, other)

    def hold(self, *pairs: str) -> None:
        """Stalls directions of links: after `hold("ab")`, messages from a to b wait."""
        self.held |= {*map(ids_of, pairs)}

    def release(self, *pairs: str) -> None:
        self.held -= {*map(ids_of, pairs)}

    def isolate(self, letter: str) -> None:
        """Stalls all links of a node in both directions, without closing them."""
        for other in self.nodes:
            if other != f"{letter}:1":
                self.hold(letter + other[0], other[0] + letter)

    def heal(self) -> None:
        self.held.clear()

    def pipe(self, pair: str) -> Pipe:
        return next(pipe for pipe in self.fabric.pipes() if pipe.direction == ids_of(pair))

    def waiting(self, pair: str) -> list[RaftMessage]:
        frames = b"".join(frame for _, frame in self.pipe(pair).queue)
        return [message for message, _ in FrameDecoder().feed(frames)]

    def inject(self, pair: str, message: RaftMessage) -> None:
        """Sends a forged message on the current connection."""
        self.fabric.forge(*ids_of(pair), message)

    def deliver(self, pair: str, count: int = 1) -> None:
        """Delivers the next messages of one direction, even if it is held."""
        for _ in range(count):
            self.pipe(pair).deliver()

    # Nodes -----------------------------------------------------------------------------------

    def run(self) -> bool:
        """One turn of every node and disk; True when a disk finished something."""
        moved = False
        for node in list(self.nodes.values()):
            node.core.run()
            moved |= node.disk.finish()
        return moved

    def flow(self) -> None:
        """Delivers messages on all links that are not held until none is left. No time passes."""
        busy = True
        while busy:
            busy = self.run()
            for pipe in self.fabric.pipes():
                while pipe.queue and pipe.direction not in self.held:
                    busy = True
                    pipe.deliver()

    def pass_time(self, seconds: float) -> None:
        for _ in range(round(seconds / STEP_S)):
            self.now += STEP_S
            self.flow()

    def crash(self, letter: str) -> None:
        """Kills the node. Unwritten batches and messages in flight are lost."""
        self.nodes.pop(f"{letter}:1").abort()

    def restart(self, letter: str) -> NetNode:
        node_id = f"{letter}:1"
        node = self.nodes[node_id] = NetNode(self, self.configs[node_id])
        for other in self.nodes:
            if other != node_id:
                self.connect(node_id, other)
        self.run()
        return node

    def elect(self, letter: str) -> NetNode:
        """Makes a node campaign until it wins, over the links that are not held."""
        node = self[letter]
        self.now += 1.0  # Ends leader stickiness. Engines check deadlines in their next run.
        for other in self.nodes.values():
            other.core.engine.rearm()
        for _ in range(3):  # The first round may only reveal a higher term.
            if node.role is not Role.LEADER:
                node.campaign()
                self.flow()
        assert node.role is Role.LEADER, f"{letter} was not elected"
        return node

    # Judgement -------------------------------------------------------------------------------

    def disagreement(self) -> str:
        """Describes two nodes that applied different entries at one position, or returns ""."""
        for one in self.nodes.values():
            for other in self.nodes.values():
                for mine, theirs in zip(one.applied, other.applied, strict=False):
                    if mine != theirs:
                        return f"{one.id} applied {mine!r} where {other.id} applied {theirs!r}"
        return ""

    def holders(self, index: int, term: int) -> set[str]:
        """Returns the letters of the nodes that have the entry on disk."""
        return {
            node.id[0]
            for node in self.nodes.values()
            if (index, term) in node.log and node.journal.durable_index >= index
        }


def ids_of(pair: str) -> tuple[str, str]:
    return f"{pair[0]}:1", f"{pair[1]}:1"


def appends_in(messages: Iterable[RaftMessage]) -> list[Append]:
    return [m for m in messages if isinstance(m, Append)]
