"""Tests the rows, the checks and the tables of bench.breadth, without a cluster."""

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from bench.breadth import measuring
from bench.breadth.aims import AIMS, BASELINE
from bench.breadth.catalogue import ROWS
from bench.breadth.figures import PLAIN_JOB, Figures, faults, rival_of
from bench.breadth.measuring import chosen, measure
from bench.breadth.tables import report
from bench.breadth.workload import Interface
from bench.peers.catalogue import ROOT

CHAIN = "workflows.chain/2/async/one-node"
POOL = "pool.start/8/cli/one-node"
CELERY_POOL = "pool.start/8/celery/redis"


def test_every_aim_names_rows_that_exist() -> None:
    names = {name for aim in AIMS for name in (aim.row, aim.reference)}
    assert names - set(ROWS) == {"", BASELINE}


def test_every_row_of_celery_is_the_rival_of_a_row() -> None:
    of_celery = {name for name, row in ROWS.items() if row.interface is Interface.CELERY}
    assert of_celery <= {rival_of(row) for name, row in ROWS.items() if name not in of_celery}


def test_a_chosen_row_brings_the_rows_with_which_it_is_compared() -> None:
    names = {row.name for row in chosen("pool.start/*/cli")}
    assert names == {POOL, CELERY_POOL, PLAIN_JOB, rival_of(ROWS[PLAIN_JOB])}


def test_a_pattern_without_a_row_is_refused() -> None:
    with pytest.raises(ValueError, match="no row matches pol"):
        chosen("jobs,pol")


def test_the_tables_show_medians_ratios_and_aims() -> None:
    own = Figures({PLAIN_JOB: [1, 2, 1], POOL: [600, 1200, 900], CELERY_POOL: [500, 600, 600]})
    lines = report([ROWS[POOL]], own, Figures({POOL: [3000, 3000, 3000]})).splitlines()
    assert lines[2].strip("| ").split(" | ") == [
        POOL,
        "start",
        "900",
        "600 (600 to 900)",
        "1.5 (1.2 to 2)",
        "3,000",
        "0.3 (0.2 to 0.4)",
    ]
    assert lines[-1].endswith("prefork pool | 1.5 | 1 | **missed** |")


@pytest.mark.parametrize(
    ("costs", "has_regressed"),
    [
        ([1.3] * 7, True),
        ([1.2], False),
        ([9.0, 1.0], False),
        ([9.0] * 6 + [1.0], False),
    ],
)
async def test_a_regression_shows_in_each_of_six_further_rounds(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, costs: list[float], has_regressed: bool
) -> None:
    left = iter(costs)

    async def take_turns(
        setup: object, rows: object, checkouts: list[tuple[Path, Figures]]
    ) -> None:
        for code, figures in checkouts:
            figures.costs[CHAIN] = [next(left) if code == ROOT else 1.0]

    monkeypatch.setattr(measuring, "_take_turns", take_turns)
    own, baseline = await measure([ROWS[CHAIN]], 1, tmp_path)
    assert (own.costs, list(left)) == ({CHAIN: costs[:1]}, [])
    assert own.regressed == [CHAIN] * has_regressed
    assert bool(faults(own, baseline)) == has_regressed


def test_a_feature_that_only_the_baseline_lacks_is_named_and_is_no_fault() -> None:
    own, baseline = Figures({CHAIN: [1.0]}), Figures(lacking={CHAIN})
    assert "| lacks the feature |" in report([ROWS[CHAIN]], own, baseline)
    assert faults(own, baseline) == []
    assert faults(baseline, own) == [f"{CHAIN} needs a name that this checkout lacks"]


@pytest.mark.real
async def test_a_baseline_runs_its_own_code_and_its_outcomes_are_checked(tmp_path: Path) -> None:
    shutil.copytree(ROOT / "quorate", tmp_path / "quorate")
    with (tmp_path / "quorate/testing/__init__.py").open("a") as source:
        source.write("\nasync def run_task(*arguments): return 'wrong'\n")
    row = replace(ROWS["testing.run-task/1/async/no-server"], count=1)
    own, baseline = await measure([row], 1, tmp_path)
    assert own.cost(row.name) > 0
    (fault,) = faults(own, baseline)
    assert fault.startswith(f"{row.name} failed on the baseline")
    assert fault.endswith("expected [0], got ['wrong']")
