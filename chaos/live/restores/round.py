"""One round: a cluster runs and is lost, and is then restored and checked many times."""

import re
from collections import Counter
from dataclasses import dataclass, field, replace
from itertools import islice
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from chaos.live.clients.request_log import Cut
from chaos.live.clients.traffic import Clients
from chaos.live.judge.guarantees import Life
from chaos.live.judge.history import Fault
from chaos.live.judge.observed_state import Seen, ask
from chaos.live.restores.backup_archive import Truth, fulls, truth
from chaos.live.restores.expected_index import expected
from chaos.live.restores.lost_cluster import LostCluster, cluster_in
from chaos.live.restores.record import Record, load
from chaos.live.restores.restore_points import aimed, cases, joined
from chaos.live.restores.restored import Case, Outcome, forget, read, restore
from chaos.live.restores.returning_clients import come_back, restore_all
from chaos.live.restores.rules import Base, Scene, alike, apart, judge
from chaos.live.restores.stale_node import left_over
from cluster.backup import open_backup_file
from cluster.backup.restore import load_state

NODE = ["--listen", "127.0.0.1:7001", "--http", "127.0.0.1:8001"]
LEFT_OVER = 0.3  # the share of rounds that also run stale_node.py
ADVICE = re.compile(r"restore to index (\d+)")
FAULTS_SHOWN = 5  # per rule
TRIED_FOR_ONE = 5  # the most cases to try per successful restore


def figures(counts: Counter[str]) -> str:
    return ", ".join(f"{name} {count}" for name, count in sorted(counts.items()))


@dataclass
class Verdict:
    seed: int
    counts: Counter[str] = field(default_factory=Counter)
    faults: list[Fault] = field(default_factory=list)

    def __str__(self) -> str:
        lines, shown = [f"seed {self.seed}: {figures(self.counts)}"], Counter[str]()
        for fault in self.faults:
            shown[fault.rule] += 1
            if shown[fault.rule] <= FAULTS_SHOWN:
                lines.append(f"FAULT: {fault}")
        lines += [f"{count} violations of the rule {rule}" for rule, count in shown.items()]
        return "\n".join(lines)


class Court:
    """Checks restores of one lost cluster. `before` are its earlier incarnations."""

    def __init__(self, record: Record, verdict: Verdict, before: list[Life]) -> None:
        self.record = record
        self._before = before
        self._bases: dict[Path, Base] = {}
        self._seen: dict[int, Seen] = {}  # by the last restored index
        self.truth: Truth = truth([*record.witnesses, record.taken])
        self.verdict = verdict
        verdict.counts += record.counts
        verdict.faults += record.faults
        verdict.faults += [Fault("alike", text) for text in self.truth.conflicts]

    def base(self, backup: Path) -> Base:
        if backup not in self._bases:
            with open_backup_file(backup) as bundle:
                manifest, state = bundle.manifest, load_state(bundle)[0]
            is_whole = manifest.has_history and not manifest.history_lacks
            self._bases[backup] = Base(manifest.index, state.now_ms, is_whole)
        return self._bases[backup]

    def judge(self, case: Case) -> None:
        """Restores the case into a temporary folder and checks the result."""
        data, counts = self.record.folder / "restored", self.verdict.counts
        base = self.base(case.backup)
        wanted = expected(case, base, self.truth)
        outcome = restore(case, [*NODE, "--data", str(data)])
        counts["restores" if outcome.told else "refusals"] += 1
        fault = wanted.fault(outcome) or self._misled(case, outcome)
        if outcome.told is None and data.exists():
            fault = f"a refusal left a folder: {outcome.reason}"
        if fault or outcome.told is None:  # further violations would be consequences
            self.blame(case, [Fault("reached", fault)] if fault else [])
            forget(data)
            return
        index = outcome.told["index"]
        seen = read(data)
        forget(data)
        self.blame(case, judge(self.scene(case, index, seen)))
        self.blame(case, list(alike(self._seen.setdefault(index, seen), seen)))

    def _misled(self, case: Case, outcome: Outcome) -> str:
        """If a refusal suggests another index, checks that a restore to that index succeeds."""
        advice = ADVICE.search(outcome.reason) if outcome.told is None else None
        if advice is None:
            return ""
        instead = replace(case, to_index=int(advice[1]), to_ms=0)
        data = self.record.folder / "instead"
        second = restore(instead, [*NODE, "--data", str(data)])
        forget(data)
        return "" if second.told else f"{outcome.reason}; but then: {second.reason}"

    def scene(self, case: Case, index: int, seen: Seen) -> Scene:
        base = self.base(case.backup)
        now_ms = max(at_ms for i, at_ms in self.truth.times_ms.items() if i <= index)
        cut = Cut(index, now_ms, case.to_ms)
        return Scene([*self._before, Life(self.record.told, cut)], seen, base=base)

    def blame(self, case: Case, faults: list[Fault]) -> None:
        self.verdict.faults += [Fault(each.rule, f"{each.text}; {case}") for each in faults]


