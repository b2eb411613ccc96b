"""The measured costs, and the rule for a regression."""

from dataclasses import dataclass, field, replace
from statistics import median

from bench.breadth.workload import Interface, Row, Setup

PLAIN_JOB = "jobs.single/100/async/one-node"
# A row that exceeds this ratio to the baseline is measured again, with new processes each time. It
# has regressed only if every confirmation exceeds the ratio too, which noise does not achieve.
RATIO_MAX = 1.25
CONFIRMATIONS = 6


@dataclass
class Figures:
    """What was measured on one checkout, by the names of the rows."""

    costs: dict[str, list[float]] = field(default_factory=dict)  # one for each round
    lacking: set[str] = field(default_factory=set)
    failures: dict[str, str] = field(default_factory=dict)
    regressed: list[str] = field(default_factory=list)

    def rounds(self, name: str) -> list[float]:
        """Returns no cost for a row that has failed in any round."""
        return [] if name in self.failures else self.costs.get(name, [])

    def cost(self, name: str) -> float | None:
        return median(costs) if (costs := self.rounds(name)) else None


def rival_of(row: Row) -> str:
    """Returns the name that the same workload has on Celery, if Celery has it."""
    return replace(row, interface=Interface.CELERY, setup=Setup.CELERY).name


def ratios(costs: list[float], others: list[float]) -> list[float]:
    """Returns the ratio of each round, or none if one side was not measured."""
    if not costs or not others:
        return []
    return [cost / other for cost, other in zip(costs, others, strict=True)]


def slower_rows(own: Figures, baseline: Figures) -> list[str]:
    by_row = {name: ratios(own.rounds(name), baseline.rounds(name)) for name in own.costs}
    return [name for name, each in by_row.items() if each and median(each) > RATIO_MAX]


def faults(own: Figures, baseline: Figures) -> list[str]:
    """Returns one sentence for each reason to fail the run."""
    found = [f"{name} failed: {why}" for name, why in own.failures.items()]
    found += [f"{name} failed on the baseline: {why}" for name, why in baseline.failures.items()]
    found += [f"{name} needs a name that this checkout lacks" for name in sorted(own.lacking)]
    found += [
        f"{name} costs more than {RATIO_MAX} times the baseline, in {CONFIRMATIONS} further rounds"
        for name in own.regressed
    ]
    return found
