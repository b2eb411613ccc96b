"""Generated Celery programs give the same ledger on Redis and on Quorate."""

from pathlib import Path

import pytest

pytest.importorskip("celery")

from .programs import differences, running_quorate

pytestmark = [pytest.mark.real, pytest.mark.nightly, pytest.mark.timeout(600)]


@pytest.mark.parametrize("seed", range(54))
def test_a_program_has_the_same_ledger(seed: int, tmp_path: Path) -> None:
    with running_quorate(tmp_path) as quorate:
        assert differences(seed, quorate, tmp_path / "program") == {}
