"""Tests that the simulated workers of row P11 still work with the current leader."""

from __future__ import annotations

import pytest

from bench.rows import p11_workers


@pytest.mark.slow
def test_a_small_fleet_completes_what_it_is_given(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(p11_workers, "TOGETHER", 50)
    monkeypatch.setattr(p11_workers, "LOST", 50)
    results = p11_workers._run(200)
    assert [result.holds for result in results] == [True] * 3
