"""Judges a run against the targets, and writes its figures into docs/judge/performance.md.

A table row of that page ends with its result and the name of its benchmark.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass

from bench.harness import Result
from chaos.live.processes import ROOT

PAGE = ROOT / "docs" / "judge" / "performance.md"
# How the page words each result. End-to-end rates are in the comparison instead.
WORDING = {
    "P1": "{rate}",
    "P5": "p99 {p99}",
    "P8": "at most {worst ratio} times",
    "P9": "{ready after}",
    "P15": "{ratio} times",
}

_NUMBER = re.compile(r"-?[\d,]+(?:\.\d+)?")


@dataclass(frozen=True)
class Bound:
    """A limit for the named figure of a result: a maximum, or a minimum if `at_least`."""

    figure: str
    limit: float
    at_least: bool = False

    def holds(self, result: Result) -> bool:
        value = number(result.figures[self.figure])
        return value >= self.limit if self.at_least else value <= self.limit

    def worst(self, results: Sequence[Result]) -> Result:
        ordered = sorted(results, key=lambda result: number(result.figures[self.figure]))
        return ordered[0 if self.at_least else -1]


@dataclass(frozen=True)
class Target:
    """The figures of a row that are checked and shown. Results without them are left out."""

    bounds: tuple[Bound, ...]
    shown: tuple[str, ...] = ()  # Figures that are shown but not checked.

    def of(self, results: Sequence[Result], row: str) -> list[Result]:
        names = {bound.figure for bound in self.bounds}
        return [each for each in results if each.row == row and names <= each.figures.keys()]

    def figure(self, results: Sequence[Result]) -> str:
        return "; ".join(self._one(result, len(results) > 1) for result in results)

    def reached(self, results: Sequence[Result]) -> str:
        if not all(result.holds for result in results):
            return "outcome wrong"
        met = [bound.holds(result) for result in results for bound in self.bounds]
        return "yes" if all(met) else "no" if not any(met) else "in part"

    def _one(self, result: Result, is_named: bool) -> str:
        names = [bound.figure for bound in self.bounds] + list(self.shown)
        figures = ", ".join(
            result.figures[name] if name == "rate" else f"{name} {result.figures[name]}"
            for name in names
            if name in result.figures
        )
        return f"{result.what}: {figures}" if is_named else figures


TARGETS = {
    "P1": Target(
        (Bound("rate", 150_000, at_least=True),), ("cpu", "snapshots", "leader's longest stall")
    ),
    "P2": Target(
        (Bound("rate", 50_000, at_least=True),), ("cpu", "snapshots", "leader's longest stall")
    ),
    "P3": Target((Bound("ratio", 60, at_least=True),), ("rate", "bare echo")),
    "P4": Target((Bound("p50", 2), Bound("p99", 6)), ("p99.9", "max", "bare echo")),
    "P5": Target((Bound("p99", 25),), ("p50", "max")),
    "P6": Target((Bound("p50", 300), Bound("max", 1_000))),
    "P7": Target((Bound("most", 300),)),
    "P8": Target((Bound("worst ratio", 1.3),)),
    "P9": Target((Bound("ready after", 5),)),
    "P10": Target((Bound("worst node", 2),), ("leader", "followers")),
    "P11": Target((Bound("all workers back after", 30),), ("lost workers", "repeated jobs")),
    "P12": Target((Bound("cpu", 300),), ("held",)),
    "P13": Target((Bound("throughput", 3), Bound("a page", 10))),
    "P14": Target((Bound("p50", 3),), ("submit to start",)),
    "P15": Target((Bound("ratio", 1.3), Bound("in snapshots", 1.3)), ("an item", "a job")),
    "P16": Target(
        (Bound("ratio", 1.3), Bound("side by side", 10_000, at_least=True)),
        ("event to the next line", "entered anew"),
    ),
    "K": Target((Bound("refused for", 0),), ("rate",)),
}


def number(text: str) -> float:
    """The first number in a figure."""
    found = _NUMBER.search(text)
    if found is None:
        raise ValueError(f"no number in {text!r}")
    return float(found[0].replace(",", ""))


def page_figures(results: Sequence[Result]) -> dict[str, str]:
    """The page's text for each measured row. Of several results it takes the worst, and it leaves
    out a row whose jobs had a wrong outcome."""
    figures = {}
    for row, wording in WORDING.items():
        measured = TARGETS[row].of(results, row)
        if measured and all(result.holds for result in measured):
            figures[row] = wording.format_map(TARGETS[row].bounds[0].worst(measured).figures)
    return figures


def filled(page: str, benchmark: str, figure: str) -> str:
    """The page with a new result in the table row of `benchmark`."""
    end = f"| `{benchmark}` |\n"
    if page.count(end) != 1:
        raise ValueError(f"{PAGE.name} needs exactly one table row that ends with {end.strip()}")
    before, _, after = page.partition(end)
    return f"{before.rpartition('|')[0]}| {figure} {end}{after}"


def verdicts(results: Sequence[Result]) -> str:
    """A table that says which of the measured rows have reached their targets."""
    lines = ["| row | figure | target reached |", "|---|---|---|"]
    for row, target in TARGETS.items():
        if measured := target.of(results, row):
            lines.append(f"| {row} | {target.figure(measured)} | {target.reached(measured)} |")
    return "\n".join(lines)
