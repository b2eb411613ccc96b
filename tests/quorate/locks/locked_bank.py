"""What the tests of retained locks share."""

import asyncio
from typing import Any

from cluster.machine import snapshot
from cluster.machine.invariants import check_invariants
from quorate import Scheduler
from quorate.testing.simulation.time_and_fault_control import World


class Refused(Exception):
    status_code = 429

    def __init__(self, retry_after: int = 0) -> None:
        self.headers = {"Retry-After": str(retry_after)}


class Bank:
    def __init__(self) -> None:
        self.app = Scheduler(name="bank")
        self.balance = 0
        self.events: list[Any] = []

        @self.app.task()
        async def check(seconds: float = 0.2) -> None:
            await asyncio.sleep(seconds)

        self.check = check

    async def read(self) -> int:
        return self.balance

    async def write(self, balance: int) -> None:
        self.balance = balance

    async def note(self, event: Any) -> None:
        self.events.append(event)

    async def problems(self) -> set[str]:
        return {each.kind for each in await self.app.client.problems.list()}


def check_state(world: World) -> None:
    """Checks the leader's state, and a copy of it that is loaded from a snapshot."""
    leader = world.cluster.leader()
    assert leader is not None
    state = leader.raft.state
    check_invariants(state)
    loaded = snapshot.load([b"".join(snapshot.dump(state))])
    check_invariants(loaded)
    assert loaded.tables.shared_locks.by_name == state.tables.shared_locks.by_name
    assert loaded.tables.lock_holders.by_job == state.tables.lock_holders.by_job
