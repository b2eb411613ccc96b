"""Runs the workloads of several seeds on real processes, during deploys and crashes."""

import asyncio
import os
import signal
from collections import Counter
from itertools import count
from pathlib import Path
from random import Random
from unittest.mock import patch

from chaos.live.faults import STRIKES, Field
from chaos.live.judge.health import alarms, equal_digests, metric_faults
from chaos.live.processes import Child, LocalCluster
from chaos.long_waits import ledger
from chaos.long_waits.application import app
from chaos.long_waits.checks import Violation
from chaos.long_waits.plan import Pace, plan_of
from chaos.long_waits.workload import Workload

APP = "chaos.long_waits.application:app"
PACE = Pace(long_s=8, spread_s=10, patience_s=90, sweep_s=5)
FLAGS = ("--worker-ttl-seconds", "10", "--worker-reconnect-grace-seconds", "1")
WORKERS = 2
SLOTS = 3
NODE_FAULTS = ("kill_leader", "kill_all", "pause_leader", "rolling_restart", "transfer")
FAULTS = ("deploy", "deploy", "restart", "restart", "kill_worker", "kill_worker", *NODE_FAULTS)
CALM_S = (0.5, 4.0)
OUTAGE_S = (0.1, 1.5)


class Campaign:
    def __init__(self, cluster: LocalCluster, seed: int) -> None:
        self._cluster = cluster
        self._rng = Random(f"faults {seed}")
        self._workers: list[Child] = []
        self._numbers = count(1)
        self._release = 0
        self._faults: list[str] = []
        self.fault_count = 0
        self.counts = Counter[str]()
        self.violations: list[Violation] = []

    async def play(self, seed: int, faults_max: int) -> None:
        """Runs one seed's workload, and injects faults until it has ended."""
        workload = Workload(plan_of(seed, PACE, WORKERS * SLOTS), PACE)
        async with asyncio.TaskGroup() as tasks:
            run = tasks.create_task(workload.run())
            while self.fault_count < faults_max:
                await asyncio.wait([run], timeout=self._rng.uniform(*CALM_S))
                if run.done():
                    break
                await self._inject(self._next_fault(), workload)
        self.counts += workload.counts
        self.violations += workload.violations

    def _next_fault(self) -> str:
        """Every kind of fault has its turn before any is repeated."""
        self._faults = self._faults or self._rng.sample(FAULTS, len(FAULTS))
        return self._faults.pop()

    async def _inject(self, fault: str, workload: Workload) -> None:
        print(f"  {fault}", flush=True)
        old = [*self._workers]
        if fault == "deploy":
            self._release += 1
            await self.start_workers(WORKERS)
            await self._stop_workers(old, workload)
        elif fault == "restart":
            await self._stop_workers(old, workload)
            await self.start_workers(WORKERS)
        elif fault == "kill_worker":
            await self._kill(self._rng.choice(old))
            await self.start_workers(1)
        else:
            await STRIKES[fault](Field(self._cluster, self._rng), self._rng.uniform(*OUTAGE_S))
            await self._cluster.ready()
        self.fault_count += 1
        self.counts[f"faults: {fault}"] += 1

    async def start_workers(self, number: int) -> None:
        names = [f"w{next(self._numbers)}" for _ in range(number)]
        env = {"QUORATE_RELEASE": str(self._release)}
        starts = [self._cluster.worker(name, APP, SLOTS, env=env) for name in names]
        self._workers += await asyncio.gather(*starts)

    async def _kill(self, worker: Child) -> None:
        ledger.add(ledger.WORKERS, "killing")
        await worker.kill()
        ledger.add(ledger.WORKERS, "killed")
        self._workers.remove(worker)

    async def _stop_workers(self, workers: list[Child], workload: Workload) -> None:
        await asyncio.gather(*(self._stop(worker, workload) for worker in workers))

    async def _stop(self, worker: Child, workload: Workload) -> None:
        worker.signal(signal.SIGTERM)
        try:
            async with asyncio.timeout(workload.exit_s):
                code = await worker.wait()
        except TimeoutError:
            self.violations.append(Violation("no exit", worker.name))
            await self._kill(worker)
            return
        self._workers.remove(worker)
        if code:
            self.violations.append(Violation("exit code", f"{worker.name}: {worker.last_words()}"))

    async def check_processes(self) -> None:
        cluster = self._cluster
        await equal_digests(cluster)
        for node in cluster.nodes:
            faults = await metric_faults(cluster, node.name)
            self.violations += [Violation("counters", text) for text in faults]
        logged = alarms([*cluster.nodes, *cluster.workers])
        self.violations += [Violation("logs", text) for text in logged]


async def run_campaign(first_seed: int, faults: int, folder: Path) -> Campaign:
    """Plays one seed after the other, until there were enough faults or a violation."""
    books = folder / "ledger"
    books.mkdir(parents=True)
    with patch.dict(os.environ, {ledger.FOLDER_VARIABLE: str(books)}):
        async with LocalCluster(folder, flags=FLAGS) as cluster:
            app.use_nodes(cluster.urls)
            campaign = Campaign(cluster, first_seed)
            await campaign.start_workers(WORKERS)
            try:
                for seed in count(first_seed):
                    print(f"seed {seed}", flush=True)
                    await campaign.play(seed, faults)
                    if campaign.violations or campaign.fault_count >= faults:
                        break
            finally:
                await app.close()
            await campaign.check_processes()
    return campaign
