"""The directory of cells stays correct under lost messages, outages and restarts."""

from __future__ import annotations

import pytest

from chaos.sim.cells import simulate
from cluster.cells import directory_replication


@pytest.mark.parametrize("seed", range(3))
def test_a_few_cells_agree_although_every_copy_comes_in_parts(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(directory_replication, "ANSWER_ROWS", 7)
    monkeypatch.setattr(directory_replication, "COMMAND_ROWS", 3)
    counts = simulate(seed, cells=5, tenants=100)
    assert counts["jobs"] == 100
    assert all(counts[each] for each in ("lost messages", "cells behind", "confirmed revocations"))


def test_the_simulation_notices_a_home_that_does_not_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    async def nobody_behind(self: directory_replication.Publisher) -> list[str]:
        return []

    monkeypatch.setattr(directory_replication.Publisher, "await_copies", nobody_behind)
    with pytest.raises(AssertionError, match="lacks a key"):
        simulate(0, cells=5, tenants=100)


@pytest.mark.nightly
@pytest.mark.timeout(900)
def test_64_cells_serve_10000_tenants() -> None:
    counts = simulate(1, cells=64, tenants=10_000)
    assert counts["jobs"] == 10_000
    assert counts["confirmed revocations"] > 300
