"""One simulated run of a Raft cluster: startup, a phase of faults, and recovery.

All randomness comes from one seeded generator and all time from the loop, so the seed determines
the run. `trace` hashes every event into a digest, which must be equal for two runs of a seed.
"""

import asyncio
import contextlib
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import Any, cast

from chaos.sim.disk import Everything, MemoryStorage, Nothing, Whims
from chaos.sim.harness import Simulation, run_simulation
from chaos.sim.raft.clients import Users
from chaos.sim.raft.clocks import SimSurroundings
from chaos.sim.raft.digests import Digests
from chaos.sim.raft.invariants import Invariants
from chaos.sim.raft.loop import NodeLoop
from chaos.sim.raft.nemesis import Nemesis
from chaos.sim.raft.network import Fabric
from chaos.sim.raft.node import Life, Machine, config_of
from chaos.sim.raft.repair import Repair
from chaos.sim.raft.resource_checks import ResourceChecks
from chaos.sim.raft.scripts import Scripts
from cluster.consensus.network.message_format import RaftMessage
from cluster.consensus.pysyncobj_patches import set_clock_and_randomness
from quorate.testing.simulation.virtual_time_loop import StuckError

ELECTION_MAX_S = 0.6
LATE_S = 1.0  # The longest delay until a node notices that a deadline has passed.
LEADER_WITHIN_S = 5 * ELECTION_MAX_S
EQUAL_WITHIN_S = 20.0
# Error messages that the injected faults are expected to cause.
ORDERED = (
    "a proposal's callback raised",
    "the journal's disk hangs",
    "no snapshot:",
    "is full: no entries are taken",
    "stepping down, as the disk is full",
    "no room for snapshot",
)
ORDERED_BY_DAMAGE = (
    "asking for it again",
    "starting from",
    "taking a new one",
    "no snapshot to send",
)


@dataclass(frozen=True)
class Shape:
    """Fixes some parameters of a run, to exercise a certain guard. The seed chooses the rest."""

    members: int = 0  # 0: any
    spares: int = -1
    calm: bool | None = None
    scripts: tuple[str, ...] = ()
    weather: tuple[float, float, float] | None = None  # P(slow, duplicate, late frame)
    settings: tuple[tuple[str, int], ...] = ()  # Overrides the random settings of every node.


ANY = Shape()


@dataclass
class Report:
    """How a run ended."""

    seed: int
    failures: list[str]
    digest: str
    entries: int
    leaders: int
    acknowledged: int
    reads: int
    counters: dict[str, int] = field(default_factory=dict)
    tail: list[str] = field(default_factory=list)


