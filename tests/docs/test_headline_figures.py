"""Tests that the README gives the current figures of the comparison, rounded."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
FIGURE = r"\| ([\d,.]+) "


@pytest.mark.parametrize(
    ("row", "section"),
    [
        ("One job per call", "matched"),
        ("From submission to start", "latency"),
        ("Batches of 1,000 jobs", "batches"),
        ("Durable functions", "durable"),
    ],
)
def test_a_quoted_figure_is_that_of_the_comparison(row: str, section: str) -> None:
    comparison = (ROOT / "docs/judge/comparison.md").read_text(encoding="utf-8")
    table = comparison.split(f"<!-- generated: {section} -->")[1]
    (line,) = re.findall(rf"(?m)^\| \[?{row}.*", (ROOT / "README.md").read_text(encoding="utf-8"))
    for nodes, quoted in zip(("one node", "three nodes"), re.findall(FIGURE, line), strict=True):
        measured = re.findall(rf"\*\*Quorate, {nodes}\*\* {FIGURE}", table)[0]
        assert float(quoted.replace(",", "")) == pytest.approx(
            float(measured.replace(",", "")), rel=0.05
        )
