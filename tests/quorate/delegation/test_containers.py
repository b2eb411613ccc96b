"""Tests of the built-in task `container`, against a fake Docker engine."""

import asyncio
import base64
import json
import os
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
from docker_server import DockerServer, docker_at

from quorate.contrib.engines import base
from quorate.contrib.engines.containers.docker_api_client import EngineApi, require_docker
from quorate.contrib.engines.containers.engine import DOCKER_HUB, login_headers
from quorate.contrib.engines.containers.task_payload import ContainerRules
from quorate.errors import NonRetryable, PayloadInvalid, QuorateError, RetryLater
from quorate.executors import BUILT_IN, Tools
from quorate.testing import ContextStub
from quorate.worker import Worker

RULES = ContainerRules(("python", "shop:*"), ("/data:ro", "models"))


@pytest.fixture
async def docker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[DockerServer]:
    monkeypatch.setenv("DOCKER_HOST", f"unix://{tmp_path}/docker.sock")
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    monkeypatch.setattr("quorate.contrib.engines.program_output_parser.FIRST_SECONDS", 0)
    monkeypatch.delenv("DOCKER_API_VERSION", raising=False)
    monkeypatch.setattr(base, "PAUSE_SECONDS", 0)
    async with docker_at(tmp_path / "docker.sock") as server:
        yield server


@pytest.fixture
async def tools() -> AsyncIterator[Tools]:
    tools = Tools(1)
    tools.containers = RULES
    yield tools
    await tools.close()


async def begin(tools: Tools, stub: ContextStub | None = None, **payload: Any) -> Any:
    """Starts an attempt and returns its asyncio task."""
    text = msgspec.json.encode({"image": "python:3", **payload})
    context = stub or ContextStub()
    return asyncio.ensure_future(BUILT_IN["container"](tools).start(text, lambda: context))


async def started(docker: DockerServer, job: asyncio.Task[Any]) -> None:
    """Waits until the container starts. Raises an exception if the job ends first."""
    waiting = asyncio.ensure_future(docker.has_started.wait())
    await asyncio.wait((job, waiting), return_when=asyncio.FIRST_COMPLETED)
    if not waiting.done():
        waiting.cancel()
        raise AssertionError(await job)


async def until(happened: Callable[[], Any]) -> None:
    async with asyncio.timeout(20):
        while not happened():  # noqa: ASYNC110
            await asyncio.sleep(0.001)


@pytest.mark.real
async def test_a_container_runs_as_its_job_says(docker: DockerServer, tools: Tools) -> None:
    job = await begin(
        tools, command="ls", env={"A": "1"}, memory="64MB", cpu=0.5, gpus=1,
        volumes=["/data:/d:ro"], user="7", workdir="/d",
    )  # fmt: skip
    await started(docker, job)
    asked, container = docker.container.asked, docker.container
    container.write("one\n", 1)
    container.end(0)
    assert await job == {"exit_code": 0, "stdout": "one\n", "stderr": ""}
    assert (asked["Entrypoint"], asked["Cmd"]) == (["/bin/sh", "-c"], ["ls"])
    assert (asked["User"], asked["WorkingDir"]) == ("7", "/d")
    assert container.environment["A"] == "1"
    host = asked["HostConfig"]
    assert (host["Memory"], host["NanoCpus"], host["Binds"]) == (
        64_000_000, 500_000_000, ["/data:/d:ro"],
    )  # fmt: skip
    assert asked["Labels"]["quorate.job"] == "1"


@pytest.mark.counts_work
@pytest.mark.real
async def test_the_next_attempt_resumes_the_log(docker: DockerServer, tools: Tools) -> None:
    stub = ContextStub()
    job = await begin(tools, stub)
    await started(docker, job)
    container = docker.container
    container.write("a\n", 20.000000001)
    container.write("late\n", 19.9, stream=2)  # stdout and stderr may arrive out of order
    container.write("half ", 20.5)
    await until(lambda: stub.lines)
    job.cancel()  # its worker has died
    await asyncio.wait((job,))
    container.write("a line\n", 40.25)
    container.write("end", 40.25)
    container.end(0)
    later = ContextStub(attempt=2, after=stub)
    output = await (await begin(tools, later))
    assert ("\n".join(stub.lines), "\n".join(later.lines)) == ("a\nlate", "half a line\nend")
    assert output["stdout"] == "a\nhalf a line\nend\n"
    assert docker.created == 1


