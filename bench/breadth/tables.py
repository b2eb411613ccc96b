"""The figures as Markdown tables."""

from collections.abc import Sequence
from statistics import median

from bench.breadth.aims import AIMS
from bench.breadth.figures import PLAIN_JOB, Figures, faults, ratios, rival_of
from bench.breadth.workload import Interface, Row

COLUMNS = ("row", "per", "CPU ms", "in plain jobs", "to Celery", "baseline", "to the baseline")


def report(rows: Sequence[Row], own: Figures, baseline: Figures) -> str:
    parts = [_table(COLUMNS, [_cells(row, own, baseline) for row in rows])]
    if aims := _aims(own, baseline):
        parts.append(_table(("aim", "measured", "at most", ""), aims))
    return "\n\n".join([*parts, *faults(own, baseline)])


def _cells(row: Row, own: Figures, baseline: Figures) -> list[str]:
    costs = own.rounds(row.name)
    is_calls = row.setup.counts_calls
    is_rival = row.interface is Interface.CELERY
    return [
        row.name,
        row.unit,
        _cost(row, own),
        "" if is_calls else _ratio(costs, own.rounds(PLAIN_JOB)),
        "" if is_rival else _ratio(costs, own.rounds(rival_of(row))),
        _cost(row, baseline),
        _ratio(costs, baseline.rounds(row.name)),
    ]


def _aims(own: Figures, baseline: Figures) -> list[list[str]]:
    lines = []
    for aim in AIMS:
        if (figure := aim.figure(own, baseline)) is not None:
            verdict = "met" if figure <= aim.limit else "**missed**"
            lines.append([aim.title, _number(figure), f"{aim.limit:g}", verdict])
    return lines


def _cost(row: Row, figures: Figures) -> str:
    if row.name in figures.failures:
        return "**failed**"
    if row.name in figures.lacking:
        return "lacks the feature"
    if (cost := figures.cost(row.name)) is None:
        return ""
    return f"{_number(cost)} calls" if row.setup.counts_calls else _number(cost)


def _ratio(costs: list[float], others: list[float]) -> str:
    """Returns the median of the rounds' ratios, and their range."""
    by_round = ratios(costs, others)
    if len(by_round) <= 1:
        return "".join(map(_number, by_round))
    return f"{_number(median(by_round))} ({_number(min(by_round))} to {_number(max(by_round))})"


def _number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def _table(headings: Sequence[str], lines: Sequence[Sequence[str]]) -> str:
    rule = ["---"] * len(headings)
    return "\n".join(f"| {' | '.join(cells)} |" for cells in (headings, rule, *lines))
