"""One seeded split: the cells, the operator, the faults, and the checks of ownership.

A seed chooses the sizes of the cells, whether `home` or another cell is split, and up to four
faults. Each fault waits for a step of the split. Some operators cancel the split.

After every log entry on every node, at most one cell owns each tenant, only the owner assigns or
finishes its jobs, no job or occurrence ends twice, and the replicas of a cell agree. At the end,
exactly one cell owns each tenant, the split has left no member or registration behind, and every
acknowledged job has its result.
"""

import asyncio
from argparse import Namespace
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from importlib.util import find_spec
from random import Random
from typing import Any

from chaos.sim.harness import Simulation, run_simulation, shut_down, simulated_cluster
from chaos.sim.spilling import different_budgets
from chaos.sim.splits.raft_storage import RaftNode, RaftStorage, patch_nodes
from chaos.sim.splits.tenants import PATIENCE_S, Tenant
from cluster.cells.node_integration import departed_tenants
from cluster.machine import invariants
from cluster.machine.base.yielding_generators import run_to_end
from cluster.machine.effects import Effects
from cluster.machine.reducers.cells import directory
from cluster.machine.reducers.splits.views import splits
from cluster.machine.stored.cells.tables import HOME
from cluster.raft_state import RaftState
from quorate import Client
from quorate.cli.cluster.cells import run_split
from quorate.errors import Conflict, NotFound
from quorate.testing.simulation import patch_running_loop
from quorate.testing.simulation.cluster import Cluster
from quorate.testing.simulation.global_patches import simulated_environment
from quorate.testing.simulation.patch_running_loop import SimulatedLoop
from quorate.testing.simulation.process_task_tracking import PROCESS, SimulatedProcess

START_MS = 1_800_000_000_000
ADMIN = "qrt_0_" + "a" * 64
MOVED, STAYING, NEW = "red", "blue", "c3"
ENCRYPTION_KEYS = f"{'ab' * 32}\n{MOVED}={'cd' * 32}\n{STAYING}={'ef' * 32}\n"

# A step is reached when the first node gets there. `writing` is one of the moments at which a new
# node syncs a folder, between its handover and its start as a member of the new cell.
STEPS = (
    "asked", "begun", "learner added", "registered", "handed over", "writing", "founded",
    "learner removed", "ended",
)  # fmt: skip
FAULTS = (
    "crash leader", "crash source", "crash learner", "crash learners", "crash home",
    "crash command", "cut leader", "cut learner", "cut learners", "cut home",
)  # fmt: skip
DELAYS_S = (0.0, 0.0, 0.002, 0.02, 0.2)  # The longest time from a step to its fault.
# The longest duration of a fault. The last one can outlast the lease of a worker.
LENGTHS_S = (0.1, 0.1, 1.0, 1.0, 1.0, 1.0, 3.0, 3.0, 3.0, 16.0)
SYNCS_MAX = 12
CANCEL_SHARE = 0.15


@dataclass
class Report:
    failures: list[str]
    digest: str
    outcome: str
    acknowledged: int
    struck: list[tuple[str, str]]  # The step and the name of each fault that happened.
    tail: list[str]
    counts: Counter[str] = field(default_factory=Counter)


