"""Tests a rolling upgrade, a rollback, and that no rollback works after the feature level rises."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from chaos.live.processes import NODE, ROOT, LocalCluster, NodeChild
from cluster.machine.feature_level_support import BASE_LEVEL, HIGHEST_LEVEL
from quorate import Client, Conflict
from tests.e2e.conftest import FLAGS, TASKS, submitting

pytestmark = [
    pytest.mark.counts_work,
    pytest.mark.real,
    pytest.mark.nightly,
    pytest.mark.timeout(180),
]

OLDER = ROOT / "chaos" / "live" / "programs" / "older_node.py"
PAUSE_S = 0.05
READY_S = 90.0  # A start is mostly imports, and test machines are busy.


def install(node: NodeChild, program: Path) -> None:
    """Sets the program with which the node starts from now on."""
    at = next(at for at, word in enumerate(node.argv) if word in (str(NODE), str(OLDER)))
    node.argv[at] = str(program)


async def roll(cluster: LocalCluster, node: NodeChild, program: Path) -> None:
    assert await node.stop() == 0, node.log_text()[-2_000:]
    install(node, program)
    await node.start()
    await cluster.ready(READY_S)


async def levels(cluster: LocalCluster) -> list[int]:
    answers = [await cluster.get("/v1/cluster", node) for node in cluster.nodes]
    return [answer["feature_level"]["level"] for answer in answers]


async def test_a_cluster_is_upgraded_node_by_node_under_load(tmp_path: Path) -> None:
    async with (
        LocalCluster(tmp_path, flags=FLAGS, env={"E2E_FOLDER": str(tmp_path)}, program=OLDER) as up,
        Client(up.urls, retry_seconds=30) as client,
    ):
        await up.worker("w1", TASKS, slots=20)
        first, second, third = up.nodes
        async with submitting(client, "quick", PAUSE_S) as ids:
            await roll(up, first, NODE)
            await roll(up, first, OLDER)  # A rollback is still possible.
            for node in (first, second):
                await roll(up, node, NODE)
            with pytest.raises(
                Conflict, match=f"{third.raft} supports only feature levels up to {BASE_LEVEL}"
            ):
                await client.upgrade()
            await roll(up, third, NODE)
            assert await levels(up) == [BASE_LEVEL] * 3
            assert (await client.upgrade(dry_run=True))["level"] == HIGHEST_LEVEL
            assert (await client.upgrade())["level"] == HIGHEST_LEVEL
            await up.until(lambda: _all_at(up, HIGHEST_LEVEL), "the new level everywhere")
            await second.stop()
            install(second, OLDER)
            await second.start()
            assert await second.wait() == 1
            assert (
                f"cannot start on {second.data}: the data is at feature level {HIGHEST_LEVEL}, "
                f"but this release knows levels up to {BASE_LEVEL}" in second.log_text()
            )
            install(second, NODE)
            await second.start()
            await up.ready(READY_S)
            await up.until(_more(ids, 20), "jobs at the new level")
        await up.until(_completed(client, len(ids)), "every acknowledged job to end", 60)
        executed = (tmp_path / "executions").read_text().split("\n")[:-1]
        assert set(ids) <= {line.split()[0] for line in executed}
        for node in up.nodes:
            assert "cannot read" not in node.log_text()


async def _all_at(cluster: LocalCluster, level: int) -> bool:
    return set(await levels(cluster)) == {level}


def _completed(client: Client, count: int) -> Callable[[], Awaitable[bool]]:
    async def reached() -> bool:
        by_status = (await client.stats())["jobs_by_status"]
        return bool(by_status["completed"] >= count)

    return reached


def _more(ids: list[str], count: int) -> Callable[[], Awaitable[bool]]:
    """Returns a condition that holds once `count` more jobs have been acknowledged."""
    wanted = len(ids) + count

    async def reached() -> bool:
        return len(ids) >= wanted

    return reached
