"""Tests, on three nodes, that a living but sick node is reported and does not lead."""

import asyncio
import errno
import json
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import aiohttp
import pytest
from region_site import Site, until

from cluster.actors.health.checks import CHECKS
from cluster.actors.storage.room_gate import NEW_JOBS
from cluster.actors.time.clock_skew_monitor import PeerUnreachableError
from cluster.consensus.network.peer_connection import PeerLink
from cluster.consensus.public_types import SnapshotError
from cluster.history.record_types import HistoryError
from cluster.raft_state import RaftState
from cluster.vitals.budgets import MIB, DiskUse
from quorate import Client, QuorateError
from quorate.node import Node

CALM = {"heartbeat_ms": 250, "election_min_ms": 1000, "election_max_ms": 2000}


async def three(site: Site, *regions: str, **settings: Any) -> list[Node]:
    for region in regions or ("", "", ""):
        await site.start(region, learner=False, **CALM, **settings)
    await asyncio.sleep(8)
    return site.nodes


def set_free_space(node: Node, free_mb: int) -> None:
    node.budgets.disk = DiskUse(4000 * MIB, free_mb * MIB, journal=16 * MIB, reserve=200 * MIB)
    node.account._update_disk_share()


@contextmanager
def sick(node: Node, check: str) -> Iterator[None]:
    consensus: Any = node.raft.consensus
    with pytest.MonkeyPatch.context() as patch, ExitStack() as cure:
        if check == "disk_room":
            patch.setattr(node.budgets, "measure", lambda: node.budgets.disk)
            set_free_space(node, 0)
            cure.callback(set_free_space, node, 3000)
        elif check == "memory_room":
            patch.setattr(node.vitals.memory, "note", Mock())
            patch.setattr(node.vitals.memory, "is_exhausted", True)
        elif check == "disk_answers":
            patch.setattr(consensus._core.disk_watch, "pending_write_s", lambda: 60)
        elif check == "snapshots":
            patch.setattr(consensus._snapshotter._runner, "run", Mock(side_effect=SnapshotError))
            consensus._snapshotter._start()
        elif check == "history":
            node.history._requeue_failed_write(False, HistoryError("disk I/O error"))
            cure.callback(node.history._write, 0, 0, False, durable=False)
        elif check == "api_reach":
            connect = aiohttp.TCPConnector._create_connection

            async def refuse(connector: Any, request: Any, *more: Any) -> Any:
                if node.raft.own_url.endswith(f":{request.port}"):
                    cause = ConnectionRefusedError(errno.ECONNREFUSED, "")
                    raise aiohttp.ClientConnectorError(request.connection_key, cause)
                return await connect(connector, request, *more)

            patch.setattr(aiohttp.TCPConnector, "_create_connection", refuse)
        elif check == "lag":
            cured = asyncio.get_running_loop().create_future()
            consensus.pause_applying(cured)
            cure.callback(cured.set_result, None)
        else:
            receive = PeerLink.data_received

            def drop(link: PeerLink, data: bytes) -> None:
                if link._mesh is consensus._mesh:
                    link.close("")
                else:
                    receive(link, data)

            patch.setattr(PeerLink, "data_received", drop)
        yield


async def problems(site: Site) -> list[tuple[str, str, str]]:
    found = await site.client.problems.list(consistency="linearizable")
    return [(each.severity, each.kind, each.subject) for each in found]


async def readiness(node: Node, **headers: str) -> int:
    url = f"http://{node.settings.http}/readyz"
    async with aiohttp.ClientSession() as session, session.head(url, headers=headers) as answer:
        return answer.status


async def proxy_readiness(node: Node) -> int:
    return await readiness(node, **{"Quorate-Probe": "proxy"})


@pytest.mark.in_ci
@pytest.mark.parametrize("check", sorted(CHECKS.keys() - {"api_reach", "digest", "leader_contact"}))
async def test_a_sick_leader_hands_over_and_is_reported(site: Site, check: str) -> None:
    node, other, _ = await three(site)
    term = node.raft.consensus.term
    with sick(node, check):
        await site.client.submit("report", delay=86_400)
        assert node.raft.is_leader or check == "lag", "the job did not wait for the transfer"
        await until(lambda: not node.raft.is_leader)
        await asyncio.sleep(2)
        site.client.transport.nodes[:] = [f"http://{other.settings.http}"]
        assert await problems(site) == [("critical", CHECKS[check].problem, node.raft.node_id)]
        assert f'quorate_health_check_failing{{check="{check}"}} 1' in await site.metrics(node)
        _, status, _ = await site.command("status")
        assert len(status["warnings"]) == 1
        assert [name for each in status["members"] for name in each["failing_checks"]] == [check]
        is_ready = check not in ("lag", "disk_answers")
        assert await readiness(node) == await proxy_readiness(node) == (200 if is_ready else 503)
    await until(lambda: not node.parts.health.failing)
    assert await problems(site) == []
    assert node.raft.consensus.term == term + 1