class World(Simulation):
    """All parts of one run. A part that finds a violation calls `fail`, which ends the run."""

    def __init__(
        self, loop: NodeLoop, seed: int, disabled: frozenset[str], shape: Shape, echo: bool
    ) -> None:
        super().__init__(loop, echo)
        self.loop = loop  # Narrows the type to `NodeLoop`.
        self.seed = seed
        self.rng = Random(seed)
        self._owned: list[asyncio.Task[Any]] = []
        self.counters: dict[str, int] = {}
        self.eavesdroppers: list[
            Callable[[Life, str, RaftMessage], None]
        ] = []  # Called before sends.
        rng = self.rng
        self.shape = shape
        count = shape.members or rng.choice((1, 3, 3, 3, 3, 5, 5, 5))
        members = tuple(f"n{number}:1" for number in range(1, count + 1))
        self.fabric = Fabric(loop, rng, self)
        self.is_calm = rng.random() < 0.15  # No random faults, so stricter checks apply.
        if shape.calm is not None:
            self.is_calm = shape.calm
        self.weather = rng.choice(((0.0, 0.0, 0.0), (0.0, 0.0, 0.3), (0.01, 0.02, 0.3)))
        if self.is_calm:
            self.weather = (0.0, 0.0, 0.0)
        self.weather = shape.weather or self.weather
        self.fabric.spike_p, self.fabric.repeat_p, self.fabric.late_p = self.weather
        self.fabric.base_s = rng.choice(((0.0002, 0.001), (0.0002, 0.004), (0.002, 0.03)))
        self.is_quick = self.is_calm and self.fabric.base_s[1] < 0.005
        spares = rng.choice((0, 1, 2)) if count > 1 else 0
        spares = shape.spares if shape.spares >= 0 else spares
        everybody = tuple(f"n{number}:1" for number in range(1, count + spares + 1))
        self.size = count
        self.invariants = Invariants(self, everybody)
        self.invariants.members = members
        self.resource_checks = ResourceChecks(self)
        self.has_damage = False  # Whether corruption has been injected.
        self.digests = Digests(self)
        self.users = Users(self)
        self.settings = self._choose_settings(disabled)
        self.settings |= dict(shape.settings)
        self.deadline_s = cast(int, self.settings["proposal_timeout_ms"]) / 1000 + LATE_S
        self.waiting_max = cast(int, self.settings["uncommitted_entries_max"])
        self.machines = {
            member: Machine(self, config_of(member, members, self._vary())) for member in everybody
        }
        self.nemesis = Nemesis(self)
        self.scripts = Scripts(self)
        self.repair = Repair(self)

    def _choose_settings(self, disabled: frozenset[str]) -> dict[str, object]:
        """Choose small limits, so that events that normally take hours happen every second."""
        rng = self.rng
        return {
            "segment_bytes": rng.choice((1_000, 8_000, 64_000)),
            "snapshot_journal_bytes": rng.choice((2_000, 8_000, 50_000, 10**9)),
            "snapshot_chunk_bytes": rng.choice((100, 500, 4_000)),
            "trailing_bytes": rng.choice((1_000, 100_000)),
            "uncommitted_entries_max": rng.choice((30, 100, 1_000)),
            "proposal_timeout_ms": rng.choice((1_000, 3_000)),
            # Not drawn from the generator, because that would change the run of every known seed.
            "append_entries_max": 1 if self.seed % 4 == 0 else 1_024,
            "disabled_guards": disabled,
        }

    def _vary(self) -> dict[str, object]:
        """Give each node its own `trailing_entries`, so that nodes compact differently."""
        varied = {"trailing_entries": self.rng.choice((0, 5, 50, 1_000))}
        return {**self.settings, **varied, **dict(self.shape.settings)}

    # Events --------------------------------------------------------------------------------

    def on_sent(self, life: Life, peer: str, message: RaftMessage) -> None:
        if self.echo:
            self.trace(f"  {life.id} > {peer} {message}")
        self.repair.on_sent(life, message)
        self.invariants.on_sent(life, peer, message)
        self.resource_checks.on_sent(life, peer, message)
        for overhear in list(self.eavesdroppers):
            overhear(life, peer, message)

    def on_taken(self, life: Life, peer: str, epoch: int, message: RaftMessage) -> None:
        self.invariants.on_taken(life, peer, epoch, message)

    def moved(self, life: Life) -> None:
        """Run the checks after one of a node's callbacks."""
        if self.repair.is_lost(life.node) or life.is_stopping:
            return  # The node has lost its disk or is shutting down.
        self.invariants.look(life)
        self.resource_checks.look(life)
        self.digests.look(life)
        self.users.verify()
        if life.probe is not None and life.probe.waiting > self.waiting_max:
            self.fail(f"{life.id} holds {life.probe.waiting} proposals without a commit")

    def entry_committed(self, index: int, content: bytes) -> None:
        self.digest.update(b"%d" % index + content)
        self.users.committed(index, content)

    def start_refused(self, life: Life, reason: str) -> None:
        machine = life.node
        if "No space left" not in reason and not machine.rot:  # Only faults cause these.
            self.fail(f"{life.id} refuses to start: {reason}")
            return
        self.trace(f"{machine.name} refuses to start: {reason}")
        self.loop.call_soon(machine.restore_files)
        self._start_again(machine)

    def node_died(self, life: Life, reason: str) -> None:
        """Handle a node that stopped itself. The run fails unless an injected fault explains it."""
        machine = life.node
        if not machine.excused and not self.repair.expects_end(life, reason):
            self.fail(f"{life.id} stops: {reason}")
            return
        self.trace(f"{machine.name} stops: {reason}")
        self._start_again(machine)

    def _start_again(self, machine: Machine) -> None:
        self.loop.call_soon(machine.kill)
        self.loop.call_later(self.rng.uniform(0.1, 1.0), machine.start)

    def lose_power(self, machine: Machine) -> None:
        fate = self.rng.choice((Whims(self.rng), Whims(self.rng), Everything(), Nothing()))
        self.trace(f"{machine.name} loses power, {type(fate).__name__.lower()} survives")
        machine.storage.power_loss(fate)

    def adopt(self, task: asyncio.Task[Any]) -> None:
        self._owned = [one for one in self._owned if not one.done()] + [task]

    # Queries -------------------------------------------------------------------------------

    def has_ordered(self, message: str) -> bool:
        """Whether this error message is expected, because an injected fault causes it."""
        phrases = ORDERED + (ORDERED_BY_DAMAGE if self.has_damage else ())
        phrases += ("the state machine raised",) if self.users.poisoned else ()
        return any(phrase in message for phrase in phrases)

    def open_storage(self, node_id: str) -> MemoryStorage:
        return MemoryStorage()

    def lives(self) -> list[Life]:
        return [machine.life for machine in self.machines.values() if machine.life is not None]

    # The run -------------------------------------------------------------------------------

    async def run(self, seconds: float) -> None:
        rng = self.rng
        for machine in self.machines.values():
            machine.start()
        self.users.begin(rng.choice((1, 3, 6)), rng.choice((0.02, 0.1, 0.4)))
        is_alone = self.is_calm or self.shape.scripts  # Named scripts get no random faults.
        swarm = [] if is_alone else self.nemesis.choose_swarm()
        self.trace(f"{len(self.machines)} nodes, {self.settings}, faults {swarm}")
        await asyncio.sleep(rng.uniform(0.0, 1.5))
        count = 8 if self.shape.scripts else rng.choice((0, 2, 8))
        evil = [
            self.loop.create_task(self.nemesis.rage(swarm, rng.choice((0.1, 0.4, 1.2)))),
            self.loop.create_task(self.scripts.tell(count)),
        ]
        for _ in range(round(2 * seconds)):
            await asyncio.sleep(0.5)
            self.users.check_deadlines(self.deadline_s)
        self.nemesis.stopped = True
        for task in evil:
            task.cancel()
        await asyncio.wait(evil)
        for task in evil:
            if not task.cancelled() and task.exception() is not None:
                self.fail(f"the plot itself failed: {task.exception()!r}")
        if self.is_calm and not count and len(self.machines) == self.size:
            self._check_amplification()
        await self._make_peace()
        self.users.judge()

    async def _make_peace(self) -> None:
        """I10: after the faults end, the cluster recovers within a bounded time."""
        self.trace("peace")
        self.nemesis.mend()
        self.users.stopped = True
        self.users.on_applied.clear()
        if not await self._until(self._led, LEADER_WITHIN_S + 2.0):
            self.fail(f"no leader {LEADER_WITHIN_S + 2.0} s after the faults: {self._roles()}")
            return
        await asyncio.gather(*self.users.tasks)
        self.adopt(self.loop.create_task(self.repair.finish()))
        if not await self._until(lambda: self.repair.is_done, EQUAL_WITHIN_S):
            self.fail(f"a lost disk cannot be replaced: {self._roles()}")
            return
        if not await self._until(self._settled, EQUAL_WITHIN_S):
            self.fail(f"not settled: {self._roles()}, open {self.users.unresolved()[:5]}")
            return
        await self._write_in_peace()
        for life in self.lives():
            self._check_counters(life)

    async def _write_in_peace(self) -> None:
        """Check that a write commits. Retry, because a late transfer may change the leader."""
        before = self.users.applied
        for _ in range(10):
            leader = self._leader()
            if leader is not None:
                self.users.propose(leader, "r1", ("put",))
            if await self._until(lambda: self.users.applied > before, 0.3):
                return
        self.fail("in peace, a write does not commit")

    def _leader(self) -> Life | None:
        ready = [life for life in self.lives() if life.consensus.is_leader_ready]
        return max(ready, key=lambda life: life.consensus.term) if ready else None

    def _led(self) -> bool:
        return self._leader() is not None

    def _settled(self) -> bool:
        leader = self._leader()
        if leader is None or self.users.unresolved():
            return False
        assert leader.probe is not None
        top = leader.probe.last_index
        members = [life for life in self.lives() if life.id in leader.probe.members]
        return all(
            life.probe is not None
            and (life.probe.last_index, life.consensus.applied_index) == (top, top)
            for life in members
        ) and len(members) == len(leader.probe.members)

    async def _until(self, condition: Any, seconds: float) -> bool:
        end = self.loop.time() + seconds
        while not condition():
            if self.loop.time() > end:
                return False
            await asyncio.sleep(0.02)
        return True

    def _roles(self) -> list[str]:
        said = []
        for life in self.lives():
            consensus, probe = life.consensus, life.probe
            ends = (probe.first_index, probe.last_index) if probe is not None else (0, 0)
            said.append(
                f"{life.node.name} {consensus.role.value} {consensus.term} of {consensus.leader_id}"
                f" log {ends} applied {consensus.applied_index}"
            )
        return said

    def _check_amplification(self) -> None:
        """Without any fault, each entry is sent to each follower about once."""
        sent = sum(life.probe.entries_sent for life in self.lives() if life.probe is not None)
        fair = self.invariants.top * (len(self.machines) - 1)
        if sent > 1.1 * fair + 50:
            self.fail(f"{sent} entries were sent where {fair} would do")

    def _check_counters(self, life: Life) -> None:
        """Check the node's error counters, which increase only if a protocol rule was broken."""
        errors = life.probe.errors() if life.probe is not None else {}
        for name in ("ack_withdrawn", "ack_of_the_future", "two_leaders", "machine_raised"):
            if errors.get(name) and not (name == "machine_raised" and self.users.poisoned):
                self.fail(f"{life.id} counted {name} {errors[name]} times")

    def report(self) -> Report:
        return Report(
            self.seed, list(self.failures), self.digest.hexdigest(), self.invariants.top,
            len(self.invariants.leaders), self.users.applied, self.users.reads_served,
            dict(self.counters), list(self.tail),
        )  # fmt: skip


def run_seed(
    seed: int,
    seconds: float = 12.0,
    disabled: frozenset[str] = frozenset(),
    echo: bool = False,
    shape: Shape = ANY,
) -> Report:
    """Simulate one seed. The run passed if the report lists no failures."""
    return live_in(World(NodeLoop(), seed, disabled, shape, echo), seconds)


def live_in(world: World, seconds: float) -> Report:
    loop = world.loop
    surroundings = set_clock_and_randomness(SimSurroundings(loop, world.rng))
    try:  # Also watch the root logger, which the engine logs to.
        return run_simulation(
            world, world.run(seconds), world.report, lambda: _close(world, loop), ("quorate", "")
        )
    finally:
        set_clock_and_randomness(surroundings)


def _close(world: World, loop: NodeLoop) -> None:
    loop.set_exception_handler(lambda *_: None)
    for machine in world.machines.values():
        machine.resume()
        machine.kill()
    tasks = asyncio.all_tasks(loop)
    for task in tasks:
        task.cancel()
    if tasks:
        with contextlib.suppress(StuckError):
            loop.run_until_complete(asyncio.wait(tasks))
    loop.close()
