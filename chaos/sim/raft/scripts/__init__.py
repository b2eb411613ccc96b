"""Scripted sequences of faults that random injection would almost never produce.

Each script is a known way to lose or fork acknowledged writes, or to stall a cluster, if a certain
guard is missing. Scripts run alongside the random faults, which vary them. In runs without random
faults, some scripts also check how well the cluster copes.
"""

import asyncio

from chaos.sim.raft.scripts.damage import Damage
from chaos.sim.raft.scripts.disks import Disks
from chaos.sim.raft.scripts.elections import Elections
from chaos.sim.raft.scripts.load import Load
from chaos.sim.raft.scripts.logs import Logs
from chaos.sim.raft.scripts.members import MembersStage
from chaos.sim.raft.scripts.snapshots import Snapshots
from chaos.sim.raft.scripts.stage import GiveUp, Script, Stage
lazy from chaos.sim.raft.world import World

THEMES: tuple[type[Stage], ...] = (Logs, Elections, Snapshots, Disks, Damage, Load)


class Scripts:
    """Runs randomly chosen scripts, or those that the world's `Shape` names."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.rng = world.rng
        self._themes = [theme(world) for theme in THEMES]
        self._members = MembersStage(world)
        self.all = tuple(script for theme in self._themes for script in theme.scripts())
        self.all += self._members.anywhere()
        self.changes = self._members.scripts()
        if world.shape.scripts:
            self.all = self.changes = tuple(self._named(name) for name in world.shape.scripts)

    def _named(self, name: str) -> Script:
        for theme in (*self._themes, self._members):
            script: Script | None = getattr(theme, name, None)
            if script is not None:
                return script
        raise ValueError(f"there is no plot {name}")

    async def tell(self, count: int) -> None:
        for _ in range(count):
            changes = self.changes if len(self.world.machines) > self.world.size else ()
            script = self.rng.choice(self.all if self.rng.random() < 0.5 else changes or self.all)
            self.world.trace(f"script {script.__name__}")
            try:
                await script()
            except GiveUp:
                self.world.trace("the script is given up")
            await asyncio.sleep(self.rng.uniform(0.0, 0.5))
