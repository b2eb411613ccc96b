"""Three nodes and a worker on one real object store, which also freezes and denies deletions.

`make nightly PARTS=stores` installs the servers and the libraries, and runs this folder.
"""

import asyncio
import json
import os
import re
import sys
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from chaos.byte_search import mark, traces_of
from chaos.live.processes import LocalCluster, loopback_places
from chaos.live.store_servers import PASSWORD, StoreServer
from quorate import Client
from quorate.errors import JobFailed, NotFound, Unavailable

pytestmark = [pytest.mark.real, pytest.mark.nightly, pytest.mark.timeout(600)]

LARGE_BYTES = 2 << 20
WAIT_S = 150
FLAGS = [
    *("--backup-every-seconds", "15", "--backup-keep", "2", "--backup-store-seconds", "2"),
    *("--history-retention-rules", "brief:*=1s"),
]
UNDER_GEVENT = """
from gevent import monkey; monkey.patch_all()
import re, time, urllib.request
from quorate import Scheduler, embedded

app = Scheduler(name="shop")
node = embedded(app, worker=False).start()
try:
    print("job", app.task(name="t")(lambda text: None).submit_sync(" " * 600_000).id)
except Exception as error:
    print(error)
for _ in range(60):
    metrics = urllib.request.urlopen(f"{node.url}/metrics").read().decode()
    if found := re.search(r"(?m)^\\w*(failing_seconds|files_sent)\\w*({.*})? (?!0(.0)?$)", metrics):
        print(found[1])
        break
    time.sleep(1)
node.stop()
"""


async def python(*arguments: str) -> tuple[int | None, str, str]:
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        sys.executable, *arguments, stdout=pipe, stderr=pipe
    )
    output, errors = await process.communicate()
    assert PASSWORD.encode() not in output + errors
    return process.returncode, output.decode(), errors.decode()


def cluster_on(folder: Path, nodes: int, flags: list[str]) -> LocalCluster:
    cluster = LocalCluster(folder, nodes, flags, {"PYTHONPATH": os.environ.get("PYTHONPATH", ".")})
    cluster.poll_s = 1.0
    return cluster


@dataclass
class Site:
    server: StoreServer
    cluster: LocalCluster
    client: Client

    async def quorate(self, *words: str) -> tuple[int | None, str, str]:
        return await python("-m", "quorate", *words, "--nodes", self.cluster.urls)

    async def until(self, what: str, condition: Callable[[], Awaitable[Any]]) -> None:
        await self.cluster.until(condition, what, WAIT_S)

    async def until_logged(self, text: str) -> None:
        async def is_logged() -> bool:
            children = [*self.cluster.nodes, *self.cluster.workers]
            return any(text in each.log_text() for each in children)

        await self.until(f"the message {text!r}", is_logged)

    async def until_backups_fail(self, *, do_fail: bool) -> None:
        async def is_so() -> bool:
            texts = [await self.cluster.get("/metrics", node) for node in self.cluster.nodes]
            found = re.findall(r"^\w*backup_failing_seconds\S* (\S+)", "\n".join(texts), re.M)
            return [float(each) > 0 for each in found] == [do_fail] * len(texts)

        await self.until("backup_failing_seconds", is_so)

    async def submit(self, who: str, task: str = "large", size: int = 0, **options: Any) -> Any:
        payload = {"who": who, "text": mark(who, "payload").ljust(size)}
        return await self.client.submit(task, payload, metadata={"user": who}, **options)

    async def large_values_work_at_once(self) -> None:
        people = ["ann", *["bob"] * 5]
        jobs = await asyncio.gather(*(self.submit(who, size=LARGE_BYTES) for who in people))
        results = await asyncio.gather(*(job.result(WAIT_S) for job in jobs))
        assert [each.strip() for each in results] == [mark(who, "largeresult") for who in people]
        await (await self.submit("ann", "parent")).result(WAIT_S)

        async def has_descendant_ended() -> bool:
            return all(each.finished for each in (await self.client.jobs.list()).items)

        await self.until("the descendant", has_descendant_ended)

    async def every_call_ends_while_frozen(self) -> None:
        with self.server.frozen():
            await self.client.jobs.erase(metadata={"user": "ann"}, descendants=True)
            unstored = await self.submit("eve")
            submissions = (self.submit("eve", size=LARGE_BYTES) for _ in range(3))
            outcomes = await asyncio.gather(*submissions, return_exceptions=True)
            assert [type(each) for each in outcomes] == [Unavailable] * 3
            with pytest.raises(JobFailed, match="its output could not be stored"):
                await unstored.result(WAIT_S)
            await self.until_backups_fail(do_fail=True)
            await self.until_logged("the large files of erased jobs could not be deleted")
            await self.until_logged("the clean-up of the store of large outputs failed")
            code, _, errors = await python("-m", "cluster.backup", "list", self.backups)
            assert code == 1, errors
            assert (await self.client.members.scrub_status()).stores[0].pending_files == 3
        await self.until_backups_fail(do_fail=False)

    async def denied_deletions_stay_pending(self) -> None:
        await (await self.submit("cid")).result(WAIT_S)
        async with self.server.denying_deletions():
            (address,) = (await self.client.jobs.erase(metadata={"user": "cid"})).files
            await self.until_logged("could not be deleted: the store of large outputs cannot be c")
            if self.server.kind != "sftp":
                await self.until_logged("old backups cannot be deleted from")
            await self.until_logged("until the next clean-up: the store of large outputs cannot be")
            assert (await self.client.jobs.erasures())[-1].pending_files == [address]
            assert (await self.client.members.scrub_status()).clean_at is None
            assert await self.server.kinds_of("cid", "outputs") == {"largeresult"}

    async def the_sweep_removes(self, job_id: str) -> None:
        async def is_gone() -> bool:
            return not await self.server.kinds_of("old", "outputs")

        await self.until("the sweep", is_gone)
        with pytest.raises(NotFound):
            await self.client.jobs.get(job_id)

    async def the_proof_is_true(self) -> None:
        leader = await self.cluster.leader()
        assert traces_of("old", leader.data, leader.pid)
        code, output, _ = await self.quorate("jobs", "erase", "--metadata", "user=old", "--json")
        assert (code, json.loads(output)["erasure"]) == (0, None)
        with self.server.frozen():  # A node scrubs once an hour, or after its start.
            assert await asyncio.gather(*(node.stop() for node in self.cluster.nodes)) == [0] * 3
        await self.until_logged("its last backup files could not be uploaded")
        await self.cluster.start_nodes()
        code, output, errors = await self.quorate(
            "cluster", "scrub", "--wait", "--timeout", str(WAIT_S), "--json"
        )
        assert code == 0, errors
        proof = json.loads(output)
        times = [each["clean_at"] for each in (*proof["members"], *proof["stores"])]
        assert proof["erasures"][0]["requested_at"] < min(times) <= max(times) == proof["clean_at"]
        versioning = {"seaweedfs": "unknown", "moto": "on", "sftp": "off"}[self.server.kind]
        assert [each["versioning"] for each in proof["stores"]] == [versioning]
        assert ("has versioning" in errors) == (versioning == "on")
        for who in ("ann", "cid", "old"):
            assert await self.server.kinds_of(who, "outputs") == set()
            for node in self.cluster.nodes:
                assert traces_of(who, node.data, node.pid) == {}
        assert await self.server.kinds_of("bob", "outputs") == {"payload", "largeresult"}

    async def retention_removes_the_old_backups(self) -> None:
        async def are_replaced() -> bool:
            await self.client.submit("filler", queue="unserved")
            return not await self.server.kinds_of("ann", "backups")

        await self.until("the retention of backups", are_replaced)

    @property
    def backups(self) -> str:
        return f"{self.server.address}/backups"

    async def restored_names(self, name: str, *options: str) -> set[str]:
        cluster = cluster_on(self.cluster.folder / name, 1, [])
        cluster.folder.mkdir()
        (node,) = cluster.nodes
        code, _, errors = await python(
            *("-m", "cluster.backup", "restore", self.backups, *options),
            *("--", "--data", str(node.data), "--listen", node.raft),
        )
        assert code == 0, errors
        async with cluster:
            return {each["name"] for each in (await cluster.get("/v1/jobs?queue=last"))["items"]}


