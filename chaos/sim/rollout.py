"""Simulates a rolling upgrade: nodes are upgraded one by one and some are rolled back, until the
feature level rises and a rollback is no longer possible.

The older release is a replica that cannot read commands above its feature level. The simulation
checks that it never receives one and never runs at a higher level, however the cluster prevents it.
"""

import asyncio
from collections import defaultdict
from random import Random
from typing import Any

import msgspec

from cluster.machine.base.feature_levels import OLDEST_SERVED_LEVEL
from cluster.machine.commands import RaiseLevel, encode_entry
from cluster.machine.feature_level_support import COMMAND_LEVELS, HIGHEST_LEVEL, MemberLevels
from cluster.raft_state import BatchCallback, RaftState
lazy from chaos.sim.snapshot_storage import SimNode
lazy from chaos.sim.world import World

OLD, NEW = OLDEST_SERVED_LEVEL, HIGHEST_LEVEL
DELAY_S = 5.0  # From when all nodes support the level until it is raised.
RAISED_WITHIN_S = 60.0
UNKNOWN = msgspec.Raw(msgspec.msgpack.encode([0]))  # no release ever had this tag


class _Batch(msgspec.Struct, array_like=True):
    epoch: int
    now_ms: int
    commands: list[msgspec.Raw]
    setbacks: int = 0


_tags = {int(command.__struct_config__.tag): command for command in COMMAND_LEVELS}  # type: ignore[attr-defined]
_batch = msgspec.msgpack.Decoder(_Batch)
_tag = msgspec.msgpack.Decoder(tuple[int, ...], strict=False)


def command_of(raw: msgspec.Raw) -> type:
    return _tags[msgspec.msgpack.decode(raw)[0]]


class OlderState(RaftState):
    """A replica of the release that `support` names. It cannot read newer commands."""

    def met(self, what: str) -> None:
        """A hook that is called when the replica receives a command that it cannot read."""

    def apply(self, entry: bytes, index: int) -> object:
        if self.feature_level > self.support.highest and not self._has_stopped_applying:
            self.met(f"an entry at feature level {self.feature_level}")
        if self.support.highest < HIGHEST_LEVEL:
            entry = self._as_read(entry)
        return super().apply(entry, index)

    def _as_read(self, entry: bytes) -> bytes:
        """Replace each command of a later release with an unknown command."""
        batch = _batch.decode(entry)
        commands = batch.commands
        for at, raw in enumerate(commands):
            command = command_of(raw)
            if COMMAND_LEVELS[command] > self.support.highest and not self._has_stopped_applying:
                self.met(f"{command.__name__}, of level {COMMAND_LEVELS[command]}")
                commands[at] = UNKNOWN
        return encode_entry(batch.epoch, batch.now_ms, commands, batch.setbacks)


class JudgedState(OlderState):
    """Reports its node's proposals and unreadable commands to the `Rollout`."""

    def __init__(self, rollout: Rollout, node: SimNode, *arguments: Any) -> None:
        self._rollout = rollout
        self._node = node
        self._surveyed: dict[str, int] = {}  # the true releases when this node last asked for them
        super().__init__(*arguments)
        self.on_level(rollout.reached)

    def met(self, what: str) -> None:
        self._rollout.met(self._node, what)

    def levels(self) -> list[MemberLevels]:
        """A decision is judged by the moment of its survey, because a proposal can wait."""
        self._surveyed = self._rollout.running_releases()
        return super().levels()

    def propose_raw(self, commands: list[msgspec.Raw], callback: BatchCallback) -> None:
        level = self.feature_level
        for raw in commands:
            self._rollout.proposed(command_of(raw), level)
            if command_of(raw) is RaiseLevel:
                _, level, *_ = msgspec.msgpack.decode(raw)
                self._rollout.raising(level, self._surveyed)
        super().propose_raw(commands, callback)