@pytest.mark.real
@pytest.mark.parametrize(
    ("payload", "told"),
    [
        ({"image": "python:4"}, "python:4 could not be pulled: manifest for python:4 not found"),
        ({"image": "python:4", "pull": "never"}, "does not have the image python:4"),
        ({"command": ["nothing"]}, "executable file not found"),
        ({"image": "evil"}, "does not allow the image evil. .* allows python, shop:"),
        (
            {"volumes": ["/data:/d"]},
            "does not allow the volume /data:/d. Its flag --container-volumes",
        ),
        ({"volumes": ["/data/x:/d:ro"]}, "does not allow the volume /data/x"),
        ({"memory": "much"}, "cannot read 'much' as a size"),
        ({"image": "a b"}, "is not an image name"),
    ],
)
async def test_a_permanent_error_is_reported_without_a_retry(
    docker: DockerServer, tools: Tools, payload: dict[str, Any], told: str
) -> None:
    with pytest.raises((NonRetryable, PayloadInvalid), match=told):
        await (await begin(tools, **payload))
    assert not docker.containers


@pytest.mark.real
async def test_an_image_is_fetched_when_it_is_missing(docker: DockerServer, tools: Tools) -> None:
    docker.registry.add("shop:latest")
    stub = ContextStub()
    job = await begin(tools, stub, image="shop")
    await started(docker, job)
    docker.container.end(137, OOMKilled=True)
    with pytest.raises(Exception, match="container needed more memory than the host has"):
        await job
    assert stub.reports == [(None, "Pulling the image shop")]


@pytest.mark.counts_work
@pytest.mark.real
async def test_a_stop_ends_the_container_and_a_leaving_worker_does_not(
    docker: DockerServer, tools: Tools
) -> None:
    stub = ContextStub()
    job = await begin(tools, stub)
    await started(docker, job)
    tools.notify_shutdown()
    with pytest.raises(RetryLater, match="Another worker will take over"):
        await job
    assert docker.container.state["Running"]
    tools.on_leaving.clear()
    stub = ContextStub(attempt=2, after=stub)
    job = await begin(tools, stub)
    await until(lambda: stub.store.names[1:])
    stub.cancel()
    job.cancel()
    await asyncio.wait((job,))
    assert len(docker.stopped) == 1
    assert not docker.containers


def test_a_worker_runs_containers_only_if_it_is_told_to() -> None:
    assert not Worker(nodes="http://127.0.0.1:1").runs_built_in("container")
    assert Worker(nodes="http://127.0.0.1:1", containers=RULES).runs_built_in("container")
    with pytest.raises(ValueError, match="allowed images"):
        Worker(nodes="http://127.0.0.1:1", built_in_queues={"container": ["ops"]})


@pytest.mark.real
async def test_several_jobs_find_out_at_once_that_there_is_no_init(
    docker: DockerServer, tools: Tools
) -> None:
    docker.lacking_init = asyncio.Barrier(3)
    jobs = [await begin(tools, ContextStub(str(number))) for number in range(1, 4)]
    containers = docker.containers
    await until(
        lambda: (
            sum(each.state["Running"] for each in containers.values()) == 3
            or any(job.done() for job in jobs)
        )
    )
    for container in docker.containers.values():
        container.end(0)
    assert [(await job)["exit_code"] for job in jobs] == [0, 0, 0]


def report(docker: DockerServer, value: Any, at: float) -> None:
    mark = docker.container.environment["QUORATE_MARK"]
    docker.container.write(f"{mark}a-1.{json.dumps({'result': value})}\n", at)


@pytest.mark.real
@pytest.mark.parametrize(
    ("versions", "pinned", "used"),
    [
        (("1.44", "1.52"), "", "1.44"),  # Docker 29.0
        (("1.24", "1.41"), "", "1.41"),
        (("1.12", "1.40"), "", "1.40"),
        (("1.44", "1.52"), "1.50", "1.50"),
    ],
)
async def test_the_api_version_is_negotiated(
    docker: DockerServer,
    monkeypatch: pytest.MonkeyPatch,
    versions: tuple[str, str],
    pinned: str,
    used: str,
) -> None:
    docker.versions = versions
    monkeypatch.setenv("DOCKER_API_VERSION", pinned)
    await require_docker()
    assert docker.used_versions == {used}


