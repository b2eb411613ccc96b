"""Building blocks for scripts: waiting for cluster states, cutting links and filling the log."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterator

lazy from chaos.sim.raft.node import Life, Machine
lazy from chaos.sim.raft.world import World
lazy from cluster.consensus.network.message_format import RaftMessage

Script = Callable[[], Awaitable[None]]
Overhear = Callable[["Life", str, "RaftMessage"], None]
PATIENCE_S = 3.0
MEMBERS_FOR_TWO_SIDES = 5


class GiveUp(Exception):
    """Abandons a script, because the cluster is not in the state that the script needs."""


class Stage:
    """The base class for a group of related scripts. It has no state of its own."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.rng = world.rng
        self.fabric = world.fabric
        self.nemesis = world.nemesis

    def scripts(self) -> tuple[Script, ...]:
        """Return the scripts that may be chosen for a cluster of this size."""
        raise NotImplementedError

    async def until(self, condition: Callable[[], object], seconds: float = PATIENCE_S) -> None:
        end = self.world.loop.time() + seconds
        while not condition():
            if self.world.loop.time() > end or self.nemesis.stopped:
                raise GiveUp
            await asyncio.sleep(0.005)

    async def leader(self, *, but: Machine | None = None, after: int = 0) -> Life:
        """Wait for a leader, other than `but`, of a term above `after`, and return it."""
        found: list[Life] = []

        def look() -> bool:
            found[:] = [
                life
                for life in self.world.lives()
                if life.node is not but and life.raft.is_leader and life.raft.epoch > after
            ]
            return bool(found)

        await self.until(look)
        return max(found, key=lambda life: life.raft.epoch)

    def others(self, *but: Machine) -> list[Machine]:
        machines = self.world.machines.values()
        left = [one for one in machines if one not in but and one.is_used and not one.is_retired]
        if but and not left:
            raise GiveUp  # all others were removed
        self.rng.shuffle(left)
        return left

    def sever(self, machine: Machine, rest: list[Machine], seconds: float) -> None:
        """Partition `machine` from `rest` for `seconds`."""
        for other in rest:
            self.nemesis.cut(machine.id, other.id, seconds, seconds)
            self.nemesis.cut(other.id, machine.id, seconds, seconds)

    @contextlib.contextmanager
    def apart(self, one_side: list[Machine], other_side: list[Machine]) -> Iterator[None]:
        """Partition the two sides from each other during the block."""
        with contextlib.ExitStack() as stack:
            for one in one_side:
                for two in other_side:
                    stack.enter_context(self.mute(one, two))
                    stack.enter_context(self.mute(two, one))
            yield

    @contextlib.contextmanager
    def mute(self, source: Machine, target: Machine) -> Iterator[None]:
        """Hold back the messages from `source` to `target` during the block."""
        self.fabric.cut(source.id, target.id)
        try:
            yield
        finally:
            self.fabric.heal(source.id, target.id)

    @contextlib.contextmanager
    def overhearing(self, react: Overhear) -> Iterator[None]:
        """During the block, call `react(life, peer, message)` before any node sends a message."""
        self.world.eavesdroppers.append(react)
        try:
            yield
        finally:
            self.world.eavesdroppers.remove(react)

    async def commit(self, life: Life, count: int) -> None:
        before = self.world.users.applied
        self.world.users.flood(life, count)
        await self.until(lambda: life.is_over or self.world.users.applied >= before + count // 2)

    async def snapshot(self, life: Life) -> None:
        self.nemesis.snapshot_at(life)
        await asyncio.sleep(self.rng.uniform(0.02, 0.1))

    def need(self, members: int) -> None:
        if len(self.others()) < members:
            raise GiveUp

    def has_all_voters(self, leader: Life) -> bool:
        """Whether the leader is connected to every voter. If another fault has already taken one
        away, a script would remove more voters than it intends to."""
        voters = leader.probe.voters if leader.probe is not None else ()
        return bool(voters) and all(peer == leader.id or leader.host.epoch(peer) for peer in voters)

    async def lag(self, leader: Life, follower: Machine, seconds: float) -> None:
        """Make a follower lag so far that it needs a snapshot. The entries sent to it are lost with
        its connection, and the leader compacts its log."""
        self.sever(follower, self.others(follower), seconds)
        await self.commit(leader, self.rng.choice((20, 60)))
        await self.snapshot(leader)
        await self.commit(leader, 8)
        self.fabric.reset_between(leader.id, follower.id)
