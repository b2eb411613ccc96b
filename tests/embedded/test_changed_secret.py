"""The cluster secret changes node by node, and nothing that depends on it stops working."""

import asyncio
import json
from itertools import permutations
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace
from region_site import Site, start_and_be_fenced, until

from cluster.services.access.principals import Keyring
from cluster.services.nodes.health import failing_checks
from cluster.settings import SettingsError
from quorate import Client, QuorateError
from quorate.clients.switchover_and_failover import fail_over
from quorate.node import Node, Settings
from quorate.testing import free_port

OLD = "the secret before the change"
NEW = "the secret after the change"
ROUNDS = [
    {"cluster_secret": OLD, "accepted_cluster_secret": NEW},
    {"cluster_secret": NEW, "accepted_cluster_secret": OLD},
    {"cluster_secret": NEW, "accepted_cluster_secret": None},
]


async def restart(site: Site, node: Node, **changes: Any) -> Node:
    await node.stop()
    site.nodes.remove(node)
    return await site.run(replace(node.settings, **changes))


def is_linked(node: Node) -> bool:
    return all(peer.connected for peer in node.raft.consensus.peers())


async def test_nodes_accept_each_other_after_every_restart(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    for _ in range(3):
        await site.start("eu", learner=False, cluster_secret=OLD)
    await site.require_keys(monkeypatch)
    old_token = Keyring.of(site.nodes[0].parts).node_token()
    for secrets in ROUNDS:
        for node in list(site.nodes):
            await (await restart(site, node, **secrets)).ready()
            await until(lambda: all(map(is_linked, site.nodes)))
            await site.client.submit("t", delay="1d")
            for asking, asked in permutations(site.nodes, 2):
                peers = {peer.id: peer for peer in asking.raft.consensus.peers()}
                await asking.fetcher.history_of(peers[asked.raft.node_id])
    assert (await site.client.cluster())["warnings"] == []

    async with Client(site.nodes[0].settings.http, key=old_token) as client:
        with pytest.raises(QuorateError) as refusal:
            await client.cluster()
    assert refusal.value.status == 401
    outdated = await restart(site, site.nodes[0], cluster_secret=OLD)
    await asyncio.sleep(5)
    assert not any(peer.connected for peer in outdated.raft.consensus.peers())


@pytest.mark.parametrize(("rounds", "secret"), [(2, OLD), (3, NEW)])
@pytest.mark.parametrize("is_emptied", [False, True])
async def test_an_old_primary_that_missed_the_change_is_fenced(
    site: Site, rounds: int, secret: str, is_emptied: bool
) -> None:
    primary = await site.start("eu", cluster_secret=OLD)
    standby = await site.start("us", cluster_secret=OLD)
    await primary.stop()
    await fail_over(site.client, "us")
    for secrets in ROUNDS[:rounds]:
        standby = await restart(site, standby, **secrets)
    await standby.ready()
    data = site.folder / "emptied" if is_emptied else primary.settings.data
    settings = replace(primary.settings, data=data, cluster_secret=secret)
    async with asyncio.timeout(60):
        await start_and_be_fenced(site, Mock(settings=settings))


@pytest.mark.parametrize("is_from_earlier_release", [False, True])
async def test_a_second_cluster_is_still_noticed(site: Site, is_from_earlier_release: bool) -> None:
    first = await site.start("eu", cluster_secret=NEW)
    second = await site.run(
        Settings(
            http=f"127.0.0.1:{free_port()}",
            listen=f"127.0.0.1:{free_port()}",
            data=site.folder / "second",
            cluster_secret=OLD,
        )
    )
    await first.ready()
    await second.ready()
    if is_from_earlier_release:
        path = second.settings.data / "identity.json"
        identity = json.loads(path.read_text())
        del identity["founded_with_secret"]
        path.write_text(json.dumps(identity))
    for secrets in ROUNDS:
        second = await restart(site, second, **secrets)
    second = await restart(site, second, join=True, peers=(first.raft.node_id,))
    await until(lambda: "one_cluster" in failing_checks(second.parts))


def test_the_accepted_secret_is_checked_and_masked() -> None:
    with pytest.raises(SettingsError, match="but cluster_secret is not"):
        Settings(accepted_cluster_secret=NEW)
    with pytest.raises(SettingsError, match="accepted_cluster_secret is empty"):
        Settings(cluster_secret=OLD, accepted_cluster_secret="")
    settings = Settings(cluster_secret=OLD, accepted_cluster_secret=f"{OLD}, longer")
    assert "longer" not in repr(settings) + settings.without_secrets(f"{OLD}, longer")
