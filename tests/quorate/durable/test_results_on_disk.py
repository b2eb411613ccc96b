"""Tests of durable functions whose step results have spilled to the node's disk."""

import asyncio
import gc
import json
import os
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from cluster.backup.__main__ import main
from cluster.history import pruning_and_merging as upkeep
from cluster.utils import scratch_files
from quorate import Client, Context, NotFound, QuorateError, Scheduler, Worker, outside_tenant
from quorate.application.durable.step_store_interface import Store, SuspendTimeouts
from quorate.testing import free_port, local_node

SECRET = "their-own-business " * 100
KEY = {"encryption_key": f"red={'ab' * 32}"}


@pytest.fixture(autouse=True)
def spills_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cluster.vitals.budgets.COLD_MEMORY_BYTES_MAX", 0)
    monkeypatch.setattr(Store, "suspend_timeouts", SuspendTimeouts(0.01, 0.01, 0.0))


class Talks:
    def __init__(self, url: str, paid: list[int], key: str | None = None) -> None:
        self.app = app = Scheduler(url, name="shop", key=key, retry_seconds=1)

        @app.task(queue="red.talk", name="talk")
        async def talk(ctx: Context) -> bool:
            said = [await ctx.run(("turn", n), lambda: paid.append(1) or SECRET) for n in range(3)]
            await ctx.event("reply", "go", timeout="1h")
            return said == [SECRET] * 3

    async def ask(self, method: str, path: str, body: Any = None) -> bytes:
        data = None if body is None else json.dumps(body).encode()
        return (await self.app.client.transport.request(method, path, data)).body

    async def asleep(self) -> str:
        await self.app.client.upgrade()
        await self.ask("PUT", "/v1/tenants/red/encryption", {})
        async with Worker(self.app, queues=["red.talk"]), asyncio.timeout(30):
            with outside_tenant():
                job = await self.app.submit("talk", queue="red.talk")
            while b'"waiting"' not in await self.ask("GET", f"/v1/jobs/{job.id}/why"):  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        return job.id

    async def finish(self, job_id: str) -> None:
        async with Worker(self.app, queues=["red.talk"]):
            with outside_tenant():
                await self.ask("POST", "/v1/events/red.go", {})
            assert await self.app.handle(job_id).result(30) is True


def on_disk(besides: set[int]) -> bytes:
    return b"".join(os.pread(each, 1 << 20, 0) for each in scratch_files.DESCRIPTORS - besides)


@pytest.mark.counts_work
@pytest.mark.real
async def test_results_are_encrypted_on_disk_and_survive_a_restart_and_a_restore(
    tmp_path: Path,
) -> None:
    gc.collect()  # Files of earlier tests go now, and not while their numbers are remembered.
    paid, others = list[int](), {*scratch_files.DESCRIPTORS}
    listen = f"127.0.0.1:{free_port()}"
    async with local_node(tmp_path / "data", listen=listen, **KEY) as url:
        talks = Talks(url, paid)
        job_id = await talks.asleep()
        assert len(on_disk(others)) > 3 * len(SECRET)
        assert b"business" not in on_disk(others)
        (tmp_path / "b.tar").write_bytes(await talks.ask("POST", "/v1/cluster/backup"))
        await talks.app.close()
    flags = ["--", "--data", str(tmp_path / "restored"), "--listen", listen]
    assert await asyncio.to_thread(main, ["restore", str(tmp_path / "b.tar"), *flags]) == 0
    for folder in ("data", "restored"):
        async with local_node(tmp_path / folder, listen=listen, **KEY) as url:
            talks = Talks(url, paid)
            await talks.finish(job_id)
            steps = json.loads(await talks.ask("GET", f"/v1/jobs/{job_id}/steps"))["items"]
            assert [step["result"] for step in steps[:3]] == [SECRET] * 3
            await talks.app.close()
    assert len(paid) == 3