class World(Simulation):
    """Everything of one run. Parts call `fail` when something is wrong, and the run then ends."""

    loop: SimulatedLoop

    def __init__(
        self, cluster: Cluster[RaftStorage], seed: int, echo: bool, fast_paths: bool
    ) -> None:
        super().__init__(cluster.loop, echo)
        self.cluster, folder = cluster, cluster.folder
        self._fast_paths = fast_paths
        rng = self.rng = Random(seed)
        for name, text in (("admin.key", ADMIN), ("encryption.key", ENCRYPTION_KEYS)):
            (folder / name).touch(0o600)
            (folder / name).write_text(text)
        self._wire = Random(rng.random())
        self._latency_s = rng.choice((0.0005, 0.003, 0.02))
        # With a short log, learners get a snapshot and must fetch the history.
        short = {"snapshot_journal_bytes": 4_000, "trailing_entries": 5}
        self.log_sizes = rng.choice(({}, short))
        self._add_cells()
        self.home_urls = [node.url for node in self.home]
        self.tenants: list[Tenant] = []
        self._operator, self._command = SimulatedProcess("operator"), SimulatedProcess("command")
        self._plan = [(rng.choice(STEPS), rng.choice(FAULTS)) for _ in range(rng.randint(1, 4))]
        self._cancel_step = rng.choice(STEPS[1:5]) if rng.random() < CANCEL_SHARE else ""
        self._cancelling: asyncio.Task[bool] | None = None
        self._syncs_left = rng.randint(1, SYNCS_MAX)
        self._reached: set[str] = set()
        self._faults_open = 0
        self._founding: set[RaftNode] = set()
        self._digests: dict[tuple[str, int], int] = {}  # by cluster id and log index
        self._newest: dict[str, int] = {}  # The last index that a node of each cluster has applied.
        self._owners: dict[str, set[str]] = {MOVED: set(), STAYING: set()}
        self._ended: dict[object, tuple[str, int]] = {}
        self.struck: list[tuple[str, str]] = []
        self.outcome = "unfinished"
        cluster.trace, self.loop.network.latency_s = self.trace, self.latency_s

    def _add_cells(self) -> None:
        rng = self.rng
        self.source_name = rng.choice((HOME, HOME, "c2"))
        self.source = self._cell("old", rng.choice((1, 3, 3, 3)))
        self.home = self.source if self.source_name == HOME else self._cell("home", 1)
        self.new = self._cell("new", rng.choice((1, 3)), joins=self.source)

    def _cell(
        self, name: str, size: int, joins: Sequence[RaftNode] = (), **settings: Any
    ) -> list[RaftNode]:
        folder = self.cluster.folder
        return self.cluster.add_nodes(
            name,
            size,
            partial(RaftStorage, self),
            joins,
            cluster_secret="the same in every cell",
            access_key_file=folder / "admin.key",
            encryption_key_file=folder / "encryption.key" if can_encrypt() else None,
            feature_level_delay_seconds=0.0,
            fast_paths=self._fast_paths,
            **settings,
        )

    # -- services for nodes and tenants ----------------------------------------------------------

    def latency_s(self) -> float:
        return self._wire.uniform(0.1, 1.0) * self._latency_s

    async def until(self, what: str, condition: Callable[[], object]) -> None:
        give_up_s = self.loop.time() + PATIENCE_S
        while not condition():
            assert self.loop.time() < give_up_s, f"timed out waiting for {what}"
            await asyncio.sleep(0.05)

    def trace(self, event: str) -> None:
        super().trace(event.replace(str(self.cluster.folder), ""))

    def fail(self, reason: str) -> None:
        process = PROCESS.get()
        if process is None or not process.is_dead:  # Nobody sees what a crashed node still does.
            self.cluster.outside(super().fail, reason)

    def node_exits(self, node: RaftNode, reason: str) -> None:
        """Only the new nodes of a cancelled split may exit."""
        is_cancelled = self._cancelling is not None and "handed over" not in self._reached
        if node in self.new and is_cancelled and "was removed from the cluster" in reason:
            node.crash(deferred=True)
        else:
            self.fail(f"{node.name} exits: {reason}")

    # -- checks after every log entry ------------------------------------------------------------

    def watch(self, node: RaftNode, raft: RaftState) -> None:
        raft.on_effects(partial(self._on_effects, raft), "jobs_assigned", "jobs_finished")
        raft.on_entry(partial(self._on_entry, node, raft))

    def _on_effects(self, raft: RaftState, effects: Effects, index: int) -> None:
        state, entry = raft.state, (raft.consensus.cluster_id, index)
        ended = [finished.job for finished in effects.jobs_finished]
        for job in (*effects.jobs_assigned, *ended):
            owner, own = (
                directory.owner_of(state, job.spec_row.spec.queue),
                directory.own_cell(state),
            )
            if owner not in (None, own):
                self.fail(f"{own} has assigned or finished job {job.id}, which belongs to {owner}")
        for job in ended:
            extra = job.extra
            is_occurrence = extra is not None and extra.schedule_id
            occurrence = [(extra.schedule_id, extra.nominal_ms)] if extra and is_occurrence else []
            for key in (job.id, *occurrence):
                if self._ended.setdefault(key, entry) != entry:
                    self.fail(f"{key} has ended twice: at {self._ended[key]} and at {entry}")

    def _on_entry(
        self, node: RaftNode, raft: RaftState, index: int, digest: int, entry: bytes
    ) -> None:
        state, cluster_id = raft.state, raft.consensus.cluster_id
        if not node.alive:
            return
        # At the handover, only the nodes that stay remove the tenant.
        side = NEW if raft.splits.split_off_at else cluster_id
        if self._digests.setdefault((side, index), digest) != digest:
            self.fail(f"{node.name} differs from another replica at entry {index}")
        own = directory.own_cell(state)
        if raft.splits.split_off_at:
            self._founding.add(node)
        if index <= self._newest.get(cluster_id, 0):
            return
        self._newest[cluster_id] = index
        self.trace(f"{own} is at entry {index} on {node.name}, digest {digest:08x}")
        for tenant, owners in self._owners.items():
            owners.discard(cluster_id)
            if tenant in state.tables.keys.tenants and directory.cell_of(state, tenant) == own:
                owners.add(cluster_id)
            if len(owners) > 1:
                self.fail(f"two cells own {tenant} after entry {index} of {own}")
        if not raft.splits.split_off_at and (departed := run_to_end(departed_tenants(state))):
            self.fail(f"{own} has kept data of {departed}")
        self._note_steps(node, raft)

    # -- faults ----------------------------------------------------------------------------------

    def _note_steps(self, node: RaftNode, raft: RaftState) -> None:
        state, row = raft.state, splits(raft.state).current
        cell = directory.cells(state).find(NEW)
        if row is not None:
            self._reach("begun")
        if cell is not None and cell.urls:
            self._reach("registered")
        if row is not None and row.stage == "founding":
            self._reach("handed over", node)
        if directory.own_cell(state) == NEW:
            self._reach("founded", node)
        elif row is None and node in self.source and "begun" in self._reached:
            self._reach("ended")

    async def _watch_members(self) -> None:
        """Changes of members are not entries of the state machine, so they are polled."""
        most = 0
        while "learner removed" not in self._reached:
            if leader := self.cluster.leader(self.source):
                learners = len(leader.raft.consensus.members().ids) - len(self.source)
                if learners != most:
                    self._reach("learner added" if learners > most else "learner removed")
                most = max(most, learners)
            await asyncio.sleep(0.005)

    def folder_synced(self, process: SimulatedProcess | None) -> None:
        for node in self.new:
            if node in self._founding and node.process is process:
                self._syncs_left -= 1
                if not self._syncs_left:
                    self._reach("writing", node)

    def _reach(self, step: str, node: RaftNode | None = None) -> None:
        if step in self._reached:
            return
        self._reached.add(step)
        self.trace(f"step: {step}")
        learner = node if node in self.new else None
        for fault in [fault for at, fault in self._plan if at == step]:
            self._faults_open += 1
            if delay_s := self.rng.uniform(0, self.rng.choice(DELAYS_S)):
                self.cluster.later(delay_s, self._strike, step, fault, learner)
            else:
                self.cluster.outside(self._strike, step, fault, learner)
        if step == self._cancel_step:
            self._cancelling = self._operator.spawn(self._cancel())

    def _strike(self, step: str, fault: str, learner: RaftNode | None) -> None:
        action, target = fault.split()
        rng, length_s = self.rng, self.rng.uniform(0.01, self.rng.choice(LENGTHS_S))
        victims = {
            "leader": [self.cluster.leader(self.source) or rng.choice(self.source)],
            "source": self.source,
            "learner": [learner or rng.choice(self.new)],
            "learners": self.new,
            "home": self.home,
            "command": [],
        }[target]
        if target == "command" and not self._command.tasks:
            self._faults_open -= 1
            return
        self.trace(f"fault: {fault} for {length_s:.3f} s")
        self.struck.append((step, fault))
        cut = {node.name for node in victims}
        if action == "cut":
            # Sometimes the workers and clients are on the small side of the partition.
            users = [each.name for t in self.tenants for each in (t.process, t.worker)]
            cut.update(users if rng.random() < 0.3 else ())
            self.loop.network.partitions.append(cut)
        elif target == "command":
            self.cluster.soon(self._command.kill)
        for node in victims if action == "crash" else ():
            node.crash(deferred=True)

        def end() -> None:
            self._faults_open -= 1
            if action == "cut":
                self.loop.network.partitions.remove(cut)
            for node in victims:
                node.boot()

        self.cluster.later(length_s, end)

    # -- the operator ----------------------------------------------------------------------------

    def _admin(self, urls: list[str] | None = None) -> Client:
        return Client(urls or self.home_urls, key=ADMIN, retry_seconds=PATIENCE_S)

    async def _set_up(self) -> None:
        for node in dict.fromkeys((*self.home, *self.source)):
            node.boot()
        for cell in (self.home, self.source):
            await self.until("the first key", partial(self._has_keys, cell))
        async with self._admin() as admin:
            if self.source_name != HOME:
                await admin.cells.add(self.source_name, self.source[0].url)
            for name in (MOVED, STAYING):
                if self.source_name != HOME:
                    await admin.cells.place(name, self.source_name)
                if can_encrypt():
                    await admin.access.encrypt(name)
                key = (await admin.access.create("app", "admin", tenant=name)).key
                self.tenants.append(Tenant(self, name, key))
        await asyncio.gather(*(each.process.spawn(each.begin()) for each in self.tenants))

    def _has_keys(self, cell: list[RaftNode]) -> bool:
        return all(each.storage.is_serving() and each.raft.state.tables.keys for each in cell)

    async def _command_line(self) -> None:
        members = ",".join(node.id for node in self.new)
        args = Namespace(
            name=self.source_name, into=NEW, tenants=MOVED, members=members, cancel=False,
            timeout=PATIENCE_S, json=True,
        )  # fmt: skip
        async with self._admin() as admin:
            await run_split(admin, args)

    async def _split(self) -> None:
        """Rerun the command until it completes, unless the split has been cancelled."""
        while self._cancelling is None or not await self._cancelling:
            process = self._command = SimulatedProcess("command")
            command = process.spawn(self._command_line())
            self._reach("asked")
            await self.until("the command", lambda: process.is_dead or command.done())  # noqa: B023
            if process.is_dead:
                continue
            if command.exception() is None:
                self.outcome = "done"
                return
            if self._cancelling is None or not await self._cancelling:
                command.result()
        self.outcome = "cancelled"

    async def _cancel(self) -> bool:
        """Return whether the split was cancelled in time."""
        await asyncio.sleep(self.rng.uniform(0, self.rng.choice(DELAYS_S)))
        async with self._admin() as admin:
            try:
                await admin.cells.cancel_split(self.source_name)
            except (Conflict, NotFound) as error:
                self.trace(f"the cancellation is refused: {error}")
                # The refusal may answer the repeat of a request whose response was lost.
                return "handed over" not in self._reached
        return True

    async def run(self) -> None:
        await self._operator.spawn(self._story())

    async def _story(self) -> None:
        await self._set_up()
        await asyncio.sleep(self.rng.uniform(0, 1))
        watching = asyncio.create_task(self._watch_members())
        for node in self.new:
            self.cluster.later(self.rng.choice((0.0, 0.0, 0.5)), node.boot)
        await self._split()
        await self.until("the end of the split", lambda: "ended" in self._reached)
        watching.cancel()
        await self.until("the end of the faults", lambda: not self._faults_open)
        async with asyncio.timeout(PATIENCE_S):
            await asyncio.gather(*(each.process.spawn(each.end()) for each in self.tenants))
            await self._check_end()

    # -- checks at the end -----------------------------------------------------------------------

    async def _check_end(self) -> None:
        is_done = self.outcome == "done"
        assert is_done == ("handed over" in self._reached), f"the operator saw: {self.outcome}"
        cells = {HOME: self.home, self.source_name: self.source}
        cells |= {NEW: self.new} if is_done else {}
        placed = {MOVED: NEW if is_done else self.source_name, STAYING: self.source_name}
        for name, nodes in cells.items():
            for node in nodes:
                agrees = partial(_agrees, node, name, cells, placed)
                await self.until(f"{node.name} to have the final members and directory", agrees)
        owners = {tenant: len(each) for tenant, each in self._owners.items()}
        assert set(owners.values()) == {1}, f"the tenants have these numbers of owners: {owners}"
        for node in dict.fromkeys(each for nodes in cells.values() for each in nodes):
            assert node.storage.is_serving() and node.storage.history is not None
            await node.raft.between_entries()
            invariants.check_invariants(node.raft.state)
            node.process.context.copy().run(node.storage.history.maintain)
        await asyncio.gather(*(each.process.spawn(each.check_jobs()) for each in self.tenants))
        for name, nodes in cells.items():
            async with Client(nodes[0].url, key=f"{ADMIN}@{name}") as admin:
                found = await admin.jobs.list(status="completed", limit=500)
            listed = {job.queue.partition(".")[0] for job in found.items}
            expected = {tenant for tenant, cell in placed.items() if cell == name}
            assert listed == expected, f"{name} lists finished jobs of {sorted(listed)}"

    def stop(self) -> None:
        users = [each for tenant in self.tenants for each in (tenant.process, tenant.worker)]
        shut_down(self.cluster, *users, self._operator, self._command)

    def report(self) -> Report:
        acknowledged = sum(len(tenant.acknowledged) for tenant in self.tenants)
        digest, failures = self.digest.hexdigest(), [*self.failures]
        return Report(failures, digest, self.outcome, acknowledged, self.struck, [*self.tail])