async def test_a_cut_off_follower_reports_itself_and_turns_the_proxy_away(site: Site) -> None:
    _, _, node = await three(site)
    with sick(node, "leader_contact"):
        await until(lambda: node.parts.health.failing)
        assert 'failing{check="leader_contact"} 1' in await site.metrics(node)
        assert await problems(site) == [("critical", "node_missing", node.raft.node_id)]
        assert await proxy_readiness(node) == 503
        async with Client(node.settings.http, follow_members=False) as client:
            first, second, *_ = await client.problems.list(consistency="stale")
        assert "ask the other nodes" in first.fix
        assert second.kind == "node_cut_off"


async def test_a_follower_that_is_always_a_little_behind_is_healthy(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, _, node = await three(site)
    ahead = property(lambda raft: raft.consensus.commit_index + (raft is node.raft))
    monkeypatch.setattr(RaftState, "commit_index", ahead)
    for _ in range(15):
        await site.client.submit("report", delay=86_400)
        await asyncio.sleep(2)
    assert await problems(site) == []
    assert (await readiness(node), await proxy_readiness(node)) == (503, 200)
    node.vitals.loop.busy.share = 0.99
    assert await problems(site) == [("warning", "node_warning", node.raft.node_id)]


async def test_a_restarted_node_has_time_to_catch_up(site: Site) -> None:
    _, _, stopped = await three(site)
    await stopped.stop()
    await site.client.submit("report", delay=86_400)
    with sick(await site.run(stopped.settings), "lag"):
        await asyncio.sleep(30)
        assert await problems(site) == []


@pytest.mark.parametrize("free_mb", [0, 10])
async def test_a_full_cluster_keeps_its_leader_and_stays_ready(site: Site, free_mb: int) -> None:
    leader, *followers = await three(site)
    term = leader.raft.consensus.term
    with sick(leader, "disk_room"):
        await asyncio.sleep(2)  # The nodes do not measure at the same time.
        for node in followers:
            set_free_space(node, free_mb)
        await asyncio.sleep(20)
        assert leader.raft.consensus.term == term
        assert [await readiness(node) for node in site.nodes] == [200] * 3
        with pytest.raises(QuorateError, match="only 0 of the volume's 4,000 MiB are free"):
            await site.client.submit("report")


@pytest.mark.parametrize("check", ["disk_room", "memory_room"])
async def test_one_follower_with_room_does_not_relieve_a_full_cluster(
    site: Site, check: str
) -> None:
    leader, enlarged, other = await three(site)
    term = leader.raft.consensus.term
    job = await site.client.submit("report", delay=86_400)
    with sick(leader, check), sick(leader, "snapshots"):
        with sick(other, check):
            with sick(enlarged, check):
                await asyncio.sleep(3)
                assert not leader.parts.health.expects_handover(check)
                await asyncio.sleep(5)
            await asyncio.sleep(25)
            await site.client.jobs.cancel(job.id)
            await other.stop()  # Its volume is being enlarged.
            await asyncio.sleep(20)
            assert leader.raft.consensus.term == term
        await site.run(other.settings)
        await until(lambda: not leader.raft.is_leader)


async def test_a_leader_expects_no_handover_if_a_majority_is_full(site: Site) -> None:
    leader, _, other = await three(site)
    with sick(other, "disk_room"):
        await asyncio.sleep(2)
        with sick(leader, "disk_room"), pytest.raises(QuorateError, match="MiB are free"):
            await site.client.submit("report")


async def test_a_full_leader_goes_if_both_followers_still_have_room(site: Site) -> None:
    leader, roomy, nearly_full = await three(site)
    term = leader.raft.consensus.term
    with sick(nearly_full, "disk_room"):
        set_free_space(nearly_full, 6)
        await asyncio.sleep(2)
        with sick(leader, "disk_room"):
            await asyncio.sleep(12)
            assert not nearly_full.parts.health.failing
            assert roomy.raft.consensus.term == term + 1
            assert roomy.raft.is_leader


async def test_a_leader_with_room_refuses_work_that_no_majority_has_room_for(site: Site) -> None:
    leader, second, third = await three(site)
    job = await site.client.submit("report", delay=86_400)
    with sick(second, "disk_room"):
        await asyncio.sleep(8)
        await site.client.submit("report", delay=86_400)
        with sick(third, "disk_room"):
            await asyncio.sleep(3)
            # The deadline of a client that retries may cut its last request off.
            async with Client(leader.settings.http, retry_seconds=0) as client:
                with pytest.raises(QuorateError) as refusal:
                    await client.submit("report")
            assert refusal.value.code == "disk_full"
            named = [node.raft.node_id in str(refusal.value) for node in (leader, second, third)]
            assert named == [False, True, True]
            await site.client.jobs.cancel(job.id)
        await asyncio.sleep(6)
        await site.client.submit("report", delay=86_400)
        await second.stop()  # A voter that is away reports nothing.
        await asyncio.sleep(3)
        assert not leader.room.is_full()


@pytest.mark.parametrize(("fill", "is_accepted"), [(1.1, True), (1.6, False)])
async def test_running_jobs_may_use_only_the_reserve_of_full_followers(
    site: Site, monkeypatch: pytest.MonkeyPatch, fill: float, is_accepted: bool
) -> None:
    leader, *followers = await three(site)
    for node in followers:
        monkeypatch.setattr(node.account, "_history_share", lambda: fill)
        node.account._update_disk_share()
    await asyncio.sleep(4)
    assert leader.room.refusal(NEW_JOBS, {"default": 1}, is_from_job=False) is not None
    refusal = leader.room.refusal(NEW_JOBS, {"default": 1}, is_from_job=True)
    assert (refusal is None) == is_accepted


async def test_a_leader_whose_api_takes_no_connections_hands_over(site: Site) -> None:
    node, other, _ = await three(site)
    term = node.raft.consensus.term
    with sick(node, "api_reach"):
        async with Client(other.settings.http, follow_members=False, retry_seconds=0) as client:
            with pytest.raises(
                QuorateError, match=f"API at {node.raft.own_url}: connection refused"
            ):
                await client.submit("report")
            await until(lambda: not node.raft.is_leader)
            await asyncio.sleep(40)
            (problem,) = await client.problems.list(consistency="leader")
        assert (problem.kind, problem.subject) == ("api_unreachable", node.raft.node_id)
        assert f"{node.raft.own_url}, and " in problem.text
        assert "connection refused" in problem.text
    await until(lambda: not node.parts.health.failing)
    assert node.raft.consensus.term == term + 1


@pytest.mark.parametrize("reachable", [0, 1])
async def test_the_leadership_goes_only_to_a_voter_that_can_be_reached(
    site: Site, reachable: int
) -> None:
    nodes = await three(site)
    term = nodes[0].raft.consensus.term
    with ExitStack() as firewalls:
        for node in nodes[: 3 - reachable]:
            firewalls.enter_context(sick(node, "api_reach"))
        await asyncio.sleep(60)
        assert "api_reach" in nodes[0].parts.health.failing
        assert nodes[0].raft.consensus.term == term + reachable
        assert nodes[2 * reachable].raft.is_leader


@pytest.mark.parametrize("fault", ["slow answers", "one follower", "a standby"])
async def test_an_api_that_a_voter_can_connect_to_is_healthy(
    site: Site, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    leader, follower, _ = await three(site)
    with ExitStack() as faults:
        if fault == "slow answers":
            monkeypatch.setattr(aiohttp.ClientResponse, "read", lambda _: asyncio.sleep(5))
        elif fault == "one follower":
            follower.clocks._read_peer_clock = Mock(side_effect=PeerUnreachableError("refused"))
        else:
            faults.enter_context(sick(await site.start(""), "api_reach"))
        await asyncio.sleep(40)
        assert leader.raft.is_leader
        assert not any(node.parts.health.failing for node in site.nodes)


async def test_each_problem_of_a_node_can_be_its_own_incident(site: Site) -> None:
    leader, second, third = await three(site)
    await site.client.upgrade()
    alert = await site.client.alerts.set("critical", "problems", 1, quiet=0, problem="*")
    assert alert.problem == "*"
    incidents = leader.raft.state.tables.incidents
    with sick(second, "memory_room"):
        await until(lambda: incidents.open)
        with sick(third, "memory_room"):
            await until(lambda: len(incidents.open) == 2)
        await until(lambda: len(incidents.open) == 1)
    first, later = incidents.rows()
    assert first.subject == f"memory_full {second.raft.node_id}"
    assert later.subject == f"memory_full {third.raft.node_id}"
    assert first.key != later.key
    assert first.notified_ms == first.fired_ms, "the second problem has sent a reminder"
    assert later.over_ms and not first.over_ms


async def test_a_shared_sickness_does_not_keep_a_full_leader(site: Site) -> None:
    leader, second, third = await three(site)
    with sick(leader, "snapshots"), sick(second, "snapshots"), sick(third, "snapshots"):
        await asyncio.sleep(20)
        assert leader.raft.is_leader
        with sick(leader, "disk_room"):
            await until(lambda: not leader.raft.is_leader)


async def test_the_preferred_region_gets_the_leader_back_only_after_a_probation(site: Site) -> None:
    preferred, *_ = await three(site, "eu", "us", "ap", preferred_region="eu")
    term = preferred.raft.consensus.term
    with sick(preferred, "disk_room"):
        await asyncio.sleep(25)
    await asyncio.sleep(20)
    assert preferred.raft.consensus.term == term + 1
    await until(lambda: preferred.raft.is_leader)


@pytest.mark.parametrize("position", [1, 2])
async def test_a_stopping_leader_avoids_a_sick_successor(site: Site, position: int) -> None:
    nodes = await three(site)
    with sick(nodes[position], "disk_room"):
        await asyncio.sleep(2)
        await nodes[0].drain()
        assert nodes[0].raft.leader_id == nodes[3 - position].raft.node_id


async def test_an_alert_on_problems_outlasts_a_failover_and_ends_with_them(site: Site) -> None:
    leader, _, node = await three(site)
    await site.client.upgrade()
    await site.client.alerts.set("critical", "problems", 1, quiet=0)
    incidents = leader.raft.state.tables.incidents
    with sick(node, "disk_room"):
        await until(lambda: incidents.open)
        await leader.raft.transfer(None)
        await asyncio.sleep(40)
        (incident,) = incidents.rows()
        assert not incident.over_ms
        assert incident.text == (
            f"node {node.raft.node_id}: no room is left for new work: "
            f"{node.account.describe_disk()} (see `quorate manual docs/run/runbooks.md#full-disk`)"
        )
        assert "alert_firing" not in str(await problems(site))
    await until(lambda: not incidents.open)


async def test_a_node_counts_its_memory_from_the_first_request(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No periodic check runs here, as in the first moments of a busy node."""
    monkeypatch.setattr("cluster.vitals.memory.used_bytes", lambda bound: 75 * MIB)
    node = await site.start("", memory_limit_mb=120)
    batch = json.dumps({"jobs": [{"name": "t", "keys": {"customer": "a"}}] * 400}).encode()
    client = Client(node.settings.http, retry_seconds=0)
    await node.ready()
    async with client:
        with pytest.raises(QuorateError, match="memory"):
            for _ in range(100):
                await client.transport.request("POST", "/v1/jobs/batch", batch)
    await node.account.measure()
    assert 0.95 < node.account.view().memory.fill_ratio < 1.05


async def test_only_a_full_journal_is_called_a_full_disk(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = await site.start("", history_when_full="refuse", history_max_mb=50)
    monkeypatch.setattr(node.budgets, "measure", lambda: node.budgets.disk)
    node.budgets.disk = DiskUse(4000 * MIB, 3000 * MIB, history=99 * MIB)
    node.account._update_disk_share()
    await until(lambda: node.parts.health.failing)
    (problem,) = await site.client.problems.list()
    assert "raise history_max_mb" in problem.text
    assert "disk" not in problem.text + problem.fix

    monkeypatch.setattr(RaftState, "health", replace(node.raft.health, disk_is_full=True))
    problem, warning = await site.client.problems.list(consistency="linearizable")
    assert problem.text == f"the disk of node {node.raft.node_id} is full"
    assert "raise history_max_mb" in warning.text


@pytest.mark.parametrize("probe", ["symptom", "is_marginal"])
async def test_a_probe_that_raises_is_reported_and_stops_no_other_check(
    site: Site, caplog: pytest.LogCaptureFixture, probe: str
) -> None:
    node = await site.start("")
    broken: dict[str, Any] = {probe: Mock(side_effect=ZeroDivisionError)}
    with pytest.MonkeyPatch.context() as patch, sick(node, "disk_room"):
        patch.setitem(CHECKS, "lag", CHECKS["lag"]._replace(**broken))
        assert "lag" in node.parts.health.run_checks().marginal
        await until(lambda: node.parts.health.failing)
        full, warning = await site.client.problems.list()
        assert full.kind == "disk_full"
        assert "the health check lag cannot run" in warning.text
    assert caplog.text.count("the health check lag cannot run") == 1
    await until(lambda: not node.parts.health.failing)
    assert await problems(site) == []


async def test_a_tenant_neither_sees_nor_watches_the_health_checks(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, _, node = await three(site)
    await site.client.upgrade()
    await site.require_keys(monkeypatch)
    options = {"name": "k", "role": "admin", "tenant": "red"}
    made = await site.client.transport.json("POST", "/v1/keys", options)
    with sick(node, "snapshots"):
        await until(lambda: leader.parts.health.failing_by_node()[node.raft.node_id])
        assert "keep failing" in str(await site.client.transport.json("GET", "/v1/cluster"))
        for asked in (leader, node):
            async with Client(asked.settings.http, key=made["key"], follow_members=False) as client:
                for path in ("/readyz?verbose=report", "/v1/cluster", "/v1/cluster/members"):
                    assert "keep failing" not in str(await client.transport.json("GET", path))
                with pytest.raises(QuorateError, match="use a key without a tenant"):
                    await client.alerts.set("critical", "problems", 1)
