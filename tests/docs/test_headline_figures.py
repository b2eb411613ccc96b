"""Tests that the README's ratios follow from the tables of the comparison."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
RATIO = re.compile(r"([\d.]+) × (\w+)")


def readme_cells(workload: str) -> list[str]:
    """Returns the cells for one node and for three nodes."""
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    (row,) = re.findall(rf"(?m)^\| {workload}.*", readme)
    return row.split("|")[3:5]


def table(section: str) -> str:
    comparison = (ROOT / "docs/judge/comparison.md").read_text(encoding="utf-8")
    return comparison.split(f"<!-- generated: {section} -->")[1].split("<!-- end -->")[0]


def figure(section: str, row: str, column: int = 1) -> float:
    """Returns a figure from the first row that starts with `row`. Replicated systems come first."""
    cells = next(line for line in table(section).splitlines() if line.startswith(f"| {row}"))
    cell = cells.split("|")[column + 1]
    assert "unstable" not in cell
    return float(cell.split()[0].replace(",", ""))


def test_single_jobs_are_compared_at_the_same_replication() -> None:
    pairs = [("one node", "Dramatiq 2.2 on Redis"), ("three nodes", "Dramatiq 2.2 on RabbitMQ")]
    for (nodes, peer), cell in zip(pairs, readme_cells("One job per call"), strict=True):
        ((quoted, _),) = RATIO.findall(cell)
        ratio = figure("matched", f"**Quorate, {nodes}**") / figure("matched", peer)
        assert float(quoted) == float(f"{ratio:.2g}")


@pytest.mark.parametrize(
    ("workload", "section", "column"),
    [
        ("Single jobs against Celery", "singles", 1),
        ("From submission to start", "latency", 1),
        ("The same, 99th percentile", "latency", 2),
        ("Batches of 1,000 jobs", "batches", 1),
        ("Durable functions", "durable", 1),
    ],
)
def test_a_ratio_divides_two_figures_of_one_table(workload: str, section: str, column: int) -> None:
    for nodes, cell in zip(("one node", "three nodes"), readme_cells(workload), strict=True):
        own = figure(section, f"**Quorate, {nodes}**", column)
        quoted = {peer: float(ratio) for ratio, peer in RATIO.findall(cell)}
        assert quoted
        assert quoted == {
            peer: float(f"{own / figure(section, peer, column):.2g}") for peer in quoted
        }
