"""Tests the feature level at which a new cluster starts."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from region_site import until

from cluster.machine.feature_level_support import HIGHEST_LEVEL, OLDEST_SERVED_LEVEL
from cluster.services.nodes.health import failing_checks
from quorate import Client
from quorate.node import Node, NodeStartError, Settings
from quorate.testing import free_port

EARLIER = HIGHEST_LEVEL - 1


class EarlierNode(Node):
    highest_level = EARLIER


class Founders:
    """Three nodes that name each other as peers. The test starts each by its number."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.addresses = [f"127.0.0.1:{free_port()}" for _ in range(3)]
        self._http = [f"127.0.0.1:{free_port()}" for _ in range(3)]
        self.client = Client(self._http[:2], retry_seconds=60)
        self.nodes: dict[int, Node] = {}

    async def start(self, number: int, release: type[Node] = Node, **more: Any) -> Node:
        if number in self.nodes:
            await self.nodes[number].stop()
        own = self.addresses[number]
        settings = Settings(
            http=self._http[number], listen=own, data=self._folder / str(number), fsync=False,
            peers=tuple(each for each in self.addresses if each != own), drain_seconds=0.1, **more,
        )  # fmt: skip
        self.nodes[number] = release(settings)
        with suppress(NodeStartError):  # The node's `failure` has the reason.
            await self.nodes[number].start()
        return self.nodes[number]

    async def start_and_lose_the_last(self, **limit: Any) -> None:
        """Start all nodes, and stop the last one before the cluster's first batch."""
        may_open = False
        for number, more in enumerate(({}, {}, limit)):
            node = await self.start(number, **more)
            node.raft.epoch_opener.hold(lambda: may_open)
        await until(lambda: all(node.raft.leader_id for node in self.nodes.values()))
        await self.nodes[2].stop()
        may_open = True

    async def refusal(self, number: int, **limit: Any) -> str:
        node = await self.start(number, **limit)
        await until(lambda: node.failure)
        return await node.ended() or ""

    async def level(self) -> int:
        await self.client.submit("probe")
        status = await self.client.cluster(consistency="leader")  # A follower may lag.
        return int(status["feature_level"]["level"])


@pytest.fixture
async def founders(tmp_path: Path) -> AsyncIterator[Founders]:
    made = Founders(tmp_path)
    yield made
    await made.client.close()
    await asyncio.gather(*(node.stop() for node in made.nodes.values()))


async def test_a_new_cluster_serves_at_its_level_from_the_first_request(founders: Founders) -> None:
    early = asyncio.gather(
        *(founders.client.submit(name, key="order-7") for name in ("charge", "ship"))
    )
    nodes = [await founders.start(number) for number in range(3)]
    for node in nodes:
        await until(lambda: any(not failing_checks(each.parts) for each in nodes))
        assert failing_checks(node.parts) or node.raft.feature_level == HIGHEST_LEVEL
    assert len({job.id for job in await early}) == 2
    assert await founders.level() == HIGHEST_LEVEL


async def test_a_follower_is_not_ready_before_the_cluster_has_its_level(founders: Founders) -> None:
    nodes = [await founders.start(number) for number in range(3)]
    for node in nodes:
        node.raft.epoch_opener.hold(lambda: False)
    await until(lambda: all(node.raft.caught_up for node in nodes))
    assert all("epoch_open" in failing_checks(node.parts) for node in nodes)


@pytest.mark.parametrize("limit", [{"release": EarlierNode}, {"feature_level_max": EARLIER}])
async def test_a_founder_limits_the_level_even_while_it_is_away(
    founders: Founders, limit: dict[str, Any]
) -> None:
    await founders.start_and_lose_the_last(**limit)
    assert await founders.level() == EARLIER
    await founders.start(0)  # Its state is empty until it has replayed its log as the leader.
    assert await founders.level() == EARLIER


@pytest.mark.parametrize(
    ("limit", "reason"),
    [
        ({"release": EarlierNode}, f"Use a release that knows level {HIGHEST_LEVEL}"),
        ({"feature_level_max": EARLIER}, f"feature_level_max is {EARLIER}. Remove that setting"),
    ],
)
async def test_a_late_founder_with_a_lower_level_stops_until_it_is_corrected(
    founders: Founders, limit: dict[str, Any], reason: str
) -> None:
    await founders.start_and_lose_the_last()
    job = await founders.client.submit("charge")
    assert reason in await founders.refusal(2, **limit)
    if "release" not in limit:  # The earlier release refuses to start, as in `test_level_file`.
        assert reason in await founders.refusal(2, **limit)
    late = await founders.start(2)
    await until(lambda: int(job.id) in late.raft.state.tables.jobs)


async def test_a_cap_below_the_level_does_not_stop_an_established_member(
    founders: Founders,
) -> None:
    await founders.start(0)
    await founders.start(2)
    await (await founders.start(1)).ready()
    await founders.start(1, feature_level_max=EARLIER)
    assert await founders.level() == HIGHEST_LEVEL


async def test_a_cap_below_the_served_levels_is_refused_before_anything_is_written(
    tmp_path: Path,
) -> None:
    node = Node(Settings(data=tmp_path / "data", feature_level_max=OLDEST_SERVED_LEVEL - 1))
    with pytest.raises(NodeStartError, match=r"Remove that setting.*stop every node"):
        await node.start()
    assert not (tmp_path / "data").exists()
