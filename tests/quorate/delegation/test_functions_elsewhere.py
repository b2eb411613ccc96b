"""Tests of tasks that run in a container image, where they are imported by their module name."""

import asyncio
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import remote_tasks
from docker_server import DockerServer, docker_at

from quorate import RetryLater, Scheduler, TaskDefinitionError
from quorate.application.attempts.exception_reports import requested_delay
from quorate.contrib.engines.containers.task_payload import ContainerRules
from quorate.executors import Tools, executors_for
from quorate.extend import ClassifiedError
from quorate.testing import ContextStub, run_task

pytestmark = pytest.mark.usefixtures("forked")

RULES = ContainerRules(("shop:*",))


@pytest.fixture
async def docker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[DockerServer]:
    monkeypatch.setenv("DOCKER_HOST", f"unix://{tmp_path}/docker.sock")
    async with docker_at(tmp_path / "docker.sock") as server:
        server.images.add("shop:4")
        yield server


async def played(docker: DockerServer, name: str, payload: bytes, stub: ContextStub) -> Any:
    """Runs the container's command as a local process, and returns the job's output."""
    tools = Tools(1)
    tools.containers = RULES
    try:
        executor = executors_for(remote_tasks.app.tasks.values(), tools)[name]
        job = asyncio.ensure_future(executor.start(payload, lambda: stub))
        await asyncio.wait_for(docker.has_started.wait(), 20)
        container = docker.container
        ended = await asyncio.to_thread(
            subprocess.run,
            [sys.executable, *container.asked["Cmd"]],
            env={**os.environ, **container.environment, "PYTHONPATH": os.pathsep.join(sys.path)},
            capture_output=True,
            text=True,
            check=False,
            timeout=30,
        )
        for line in ended.stdout.splitlines(keepends=True):
            container.write(line, 1)
        for line in ended.stderr.splitlines(keepends=True):
            container.write(line, 1, stream=2)
        container.end(ended.returncode)
        return await job
    finally:
        await tools.close()


@pytest.mark.real
async def test_a_function_runs_in_its_image(docker: DockerServer) -> None:
    stub = ContextStub("17", name="shrink")
    output = await played(docker, "shrink", b'{"path":"a.jpg","width":7}', stub)
    assert output == ["a.jpg", 7, "17", "shrink", stub.public_id]
    assert (stub.reports, stub.lines) == ([(0.5, "half")], ["INFO shrinks a.jpg"])
    assert docker.created == 1


@pytest.mark.real
@pytest.mark.parametrize(
    ("name", "payload", "kind", "told"),
    [
        ("waits", b"", RetryLater, "the printer is busy"),
        ("steps", b"", Exception, "Steps and waits are not available"),
        ("breaks", b"3", Exception, "3 / 0"),
        ("breaks", b'"x"', Exception, "Expected `int`, got `str`"),
    ],
)
async def test_the_exception_of_a_function_reaches_the_worker(
    docker: DockerServer, name: str, payload: bytes, kind: type[Exception], told: str
) -> None:
    with pytest.raises(kind, match=told) as failed:
        await played(docker, name, payload, ContextStub(name=name))
    if told == "3 / 0":
        assert type(failed.value).__name__ == "ZeroDivisionError"


@pytest.mark.real
async def test_an_outage_and_its_retry_after_reach_the_worker(docker: DockerServer) -> None:
    with pytest.raises(ClassifiedError) as failed:
        await played(docker, "is_refused", b"", ContextStub(name="is_refused"))
    assert failed.value.is_outage
    assert requested_delay(failed.value) == (20_000, True)


async def test_the_test_kit_runs_a_container_task_locally() -> None:
    assert (await run_task(remote_tasks.shrink, remote_tasks.Photo("a")))[:2] == ["a", 100]


def test_a_worker_without_container_rules_does_not_offer_the_task() -> None:
    assert "shrink" not in executors_for(remote_tasks.app.tasks.values(), Tools(1))


@pytest.mark.parametrize(
    ("options", "told"),
    [
        ({"kind": "container"}, "missing required field `image`"),
        ({"kind": "container", "runs_in": {"image": "a", "memory": "much"}}, "cannot read 'much'"),
        ({"kind": "container", "runs_in": {"image": "a", "command": "ls"}}, "cannot have command"),
        ({"runs_in": {"image": "a"}}, "runs_in applies only to the kinds container"),
        ({"kind": "pod"}, "unknown kind 'pod'"),
    ],
)
def test_a_bad_runs_in_is_refused_at_definition(options: dict[str, Any], told: str) -> None:
    with pytest.raises(TaskDefinitionError, match=told):
        Scheduler("http://127.0.0.1:1", name="shop").task(**options)(lambda: None)
