"""Simulates the directory of many cells in virtual time, with lost messages and outages.

Each cell is one real state machine with the real publisher or subscriber. Consensus and HTTP are
left out: a proposal is applied after a delay, and a restart reloads the state from a snapshot.
While tenants are placed, get keys, lose keys and submit jobs, the simulation checks that

* a key is valid in no cell that `home` has reported as up to date after the key's revocation,
* a revoked key never becomes valid again, and no cell gets a key before its tenant's placement,
* no two jobs have the same id, and
* all copies are equal soon after the faults end.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from random import Random

import msgspec

from cluster.cells.directory_replication import Publisher, Subscriber, SyncAnswer, SyncRequest
from cluster.machine import cells as tables
from cluster.machine import invariants, snapshot
from cluster.machine.access.api_keys import AddKey, Key, OpenAccess, RevokeKey
from cluster.machine.apply import apply
from cluster.machine.cells import HOME, CopyDirectory, JoinCells, PlaceTenant, PutCell
from cluster.machine.command_results import Rejected, Submitted
from cluster.machine.commands import (
    Batch,
    Command,
    JobGroup,
    RaiseLevel,
    SubmitJobs,
    decode_batch,
    encode_batch,
)
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.shared_value_types import JobSpec
from cluster.machine.state import State
from quorate.testing.simulation.loop import run_virtual
from quorate.testing.simulation.node_clock import SimClock

ROUNDS = 10
LOSS = 0.05
SETTLE_S = 15.0
SECRET = b"nodes"


class SimCell:
    def __init__(self, world: CellWorld, name: str) -> None:
        self.world, self.name, self.urls = world, name, (f"https://{name}",)
        self.state = State()
        self.is_cut_off = False
        self.seen_revoked: set[str] = set()
        self.task: asyncio.Task[None] | None = None
        self.commit(RaiseLevel(HIGHEST_LEVEL))

    def commit(self, command: Command) -> object:
        batch = decode_batch(encode_batch(Batch(1, self.world.clock.now_ms(), [command])))
        (result,), _ = apply(self.state, batch)
        assert not isinstance(result, Rejected), f"{self.name} refused a command: {result!r}"
        if isinstance(command, CopyDirectory):
            self._check_copy(command)
        return result

    def _check_copy(self, command: CopyDirectory) -> None:
        self.seen_revoked.update(command.revoked)
        for key in command.keys:
            assert key.id not in self.seen_revoked, f"{self.name} took back the key {key.id}"
            placed = self.world.placed.get(key.tenant, HOME)
            assert tables.cell_of(self.state, key.tenant) == placed, f"{self.name} would misroute"

    async def propose(self, command: Command) -> object:
        await asyncio.sleep(self.world.rng.uniform(0.001, 0.01))
        return self.commit(command)

    def restart(self) -> None:
        """Loses everything but the replicated state, as in a crash or a change of leader."""
        if self.task is not None:
            self.task.cancel()
        self.state = snapshot.load([b"".join(snapshot.dump(self.state))])
        if self.name == HOME:
            self.world.publisher = Publisher(lambda: self.state, self.propose, self.world.clock)
        else:
            self.task = asyncio.create_task(self._follow())

    async def _follow(self) -> None:
        subscriber = Subscriber(lambda: self.state, self.propose, self.world.clock, self._ask)
        while True:
            try:
                await subscriber.poll(self.urls)
            except ConnectionError:
                await asyncio.sleep(0.25)

    async def _ask(self, request: SyncRequest) -> SyncAnswer:
        await self._travel()
        answer = msgspec.msgpack.encode(await self.world.publisher.answer(request))
        await self._travel()
        return msgspec.msgpack.decode(answer, type=SyncAnswer)

    async def _travel(self) -> None:
        world = self.world
        await asyncio.sleep(world.rng.uniform(0.001, 0.05))
        if world.has_faults and (self.is_cut_off or world.rng.random() < LOSS):
            world.counts["lost messages"] += 1
            raise ConnectionError


class CellWorld:
    """One simulated history of a group of cells."""

    publisher: Publisher

    def __init__(self, seed: int, cells: int) -> None:
        self.rng = Random(seed)
        self.clock = SimClock(asyncio.get_running_loop())
        self.has_faults = True
        self.counts: Counter[str] = Counter()
        self.placed: dict[str, str] = {}
        self.job_ids: set[int] = set()
        self.home = SimCell(self, HOME)
        self.cells = {HOME: self.home}
        self.home.commit(OpenAccess(Key("admin", bytes(32), "admin"), SECRET))
        self.home.commit(PutCell(HOME, self.home.urls))
        self.home.restart()
        for number in range(2, cells + 1):
            self._add(SimCell(self, f"c{number}"))

    def _add(self, cell: SimCell) -> None:
        self.home.commit(PutCell(cell.name, cell.urls, is_new=True))
        rows = {row.name: row for row in tables.cells(self.home.state).rows()}
        cell.commit(JoinCells(rows[cell.name], rows[HOME], SECRET))
        self.cells[cell.name] = cell
        cell.restart()

    async def run(self, tenants: int) -> None:
        others = [cell for cell in self.cells.values() if cell is not self.home]
        for number in range(ROUNDS):
            for cell in others:
                cell.is_cut_off = self.rng.random() < 0.2
            self.rng.choice([self.home, self.rng.choice(others)]).restart()
            new = [f"t{each}" for each in range(number, tenants, ROUNDS)]
            await self._round(new)
        self.has_faults = False
        await asyncio.sleep(SETTLE_S)
        for cell in others:
            assert cell.task is not None
            if cell.task.done():
                cell.task.result()
            assert _directory(cell.state) == _directory(self.home.state), f"{cell.name} differs"
        for cell in self.cells.values():
            invariants.check(cell.state)
        self.counts["jobs"] = len(self.job_ids)

    async def _round(self, tenants: list[str]) -> None:
        """Creates tenants, lets each submit a job through a random cell, and revokes some keys."""
        names = list(self.cells)
        for tenant in tenants:
            self.placed[tenant] = self.rng.choice(names)
            self.home.commit(PlaceTenant(tenant, self.placed[tenant]))
            key = Key(tenant, self.rng.randbytes(32), "worker", tenant=tenant)
            self.home.commit(AddKey(key))
        current = await self._current()
        for tenant in tenants:
            via = self.rng.choice(current)
            assert via.state.tables.keys.find(tenant), f"{via.name} lacks a key that it confirmed"
            owner = self.cells[tables.cell_of(via.state, tenant)]
            job = JobGroup(JobSpec("work", f"{tenant}.default"), [b"null"])
            result = owner.commit(SubmitJobs([job]))
            assert isinstance(result, Submitted)
            assert result.first not in self.job_ids, f"two jobs have the id {result.first}"
            self.job_ids.add(result.first)
        revoked = self.rng.sample(tenants, min(len(tenants), 5))
        for key_id in revoked:
            self.home.commit(RevokeKey(key_id))
        for cell in await self._current():
            assert not any(map(cell.state.tables.keys.find, revoked)), f"{cell.name} kept a key"
            self.counts["confirmed revocations"] += cell is not self.home

    async def _current(self) -> list[SimCell]:
        behind = await self.publisher.await_copies()
        self.counts["cells behind"] += len(behind)
        return [cell for cell in self.cells.values() if cell.name not in behind]


def _directory(state: State) -> list[set[object]]:
    found = state.tables.keys, tables.cells(state), tables.placements(state)
    return [set(table.rows()) for table in found]


def simulate(seed: int, cells: int, tenants: int) -> Counter[str]:
    """Runs one history, and returns what happened in it. Raises AssertionError for a violation."""

    async def main() -> Counter[str]:
        world = CellWorld(seed, cells)
        await world.run(tenants)
        return world.counts

    return run_virtual(main())