class Round:
    """Two incarnations: the second is restored from the first, runs, and is lost and restored."""

    def __init__(self, folder: Path, seed: int, moments: int) -> None:
        self._folder = folder
        self._seed = seed
        self._moments = moments
        self._rng = Random(f"restores/{seed}")
        self.verdict = Verdict(seed)

    async def run(self, seconds: float) -> Verdict:
        async with cluster_in(self._folder / "first", self._rng) as cluster:
            record = await LostCluster(cluster, "a", self._seed).live(seconds)
        court = Court(record, self.verdict, [])
        self.judge(court)
        await self._begin_again(court, seconds / 2)
        return self.verdict

    def judge(self, court: Court) -> None:
        """Checks restores, without starting nodes, until `moments` of them have succeeded. Refusals
        are checked but not counted."""
        tried_max, counts = TRIED_FOR_ONE * self._moments, self.verdict.counts
        wanted = counts["restores"] + self._moments
        with TemporaryDirectory(dir=court.record.folder) as scratch:
            rng = Random(f"moments/{self._seed}")
            for case in islice(cases(court.record, court.truth, Path(scratch), rng), tried_max):
                court.judge(case)
                if counts["restores"] == wanted:
                    break

    async def _begin_again(self, court: Court, seconds: float) -> None:
        """Starts the second incarnation from a reachable point, using the logs of all nodes."""
        everything = joined(court.record.witnesses, court.record.folder / "everything")
        while True:
            backup = self._rng.choice(fulls(everything))
            case = aimed(backup, everything, court.truth, court.record, self._rng)
            if expected(case, court.base(backup), court.truth).index:
                break
        if Random(f"left over/{self._seed}").random() < LEFT_OVER:
            third = self._folder / "third"
            self.verdict.faults += await left_over(case, third, self._rng)
            self.verdict.counts["nodes left over"] += 1
        second = cluster_in(self._folder / "second", self._rng)
        index, faults = restore_all(case, second)
        self.verdict.faults += faults
        if not index:
            return
        async with second:
            for node in second.nodes:
                scene = court.scene(case, index, await ask(second, node))
                court.blame(case, judge(scene))
            begun = scene.lives[-1]

            async def begin(clients: Clients) -> None:
                court.blame(case, await come_back(clients, begun, self._rng))

            record = await LostCluster(second, "b", self._seed).live(seconds, begin)
        self.verdict.faults += apart(court.record.told, record.told)
        self.judge(Court(record, self.verdict, scene.lives))


async def run(folder: Path, seed: int, seconds: float, moments: int) -> Verdict:
    """Runs a whole round in `folder`."""
    one = Round(folder, seed, moments)
    try:
        return await one.run(seconds)
    except (TimeoutError, RuntimeError) as error:  # a node exited, or jobs were not accepted
        one.verdict.faults.append(Fault("recovery", repr(error)))
        return one.verdict


def again(folder: Path, seed: int, moments: int) -> Verdict:
    """Checks the first incarnation again, from the folder that a round left behind."""
    one = Round(folder, seed, moments)
    one.judge(Court(load(folder / "first"), one.verdict, []))
    return one.verdict
