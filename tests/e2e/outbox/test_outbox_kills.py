"""Tests that outbox jobs commit with their orders while applications and relays are killed."""

from pathlib import Path

import pytest

from chaos.live.databases import PostgreSQL
from chaos.live.outbox.fault_schedules import LEAVING, relays_die
from chaos.live.outbox.world import Size, play
from tests.databases import skip_without
from tests.nightly import first

pytestmark = [pytest.mark.counts_work, pytest.mark.real, pytest.mark.timeout(300)]

SIZE = Size(transactions=200, rate=0, nodes=1, applications=1)


@pytest.mark.parametrize("kind", first(1, ["sqlite", "postgresql"]))
async def test_each_committed_order_has_its_jobs_once(kind: str, tmp_path: Path) -> None:
    for package in ("sqlalchemy", "aiosqlite" if kind == "sqlite" else "asyncpg"):
        pytest.importorskip(package)
    if kind == "postgresql":
        skip_without(PostgreSQL)
    verdict = await play(kind, 1, SIZE, relays_die, tmp_path)
    assert verdict.differences == 0, verdict.lines
    assert {f"kill {step}" for step in LEAVING} <= {*verdict.struck}
