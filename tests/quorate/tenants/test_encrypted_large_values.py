"""Tests that the large values of an encrypted tenant never reach the store as plain text."""

import asyncio
import json
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from cluster.services.erasures.large_files import REFERENCE
from quorate import Client, Conflict, Context, JobRequest, QuorateError, Scheduler, Worker
from quorate.clients.large_outputs import LargeOutputStore, OutputMissing, files_in
from quorate.testing import local_node
from quorate.worker import frame_decoding

LARGE = "planted" * 60_000


class Site(NamedTuple):
    admin: Client
    app: Scheduler  # of the encrypted tenant red
    store: Path

    def is_plain(self) -> list[bool]:
        return sorted(b"planted" in path.read_bytes() for path in self.store.glob("*.json"))


@asynccontextmanager
async def serve(folder: Path, **settings: Any) -> AsyncIterator[Site]:
    address = f"file://{folder}/store"
    async with local_node(folder / "data", encryption_key=f"red={'ab' * 32}", **settings) as url:
        async with Client(url) as anybody:
            first = await anybody.access.init()
        async with Client(url, key=first.key, large_outputs=address) as admin:
            await admin.access.encrypt("red")
            key = (await admin.access.create("lead", "admin", tenant="red")).key
            app = Scheduler(url, name="shop", key=key, large_outputs=address)

            @app.task(max_retries=0)
            async def same(text: str) -> str:
                return text

            @app.task()
            async def large() -> str:
                return LARGE

            @app.task(max_retries=0)
            async def steps(ctx: Context) -> int:
                text = await ctx.call("make", large)
                await ctx.sleep("rest", 10)
                return len(text)

            async with app.client:
                yield Site(admin, app, folder / "store")


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Site]:
    async with serve(tmp_path) as served:
        yield served


async def test_payloads_and_results_are_encrypted_and_read_back(site: Site) -> None:
    async with Worker(site.app):
        job = await site.app.client.submit("same", {"text": LARGE})
        assert await job.result(60) == LARGE
    assert site.is_plain() == [False, False]


async def test_a_key_without_a_tenant_encrypts_only_for_encrypted_queues(site: Site) -> None:
    queues = ("red.default", "default")
    await site.admin.submit_many([JobRequest(name="t", payload=LARGE, queue=q) for q in queues])
    await site.admin.workflows.submit(
        "w", [{"id": "a", "name": "t", "queue": "red.default", "payload": LARGE}]
    )
    assert site.is_plain() == [False, False, True]


async def waits_for_a_worker_that_decrypts(site: Site, job_id: str) -> bool:
    return "quorate-scheduler[secrets]" in str(await site.app.client.jobs.why(job_id))


async def test_a_job_with_an_encrypted_payload_waits_for_a_capable_worker(site: Site) -> None:
    job = await site.app.client.submit("same", {"text": LARGE})
    frame_decoding.CAPABILITIES.remove("encrypted")
    try:
        async with Worker(site.app):
            await asyncio.sleep(5)
            assert await waits_for_a_worker_that_decrypts(site, job.id)
            assert await (await site.app.client.submit("same", {"text": "a"})).result(60) == "a"
    finally:
        frame_decoding.CAPABILITIES.append("encrypted")
    async with Worker(site.app):
        assert await job.result(60) == LARGE


@pytest.mark.usefixtures("quick_suspension")
async def test_a_function_with_an_encrypted_call_waits_for_a_capable_worker(site: Site) -> None:
    async with Worker(site.app):
        job = await site.app.client.submit("steps")
        await asyncio.sleep(5)
    assert site.is_plain() == [False]
    frame_decoding.CAPABILITIES.remove("encrypted")
    try:
        async with Worker(site.app):
            await asyncio.sleep(10)
            assert await waits_for_a_worker_that_decrypts(site, job.id)
    finally:
        frame_decoding.CAPABILITIES.append("encrypted")
    async with Worker(site.app):
        assert await job.result(60) == len(LARGE)


async def test_callers_that_cannot_encrypt_are_kept_from_the_store(site: Site) -> None:
    transport = site.app.client.transport
    assert (await transport.json("GET", "/v1/store"))["payload_max_bytes"] > 1 << 30
    job = await site.app.client.submit("same", {"text": "a"})
    with pytest.raises(Conflict, match="upgrade the worker"):
        await transport.json("GET", f"/v1/jobs/{job.id}/output-limit")


async def test_without_cryptography_nothing_is_written(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "cryptography.hazmat.primitives.ciphers.aead", None)
    with pytest.raises(QuorateError, match=r"pip install 'quorate-scheduler\[secrets\]'"):
        await site.app.client.submit("same", {"text": LARGE})
    assert site.is_plain() == []


def test_scans_find_an_encrypted_file_and_damage_is_reported(tmp_path: Path) -> None:
    store = LargeOutputStore(f"file://{tmp_path}")
    plain, encrypted = store.put(1, 1, b'"old"'), store.put(2, 1, b'"new"', encrypt=True)
    both = b"[%b,%b]" % (plain, json.dumps(json.loads(encrypted)).encode())
    assert store.fill(both) == b'["old","new"]'
    assert len(files_in(both)) == len(REFERENCE.findall(both)) == 2
    (path,) = tmp_path.glob("2-*")
    path.write_bytes(path.read_bytes()[::-1])
    with pytest.raises(OutputMissing, match="cannot be decrypted"):
        store.fill(encrypted)
