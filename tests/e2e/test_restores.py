"""A short round of `python -m chaos.live.restores`; hours of it are for nights."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.live.restores.round import run

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]

SEED = 1


@pytest.mark.nightly
async def test_restores_to_random_moments_have_what_clients_were_told(tmp_path: Path) -> None:
    verdict = await run(tmp_path, SEED, seconds=1.0, moments=10)
    assert verdict.faults == [], str(verdict)
    assert verdict.counts["jobs acknowledged"] >= 80  # each of two clusters waits for as many
    assert verdict.counts["restores"] >= 10
