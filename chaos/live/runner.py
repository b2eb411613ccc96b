"""Runs one scenario: a cluster under load, faults one after the other, and a verdict at the end."""

import asyncio
import time
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from math import inf
from pathlib import Path

from chaos.live.clients import recurring
from chaos.live.clients.registers import Registers
from chaos.live.clients.request import Asker
from chaos.live.clients.traffic import JOBS, Clients, Demand, monotonic_ms
from chaos.live.clients.versions import Versions
from chaos.live.faults import STRIKES, Field
from chaos.live.faults.clock import apart_s
from chaos.live.judge import Fault, History, judge
from chaos.live.judge.evidence import gather, is_decided
from chaos.live.judge.health import Broken, alarms, equal_digests, metric_faults
from chaos.live.judge.job_timeline import tell
from chaos.live.programs.mutants import MUTANT_VARIABLE
from chaos.live.scenario import Scenario
from chaos.live.testbed import LATE_SLOTS, RUNS, arena

# Small journals, so that snapshots are taken, sent and installed all the time.
FLAGS = ["--snapshot-journal-mb", "1", "--worker-ttl-seconds", "3"]
FLAGS += ["--worker-reconnect-grace-seconds", "1"]
RECOVER_S = 60.0  # a timeout; recovery takes seconds on an idle machine
END_S = 120.0
PADDING = "." * 150  # fills the journal fast enough to trigger snapshots
PROGRESS_JOBS = 5  # jobs that must be acknowledged between two faults
FAULTS_SHOWN = 5  # per rule


@dataclass
class Verdict:
    scenario: str
    seed: int
    strikes: Counter[str] = field(default_factory=Counter)
    recovered_s: list[float] = field(default_factory=list)
    figures: dict[str, object] = field(default_factory=dict)
    faults: list[Fault] = field(default_factory=list)
    history: History = field(default_factory=History)

    def __str__(self) -> str:
        ordered = sorted(self.recovered_s) or [0.0]
        strikes = ", ".join(f"{name} {count}" for name, count in sorted(self.strikes.items()))
        lines = [
            f"{self.scenario}, seed {self.seed}, {self.strikes.total()} faults: {strikes}",
            f"jobs acknowledged again after {ordered[len(ordered) // 2]:.2f} s (median), "
            f"{ordered[-1]:.2f} s (longest)",
            ", ".join(f"{name} {value}" for name, value in self.figures.items()),
        ]
        told: set[str] = set()
        shown: Counter[str] = Counter()
        for fault in self.faults:
            shown[fault.rule] += 1
            if shown[fault.rule] > FAULTS_SHOWN:
                continue
            lines.append(f"FAULT: {fault}")
            if fault.job_id and fault.job_id not in told:
                told.add(fault.job_id)
                lines.append(tell(self.history, fault.job_id))
        lines += [f"{count} violations of the rule {rule}" for rule, count in shown.items()]
        return "\n".join(lines)


