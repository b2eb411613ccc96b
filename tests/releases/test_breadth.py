"""No feature is clearly slower than in the last release. This test needs the machine to itself."""

from pathlib import Path

import pytest

from bench.breadth.figures import faults
from bench.breadth.measuring import chosen, measure
from bench.breadth.setups import obstacle
from bench.breadth.tables import report
from bench.breadth.workload import Setup
from tests.releases import LAST_RELEASE, RELEASES, ROOT, unpack

pytestmark = [pytest.mark.real, pytest.mark.nightly]


@pytest.mark.timeout(28 * 60)
async def test_no_feature_has_become_clearly_slower(tmp_path: Path) -> None:
    if why := obstacle(Setup.POSTGRES):
        pytest.skip(why)
    last_release = unpack(RELEASES[LAST_RELEASE], tmp_path, "node.py", "cluster", "quorate")
    rows = [row for row in chosen() if row.setup is not Setup.CELERY]
    own, baseline = await measure(rows, 1, last_release)
    (ROOT / "build").mkdir(exist_ok=True)
    tables = report(rows, own, baseline)
    (ROOT / "build/release-breadth.md").write_text(f"{tables}\n", encoding="utf-8")
    assert faults(own, baseline) == []
