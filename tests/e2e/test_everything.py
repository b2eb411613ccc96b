"""Tests many features together, to find bugs that no test of a single feature shows.

It combines TLS, API keys, tenants, encryption, limits, workflows, large outputs, backups, a load
balancer that hides the nodes, a leader that dies and a node that joins.
"""

import asyncio
import itertools
import os
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any, Self

import aiohttp
import pytest

from chaos.live.processes import LocalCluster, NodeChild, loopback_places
from cluster.api.http.finished_job_peer_lookup import PEER_LOOKUP_HEADER
from cluster.backup import open_backup_file
from cluster.backup.job_history_backup import read_history
from quorate import Client, JobRequest, Scheduler, Worker, outside_tenant
from tests.e2e.certificates import authority, issue
from tests.e2e.conftest import FLAGS, insist
from tests.e2e.history_checks import is_complete
from tests.e2e.tcp_proxy import outside, pipe
from tests.quorate.left_on_disk import pieces

pytestmark = [pytest.mark.real, pytest.mark.timeout(180)]

PLANTED = "planted"  # marks data that must never be on a disk in plain text
SMALL, LARGE = 60, 20


class Secured(LocalCluster):
    """A cluster whose nodes use TLS and require API keys."""

    def __init__(self, folder: Path, flags: list[str], trusted: ssl.SSLContext, **more: Any):
        super().__init__(folder, flags=flags, **more)
        self._trusted = trusted
        for node in self.nodes:
            secure(node)

    async def __aenter__(self) -> Self:
        self._session = aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=self._trusted))
        await self.start_nodes()
        return self

    def use(self, key: str) -> None:
        assert self._session is not None
        self._session.headers["Authorization"] = f"Bearer {key}"  # type: ignore[index]


def secure(node: NodeChild) -> NodeChild:
    node.url = f"https://{node.http}"
    return node


@asynccontextmanager
async def balancer(cluster: LocalCluster, trusted: ssl.SSLContext) -> AsyncIterator[str]:
    """A round-robin load balancer over the running nodes, to which it connects with TLS."""
    turns = itertools.count()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        running = [node for node in cluster.nodes if node.is_running]
        first = next(turns) % len(running)
        for node in running[first:] + running[:first]:
            host, port = node.http.split(":")
            try:
                far_reader, far_writer = await asyncio.open_connection(host, int(port), ssl=trusted)
            except OSError:  # The node has started, but does not listen yet.
                continue
            await asyncio.gather(pipe(reader, far_writer), pipe(far_reader, writer))
            return
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"


def tasks(app: Scheduler) -> Scheduler:
    @app.task()
    async def echo(value: Any) -> Any:
        return {"back": value}

    @app.task()
    async def pages(value: str) -> list[str]:
        return [f"{PLANTED}-page-{n}" for n in range(3)]

    @app.task()
    async def large(value: str) -> list[str]:
        return ["word"] * 50_000

    return app


def jobs(count: int, size: int, **more: Any) -> list[JobRequest]:
    text = f"{PLANTED}-{'x' * size}"
    return [JobRequest(name="echo", payload={"value": f"{text}-{n}"}, **more) for n in range(count)]


async def has_all(cluster: LocalCluster, node: NodeChild, ids: set[str]) -> bool:
    """Whether a node knows that these jobs have completed, without asking the other nodes. A node
    calls its history complete until it has noticed that the file is damaged."""
    if not await is_complete(cluster, node):
        return False
    path, alone = "/v1/jobs/status?consistency=stale", {PEER_LOOKUP_HEADER: "nobody"}
    status, answer = await insist(cluster, "POST", path, node, json={"ids": [*ids]}, headers=alone)
    assert status == 200, answer
    return ids == {item["id"] for item in answer["items"] if item["status"] == "completed"}


async def has_scheduled_backup(data: Path) -> bool:
    return await asyncio.to_thread(any, data.glob("backups/*/full-*.tar"))