class Rollout:
    """Decides which node runs which release, and checks the outcome. It has its own random
    generator, so that changes here do not affect the other worlds' runs."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = Random(f"rollout {world.seed}")
        self.releases = defaultdict[str, int](lambda: OLD)  # by node id
        self.level = 0  # The highest level that any node has reached.
        self.refusals = 0
        self.changes = 0
        self._wanders = self._rng.random() < 0.7
        self._stopped = False

    # -- the plan --------------------------------------------------------------------------------

    def begin(self) -> None:
        self.task = self._world.loop.create_task(self._roll(), name="rollout")

    async def _roll(self) -> None:
        """Upgrade and downgrade at random, then upgrade all nodes, then attempt late rollbacks."""
        nodes, rng = list(self._world.nodes.values()), self._rng
        while self._wanders and not self._stopped and rng.random() < 0.75:
            await asyncio.sleep(rng.uniform(0.2, 5.0))
            self._change(rng.choice(nodes), rng.choice((OLD, NEW)))
        rng.shuffle(nodes)
        for node in nodes:
            await asyncio.sleep(rng.uniform(0.2, 3.0))
            self._change(node, NEW)
        while not self._stopped:
            await asyncio.sleep(rng.uniform(3.0, 9.0))
            if self.level == NEW or rng.random() < 0.1:
                self._change(rng.choice(nodes), OLD)

    def _change(self, node: SimNode, release: int) -> None:
        if self._stopped or self.releases[node.id] == release:
            return
        self._world.trace(f"{node.name} gets the release of level {release}")
        self.releases[node.id] = release
        self.changes += 1
        if node.alive:
            node.crash()
            self._start_later(node)

    def _start_later(self, node: SimNode) -> None:
        delay_s = self._rng.uniform(0.1, 2.0)
        self._world.cluster.later(delay_s, node.boot)

    def finish(self) -> None:
        """Give every node the new release. Call this before the stopped nodes are restarted."""
        self._stopped = True
        self.task.cancel()
        for node in self._world.nodes.values():
            if self.releases[node.id] != NEW:
                self.releases[node.id] = NEW
                node.crash()

    async def raised(self) -> None:
        """Check that the feature level rises automatically once all nodes run the new release."""
        deadline_s = self._world.loop.time() + RAISED_WITHIN_S
        nodes = self._world.nodes.values()
        while not all(node.alive and node.raft.feature_level == NEW for node in nodes):
            if self._world.loop.time() > deadline_s:
                levels = {node.id: node.raft.feature_level for node in nodes}
                self._world.fail(f"all run the new release, and the level was not raised: {levels}")
                return
            await asyncio.sleep(0.5)

    # -- checks ----------------------------------------------------------------------------------

    def met(self, node: SimNode, what: str) -> None:
        known = node.raft.support.highest
        self._world.fail(f"{node.name} met {what}; its release knows {known}")

    def proposed(self, command: type, level: int) -> None:
        if COMMAND_LEVELS[command] > level:
            self._world.fail(f"{command.__name__} was proposed at level {level}")

    def running_releases(self) -> dict[str, int]:
        """Return the highest level that each node knows, or 0 for a node that is down."""
        nodes = self._world.nodes.values()
        return {node.name: node.raft.support.highest if node.alive else 0 for node in nodes}

    def raising(self, level: int, releases: dict[str, int]) -> None:
        """Check the decision to raise the level. A cluster starts at OLD without all its nodes."""
        for name, highest in releases.items():
            if level > max(highest, OLD):
                self._world.fail(f"the level was raised to {level} without {name}")

    def reached(self, level: int) -> None:
        self.level = max(self.level, level)

    def refuses(self, node: SimNode, why: str) -> None:
        """Handle a node that exits or cannot start, which is correct only if it is too old."""
        self._world.trace(f"{node.name} refuses: {why}")
        if "feature level" not in why or node.raft.support.highest >= self.level:
            self._world.fail(f"{node.name} ended without need: {why}")
        self.refusals += 1
        node.crash(deferred=True)
        self.releases[node.id] = NEW  # The operator reads the error and upgrades.
        self._start_later(node)
