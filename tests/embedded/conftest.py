"""Fixtures for the tests of embedded nodes."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from region_site import Site

from cluster.consensus.regions import emptied_node_fencing, failover, lease, switchover_decisions


@pytest.fixture
async def site(
    no_pauses: object,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> AsyncIterator[Site]:
    monkeypatch.setattr(lease, "SILENCE_MIN_S", 0.2)
    monkeypatch.setattr(failover, "DOUBT_S", 1.2)
    monkeypatch.setattr(switchover_decisions, "STEADY_S", 0.1)
    monkeypatch.setattr(emptied_node_fencing, "FIRST_ELECTION_AFTER_S", 0.0)
    made = Site(tmp_path, capfd)
    yield made
    await made.client.close()
    await asyncio.gather(*(node.stop() for node in made.nodes))