@pytest.mark.counts_work
@pytest.mark.real
async def test_jobs_and_dead_letters_are_encrypted_on_disk_and_survive_a_restore(
    tmp_path: Path,
) -> None:
    gc.collect()  # Files of earlier tests go now, and not while their numbers are remembered.
    others, listen = {*scratch_files.DESCRIPTORS}, f"127.0.0.1:{free_port()}"

    def echoing(url: str, *, fails: bool) -> Talks:
        talks = Talks(url, [])

        @talks.app.task(queue="red.echo", name="echo", max_retries=0)
        async def echo(text: str) -> str:
            if fails:
                raise ValueError(text)
            return text

        return talks

    async with local_node(tmp_path / "data", listen=listen, **KEY) as url:
        talks = echoing(url, fails=True)
        await talks.app.client.upgrade()
        await talks.ask("PUT", "/v1/tenants/red/encryption", {})
        async with Worker(talks.app, queues=["red.echo"]):
            with outside_tenant():
                dead = await talks.app.submit("echo", SECRET, queue="red.echo")
            assert (await dead.wait(30)).status == "failed"
        waiting = [await talks.app.submit("echo", SECRET, queue="red.echo") for _ in range(10)]
        (tmp_path / "b.tar").write_bytes(await talks.ask("POST", "/v1/cluster/backup"))
        assert len(on_disk(others)) > 5 * len(SECRET)
        assert b"business" not in on_disk(others)
        await talks.app.close()
    flags = ["--", "--data", str(tmp_path / "restored"), "--listen", listen]
    assert await asyncio.to_thread(main, ["restore", str(tmp_path / "b.tar"), *flags]) == 0
    for folder in ("data", "restored"):
        async with local_node(tmp_path / folder, listen=listen, **KEY) as url:
            talks = echoing(url, fails=False)
            for path in ("/v1/dlq", f"/v1/jobs/{dead.id}", f"/v1/jobs/{dead.id}/logs"):
                assert SECRET.strip().encode() in await talks.ask("GET", path)
            await talks.ask("POST", f"/v1/jobs/{dead.id}/retry", {})
            async with Worker(talks.app, queues=["red.echo"]):
                for job in (dead, *waiting):
                    assert await talks.app.handle(job.id).result(30) == SECRET
            await talks.app.close()


async def test_a_clone_from_a_step_gets_the_results_before_it() -> None:
    paid: list[int] = []
    async with local_node(**KEY) as url:
        talks = Talks(url, paid)
        job_id = await talks.asleep()
        clone = await talks.ask("POST", f"/v1/jobs/{job_id}/clone", {"from_step": ["turn", 2]})
        await talks.finish(json.loads(clone)["id"])
        await talks.app.close()
    assert len(paid) == 4


@pytest.mark.real
async def test_the_results_of_a_deleted_tenant_are_gone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(upkeep, "IDLE_SECONDS", 0.05)
    gc.collect()  # Files of earlier tests go now, and not while their numbers are remembered.
    others, listen = {*scratch_files.DESCRIPTORS}, f"127.0.0.1:{free_port()}"
    async with local_node(tmp_path, listen=listen, **KEY) as url:
        async with Client(url) as anybody:
            key = (await anybody.access.init()).key
        talks = Talks(url, [], key)
        finished = await talks.asleep()
        await talks.finish(finished)
        async with Worker(talks.app, queues=["red.talk"]):
            with outside_tenant():
                dead = await talks.app.submit("talk", queue="red.talk", total_timeout=1)
            assert (await dead.wait(30)).status == "failed"
        assert SECRET.encode() in await talks.ask("GET", f"/v1/jobs/{dead.id}/steps")
        assert on_disk(others)
        await talks.ask("DELETE", "/v1/tenants/red")
        await assert_gone(talks, finished, dead.id)
        async with asyncio.timeout(30):
            while scratch_files.DESCRIPTORS - others or functions_in_history(tmp_path):
                gc.collect()
                await asyncio.sleep(0.05)
        await talks.app.close()
    async with local_node(tmp_path, listen=listen, **KEY) as url:  # It replays the journal.
        talks = Talks(url, [], key)
        await assert_gone(talks, finished, dead.id)
        await talks.app.close()


async def assert_gone(talks: Talks, *job_ids: str) -> None:
    assert b"\nquorate_step_results_bytes 0" in await talks.ask("GET", "/metrics")
    for job_id in job_ids:
        with pytest.raises(NotFound):
            await talks.ask("GET", f"/v1/jobs/{job_id}/steps")


def functions_in_history(folder: Path) -> int:
    (path,) = folder.rglob("history.sqlite")
    with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as db:
        return int(db.execute("SELECT count(*) FROM past_function").fetchone()[0])


async def test_a_node_that_cannot_read_a_result_stops_and_a_restart_repairs_it(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    gc.collect()  # Files of earlier tests go now, and not while their numbers are remembered.
    paid, others = list[int](), {*scratch_files.DESCRIPTORS}
    listen = f"127.0.0.1:{free_port()}"
    async with local_node(tmp_path, listen=listen, **KEY) as url:
        talks = Talks(url, paid)
        job_id = await talks.asleep()
        for descriptor in scratch_files.DESCRIPTORS - others:
            os.pwrite(descriptor, b"rot", 100)
        with pytest.raises(QuorateError):
            await talks.ask("GET", f"/v1/jobs/{job_id}/steps")
        await talks.app.close()
    assert "Traceback" not in caplog.text
    assert caplog.text.count(f"this node stops: A scratch file in {tmp_path} cannot be read") == 1
    async with local_node(tmp_path, listen=listen, **KEY) as url:
        talks = Talks(url, paid)
        await talks.finish(job_id)
        await talks.app.close()
    assert len(paid) == 3