async def test_a_cluster_on_one_store(server: StoreServer, tmp_path: Path) -> None:
    if server.kind == "moto":
        await server.s3("put_bucket_versioning", VersioningConfiguration={"Status": "Enabled"})
    cluster = cluster_on(tmp_path, 3, [*FLAGS, "--backup-store", f"{server.address}/backups"])
    for node in cluster.nodes:
        node.argv = [*node.argv, "--backup-folder", f"{node.data}-backups"]
    async with cluster, Client(cluster.urls, retry_seconds=60) as client:
        site = Site(server, cluster, client)
        await cluster.worker(
            "w1",
            "chaos.live.programs.store_tasks:app",
            flags=["--queues", "default,brief"],
            env={"QUORATE_NODES": cluster.urls},
        )
        await site.large_values_work_at_once()
        await site.every_call_ends_while_frozen()
        await client.members.wait_scrubbed(WAIT_S)
        expiring = await site.submit("old", queue="brief")
        await site.until("the result", lambda: server.kinds_of("old", "outputs"))
        if server.can_deny_deletions:
            await site.denied_deletions_stay_pending()
        await site.the_sweep_removes(expiring.id)
        await site.the_proof_is_true()
        await site.retention_removes_the_old_backups()

        await client.submit("earlier", queue="last")
        await asyncio.sleep(1)
        between = datetime.now(UTC).isoformat()
        await asyncio.sleep(1)
        await client.submit("later", queue="last")
        await cluster.stop()
    assert await site.restored_names("newest") == {"earlier", "later"}
    assert await site.restored_names("timed", "--to-time", between) == {"earlier"}
    for child in (*cluster.nodes, *cluster.workers):
        assert PASSWORD not in child.log_text()
        assert "attached to a different loop" not in child.log_text()


async def test_under_gevent_a_store_works_or_names_the_remedy(
    server: StoreServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("QUORATE_NODES", raising=False)
    monkeypatch.setenv("QUORATE_HTTP", loopback_places(1)[0].http)
    monkeypatch.setenv("QUORATE_DATA", str(tmp_path / "data"))
    monkeypatch.setenv("QUORATE_BACKUP_FOLDER", str(tmp_path / "backups"))
    monkeypatch.setenv("QUORATE_BACKUP_STORE", f"{server.address}/backups")
    code, output, errors = await python("-c", UNDER_GEVENT)
    assert code == 0, errors
    if server.kind == "sftp":
        assert output.split() == ["job", "1", "files_sent"], errors
    else:
        assert "without gevent" in output and "without gevent" in errors
        assert output.endswith("failing_seconds\n")
