"""Runs the storage benchmark at a small size, on real nodes that are short of memory."""

from pathlib import Path

import pytest

from bench.storage.__main__ import run_load
from bench.storage.loads import Run
from chaos.live.processes import LocalCluster

pytestmark = [pytest.mark.counts_work, pytest.mark.real]


async def test_a_node_without_room_for_a_copy_of_itself_takes_a_snapshot(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path, 1, ["--memory-limit-mb", "150"]) as cluster:
        run = Run(cluster, 150 << 20, is_full_size=False)
        await run.submit(range(1_500))
        await run.account()
        assert (await cluster.get("/v1/cluster"))["storage"]["memory"]["fill_ratio"] > 0.45
        assert await run.backup() > 1_000_000
        await run.restart()
        assert (await cluster.jobs())["pending"] == 1_500


@pytest.mark.nightly
@pytest.mark.timeout(900)
@pytest.mark.parametrize("load", ["backlog", "dead_letters", "events"])
async def test_a_tenth_of_each_load_meets_its_targets(load: str, tmp_path: Path) -> None:
    assert await run_load(load, tmp_path, 0.1) == []
