"""A simulated machine and its node, which runs the real consensus code and state machine.

A `Machine` (clock, disk, latencies) persists across restarts. A `Life` is one node process.
"""

import asyncio
import contextvars
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

from chaos.sim.raft.clients import POISON
from chaos.sim.raft.clocks import NodeClock
from chaos.sim.raft.durable_log import needed_bytes
from chaos.sim.raft.host import NOBODY, Pace, SimHost
from chaos.sim.raft.loop import BEING
from cluster.consensus import Consensus, ConsensusConfig, ConsensusStartError
from cluster.consensus.inspection_for_tests import RaftProbe
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.effects import Effects
from cluster.machine.state import State
from cluster.raft_state import RaftState
lazy from chaos.sim.raft.world import World

TIMER_S = (0.01, 0.02, 0.04)


class Machine:
    """One host, with everything that survives a restart of its node."""

    def __init__(self, world: World, config: ConsensusConfig) -> None:
        self.world = world
        self.id = config.node_id
        self.clock = NodeClock(world.loop, world.rng)
        self.pace = Pace(world.rng)
        self.timer_s = world.rng.choice(TIMER_S)
        self.storage = world.open_storage(self.id)
        self.config = config
        self.life: Life | None = None
        self.lives = 0
        self.is_used = not config.join  # A spare starts only when it is needed.
        self.is_retired = False  # A former member that never returns.
        self.excused = False  # The next fatal error is expected.
        self.rot: list[Callable[[], None]] = []  # each repairs one damaged byte
        self.storage.named = self._named

    @property
    def is_up(self) -> bool:
        return self.life is not None

    @property
    def name(self) -> str:
        return self.id.partition(":")[0]

    def start(self) -> None:
        if self.life is None and self.is_used and not self.is_retired:
            self.lives += 1
            self.excused = self.pace.fails = False
            self.world.trace(f"{self.name} starts, life {self.lives}")
            self.life = Life(self)

    def retire(self) -> None:
        self.is_retired = True
        self.kill()

    def kill(self) -> None:
        """Kill the node as with kill -9. Written data survives in the page cache."""
        life, self.life = self.life, None
        if life is not None:
            self.world.trace(f"{self.name} is killed")
            life.end()

    def stop(self) -> None:
        """Stop the node gracefully, as with SIGTERM, which flushes its log to disk."""
        if self.life is not None and self.life.is_started:
            self.world.trace(f"{self.name} is asked to stop")
            self.life.stop()

    def has_stopped(self, life: Life) -> None:
        """Handle a graceful exit: sometimes cut the power right after it, then restart."""
        if self.life is not life:
            return
        rng = self.world.rng
        self.life = None
        self.world.trace(f"{self.name} has stopped")
        self.world.invariants.stopped(life)
        life.end()
        if rng.random() < 0.5:
            self.world.lose_power(self)
        self.world.loop.call_later(rng.uniform(0.05, 1.5), self.start, context=NOBODY)

    def power_off(self) -> None:
        """Cut the power. Any unsynced data may be lost, and peers are not notified."""
        life, self.life = self.life, None
        if life is not None:
            self.world.fabric.power_off(self.id)
            life.end()
        self.world.lose_power(self)

    def replace_disk(self) -> None:
        """Replace the disk with an empty one."""
        self.storage = self.world.open_storage(self.id)
        self.storage.named = self._named
        self.rot.clear()

    def pause(self) -> None:
        if self.life is not None and not self.life.is_paused:
            self.world.trace(f"{self.name} pauses")
            self.life.is_paused = True
            self.life.freeze()

    def resume(self) -> None:
        if self.life is not None and self.life.is_paused:
            self.world.trace(f"{self.name} resumes")
            self.life.is_paused = False
            self.life.resumed_s = self.world.loop.time()
            self.life.thaw()

    def damage(self, path: Path) -> None:
        """Flip a random bit in a part of the file where corruption must be detected."""
        self.world.has_damage = True
        position = self.world.rng.choice(needed_bytes(self.storage, path))
        self.world.trace(f"{self.name}: {path.name} is damaged at byte {position}")
        self.rot.append(self.storage.rot(path, position, self.world.rng.randrange(8)))

    def restore_files(self) -> None:
        """Repair the damaged bytes, as an operator with a backup would."""
        for repair in self.rot:
            repair()
        self.rot.clear()

    def _named(self, path: Path) -> None:
        if self.life is not None:
            self.world.resource_checks.named(self.life, path)


