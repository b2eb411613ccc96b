"""Access control on real nodes whose applied state lacks keys that the cluster has."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from msgspec.structs import replace
from test_regions import Site, audited, until

from cluster.api.access import unapplied_keys
from cluster.api.http import consistency
from cluster.consensus.log.durable_position_file import FILE as MARK
from cluster.consensus.read_only_views import connected_peers, hears_leader
from cluster.consensus.regions import failover, lease
from cluster.machine import views
from quorate import Client
from quorate.node import Node, Settings
from quorate.testing import free_port

FAILOVER = ("POST", "/v1/cluster/failover", {"to": "us"})
LOCAL_ROUTES = (
    ("GET", "/v1/cluster"),
    ("GET", "/metrics"),
    ("GET", "/v1/jobs?consistency=stale"),
    ("GET", "/v1/debug"),
    ("GET", "/v1/stats/stream"),
    ("GET", "/v1/cluster/log"),
    ("GET", "/v1/cluster/log/entries?after=1"),
    ("GET", "/v1/cluster/history"),
    ("POST", "/v1/cluster/backup?consistency=stale"),
    ("POST", "/v1/cluster/lease", {"seconds": 0}),
    FAILOVER,
)
STATUS, METRICS, STALE_READ = LOCAL_ROUTES[:3]


@pytest.fixture
async def site(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> AsyncIterator[Site]:
    monkeypatch.setattr(lease, "SILENCE_MIN_S", 0.2)
    monkeypatch.setattr(failover, "HEARD_WITHIN_MS", 200)
    monkeypatch.setattr(failover, "DOUBT_S", 60.0)
    monkeypatch.setattr(unapplied_keys, "ASK_SECONDS", 60.0)
    made = Site(tmp_path, capfd)
    yield made
    await made.client.close()
    await asyncio.gather(*(node.stop() for node in made.nodes))


async def status(node: Node, route: tuple[Any, ...], key: str = "") -> int:
    method, path, *body = route
    url, headers = f"http://{node.settings.http}{path}", {"X-Quorate-Key": key}
    async with aiohttp.request(method, url, json=next(iter(body), None), headers=headers) as answer:
        return answer.status


async def statuses(node: Node) -> set[int]:
    return {await status(node, route) for route in LOCAL_ROUTES}


async def init(site: Site) -> str:
    key = (await site.client.access.init(grace=0)).key
    await site.client.close()
    site.client = Client(site.nodes[0].settings.http, key=key, retry_seconds=60)
    return key


async def stop_in_step(primary: Node, standby: Node) -> None:
    await until(lambda: standby.raft.applied_index >= primary.raft.applied_index)
    await standby.stop()


async def restart_without_commit_index(site: Site, node: Node, **settings: Any) -> Node:
    """The commit index is written late and never synced, so a crash may lose it."""
    (node.settings.data / "journal" / MARK).unlink(missing_ok=True)
    restarted = await site.run(replace(node.settings, **settings))
    assert views.opening(restarted.raft.state) is None
    return restarted


@pytest.mark.parametrize("inline_bytes", [1 << 20, 0])
async def test_a_restarted_standby_uses_the_keys_in_the_unapplied_part_of_its_log(
    site: Site, monkeypatch: pytest.MonkeyPatch, inline_bytes: int
) -> None:
    monkeypatch.setattr(unapplied_keys, "INLINE_BYTES_MAX", inline_bytes)
    primary, standby = await site.start("eu"), await site.start("us")
    admin, access = await init(site), site.client.access
    viewer, revoked, rotated = [await access.create(name, "viewer") for name in "abc"]
    deleted = await access.create("d", "viewer", tenant="red")
    await access.revoke(revoked.id)
    renewed = await access.rotate(rotated.id, overlap=0)
    await site.client.transport.request("DELETE", "/v1/tenants/red")
    await stop_in_step(primary, standby)
    await primary.stop()
    standby = await restart_without_commit_index(site, standby)
    with monkeypatch.context() as patch:
        patch.setattr(consistency, "CONFIRM_MS", 1)  # An unknown key waits for a leader.
        assert await statuses(standby) == {401}
        assert await status(standby, FAILOVER, viewer.key) == 403
        for key in (viewer, renewed):
            assert await status(standby, STALE_READ, key.key) == 200
        for key in (revoked, rotated, deleted):
            assert await status(standby, STATUS, key.key) == 503
    async with Client(standby.settings.http, key=admin) as client:
        assert (await client.cluster())["access"] == "on"
        assert (await client.fail_over("us"))["failover"]["generation"] == 1
    await until(lambda: audited(standby, "fail over"))


async def test_a_running_standby_uses_a_key_whose_commit_it_has_not_seen(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    primary, standby = await site.start("eu"), await site.start("us")
    core = standby.raft.consensus._core
    monkeypatch.setattr(core.applier, "apply", lambda commit: None)
    admin = await init(site)
    await until(lambda: core.journal.last_index >= primary.raft.applied_index)
    await primary.stop()
    await until(lambda: not hears_leader(standby.raft.consensus))
    assert await statuses(standby) == {401}
    assert await status(standby, METRICS, admin) == 200


async def test_the_recovery_key_permits_a_failover(site: Site) -> None:
    primary, standby = await site.start("eu"), await site.start("us")
    await init(site)
    await stop_in_step(primary, standby)
    await primary.stop()
    file, key = site.folder / "recovery.key", f"qrt_0_{'5e' * 32}"
    file.write_text(key)
    standby = await restart_without_commit_index(site, standby, access_recovery_key_file=file)
    assert await status(standby, FAILOVER) == 401
    assert await status(standby, FAILOVER, key) == 200


async def test_a_restarted_standby_of_a_cluster_without_keys_needs_none(site: Site) -> None:
    primary, standby = await site.start("eu"), await site.start("us")
    await stop_in_step(primary, standby)
    await primary.stop()
    standby = await restart_without_commit_index(site, standby)
    for route in (STATUS, METRICS, STALE_READ, FAILOVER):
        assert await status(standby, route) == 200


async def test_a_member_that_missed_the_keys_learns_of_them_from_another(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    primary, behind, ahead = [await site.start(region) for region in ("eu", "us", "us")]
    await stop_in_step(primary, behind)
    admin = await init(site)
    await stop_in_step(primary, ahead)
    await primary.stop()
    behind, surveying, survey = await site.run(behind.settings), asyncio.Event(), failover._survey

    async def observed_survey(core: Any) -> Any:
        surveying.set()
        await until(lambda: serving and connected_peers(behind.raft.consensus))
        return await survey(core)

    serving: list[Node] = []
    monkeypatch.setattr(failover, "_survey", observed_survey)
    early = asyncio.create_task(status(behind, FAILOVER))  # No other member is up yet.
    await surveying.wait()
    serving.append(await restart_without_commit_index(site, ahead))
    assert await early == 503
    assert await statuses(behind) == {503}
    async with Client(behind.settings.http, key=admin) as client:
        client.transport.nodes.append(f"http://{ahead.settings.http}")
        assert (await client.fail_over("us"))["failover"]["generation"] == 1


@pytest.mark.parametrize("has_keys", [False, True])
async def test_a_node_that_receives_no_entries_asks_the_leader(
    site: Site, monkeypatch: pytest.MonkeyPatch, has_keys: bool
) -> None:
    monkeypatch.setattr(unapplied_keys, "ANSWERS_KEPT_SECONDS", -1)
    primary, standby = await site.start("eu"), await site.start("us")
    acceptor = standby.raft.consensus._core.acceptor
    monkeypatch.setattr(acceptor, "space", FullDisk())
    await (init(site) if has_keys else site.client.submit("t"))
    await until(lambda: standby.raft.commit_index >= primary.raft.applied_index)
    assert not standby.raft.caught_up
    for route in (STATUS, METRICS, STALE_READ):
        assert await status(standby, route) == (503 if has_keys else 200)


class FullDisk:
    """Makes a follower treat every append as a heartbeat."""

    is_out = True

    def tell(self, peer: str) -> None:
        """Leaves the leader uninformed, so that it keeps sending."""


async def test_a_node_with_an_empty_log_serves_no_data(site: Site) -> None:
    first = await site.start("")

    def settings(name: str, **more: Any) -> Settings:
        http, raft = f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"
        return Settings(http=http, listen=raft, data=site.folder / name, fsync=False, **more)

    joining = await site.run(settings("joining", join=True, peers=(first.settings.advertise,)))
    assert await statuses(joining) == {503}
    assert await status(joining, ("GET", "/livez")) == 200
    with socket.socket() as absent:  # A peer that refuses connections.
        absent.bind(("127.0.0.1", 0))
        wiped = await site.run(settings("wiped", peers=(f"127.0.0.1:{absent.getsockname()[1]}",)))
        served = [route for route in LOCAL_ROUTES if await status(wiped, route) != 503]
        await wiped.stop()
    assert served == [STATUS, METRICS]
