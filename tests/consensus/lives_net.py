"""Cores whose folders have names and lives: a cluster that is restored while a part of it goes on.

Nodes tell each other the life of their folder in order with all else that they say, and refuse each
other as `Mesh` does. `restore()` makes the folder that `quorate backup restore` makes.
"""

from __future__ import annotations

import shutil
from pathlib import Path
from random import Random

import pytest
from consensus_helpers import ListMachine
from consensus_net import CLUSTER, Net, NetNode

from cluster.consensus import ProposalOutcome, Role
from cluster.consensus.members.member_list import first_members
from cluster.consensus.members.refused_connection_messages import REPORTED_REASONS
from cluster.consensus.network.mesh import Refused
from cluster.consensus.network.message_format import PROTOCOL, Hello
from cluster.consensus.snapshots.file import file_name, write_content

PLANTED = (100, 3)  # index and term of the backup


class LivesNode(NetNode):
    net: LivesNet
    life = ""  # what it says of itself

    def folder(self, peer: str) -> str:
        return self.net.folders.get(peer, "")

    def incarnation_of(self, peer: str) -> str | None:
        return self.net.heard[self.id, peer] if self.epoch(peer) else None

    def announce_incarnation(self, life: str) -> None:
        if life != self.life:
            self.life = life
            for peer in self.config.peers:
                self.send(peer, self.hello())

    def hello(self) -> Hello:
        return Hello(PROTOCOL, CLUSTER, self.id, self.folder(self.id), b"", {}, self.life)

    def set_peers(self, peers: tuple[str, ...]) -> None:
        for peer in self.config.peers:
            if hasattr(self, "core") and self.epoch(peer):
                self.net.judge(self, peer)


class LivesNet(Net):
    """Its nodes are down until `restart()`, and meet each other at `meet()`."""

    node_type = LivesNode
    nodes: dict[str, LivesNode]  # type: ignore[assignment]

    def __init__(
        self, monkeypatch: pytest.MonkeyPatch, folder: Path, count: int = 3, seed: int = 0
    ) -> None:
        self.folders: dict[str, str] = {}
        self.heard: dict[tuple[str, str], str | None] = {}
        self.rng = Random(seed)
        self.ended: dict[str, str] = {}
        super().__init__(monkeypatch, folder, count)
        monkeypatch.setattr("pysyncobj.syncobj.random", self.rng)
        for letter in self.letters:
            self.crash(letter)
            self.restore(letter)

    @property
    def letters(self) -> list[str]:
        return [node_id[0] for node_id in self.configs]

    def restore(self, letter: str) -> None:
        node_id = f"{letter}:1"
        config = self.configs[node_id]
        shutil.rmtree(config.data_dir)
        (config.data_dir / "snapshots").mkdir(parents=True)
        self.folders[node_id] = f"{self.folders.get(node_id, letter)}'"
        machine = ListMachine()
        machine.entries = [b"backup"]
        with (config.data_dir / "snapshots" / file_name(*PLANTED)).open("wb") as file:
            write_content(
                file,
                cluster=CLUSTER,
                index=PLANTED[0],
                term=PLANTED[1],
                members=first_members(self.configs),
                chunks=machine.snapshot(),
            )

    # Who talks with whom -----------------------------------------------------------------------

    def connect(self, one: str, other: str) -> None:
        """Both say who they are first, and each may refuse the other: either dials at times."""
        first, second = self.nodes.get(one), self.nodes.get(other)
        if first is None or second is None or self.epoch(one, other):
            return
        self.heard[one, other], self.heard[other, one] = second.life, first.life
        if not any([self._refuses(first, other), self._refuses(second, one)]):
            super().connect(one, other)

    def judge(self, node: LivesNode, peer: str) -> None:
        if self._refuses(node, peer):
            self.disconnect(node.id, peer)

    def _refuses(self, node: LivesNode, peer: str) -> bool:
        reason = node.core.reason_to_refuse(
            peer, self.folders.get(peer, ""), self.heard[node.id, peer]
        )
        if reason in REPORTED_REASONS and peer in self.nodes:
            self.nodes[peer].inbox.append(Refused(node.id, reason))
        return bool(reason)

    def deliver(self, pair: str, count: int = 1) -> None:
        source, target = f"{pair[0]}:1", f"{pair[1]}:1"
        for _ in range(count):
            message = self.links[source, target][0][1]
            if isinstance(message, Hello):
                self.links[source, target].popleft()
                self.heard[target, source] = message.life
                if target in self.nodes:
                    self.judge(self.nodes[target], source)
            else:
                super().deliver(pair)

    def meet(self) -> None:
        """Whoever is up dials whom it is not connected with."""
        for one in sorted(self.nodes):
            for other in sorted(self.nodes):
                if one < other:
                    self.connect(one, other)

    def run(self) -> bool:
        moved = super().run()
        self.bury()
        return moved

    def bury(self) -> None:
        """A node that has stopped for good is no more there."""
        for node in list(self.nodes.values()):
            if node.fatal:
                self.ended[node.id[0]] = node.fatal[0]
                self.crash(node.id[0])

    # Chance ------------------------------------------------------------------------------------

    def stumble(self, steps: int) -> None:
        """Messages, disks and time move by chance, each at its own pace, as on a busy machine."""
        for _ in range(steps):
            match self.rng.random():
                case chance if chance < 0.7:
                    waiting = [pair for pair, queue in sorted(self.links.items()) if queue]
                    if waiting:
                        source, target = self.rng.choice(waiting)
                        self.deliver(source[0] + target[0])
                case chance if chance < 0.9:
                    if self.nodes:
                        node = self.nodes[self.rng.choice(sorted(self.nodes))]
                        node.core.run()
                        node.disk.finish()
                case chance if chance < 0.97:
                    self.now += self.rng.choice((0.01, 0.05, 0.2))
                case _:
                    self.meet()
            self.bury()

    def settle(self, seconds: float) -> None:
        """Everything works again."""
        for _ in range(round(seconds / 0.1)):
            self.meet()
            self.pass_time(0.1)

    @property
    def leader(self) -> LivesNode | None:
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
