"""Tests when a leader blames its workers, with a proxy in front of each node's API."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from unittest.mock import Mock

import pytest
from region_site import Site, until

from cluster.actors.time.clock_skew_monitor import PeerUnreachableError
from cluster.consensus.members.member_health import MemberHealth
from quorate import Client, Scheduler, Worker
from quorate.node import Node, Settings
from quorate.testing import free_port
from tests.e2e.tcp_proxy import FailingProxy, outside


class Proxied:
    """Nodes behind proxies, and an application whose jobs run until `gate` is set."""

    def __init__(self, site: Site, caplog: pytest.LogCaptureFixture) -> None:
        self.site = site
        self._caplog = caplog
        self.proxies: dict[Node, FailingProxy] = {}
        self.gate = asyncio.Event()
        self.starts: list[str] = []
        self.app = Scheduler(name="shop")

        @self.app.task(name="export", max_retries=3)
        async def export(name: str) -> None:
            self.starts.append(name)
            await self.gate.wait()

    async def start(self, count: int) -> Node:
        peers = tuple(address() for _ in range(count))
        for number, own in enumerate(peers):
            http = address()
            proxy = FailingProxy(address(), http)
            await proxy.start()
            settings = Settings(
                http=http, advertise_http=proxy.address, listen=own, peers=peers, fsync=False,
                data=self.site.folder / str(number), drain_seconds=0.1,
                heartbeat_ms=250, election_min_ms=1000, election_max_ms=2000,
            )  # fmt: skip
            self.proxies[await self.site.run(settings)] = proxy
        self.site.client = Client([node.settings.http for node in self.proxies], retry_seconds=60)
        await asyncio.sleep(12)
        return next(node for node in self.proxies if node.raft.is_leader)

    @asynccontextmanager
    async def busy_worker(self, *addresses: str) -> AsyncIterator[list[str]]:
        """Run a worker with two jobs, of which one has a lock. Yield the jobs' ids."""
        nodes = addresses or [proxy.address for proxy in self.proxies.values()]
        client = self.site.client
        async with outside(Worker(self.app, nodes=list(nodes), slots=2)):
            jobs = [await client.submit("export", "plain")]
            jobs.append(await client.submit("export", "locked", locks=["ledger"]))
            await until(lambda: len(self.starts) == 2)
            yield [job.id for job in jobs]

    async def assert_nothing_repeats(self, job_ids: list[str], lost: int = 0) -> None:
        self.gate.set()
        await asyncio.sleep(15)
        jobs = [await self.site.client.jobs.get(job_id) for job_id in job_ids]
        assert [(job.status, job.attempt) for job in jobs] == [("completed", 1)] * 2
        assert len(self.starts) == 2
        assert self._caplog.text.count(" is lost: ") == lost


def address() -> str:
    return f"127.0.0.1:{free_port()}"


@pytest.fixture
async def proxied(site: Site, caplog: pytest.LogCaptureFixture) -> AsyncIterator[Proxied]:
    made = Proxied(site, caplog)
    yield made
    for proxy in made.proxies.values():
        proxy.fail("dies")


@pytest.mark.in_ci
@pytest.mark.parametrize("fault", FailingProxy.FAULTS)
async def test_an_unreachable_leader_hands_over_and_blames_nobody(
    proxied: Proxied, fault: str
) -> None:
    leader = await proxied.start(3)
    async with proxied.busy_worker() as job_ids:
        proxied.proxies[leader].fail(fault)
        await asyncio.sleep(40)
        assert not leader.raft.is_leader
        await proxied.assert_nothing_repeats(job_ids)


@pytest.mark.parametrize("outage_s", [4, 60])
async def test_workers_get_time_to_return_after_all_proxies_were_down(
    proxied: Proxied, outage_s: int
) -> None:
    await proxied.start(3)
    async with proxied.busy_worker() as job_ids:
        for proxy in proxied.proxies.values():
            proxy.fail("dies")
        await asyncio.sleep(outage_s)
        for proxy in proxied.proxies.values():
            await proxy.start()
        await proxied.assert_nothing_repeats(job_ids)


@pytest.mark.parametrize("cluster", ["one node", "three nodes", "one is down", "last release"])
async def test_dead_workers_are_lost_in_the_usual_time(
    proxied: Proxied, monkeypatch: pytest.MonkeyPatch, cluster: str
) -> None:
    leader = await proxied.start(1 if cluster == "one node" else 3)
    if cluster == "one is down":
        await next(node for node in proxied.proxies if node is not leader).stop()
    elif cluster == "last release":
        monkeypatch.setattr(MemberHealth, "has_probing_voter", lambda _: False)
        monkeypatch.setattr(MemberHealth, "request_probe", lambda _: None)
    workers = leader.raft.state.tables.workers
    async with proxied.busy_worker():
        assert workers
    await asyncio.sleep(leader.settings.worker_reconnect_grace_seconds + 0.6)
    assert not workers

    await register_silent_worker(proxied.site.client)
    await asyncio.sleep(leader.settings.worker_ttl_seconds - 0.1)
    assert workers
    await asyncio.sleep(0.7)
    assert not workers


async def test_a_leader_that_only_workers_reach_still_loses_dead_ones(proxied: Proxied) -> None:
    leader = await proxied.start(3)
    async with proxied.busy_worker(leader.settings.http) as job_ids:
        await register_silent_worker(proxied.site.client)
        for node in proxied.proxies:
            node.clocks._read_peer_clock = Mock(side_effect=PeerUnreachableError("refused"))
        await asyncio.sleep(45)
        assert len(leader.raft.state.tables.workers) == 1
        await proxied.assert_nothing_repeats(job_ids, lost=1)


async def register_silent_worker(client: Client) -> None:
    spec = {"name": "silent", "slots": 1, "queues": ["*"], "tasks": ["other"], "speaks": []}
    await client.transport.json("POST", "/v1/workers", spec)