def check_what_is_left(data: Path, ids: set[str]) -> None:
    with open_backup_file(data / "backup.tar") as bundle, bundle.open("history.mp") as file:
        assert ids <= {str(row.job_id) for rows in read_history(file) for row in rows}
    assert list(data.glob("backups/*/full-*"))
    assert list((data.parent / "outputs").iterdir()), "nothing was large"
    assert not [name for name, text in pieces(data) if PLANTED.encode() in text]


@pytest.mark.counts_work
async def test_every_node_has_all_jobs_and_no_plaintext_is_on_disk(tmp_path: Path) -> None:
    places, data = loopback_places(4), tmp_path / "data"
    data.mkdir()
    ca = authority(tmp_path / "ca")
    certificates = issue(ca, tmp_path / "nodes", *[place.raft for place in places])
    trusted = ssl.create_default_context(cafile=str(ca / "ca.crt"))
    keys = data / "keys"
    keys.write_text(f"red={'ab' * 32}\ndefault={'cd' * 32}\n")
    flags = [*FLAGS, *certificates, *(flag.replace("--raft-", "--http-") for flag in certificates)]
    flags += ["--encryption-key-file", str(keys), "--snapshot-journal-mb", "1"]
    flags += ["--backup-folder", str(data / "backups"), "--backup-every-seconds", "5"]
    flags += ["--history-fetch-mb-per-second", "100"]
    async with (
        Secured(data, flags, trusted, places=places[:3]) as cluster,
        balancer(cluster, trusted) as url,
    ):
        async with Client(url, follow_members=False) as anybody:
            await anybody.upgrade()
            key = (await anybody.access.init()).key
        cluster.use(key)
        app = tasks(
            Scheduler(url, name="shop", key=key, large_outputs=f"file://{tmp_path}/outputs")
        )
        admin = app.client
        for tenant in ("red", "default"):
            await admin.access.encrypt(tenant)
        await admin.limits.set("customer", concurrency=5)
        lead = (await admin.access.create("lead", "admin", tenant="red")).key
        async with (
            Client(url, key=lead, large_outputs=f"file://{tmp_path}/outputs") as red,
            outside(Worker(app, queues=["default", "red.default"], slots=50)),
        ):
            handles = [
                *await admin.submit_many(jobs(SMALL, 10, keys={"customer": "a"})),
                *await red.submit_many(jobs(SMALL, 10)),
                await red.submit("large", {"value": PLANTED * 50_000}),
            ]
            steps = [
                {"id": "pages", "name": "pages", "payload": {"value": f"{PLANTED}-book"}},
                {"id": "each", "name": "echo", "each": "pages", "after": ["pages"]},
            ]
            flow = await red.workflows.submit("book", steps)
            handles += await red.submit_many(jobs(LARGE, 100_000))
            dead = await cluster.leader()
            await dead.kill()
            with outside_tenant():  # This process has become a worker of tenants.
                handles += await admin.submit_many(jobs(SMALL, 10))
            for handle in handles:
                await handle.result(60)
            assert (await red.workflows.get(flow.id, wait=60)).status == "completed"
            path, late = f"/v1/jobs/{handles[0].id}/retry", {"payload": f"{PLANTED}-late"}
            assert (await insist(cluster, "POST", path, json=late))[0] == 409
            await dead.start()
            peers = [place.raft for place in places[:3]]
            joined = NodeChild(4, places[3], peers, data, [*flags, "--join"], {})
            cluster.nodes.append(secure(joined))
            await joined.start()
            await admin.members.add(joined.raft)
            await cluster.until(lambda: is_complete(cluster, dead), "the old leader", 60)
            for part in ("-wal", ""):  # The node must fetch its history from the others.
                os.truncate(dead.data / f"history.sqlite{part}", 0)
            ids = {handle.id for handle in handles}
            for node in cluster.nodes:
                await cluster.until(partial(has_all, cluster, node, ids), node.name, 60)
            assert (await cluster.get("/v1/cluster/history", dead))["rows_fetched"]
            await admin.backups.save(data / "backup.tar", history=True)
            # Each leader so far may have been replaced before its first scheduled backup.
            await cluster.until(partial(has_scheduled_backup, data), "a scheduled backup", 60)
        await app.close()
        await cluster.stop()
    check_what_is_left(data, ids)
