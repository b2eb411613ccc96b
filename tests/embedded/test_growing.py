"""One embedded node gets two more, in the right way and in the wrong ways."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace
from region_site import Site, until

from cluster.services.nodes.health import failing_checks
from quorate import Client, QuorateError, Scheduler, embedded
from quorate.node import Node, NodeStartError, Settings
from quorate.testing import free_port


@pytest.fixture
def machines(tmp_path: Path) -> list[dict[str, Any]]:
    peers = tuple(f"127.0.0.1:{free_port()}" for _ in range(3))
    return [
        {
            "listen": address,
            "http": f"127.0.0.1:{free_port()}",
            "data": tmp_path / str(number),
            "peers": peers,
            "cluster_secret": "a long enough shared secret",
        }
        for number, address in enumerate(peers)
    ]


async def submit_alone(data: Path) -> str:
    app = Scheduler(name="shop")
    async with embedded(app, data=data) as node, Client(node.url) as client:
        return (await client.submit("simulate", key="order-7", delay="1d")).id


async def test_an_embedded_node_moves_and_grows(machines: list[dict[str, Any]]) -> None:
    old, *new = machines
    job_id = await submit_alone(old["data"])
    async with AsyncExitStack() as stack:
        first = embedded(Scheduler(name="shop"), settings=Settings(**old))
        async with first, Client(old["http"]) as client:
            for machine in new:
                with pytest.raises(NodeStartError, match="QUORATE_JOIN"):
                    await stack.enter_async_context(
                        embedded(Scheduler(name="shop"), settings=Settings(**machine))
                    )
                joining = embedded(Scheduler(name="shop"), settings=Settings(**machine, join=True))
                await stack.enter_async_context(joining)
                await client.members.add(machine["listen"])
                await joining.ready()
        async with Client([machine["http"] for machine in new]) as client:
            assert (await client.submit("simulate", key="other", delay="1d")).id != job_id
            assert (await client.submit("simulate", key="order-7", delay="1d")).id == job_id


async def test_two_clusters_show_in_status_and_readiness(machines: list[dict[str, Any]]) -> None:
    await submit_alone(machines[0]["data"])
    async with Node(Settings(**machines[1] | {"peers": ()})) as alone:
        await alone.ready()
    old = Node(Settings(**machines[0]))
    new = Node(Settings(**machines[1], join=True))
    nodes = [old, new]
    try:
        await asyncio.gather(*(node.start() for node in nodes))
        await until(lambda: "one_cluster" in failing_checks(new.parts))
        await until(lambda: not failing_checks(old.parts))
        for node in nodes:
            async with Client(node.settings.http, follow_members=False) as client:
                status = await client.cluster()
            assert status["ready"] == (node is old)
            assert "another cluster" in " ".join(status["warnings"])
        # A new client asks the first address, which is in the second cluster.
        async with Client([new.settings.http, old.settings.http], retry_seconds=2) as client:
            with pytest.raises(QuorateError, match="clusters"):
                await client.submit("simulate")
    finally:
        await asyncio.gather(*(node.stop() for node in nodes))


async def test_the_advice_for_a_new_voter_with_old_data(machines: list[dict[str, Any]]) -> None:
    first, used = (
        embedded(Scheduler(name="shop"), settings=Settings(**machine | {"peers": ()}))
        for machine in machines[:2]
    )
    async with first, used, Client(first.url) as client:
        await first.ready()
        assert first.node is not None
        await first.node.raft.consensus.add_member(machines[1]["listen"], 30_000)
        await asyncio.sleep(2)
        warnings = " ".join((await client.cluster())["warnings"])
        assert f"`quorate cluster add {machines[1]['listen']}`" in warnings
        assert used.failure is None  # A mistyped `add` does not disturb another cluster.


async def test_a_successor_at_the_same_address_is_refused_with_advice_that_works(
    site: Site,
) -> None:
    *_, dead = [await site.start("eu", learner=False) for _ in range(3)]
    await dead.stop()
    address = dead.settings.advertise
    code, _, complaint = await site.command("replace", address, address, "--force")
    assert code == 1 and f"`quorate cluster remove {address}`" in complaint
    assert f"`quorate cluster add {address}`" in complaint
    assert len(await site.client.members.list()) == 3

    assert (await site.command("remove", address))[0] == 0
    await site.run(replace(dead.settings, data=site.folder / "successor"))
    assert (await site.command("add", address))[0] == 0
    assert [member.standing for member in await site.client.members.list()] == ["voter"] * 3