class Busy(RaftState):
    """The real `RaftState`, but applying can be slow, and raises on a poisoned entry."""

    def apply_in_steps(self, entry: bytes, index: int) -> Yielding[object]:
        life = BEING.get()
        assert isinstance(life, Life) and life.raft is self, "a node runs in another one's name"
        if POISON in entry:
            raise RuntimeError("poison")
        if life.node.pace.apply_s:
            life.spend(life.node.pace.apply_s)
        return super().apply_in_steps(entry, index)


class Life:
    """One process. Everything it schedules runs in `context`."""

    def __init__(self, machine: Machine) -> None:
        self.node = machine
        self.id = machine.id
        self.clock = machine.clock
        self.frozen: list[asyncio.Handle] | None = None
        self.is_over = False
        self.is_paused = False
        self.is_busy = False
        self.resumed_s = 0.0
        self.is_started = False
        self.is_stopping = False
        self.probe: RaftProbe | None = None
        self.context = contextvars.copy_context()
        self.context.run(BEING.set, self)
        self.host = SimHost(self, machine.world.fabric)
        self.consensus: Consensus
        self.raft = self.context.run(self._make_raft)
        self._start = machine.world.loop.create_task(self._begin(), context=self.context)
        self._finish: asyncio.Task[None] | None = None

    def _make_raft(self) -> RaftState:
        config = replace(self.node.config, on_fatal=self._on_fatal)
        raft = Busy(config, self.node.clock, self.node.name, partial(Consensus, host=self.host))
        self.consensus = raft.consensus
        raft.on_effects(self._applied)
        raft.on_restored(self._restored)
        return raft

    async def _begin(self) -> None:
        try:
            await self.consensus.start()
        except ConsensusStartError as error:
            self.node.world.start_refused(self, str(error))
            return
        except Exception as error:
            if not self.is_over:
                self.node.world.fail(f"{self.id} breaks when it starts: {error!r}")
            return
        self.is_started = True

    def stop(self) -> None:
        loop = self.node.world.loop
        self._finish = self._finish or loop.create_task(self._stop(), context=self.context)

    async def _stop(self) -> None:
        self.moved()
        self.is_stopping = True
        await self.consensus.stop()
        self.node.world.loop.call_soon(self.node.has_stopped, self, context=NOBODY)

    def end(self) -> None:
        """End the process abruptly."""
        self.moved()
        self.node.clock.spent_s = 0.0
        self.node.world.loop.thaw(self)  # So that its tasks can finish.
        self.is_over = True
        self._start.cancel()
        self.context.run(self.consensus.abort)
        if self._finish is not None:  # Abort the graceful shutdown in progress.
            self._finish.cancel()
            self.context.run(self.host.drop)

    # Called by the loop ------------------------------------------------------------------------

    def moved(self) -> None:
        if self.is_over:
            return
        if self.probe is None:
            self.probe = RaftProbe.of_node(self.consensus)
        self.node.world.moved(self)
        if self.node.clock.spent_s and not self.is_busy:
            self._work_off()

    # Simulated CPU time ---------------------------------------------------------------------------

    def spend(self, seconds: float) -> None:
        """Add simulated CPU time to the current callback."""
        self.node.clock.spent_s += seconds

    def _work_off(self) -> None:
        """Freeze the node until the loop's time has caught up with the CPU time that it spent."""
        self.node.world.resource_checks.turn_took(self, self.node.clock.spent_s)
        self.is_busy = True
        self.freeze()
        loop = self.node.world.loop
        loop.call_later(self.node.clock.spent_s, self._is_done, context=NOBODY)

    def _is_done(self) -> None:
        if not self.is_over:
            self.is_busy, self.node.clock.spent_s = False, 0.0
            self.thaw()

    def freeze(self) -> None:
        if self.frozen is None:
            self.frozen = []

    def thaw(self) -> None:
        if not self.is_paused and not self.is_busy:
            self.node.world.loop.thaw(self)

    # Listeners ---------------------------------------------------------------------------------

    def _applied(self, effects: Effects, index: int) -> None:
        self.node.world.digests.applied(self, index, self.raft.state.digest)

    def _restored(self, state: State) -> None:
        self.node.world.digests.restored(self, state.digest)

    def _on_fatal(self, reason: str) -> None:
        self.node.world.node_died(self, reason)


def config_of(
    node_id: str, members: tuple[str, ...], settings: dict[str, object]
) -> ConsensusConfig:
    return ConsensusConfig(
        node_id=node_id,
        listen=node_id,
        peers=tuple(member for member in members if member != node_id),
        join=node_id not in members,
        data_dir=Path("/sim") / node_id.partition(":")[0],
        **settings,  # type: ignore[arg-type]
    )
