"""Tests jobs in real containers. They need Docker or Podman at DOCKER_HOST, and an image with
Python there: QUORATE_TEST_IMAGE, or else python:3.15-slim."""

import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from chaos.live.processes import LocalCluster
from quorate import Client, attached
from quorate.contrib.engines.base import EngineUnavailable
from quorate.contrib.engines.containers.docker_api_client import EngineApi
from tests.e2e.conftest import SHORT_TTL

pytestmark = [pytest.mark.real, pytest.mark.timeout(180)]

IMAGE = os.environ.get("QUORATE_TEST_IMAGE", "python:3.15-slim")
LINES = 60
PROGRAM = f"import time\nfor n in range({LINES}): print(n, flush=True); time.sleep(0.1)"


@pytest.fixture
async def engine() -> AsyncIterator[EngineApi]:
    if "DOCKER_HOST" not in os.environ:
        pytest.skip("DOCKER_HOST names no engine for containers")
    api = EngineApi()
    try:
        if not (await api.call("GET", f"/images/{IMAGE}/json")).is_ok:
            pytest.skip(f"the engine has no image {IMAGE}")
        yield api
    except EngineUnavailable as error:
        pytest.skip(str(error))
    finally:
        await api.close()


@pytest.fixture
def flags() -> list[str]:
    return SHORT_TTL


@pytest.mark.counts_work
async def test_a_container_outlives_its_workers_and_the_leader(
    cluster: LocalCluster, client: Client, engine: EngineApi
) -> None:
    flags = ["--containers", IMAGE]
    worker = await cluster.worker("first", flags=flags)
    payload = {"image": IMAGE, "command": ["python", "-c", PROGRAM]}
    job = await client.submit("container", payload, max_retries=0)

    async def has_written() -> bool:
        return any(each.text.splitlines()[5:] for each in await client.jobs.logs(job.id))

    await cluster.until(has_written, "the first lines of the container")
    await worker.kill()
    await cluster.worker("second", flags=flags)
    await (await cluster.leader()).kill()
    output = await job.result(timeout=120)
    assert output["stdout"].split() == [str(n) for n in range(LINES)]
    view = await job.job()
    assert (view.attempt, view.failures) == (2, 0)


async def test_a_large_payload_and_result_arrive_unchanged(
    cluster: LocalCluster, client: Client, engine: EngineApi
) -> None:
    await cluster.worker("first", flags=["--containers", IMAGE])
    text = "pa$$word $(HOME) ${A} ä\\\n" * 1500
    code = Path(attached.__file__).read_text() + (
        "job = attach(); os.write(2, b'not UTF-8: \\xff\\n'); job.result(job.payload)"
    )
    payload = {"image": IMAGE, "command": ["python", "-c", code], "payload": text}
    job = await client.submit("container", payload, max_retries=0)
    assert await job.result(timeout=120) == text