class Run:
    """One scenario on one cluster."""

    def __init__(self, scenario: Scenario, seed: int, place: Field, asker: Asker) -> None:
        self._scenario = scenario
        self._place = place
        self._cluster = place.cluster
        self._asker = asker
        demand = Demand(outlasts=False, think_s=scenario.load.think_s, padding=PADDING)
        self._traffic = Clients(asker, seed, "c", demand, monotonic_ms)
        self._registers = Registers(asker, seed, reads=True)
        self._versions = Versions(asker, seed)
        self._stop, self._gate = asyncio.Event(), asyncio.Event()
        self._clients: list[asyncio.Task[None]] = []
        self._owed_until_ms = 0  # schedules must account for occurrences up to here
        self.verdict = Verdict(scenario.name, seed)

    async def run(self, seconds: float, runs_file: Path, faults_max: float = inf) -> None:
        try:
            await self._start_load()
            until_s = time.monotonic() + seconds
            while time.monotonic() < until_s and self.verdict.strikes.total() < faults_max:
                await self._strike()
            await self._rest()
            await self._judge(runs_file)
        except (Broken, TimeoutError, RuntimeError) as error:
            await self._end_load()
            self._fault("recovery", repr(error))

    def _fault(self, rule: str, text: str) -> None:
        self.verdict.faults.append(Fault(rule, text))

    async def _start_load(self) -> None:
        await recurring.make(self._asker)
        self._gate.set()
        load = self._scenario.load
        works = [
            self._registers.client(f"r{n}", self._gate, self._stop) for n in range(load.registers)
        ]
        works += [
            self._versions.client(f"v{n}", self._gate, self._stop) for n in range(load.versions)
        ]
        self._clients = self._traffic.submitters(load.clients, self._stop)
        self._clients += [asyncio.create_task(work) for work in works]

    async def _end_load(self) -> None:
        self._stop.set()
        self._gate.set()
        await asyncio.gather(*self._clients)

    # -- faults ----------------------------------------------------------------------------------

    async def _strike(self) -> None:
        """Injects one fault, and waits until jobs are acknowledged again."""
        await asyncio.sleep(self._place.rng.uniform(*self._scenario.calm_s))
        fault, seconds = self._scenario.draw(self._place.rng)
        print(f"  {fault} for {seconds:.1f} s", flush=True)
        await STRIKES[fault](self._place, seconds)
        self.verdict.strikes[fault] += 1
        began_s, before = time.monotonic(), self._traffic.counts[JOBS]

        async def progress() -> bool:
            self._check_clients()
            return self._traffic.counts[JOBS] >= before + PROGRESS_JOBS

        await self._cluster.until(progress, f"new jobs after {fault}", RECOVER_S)
        self.verdict.recovered_s.append(time.monotonic() - began_s)
        self._registers.check_retired()
        self._versions.check_retired()

    def _check_clients(self) -> None:
        """Re-raises a client's exception, which is a violation or a bug in the harness."""
        for client in self._clients:
            if client.done():
                client.result()

    # -- the end ---------------------------------------------------------------------------------

    async def _rest(self) -> None:
        """Stops the load, and waits until all jobs have ended and the replicas agree."""
        await self._cluster.ready(RECOVER_S)
        await self._end_load()
        self._owed_until_ms = time.time_ns() // 1_000_000
        # A new leader must first catch up on due occurrences, which a pause would drop.
        with suppress(TimeoutError):
            await self._cluster.until(
                partial(is_decided, self._cluster, self._owed_until_ms), "schedules", RECOVER_S
            )
        await recurring.pause(self._asker)
        # The judge reports unfinished jobs in more detail than a timeout would.
        with suppress(TimeoutError):
            await self._cluster.finished(END_S)
        await equal_digests(self._cluster)

    async def _judge(self, runs_file: Path) -> None:
        verdict, traffic, both = self.verdict, self._traffic, (self._registers, self._versions)
        verdict.history = history = await gather(
            self._cluster, traffic.told, runs_file, self._owed_until_ms
        )
        part = self._scenario.cluster
        history.clocks_apart_s = apart_s(part.clock_bound_s)
        history.slots = max(part.slots, LATE_SLOTS if part.latecomers else 0)
        history.replaced = self._place.replaced
        verdict.faults += judge(history)
        for registers, rule in zip(both, ("reads", "versions"), strict=True):
            registers.check_all()
            for text in registers.faults:
                self._fault(rule, text)
        for text in self._asker.unexpected:
            self._fault("answers", text)
        for node in self._cluster.nodes:
            for text in await metric_faults(self._cluster, node.name, self._scenario.counted):
                self._fault("counters", text)
        status = await self._cluster.get("/v1/cluster")
        verdict.figures = {
            **traffic.counts,
            "jobs found": len(history.jobs),
            "runs": len(history.told.runs),
            "occurrences launched": sum(len(r.launched) for r in history.recurrences.values()),
            "left out with a reason": sum(
                each.count for r in history.recurrences.values() for each in r.omitted
            ),
            "register operations": sum(each.operations for each in both),
            "reads judged": sum(each.reads_judged for each in both),
            "registers judged": sum(each.checked - each.too_hard for each in both),
            "registers given up": sum(each.too_hard for each in both),
            "terms": status["term"],
        }


async def run(
    scenario: Scenario,
    seed: int,
    seconds: float,
    folder: Path,
    mutant: str = "",
    faults_max: float = inf,
) -> Verdict:
    """Runs a whole scenario in `folder`, for `seconds` or until `faults_max` faults."""
    bound_s = scenario.cluster.clock_bound_s
    flags = [*FLAGS, *(["--clock-jump-seconds", str(bound_s)] if bound_s else [])]
    env = {MUTANT_VARIABLE: mutant}
    async with arena(scenario.cluster, folder, seed, flags, env) as (place, asker):
        one = Run(scenario, seed, place, asker)
        await one.run(seconds, folder / RUNS, faults_max)
        one.verdict.faults += [
            Fault("logs", text)
            for text in alarms([*place.cluster.nodes, *place.cluster.workers])
            if not any(words in text for words in scenario.excused)
        ]
    return one.verdict
