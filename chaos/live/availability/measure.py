"""Injects one fault repeatedly into a cluster under load, and measures the outages."""

import asyncio
import os
import time
from datetime import UTC, datetime
from pathlib import Path

from chaos.live.availability.faults import Ill
from chaos.live.availability.figures import Measured, Outage
from chaos.live.availability.load import Load
from chaos.live.build import commit
from chaos.live.faults import Field
from chaos.live.judge.totals import outcome, silence_ms
from chaos.live.processes import NODE
from chaos.live.scenario import ClusterPart
from chaos.live.testbed import PROGRAM, RUNS, arena
from quorate.contrib.drill import worker_attempt_log as journal

# Default settings, except for frequent snapshots, which let a killed node restart quickly.
FLAGS = ["--snapshot-journal-mb", "2"]
SLOTS = 50
PATIENCE_S = 90.0
QUIET_S = (0.3, 0.9)  # random pause, so that faults hit every phase of the heartbeat
PROGRESS = 20  # submissions that must be accepted before a fault counts as over
LAG_ENTRIES = 200
WAITING_JOBS = 200


class Rig:
    """A cluster, its load, and one fault."""

    def __init__(
        self, field: Field, load: Load, ill: Ill, waiting_jobs: int = WAITING_JOBS
    ) -> None:
        """The cluster counts as healthy with fewer than `waiting_jobs` waiting or running jobs."""
        self._field = field
        self._cluster = field.cluster
        self._load = load
        self._ill = ill
        self._waiting_jobs = waiting_jobs
        self.windows_s: list[tuple[float, float]] = []

    async def strike(self) -> None:
        """Injects the fault once. Waits for a healthy cluster before and after."""
        await self.calm()
        await asyncio.sleep(self._field.rng.uniform(*QUIET_S))
        from_s = time.monotonic()
        await self._ill.strike(self._field, self._ill.seconds)
        accepted = len(self._load.accepted_s)

        async def progress() -> bool:
            self._load.check()
            return len(self._load.accepted_s) >= accepted + PROGRESS

        await self._cluster.until(progress, "submissions to be accepted", PATIENCE_S)
        await self.calm()
        self.windows_s.append((from_s, time.monotonic()))

    async def calm(self) -> None:
        """Waits until all nodes are ready and caught up, and the backlog is small."""
        await self._cluster.ready(PATIENCE_S)

        async def level() -> bool:
            members = (await self._cluster.get("/v1/cluster"))["members"]
            indexes = [member["match_index"] for member in members]
            if None in indexes:  # a follower answered, so ask the leader
                leader = await self._cluster.leader()
                status = await self._cluster.get("/v1/cluster", leader)
                indexes = [member["match_index"] or 0 for member in status["members"]]
            return max(indexes) - min(indexes) < LAG_ENTRIES

        await self._cluster.until(level, "all nodes to catch up", PATIENCE_S)

        async def served() -> bool:
            stats = await self._cluster.get("/v1/stats")
            counts = stats["jobs_by_status"]
            backlog: int = counts["pending"] + counts["running"] - stats["sleeping"]
            return backlog < self._waiting_jobs

        await self._cluster.until(served, "the backlog to drain", PATIENCE_S)

    async def finished(self) -> int:
        """Stops the load, waits for all jobs, and returns the number that completed."""
        await self._load.stop()
        return (await self._cluster.finished(PATIENCE_S))["completed"]

    def outages(self) -> list[Outage]:
        begun_s = sorted(run.begun_s for run in self._load.told.runs)
        accepted_s = self._load.accepted_s
        return [
            Outage(silence_ms(accepted_s, *window), silence_ms(begun_s, *window))
            for window in self.windows_s
        ]


async def measure(
    name: str, ill: Ill, repetitions: int, rate: float, folder: Path, seed: int = 1
) -> Measured:
    """Runs the whole measurement in `folder`, which must be used for nothing else."""
    at, load_before = datetime.now(UTC).isoformat(timespec="seconds"), os.getloadavg()[0]
    part = ClusterPart(slots=SLOTS, wires=ill.wires, protocols=("stream",))
    program = PROGRAM if ill.hurt else NODE
    async with arena(part, folder, seed, FLAGS, program=program) as (field, asker):
        load = Load(asker, rate)
        rig = Rig(field, load, ill)
        load.start()
        for _ in range(repetitions):
            await rig.strike()
        completed = await rig.finished()
    load.told.runs = journal.read(folder / RUNS)
    lost, doubled, ran_again = outcome(load.told, completed)
    return Measured(
        name, ill.about, rate, rig.outages(), load.acknowledged, lost, doubled, ran_again,
        load.repeated, at, commit(), [round(load_before, 1), round(os.getloadavg()[0], 1)],
    )  # fmt: skip
