"""A job costs no more than in the last release. These tests need the machine to themselves."""

import shutil
from pathlib import Path

import pytest

from bench import release_cost
from bench.release_cost import NODE_CALLS, WORKLOADS
from tests.releases import LAST_RELEASE, RELEASES, ROOT, unpack

pytestmark = [pytest.mark.real, pytest.mark.nightly]

SOURCE = ("cluster", "quorate")
WASTE = """
from cluster.machine.reducers.registry import REDUCERS as _REDUCERS

def _wasteful(reducer):
    def reduce(state, command, effects):
        for _ in command.job_ids * 20:
            (lambda: None)()
        return reducer(state, command, effects)
    return reduce

_REDUCERS[CompleteJobs] = _wasteful(_REDUCERS[CompleteJobs])
"""


async def test_a_job_costs_no_more_than_in_the_last_release(tmp_path: Path) -> None:
    last_release = unpack(RELEASES[LAST_RELEASE], tmp_path / "code", "node.py", *SOURCE)
    comparisons = await release_cost.compare(last_release, tmp_path)
    table = release_cost.table(comparisons)
    (ROOT / "build").mkdir(exist_ok=True)
    (ROOT / "build/release-cost.md").write_text(f"{table}\n", encoding="utf-8")
    assert not any(each.is_regression for each in comparisons), table


async def test_the_comparison_notices_batches_that_became_expensive(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    wasteful = tmp_path / "code"
    for name in SOURCE:
        shutil.copytree(ROOT / name, wasteful / name)
    shutil.copy(ROOT / "node.py", wasteful)
    hot_path = wasteful / "cluster/machine/reducers/attempts/assign_and_complete.py"
    with hot_path.open("a") as source:
        source.write(WASTE)
    monkeypatch.setattr(release_cost, "ROOT", wasteful)
    batches = [each for each in WORKLOADS if each.name == "batches"]
    comparisons = await release_cost.compare(ROOT, tmp_path, batches)
    assert NODE_CALLS in [each.measure for each in comparisons if each.is_regression]
