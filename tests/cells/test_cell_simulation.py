"""The directory of cells stays correct under lost messages, outages and restarts.

Each cell is one node of the simulated cluster, and copies the directory over HTTP.
While tenants are placed, get keys, lose keys and submit jobs, the simulation checks that

* a key is valid in no cell that `home` has reported as up to date after the key's revocation,
* a revoked key never becomes valid again, and no cell gets a key before its tenant's placement,
* no two jobs have the same id, and
* all copies are equal soon after the faults end.
"""

import asyncio
from collections import Counter
from functools import partial
from random import Random
from typing import Any, cast
from unittest.mock import patch

import pytest

from chaos.sim.harness import Simulation, run_simulation, shut_down, simulated_cluster
from cluster.cells import directory_replication
from cluster.cells.directory_replication import SyncRequest, SyncResponse
from cluster.cells.node_integration import CellRuntime
from cluster.machine import invariants
from cluster.machine.base.command_results import Rejected
from cluster.machine.commands import (
    Command,
    JobGroup,
    SubmitJobs,
    decode_batch,
)
from cluster.machine.reducers.cells import directory as cell_directory
from cluster.machine.stored.access.commands import AddKey, OpenAccess, RevokeKey
from cluster.machine.stored.access.rows import Key
from cluster.machine.stored.cells.commands import CopyDirectory, JoinCells, PlaceTenant, PutCell
from cluster.machine.stored.cells.tables import HOME
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.services.base.errors import ProblemError
from quorate.testing.simulation.cluster import Cluster, Quorum
from quorate.testing.simulation.global_patches import simulated_environment
from quorate.testing.simulation.node import LazyStorage, SimulatedNode
from quorate.testing.simulation.replicated_log import SimRaftGroup

ROUNDS = 10
LOSS = 0.05  # The share of lost requests, and of lost responses.
SETTLE_S = 15.0
SECRET = b"nodes"

Cell = SimulatedNode[LazyStorage]


async def commit(cell: Cell, *commands: Command) -> list[Any]:
    """Commits the commands once the cell has a leader, and returns their results."""
    while not cell.storage.is_leader():  # noqa: ASYNC110  (no real time passes)
        await asyncio.sleep(0.05)
    propose = partial(cell.process.context.run, cell.proposer.propose)
    results = await asyncio.gather(*map(propose, commands))
    assert not any(isinstance(each, Rejected) for each in results), f"{cell.name}: {results}"
    return results


def directory(cell: Cell) -> list[set[object]]:
    state = cell.raft.state
    found = (
        state.tables.keys,
        cell_directory.cells(state),
        cell_directory.placements(state),
        state.tables.tenant_records,
    )
    return [set(table.rows()) for table in found]


