"""Runs every example in `--help`. test_completion.py runs those of `quorate completion`."""

import asyncio
import os
import shlex
import signal
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from importlib import import_module
from pathlib import Path

import pytest

from chaos.live.processes import free_range
from quorate import Client, Worker
from quorate.cli import main
from quorate.cli.command_line import build_parser
from quorate.cli.examples import EXAMPLES
from quorate.testing import local_node
from tests.quorate.cli.cli_runner import ROOT, typed

pytestmark = pytest.mark.usefixtures("forked")

SHOP = """
import logging

from quorate import Scheduler

app = Scheduler(name="shop")


@app.task(queue="mail", max_retries=0)
def send_email(to: str) -> str:
    logging.getLogger("shop").warning("sending to %s", to)
    if "@" not in to:
        raise ValueError("no email address")
    return "sent"


@app.task()
def build_report() -> str:
    logging.getLogger("shop").warning("building")
    return "built"
"""
SERVERS = ("dev", "worker")
ONE_OFF = [name for name in EXAMPLES if name not in (*SERVERS, "completion")]


def lines_of(*commands: str) -> list[str]:
    return [line.replace("\\\n", "") for name in commands for line in EXAMPLES[name].values()]


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """The folder of a user who has written shop.py."""
    (tmp_path / "shop.py").write_text(SHOP)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "shop", raising=False)
    yield
    sys.modules.pop("shop", None)


@asynccontextmanager
async def busy_node() -> AsyncIterator[str]:
    """A node with a worker, the failed job 42, the waiting job 43, and the schedule `nightly`."""
    app = import_module("shop").app
    async with (
        local_node() as url,
        Client(url) as client,
        Worker(app, nodes=url, release="v1") as worker,
    ):
        await worker.registered.wait()
        await asyncio.gather(*(client.submit("build_report") for _ in range(41)))
        failed = await client.submit("send_email", {"to": "ada"})
        assert (await failed.wait()).status == "failed"
        waiting = await client.submit("build_report", queue="mail", delay=3600)
        assert (failed.id, waiting.id) == ("42", "43")
        await client.schedules.create("build_report", id="nightly", schedule="@daily")
        yield url


@pytest.mark.in_ci
@pytest.mark.usefixtures("project")
@pytest.mark.parametrize("line", lines_of(*ONE_OFF))
async def test_an_example_succeeds(line: str, capsys: pytest.CaptureFixture[str]) -> None:
    async with busy_node() as url:
        ended = await typed(capsys, url, *shlex.split(line)[1:])
    assert ended.code == 0, ended
    assert ended.out or line.startswith("quorate problems")


async def serves_a_job(line: str, url: str, **variables: str) -> None:
    environment = {name: os.environ[name] for name in os.environ if not name.startswith("QUORATE_")}
    environment |= {"PYTHONPATH": str(ROOT), "QUORATE_NODES": url, **variables}
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", *shlex.split(line), env=environment
    )
    try:
        async with Client(url, retry_seconds=60) as client:
            job = await client.submit("build_report")
            assert await job.result(timeout=60) == "built"
    finally:
        if process.returncode is None:
            process.send_signal(signal.SIGTERM)
        await process.wait()


@pytest.mark.real
@pytest.mark.usefixtures("project")
@pytest.mark.parametrize("line", lines_of("worker"))
async def test_an_example_of_worker_runs_a_job(line: str) -> None:
    async with local_node() as url:
        await serves_a_job(line, url)


@pytest.mark.real
@pytest.mark.usefixtures("project")
@pytest.mark.parametrize("line", lines_of("dev"))
async def test_an_example_of_dev_runs_a_job(line: str) -> None:
    http = free_range(3)
    ports = {"QUORATE_HTTP_BASE": str(http), "QUORATE_RAFT_BASE": str(free_range(3))}
    await serves_a_job(line, f"http://127.0.0.1:{http}", **ports)


@pytest.mark.parametrize("line", lines_of(*SERVERS))
def test_an_example_of_a_server_has_valid_flags(line: str) -> None:
    assert build_parser().parse_args(shlex.split(line)[1:]).app == "shop:app"


@pytest.mark.parametrize("name", EXAMPLES)
def test_the_help_has_the_examples(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([*name.split(), "--help"]) == 0
    examples = capsys.readouterr().out.partition("\nexamples:\n")[2]
    for example in EXAMPLES[name].values():
        assert f"quorate {name}" in example
        assert all(f"  {line}\n" in examples for line in example.splitlines())
