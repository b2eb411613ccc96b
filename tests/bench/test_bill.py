"""Tests the totals of a week's bill at full size. `python -m bench.bill` measures its speed."""

from pathlib import Path

import pytest

from bench.bill import measure

pytestmark = [pytest.mark.real, pytest.mark.nightly, pytest.mark.timeout(1_800)]


async def test_ten_million_attempts_add_up_by_tenant_and_by_task(tmp_path: Path) -> None:
    assert (await measure(tmp_path, 10_000_000)).are_right