def can_encrypt() -> bool:
    return find_spec("cryptography") is not None


def _agrees(
    node: RaftNode, name: str, cells: dict[str, list[RaftNode]], placed: dict[str, str]
) -> bool:
    """Whether a node of the cell `name` has the members and the directory that it should have."""
    if not node.storage.is_serving():
        return False
    raft = node.raft
    state, members = raft.state, raft.consensus.members()
    ids = {each.id for each in cells[name]}
    registered = {row.name: {*row.urls} for row in directory.cells(state).active()}
    return (
        directory.own_cell(state) == name
        and splits(state).current is None
        and {*members.ids} == {*members.voters} == ids
        and registered == {cell: {each.url for each in nodes} for cell, nodes in cells.items()}
        and all(directory.cell_of(state, tenant) == cell for tenant, cell in placed.items())
    )


def run_seed(
    seed: int, echo: bool = False, fast_paths: bool = True, kind: type[World] = World
) -> Report:
    """Run one split. The report lists what went wrong, so an empty list is good."""
    with simulated_cluster(START_MS, patch_running_loop.BEGIN_S) as cluster, ExitStack() as stack:
        world = kind(cluster, seed, echo, fast_paths)
        stack.enter_context(simulated_environment(cluster.clock, cluster.turns, seed))
        stack.enter_context(different_budgets())
        patch_nodes(stack, world)
        return run_simulation(world, world.run(), world.report, world.stop, ("quorate", "aiohttp"))
