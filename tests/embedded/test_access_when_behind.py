"""Access control on real nodes whose applied state lacks keys that the cluster has."""

import asyncio
import shutil
import socket
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from msgspec.structs import replace
from region_site import Site, audited, until

from cluster.api.auth import api_keys_from_unapplied_log
from cluster.api.http import consistency
from cluster.consensus.log.durable_position_file import FILE as MARK
from cluster.consensus.read_only_views import connected_peers, has_leader_contact
from cluster.consensus.regions import emptied_node_fencing, failover, lease
from cluster.machine import views
from quorate import Client
from quorate.clients.resources.debug import ASKED
from quorate.errors import Conflict, Unavailable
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
STATUS, METRICS, STALE_READ, DEBUG = LOCAL_ROUTES[:4]
BUNDLE_ROUTES = [("GET", path) for name, path in ASKED.items() if name != "ready.json"]
FILE_KEY = f"qrt_0_{'5e' * 32}"


@pytest.fixture
async def site(
    no_pauses: object,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> AsyncIterator[Site]:
    monkeypatch.setattr(lease, "SILENCE_MIN_S", 0.2)
    monkeypatch.setattr(failover, "RECENT_CONTACT_MS", 200)
    monkeypatch.setattr(failover, "DOUBT_S", 60.0)
    monkeypatch.setattr(api_keys_from_unapplied_log, "ASK_SECONDS", 60.0)
    monkeypatch.setattr(emptied_node_fencing, "FIRST_ELECTION_AFTER_S", 0.0)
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
    key = (await site.client.access.init()).key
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
    assert views.access_activation(restarted.raft.state) is None
    return restarted


@pytest.mark.parametrize("inline_bytes", [1 << 20, 0])
async def test_a_restarted_standby_uses_the_keys_in_the_unapplied_part_of_its_log(
    site: Site, monkeypatch: pytest.MonkeyPatch, inline_bytes: int
) -> None:
    monkeypatch.setattr(api_keys_from_unapplied_log, "INLINE_BYTES_MAX", inline_bytes)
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
    await until(lambda: not has_leader_contact(standby.raft.consensus))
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
        with pytest.raises(Unavailable, match="Send the request to another member"):
            await client.fail_over("us")
        client.transport.nodes.append(f"http://{ahead.settings.http}")
        assert (await client.fail_over("us"))["failover"]["generation"] == 1


@pytest.mark.parametrize("has_keys", [False, True])
async def test_a_node_that_receives_no_entries_asks_the_leader(
    site: Site, monkeypatch: pytest.MonkeyPatch, has_keys: bool
) -> None:
    monkeypatch.setattr(api_keys_from_unapplied_log, "ANSWERS_KEPT_SECONDS", -1)
    primary, standby = await site.start("eu"), await site.start("us")
    acceptor = standby.raft.consensus._core.append_handler
    monkeypatch.setattr(acceptor, "space", FullDisk())
    await (init(site) if has_keys else site.client.submit("t"))
    await until(lambda: standby.raft.commit_index >= primary.raft.applied_index)
    assert not standby.raft.caught_up
    for route in (STATUS, METRICS, STALE_READ):
        assert await status(standby, route) == (503 if has_keys else 200)


async def test_a_failover_reports_the_refusal_of_the_only_node_of_the_region(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(api_keys_from_unapplied_log, "ANSWERS_KEPT_SECONDS", -1)
    monkeypatch.setattr(consistency, "CONFIRM_MS", 1)
    primary, standby = await site.start("eu"), await site.start("us")
    monkeypatch.setattr(standby.raft.consensus._core.append_handler, "space", FullDisk())
    await init(site)
    await until(lambda: standby.raft.commit_index >= primary.raft.applied_index)
    with pytest.raises(Conflict, match=f"{standby.settings.http} refused: .*has not received them"):
        await site.client.fail_over("us")


class FullDisk:
    """Makes a follower treat every append as a heartbeat."""

    is_full = True

    def report_full(self, peer: str) -> None:
        """Leaves the leader uninformed, so that it keeps sending."""


@pytest.fixture
def absent_peer() -> Iterator[str]:
    """The address of a peer that refuses connections."""
    with socket.socket() as absent:
        absent.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{absent.getsockname()[1]}"


async def start_empty(site: Site, peer: str, **more: Any) -> Node:
    http, raft = f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"
    data = site.folder / "empty"
    if not site.nodes:
        site.client = Client(http)  # The fixture closes it.
    return await site.run(
        Settings(http=http, listen=raft, data=data, fsync=False, peers=(peer,), **more)
    )


@pytest.mark.parametrize("join", [False, True])
async def test_a_node_with_an_empty_log_serves_diagnostics_and_stale_reads(
    site: Site, absent_peer: str, join: bool
) -> None:
    peer = (await site.start("")).settings.advertise if join else absent_peer
    node = await start_empty(site, peer, join=join)
    served = [route for route in LOCAL_ROUTES if await status(node, route) != 503]
    assert served == [STATUS, METRICS, STALE_READ, DEBUG]
    assert {await status(node, route) for route in BUNDLE_ROUTES} == {200}


async def test_a_joining_node_serves_nothing_once_a_member_reports_keys(site: Site) -> None:
    first = await site.start("")
    await init(site)
    node = await start_empty(site, first.settings.advertise, join=True)
    await until(lambda: connected_peers(node.raft.consensus))
    assert await statuses(node) == {503}
    assert await status(node, ("GET", "/livez")) == 200


@pytest.mark.real
async def test_a_node_that_kept_only_its_history_serves_no_jobs(
    site: Site, absent_peer: str
) -> None:
    node = await site.start("")
    await (await site.client.submit("t")).cancel()
    await node.stop()
    (site.folder / "empty").mkdir()
    for file in node.settings.data.glob("history.sqlite*"):
        shutil.copy(file, site.folder / "empty")
    node = await start_empty(site, absent_peer)
    assert await status(node, STATUS) == 200
    assert await status(node, STALE_READ) == 503


async def test_the_key_from_the_file_opens_the_diagnostics_of_an_empty_node(
    site: Site, absent_peer: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(consistency, "CONFIRM_MS", 1)
    file = site.folder / "first.key"
    file.write_text(FILE_KEY)
    node = await start_empty(site, absent_peer, access_key_file=file)
    assert {await status(node, route, FILE_KEY) for route in BUNDLE_ROUTES} == {200}
    served = [route for route in LOCAL_ROUTES if await status(node, route, FILE_KEY) != 503]
    assert served == [STATUS, METRICS, DEBUG]
    assert await statuses(node) == {401}
    async with Client(node.settings.http, key=f"qrt_0_{'7a' * 32}", retry_seconds=0) as client:
        with pytest.raises(Unavailable, match="cannot check this API key") as refused:
            await client.cluster()
    assert "consistency=stale" not in str(refused.value)


async def test_the_key_from_the_file_is_ignored_once_the_log_has_other_keys(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(consistency, "CONFIRM_MS", 1)
    primary, standby = await site.start("eu"), await site.start("us")
    admin = await init(site)
    await stop_in_step(primary, standby)
    await primary.stop()
    file = site.folder / "first.key"
    file.write_text(FILE_KEY)
    standby = await restart_without_commit_index(site, standby, access_key_file=file)
    for route in (STATUS, METRICS, DEBUG):
        assert await status(standby, route, FILE_KEY) == 503
        assert await status(standby, route, admin) == 200
