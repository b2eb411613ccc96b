"""Tests a few simulated power losses. For long runs, use `python -m chaos.live.power`."""

from pathlib import Path

import pytest

from chaos.live.power.build_recorder import NoRecorderError, recorder
from chaos.live.power.run import Lives, Report, recording

pytestmark = [pytest.mark.real, pytest.mark.timeout(240)]

SEED = 5


@pytest.fixture(autouse=True)
def needs_a_compiler() -> None:
    try:
        recorder()
    except NoRecorderError as error:
        pytest.skip(str(error))


@pytest.mark.counts_work
@pytest.mark.nightly
@pytest.mark.parametrize("scrubs", [False, True])
async def test_nothing_acknowledged_is_lost_in_a_power_loss(tmp_path: Path, scrubs: bool) -> None:
    report = Report(SEED)
    async with recording(tmp_path) as (fork_server, log):
        for nodes in (1, 3):
            lives = Lives(fork_server, log, nodes, f"{SEED}.{nodes}", report, scrubs=scrubs)
            await lives.live(0, losses=3)
    assert report.faults == [], str(report)
    assert report.losses.total() >= 6
    assert report.figures["jobs held against"] > 0


async def test_a_node_that_does_not_sync_is_detected(tmp_path: Path) -> None:
    report = Report(SEED)
    async with recording(tmp_path) as (fork_server, log):
        await Lives(fork_server, log, 1, f"{SEED}", report, ["--no-fsync"]).live(0, losses=8)
    assert any("is lost" in it or "is corrupt" in it for it in report.faults)
