"""Tests examples/worker.mjs, the JavaScript worker that illustrates docs/use/protocol.md."""

import asyncio
import os
import shutil
from asyncio.subprocess import PIPE
from pathlib import Path

import pytest
from api_fakes import serving

WORKER = Path(__file__).parents[3] / "examples" / "worker.mjs"


async def ended(api, job_id):
    while (job := await api.get(f"/v1/jobs/{job_id}?wait=1"))["status"] not in (
        "completed",
        "failed",
    ):
        pass
    return job["output"], job["error_type"]


@pytest.mark.skipif(shutil.which("node") is None, reason="needs Node")
@pytest.mark.usefixtures("no_pauses")
async def test_a_worker_in_another_language(tmp_path, monkeypatch):
    # The short TTL makes heartbeats frequent. It must not also make them time out on a busy host.
    patient = tmp_path / "long_timeouts.cjs"
    patient.write_text(
        "const timeout = AbortSignal.timeout.bind(AbortSignal);\n"
        "AbortSignal.timeout = (ms) => timeout(Math.max(ms, 60_000));\n"
    )
    monkeypatch.setenv("NODE_OPTIONS", f'--require "{patient}"')
    async with serving(tmp_path, worker_ttl_seconds=1) as api:
        await play(api)


@pytest.mark.skipif(shutil.which("node") is None, reason="needs Node")
async def test_the_worker_authenticates_with_its_key(tmp_path):
    async with serving(tmp_path) as api:
        first = (await api("POST", "/v1/access/init", {"grace_seconds": 0})).json["key"]
        admin = {"Authorization": f"Bearer {first}"}
        made = await api("POST", "/v1/keys", {"name": "js", "role": "worker"}, **admin)
        worker = await started(api, QUORATE_KEY=made.json["key"])
        try:
            assert await worker.stdout.readline() == b"worker w1\n"
            job = (await api("POST", "/v1/jobs", {"name": "shout", "payload": "a"}, **admin)).json
            ended = await api.get(f"/v1/jobs/{job['id']}?wait=30", **admin)
            assert ended["output"] == "A"
        finally:
            worker.kill()
            await worker.wait()


async def started(api, **variables):
    return await asyncio.create_subprocess_exec(
        "node", WORKER, api.url, stdout=PIPE, stderr=PIPE, env={**os.environ, **variables}
    )


async def play(api):
    worker = await started(api)
    try:
        assert await worker.stdout.readline() == b"worker w1\n"
        assert await ended(api, await api.submit(name="shout", payload="hello")) == ("HELLO", None)
        assert await ended(api, await api.submit(name="count", payload=2)) == (2, None)
        late = await api.submit(name="count", payload=600, timeout_seconds=0.3, max_retries=0)
        assert await ended(api, late) == (None, "timeout")
        large = await api.submit(name="shout", payload="x" * 70_000)
        assert await ended(api, large) == (None, "payload_too_large")

        await api("DELETE", "/v1/workers/w1")  # as if it had been lost
        assert await worker.stdout.readline() == b"worker w2\n"
        assert await ended(api, await api.submit(name="shout", payload="again")) == ("AGAIN", None)
        worker.terminate()
        assert await worker.wait() == 0
        assert (await api.get("/v1/workers"))["items"] == []
        assert await worker.stderr.read() == b""  # every heartbeat arrived
    finally:
        if worker.returncode is None:
            worker.kill()
            await worker.wait()