class Workload(Simulation):
    """One seeded run of a group of cells."""

    def __init__(self, cluster: Cluster[LazyStorage], seed: int, cells: int) -> None:
        super().__init__(cluster.loop, echo=False)
        self.rng, self.network, self.loss = Random(seed), cluster.loop.network, LOSS
        self.network.latency_s = partial(self.rng.uniform, 0.001, 0.05)
        self.counts = Counter[str]()
        self.placed: dict[str, str] = {}
        self.job_ids: set[int] = set()
        self.revoked: set[tuple[str, str]] = set()  # Each cell's name with a key that it dropped.
        cluster.on_built = lambda cell: cell.raft.on_entry(partial(self._check_copy, cell))

        def storage() -> LazyStorage:
            return LazyStorage(SimRaftGroup(cast(Any, Quorum(cluster.loop)), self.rng, 1), [])

        names = [HOME, *(f"c{number}" for number in range(2, cells + 1))]
        self.cells = {name: cluster.add_nodes(f"{name}-", 1, storage)[0] for name in names}
        self.home, *self.others = self.cells.values()

    def _check_copy(self, cell: Cell, index: int, digest: int, entry: bytes) -> None:
        for command in decode_batch(entry).commands:
            if isinstance(command, CopyDirectory):
                self.revoked.update((cell.name, key_id) for key_id in command.revoked)
                for key in command.keys:
                    if (cell.name, key.id) in self.revoked:
                        self.fail(f"{cell.name} took back the key {key.id}")
                    placed = self.placed.get(key.tenant, HOME)
                    if cell_directory.cell_of(cell.raft.state, key.tenant) != placed:
                        self.fail(f"{cell.name} would misroute")

    def maybe_lose_message(self) -> None:
        if self.rng.random() < self.loss:
            self.counts["lost messages"] += 1
            raise ProblemError("conflict", "the test has dropped a message")

    async def run(self, tenants: int) -> None:
        await self._set_up()
        for number in range(ROUNDS):
            self.network.partitions = [{c.name} for c in self.others if self.rng.random() < 0.2]
            victim = self.rng.choice([self.home, self.rng.choice(self.others)])
            victim.crash()
            victim.boot()
            await self._round([f"t{each}" for each in range(number, tenants, ROUNDS)])
        self.network.partitions, self.loss = [], 0.0
        await asyncio.sleep(SETTLE_S)
        for cell in self.cells.values():
            assert directory(cell) == directory(self.home), f"{cell.name} differs"
            invariants.check_invariants(cell.raft.state)
        self.counts["jobs"] = len(self.job_ids)

    async def _set_up(self) -> None:
        for cell in self.cells.values():
            cell.boot()
        access = OpenAccess(Key("admin", bytes(32), "admin"), SECRET)
        await commit(self.home, access, PutCell(HOME, (self.home.url,)))
        for name, cell in [*self.cells.items()][1:]:
            await commit(self.home, PutCell(name, (cell.url,), is_new=True))
            rows = {row.name: row for row in cell_directory.cells(self.home.raft.state).rows()}
            await commit(cell, JoinCells(rows[name], rows[HOME], SECRET))

    async def _round(self, tenants: list[str]) -> None:
        """Creates tenants, lets each submit a job through a random cell, and revokes some keys."""
        names, commands = list(self.cells), list[Command]()
        for tenant in tenants:
            self.placed[tenant] = self.rng.choice(names)
            key = Key(tenant, self.rng.randbytes(32), "worker", tenant=tenant)
            commands += PlaceTenant(tenant, self.placed[tenant]), AddKey(key)
        current = await self._publish(*commands)
        await asyncio.gather(*(self._submit(each, self.rng.choice(current)) for each in tenants))
        revoked = self.rng.sample(tenants, min(len(tenants), 5))
        for cell in await self._publish(*map(RevokeKey, revoked)):
            keys = cell.raft.state.tables.keys
            assert not any(map(keys.find, revoked)), f"{cell.name} kept a key"
            self.counts["confirmed revocations"] += cell is not self.home

    async def _submit(self, tenant: str, via: Cell) -> None:
        assert via.raft.state.tables.keys.find(tenant), f"{via.name} lacks a key that it confirmed"
        owner = self.cells[cell_directory.cell_of(via.raft.state, tenant)]
        job = JobGroup(JobSpec("work", f"{tenant}.default"), [b"null"])
        (result,) = await commit(owner, SubmitJobs([job]))
        assert result.first not in self.job_ids, f"two jobs have the id {result.first}"
        self.job_ids.add(result.first)

    async def _publish(self, *commands: Command) -> list[Cell]:
        """Changes the directory, and returns the cells that `home` reports as up to date."""
        await commit(self.home, *commands)
        publisher = cast(CellRuntime, self.home.parts.cells).publisher
        assert publisher is not None
        behind = await publisher.await_copies()
        self.counts["cells behind"] += len(behind)
        return [cell for name, cell in self.cells.items() if name not in behind]


def simulate(seed: int, cells: int, tenants: int) -> Counter[str]:
    """Runs one seed, and returns what happened. Raises AssertionError for a violation."""
    ask_home = CellRuntime._ask_home

    async def ask_with_losses(runtime: CellRuntime, request: SyncRequest) -> SyncResponse:
        load.maybe_lose_message()
        answer = await ask_home(runtime, request)
        load.maybe_lose_message()
        return answer

    with (
        simulated_cluster() as cluster,
        simulated_environment(cluster.clock, cluster.turns, seed),
        patch.object(CellRuntime, "_ask_home", ask_with_losses),
    ):
        load, close = Workload(cluster, seed, cells), partial(shut_down, cluster)
        failures = run_simulation(load, load.run(tenants), load.failures.copy, close)
    assert not failures, "; ".join(failures)
    return load.counts


@pytest.mark.oracle
@pytest.mark.parametrize("seed", [0, *(pytest.param(n, marks=pytest.mark.nightly) for n in (1, 2))])
def test_a_few_cells_agree_although_every_copy_comes_in_parts(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(directory_replication, "ANSWER_ROWS", 7)
    monkeypatch.setattr(directory_replication, "COMMAND_ROWS", 3)
    counts = simulate(seed, cells=5, tenants=100)
    assert counts["jobs"] == 100
    assert all(counts[each] for each in ("lost messages", "cells behind", "confirmed revocations"))


def test_the_simulation_notices_a_home_that_does_not_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    async def nobody_behind(self: directory_replication.DirectoryPublisher) -> list[str]:
        return []

    monkeypatch.setattr(directory_replication.DirectoryPublisher, "await_copies", nobody_behind)
    with pytest.raises(AssertionError, match="lacks a key"):
        simulate(0, cells=5, tenants=100)


@pytest.mark.nightly
@pytest.mark.timeout(900)
def test_64_cells_serve_10000_tenants() -> None:
    counts = simulate(1, cells=64, tenants=10_000)
    assert counts["jobs"] == 10_000
    assert counts["confirmed revocations"] > 300
