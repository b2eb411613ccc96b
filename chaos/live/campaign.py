"""Runs a slice of each scenario in turn, for hours, and gives one overall verdict.

Each finished slice is a line in a log. A restart with the same log resumes the run: logged slices
count and are not repeated. A log from another commit is refused, because it says nothing about this
build.
"""

import asyncio
import shutil
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from chaos.live.build import commit
from chaos.live.runner import Verdict, run
from chaos.live.scenario import Scenario, load
from chaos.live.testbed import NotPossibleError

SLICE_S = 60.0
SHOWN = 10


class OtherBuildError(Exception):
    """The log was written by another commit."""


class Slice(msgspec.Struct):
    """The result of one scenario with one seed. `left_out` says why it could not run here."""

    scenario: str
    seed: int
    seconds: float
    left_out: str = ""
    strikes: dict[str, int] = msgspec.field(default_factory=dict)
    recovered_s: list[float] = msgspec.field(default_factory=list)
    acknowledged: int = 0
    register_operations: int = 0
    reads_judged: int = 0
    registers_given_up: int = 0
    faults: list[str] = msgspec.field(default_factory=list)
    folder: str = ""  # has the data and logs of a failure
    commit: str = ""  # read before the slice; "" outside a repository


Play = Callable[[Scenario, int, float, Path], Awaitable[Verdict]]


@dataclass
class Night:
    """Runs the scenarios in `names` in turn, with a new seed for each round."""

    names: Sequence[str]
    seed: int
    folder: Path
    log: Path
    slice_s: float = SLICE_S
    play: Play = run
    commit_now: Callable[[], str] = commit

    def told(self) -> list[Slice]:
        """Returns the finished slices from the log."""
        if not self.log.exists():
            return []
        lines = self.log.read_text().splitlines()
        return [msgspec.json.decode(line, type=Slice) for line in lines if line]

    def plan(self) -> Iterator[tuple[str, int]]:
        """Yields (scenario, seed) endlessly, skipping the pairs that are in the log."""
        done = {(each.scenario, each.seed) for each in self.told()}
        seed = self.seed
        while True:
            yield from ((name, seed) for name in self.names if (name, seed) not in done)
            seed += 1

    def run(self, minutes: float) -> list[Slice]:
        """Runs slices until the log has `minutes` of them. May raise OtherBuildError."""
        told = self.told()
        self._check_build(told)
        plan = self.plan()
        lasted_s = sum(each.seconds for each in told)
        while lasted_s < minutes * 60:
            name, seed = next(plan)
            build = self.commit_now()
            one = self._slice(name, seed)
            one.commit = build
            told.append(one)
            self._write(one)
            lasted_s += one.seconds
            if not lasted_s and {each.scenario for each in told} >= set(self.names):
                break  # nothing can be run on this machine
        return told

    def _check_build(self, told: Sequence[Slice]) -> None:
        now = self.commit_now()
        others = sorted({each.commit for each in told} - {now})
        if others:
            names = ", ".join(other or "no known commit" for other in others)
            raise OtherBuildError(
                f"{self.log} is of {names}, and this is {now or 'no known commit'}: "
                "begin a new log, or go back to that commit"
            )

    def _slice(self, name: str, seed: int) -> Slice:
        scenario, place = load(name), self.folder / f"{name}-{seed}"
        print(f"{name}, seed {seed}: {scenario.about}", flush=True)
        shutil.rmtree(place, ignore_errors=True)  # left by an interrupted run
        try:
            verdict = asyncio.run(self._played(scenario, seed, place))
        except NotPossibleError as error:
            print(f"  left out: {error}", flush=True)
            return Slice(name, seed, 0.0, str(error))
        except (TimeoutError, RuntimeError) as error:  # before any fault was injected
            print(f"  did not start: {error}", flush=True)
            return Slice(name, seed, 1.0, faults=[f"start: {error}"], folder=str(place))
        print(verdict, flush=True)
        if not verdict.faults:
            shutil.rmtree(place, ignore_errors=True)
        figures = verdict.figures
        return Slice(
            name,
            seed,
            self.slice_s,
            strikes=dict(verdict.strikes),
            recovered_s=[round(each, 3) for each in verdict.recovered_s],
            acknowledged=int(str(figures.get("jobs acknowledged", 0))),
            register_operations=int(str(figures.get("register operations", 0))),
            reads_judged=int(str(figures.get("reads judged", 0))),
            registers_given_up=int(str(figures.get("registers given up", 0))),
            faults=[str(fault) for fault in verdict.faults],
            folder=str(place) if verdict.faults else "",
        )

    async def _played(self, scenario: Scenario, seed: int, place: Path) -> Verdict:
        return await self.play(scenario, seed, self.slice_s, place)

    def _write(self, one: Slice) -> None:
        self.log.parent.mkdir(parents=True, exist_ok=True)
        with self.log.open("ab") as file:
            file.write(msgspec.json.encode(one) + b"\n")


def is_clean(told: Sequence[Slice]) -> bool:
    """Whether at least one slice ran, and none found a violation."""
    return any(not each.left_out for each in told) and not any(each.faults for each in told)


def verdict_of(told: Sequence[Slice]) -> str:
    """Summarizes all slices. The last line starts with CLEAN, FAILED or NOTHING RAN."""
    strikes: Counter[str] = Counter()
    for each in told:
        strikes.update(each.strikes)
    recovered = sorted(s for each in told for s in each.recovered_s) or [0.0]
    ran = [each for each in told if not each.left_out]
    lines = [
        f"{sum(each.seconds for each in ran) / 60:.0f} minutes, {len(ran)} runs of "
        f"{len({each.scenario for each in ran})} scenarios, {strikes.total()} faults: "
        + ", ".join(f"{name} {count}" for name, count in sorted(strikes.items())),
        f"{sum(each.acknowledged for each in ran)} jobs acknowledged, "
        f"{sum(each.register_operations for each in ran)} operations on registers "
        f"({sum(each.reads_judged for each in ran)} reads judged, "
        f"{sum(each.registers_given_up for each in ran)} registers given up); "
        f"acknowledged again after {recovered[len(recovered) // 2]:.2f} s (median), "
        f"{recovered[-1]:.2f} s (longest)",
    ]
    left_out = {each.scenario: each.left_out for each in told if each.left_out}
    lines += [f"left out: {name}: {why}" for name, why in sorted(left_out.items())]
    builds = sorted({each.commit for each in ran})
    if any(builds):
        lines.append(f"commit {' and '.join(builds)}")
    failed = [each for each in ran if each.faults]
    for each in failed[:SHOWN]:
        lines.append(f"{each.scenario}, seed {each.seed}: {len(each.faults)} ({each.folder})")
        lines += [f"  {fault}" for fault in each.faults[:SHOWN]]
    if failed:
        lines.append(f"FAILED: {len(failed)} of {len(ran)} runs")
    else:
        mixed = f", but the commit changed meanwhile: {', '.join(builds)}" if builds[1:] else ""
        lines.append(f"CLEAN{mixed}" if is_clean(told) else "NOTHING RAN")
    return "\n".join(lines)