@pytest.mark.real
async def test_a_worker_does_not_start_with_a_version_that_the_engine_rejects(
    docker: DockerServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    docker.versions = ("1.44", "1.52")
    monkeypatch.setenv("DOCKER_API_VERSION", "1.41")
    with pytest.raises(QuorateError, match=r"1\.41 is too old.*unset DOCKER_API_VERSION"):
        await require_docker()
    monkeypatch.setenv("DOCKER_API_VERSION", "latest")
    with pytest.raises(ValueError, match="DOCKER_API_VERSION is 'latest'"):
        EngineApi()


@pytest.mark.counts_work
@pytest.mark.real
async def test_temporary_errors_and_an_upgrade_of_the_engine_do_not_fail_the_job(
    docker: DockerServer, tools: Tools
) -> None:
    docker.faults = {"create": [503, 500, 429], "start": [502, 500], "logs": [500, 503]}
    job = await begin(tools)
    await started(docker, job)
    docker.versions = ("1.44", "1.52")
    docker.faults["logs"] += [500, 404]
    report(docker, 7, 1)
    docker.container.end(0)
    assert await job == 7
    assert (docker.created, docker.used_versions) == (1, {"1.41", "1.44"})


@pytest.mark.real
@pytest.mark.parametrize("fault", ["status", "error frame", "half a frame"])
async def test_an_unreadable_log_is_not_an_empty_log(
    docker: DockerServer, tools: Tools, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    monkeypatch.setattr(base, "UNAVAILABLE_SECONDS", 0.02)
    monkeypatch.setattr(base, "STEADY_SECONDS", -1)  # The running container is never deferred.
    docker.faults["logs"] = [500] * 100_000 if fault == "status" else []
    job = await begin(tools)
    await started(docker, job)
    frame = b"\3\0\0\0\0\0\0\4oops" if fault == "error frame" else b"\1\0\0\0\0\0\0\77"
    docker.container.frames.append((1, frame))
    docker.container.end(0)
    with pytest.raises(base.WorkFailed, match="its log cannot be read"):
        await job


@pytest.mark.real
async def test_a_result_is_found_after_the_log_was_rotated(
    docker: DockerServer, tools: Tools
) -> None:
    stub = ContextStub()
    job = await begin(tools, stub)
    await started(docker, job)
    for number in range(50):
        docker.container.write("x" * 1000 + "\n", 20 + number / 100)
    await until(lambda: "".join(stub.lines).count("x") == 50_000)
    job.cancel()
    await asyncio.wait((job,))
    docker.container.frames.clear()
    report(docker, 7, 21)
    docker.container.end(0)
    assert await (await begin(tools, ContextStub(attempt=2, after=stub))) == 7


@pytest.mark.real
async def test_a_container_that_podman_is_stopping_has_not_succeeded(
    docker: DockerServer, tools: Tools
) -> None:
    stub = ContextStub()
    job = await begin(tools, stub)
    await started(docker, job)
    docker.container.end(0, Status="stopping")
    docker.container.write("stopping\n", 1)
    await until(lambda: stub.lines)
    docker.container.end(143)
    with pytest.raises(base.WorkFailed, match="exit code 143"):
        await job


@pytest.fixture
def logins(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    helper = tmp_path / "docker-credential-test"
    helper.write_text(
        "#!/bin/sh\ncase $(cat) in\n"
        """ecr.test) echo '{"Username": "AWS", "Secret": "s"}' ;;\n"""
        """acr.test) echo '{"Username": "<token>", "Secret": "t"}' ;;\n"""
        "locked.test) echo 'the keychain is locked'; exit 1 ;;\n"
        "*) echo 'credentials not found in native keychain'; exit 1 ;;\nesac\n"
    )
    helper.chmod(0o755)
    auths = {DOCKER_HUB: b"ann:p:w", "https://old.test/v2/": b"bob:x", "localhost": b"eve:y"}
    config = {
        "auths": {key: {"auth": base64.b64encode(text).decode()} for key, text in auths.items()},
        "credHelpers": {"ecr.test": "test", "gone.test": "that-is-not-installed"},
        "credsStore": "test",
    }
    (tmp_path / "config.json").write_text(json.dumps(config))
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")


@pytest.mark.real
@pytest.mark.usefixtures("logins")
@pytest.mark.parametrize(
    ("image", "login"),
    [
        (
            "docker.io/acme/private",
            {"username": "ann", "password": "p:w", "serveraddress": DOCKER_HUB},
        ),
        ("acme/private", {"username": "ann"}),
        ("name.with.dots", {"username": "ann"}),
        ("old.test/app", {"username": "bob"}),
        ("localhost/app", {"username": "eve"}),
        ("ecr.test/app", {"username": "AWS", "password": "s"}),
        ("acr.test/app", {"identitytoken": "t"}),
    ],
)
def test_logins_are_found_as_docker_finds_them(image: str, login: dict[str, str]) -> None:
    found = json.loads(base64.urlsafe_b64decode(login_headers(image)["X-Registry-Auth"]))
    assert login.items() <= found.items()


@pytest.mark.real
@pytest.mark.usefixtures("logins")
async def test_a_pull_sends_only_its_own_login_and_names_a_broken_helper(
    docker: DockerServer, tools: Tools
) -> None:
    tools.containers = ContainerRules(("*",))
    for image, kind, text in (
        ("ecr.test/app", base.EngineRefused, "manifest unknown$"),
        ("other.test/app", base.EngineRefused, "manifest unknown$"),
        ("locked.test/app", base.WorkFailed, "anonymous.*the keychain is locked"),
        ("gone.test/app", base.WorkFailed, "anonymous.*that-is-not-installed could not be run"),
    ):
        with pytest.raises(kind, match=text):
            await (await begin(tools, image=image))
    assert [login and login["username"] for login in docker.logins] == ["AWS", None, None, None]
