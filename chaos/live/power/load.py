"""The load on a recorded cluster: clients, and an operator who takes backups.

Busy and quiet periods alternate. In a quiet period, data with a missing sync stays unsynced,
because no other write flushes it.
"""

import asyncio
import contextlib
from dataclasses import dataclass
from pathlib import Path
from random import Random
from types import TracebackType

import msgspec

from chaos.live.clients.request import Asker
from chaos.live.clients.traffic import LATER_S, Clients, Demand
from chaos.live.power.fork_server import ForkServer
from chaos.live.power.oplog import OperationLog
from chaos.live.power.responses import Operations

BUSY_S = (0.5, 2.5)
QUIET_S = (0.5, 2.0)
SUBMITTERS = 3
# Schedules never fire, so quiet periods stay quiet. The padding makes nodes take snapshots.
DEMAND = Demand(("work", "stumble", "doomed"), every_s=(LATER_S,), think_s=0.1, padding="." * 300)


@dataclass
class Scene:
    """What the load needs: the cluster's client, the logs, and the operator's record."""

    asker: Asker
    log: OperationLog
    operations: Operations
    fork_server: ForkServer
    backups: Path  # on the operator's machine
    logs: Path


class Load:
    """Runs inside `async with`. `life` makes its payloads unique across incarnations."""

    def __init__(self, scene: Scene, life: str) -> None:
        self._scene = scene
        self._life = life
        self._stop = asyncio.Event()
        self._clients = Clients(scene.asker, life, f"p{life}-", DEMAND, scene.log.now)
        self._tasks = asyncio.TaskGroup()
        self._backed_up = asyncio.Condition()
        self.told = self._clients.told
        self.backups = 0  # backups attempted

    async def another_backup(self) -> None:
        """Waits for the next backup attempt. This paces a run even on a slow machine."""
        async with self._backed_up:
            tried = self.backups
            await self._backed_up.wait_for(lambda: self.backups > tried)

    async def __aenter__(self) -> Load:
        await self._tasks.__aenter__()
        self._tasks.create_task(self._work())
        self._tasks.create_task(self._take_turns())
        self._tasks.create_task(self._back_up())
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Lets requests in flight finish, so that their positions in the log are known."""
        self._stop.set()
        await self._tasks.__aexit__(kind, error, trace)

    async def _work(self) -> None:
        clients = self._clients
        await asyncio.gather(
            *clients.submitters(SUBMITTERS, self._stop), *clients.keepers(self._stop)
        )

    async def _take_turns(self) -> None:
        rng, gate = Random(f"{self._life}/turns"), self._clients.gate
        while not self._stop.is_set():
            await self._rest(rng.uniform(*BUSY_S))
            gate.clear()
            await self._rest(rng.uniform(*QUIET_S))
            gate.set()

    async def _rest(self, seconds: float) -> None:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._stop.wait(), seconds)

    async def _back_up(self) -> None:
        """Takes backups with the command line, onto a separate disk that is also recorded."""
        scene, rng = self._scene, Random(f"{self._life}/backups")
        while True:
            await self._rest(rng.uniform(*QUIET_S))
            if self._stop.is_set():
                return
            name = f"{self._life}.{self.backups}.tar"
            words = ["-m", "quorate", "cluster", "backup", str(scene.backups / name), "--json"]
            words += ["--nodes", ",".join(scene.asker.urls), *rng.choice(((), ("--no-history",)))]
            code, said = await scene.fork_server.run(words, scene.logs / f"{name}.log")
            if code == 0:
                told = next(line for line in said.splitlines() if line.startswith("{"))
                index = msgspec.json.decode(told)["index"]  # the output may also have warnings
                scene.operations.backups[name] = scene.log.now(), index
            async with self._backed_up:
                self.backups += 1
                self._backed_up.notify_all()
