"""Tests a node inside another program, which outlives the node and learns why the node stopped."""

import asyncio
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from cluster.api.server import port_hint
from cluster.startup.preflight import require_free_address
from quorate import Client, Context, QuorateError, Scheduler, Worker
from quorate.node import Node, NodeStartError, Settings
from quorate.testing import free_port

ROOT = Path(__file__).parents[2]


def settings_in(folder: Path, **others: object) -> Settings:
    http, raft = f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"
    return Settings(**{"http": http, "listen": raft, "data": folder, "fsync": False, **others})


async def test_a_node_whose_folder_was_deleted_stops_and_says_why(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    data = tmp_path / "data"
    async with Node(settings_in(data)) as node:
        await node.ready()
        shutil.rmtree(data)
        async with Client(f"http://{node.settings.http}", retry_seconds=0) as client:
            with pytest.raises(QuorateError):
                for _ in range(100):  # until the journal needs another file
                    await client.submit("t", "x" * 250_000)
        why = await node.ended()
        assert why is not None and "journal" in why
        assert node.failure == why
        assert f"this node stops: {why}" in caplog.messages
        await node.start()  # The host program may restart the node.
        await node.ready()
        assert node.failure is None


async def test_an_error_while_a_failed_node_closes_does_not_reach_the_host(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async with Node(settings_in(tmp_path)) as node:
        close = node.history.close

        async def close_badly() -> None:
            await close()
            raise OSError("the disk is gone")

        monkeypatch.setattr(node.history, "close", close_badly)
        node.raft.consensus._fail("the disk is gone")
        assert await node.ended() == "the disk is gone"
    assert "did not shut down cleanly" in caplog.text


async def test_a_node_that_is_asked_to_stop_has_no_failure(tmp_path: Path) -> None:
    node = Node(settings_in(tmp_path))
    await node.start()
    ended = asyncio.create_task(node.ended())
    await asyncio.gather(node.stop(), node.stop())
    assert await ended is None
    with pytest.raises(NodeStartError, match="stopped before it was ready"):
        await node.ready()


@pytest.mark.usefixtures("no_pauses")
async def test_a_restart_costs_no_worker_its_jobs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    times = {"drain_seconds": 0.6, "worker_reconnect_grace_seconds": 0.05}
    async with Node(settings_in(tmp_path, **times)) as node:
        await node.ready()
        url, app = f"http://{node.settings.http}", Scheduler(name="shop")
        begun, asked, restarted = asyncio.Event(), asyncio.Event(), asyncio.Event()
        finished = node.waiters.finished

        async def wait(job_id: int, timeout_s: float) -> bool:
            asked.set()
            return await finished(job_id, timeout_s)

        @app.task()
        async def long(ctx: Context) -> int:
            begun.set()
            await restarted.wait()
            return ctx.attempt

        # With a consistency level, aiohttp serves the wait. A fast connection would end it at once.
        async with Client(url, consistency="leader") as client, Worker(app, nodes=url):
            job = await client.submit("long")
            await begun.wait()
            monkeypatch.setattr(node.waiters, "finished", wait)
            waits = asyncio.create_task(client.jobs.get(job.id, wait=30))  # holds up the stop
            await asked.wait()
            await node.stop()
            waits.cancel()
            await node.start()
            restarted.set()
            assert await job.result(30) == 1


async def test_a_node_without_a_quorum_names_the_peers_it_waits_for(tmp_path: Path) -> None:
    peers = tuple(f"127.0.0.1:{free_port()}" for _ in range(2))
    async with Node(settings_in(tmp_path, peers=peers)) as node:
        with pytest.raises(TimeoutError) as caught:
            await node.ready(0.01)
    told = str(caught.value)
    assert "this node is empty, and waits for" in told
    assert all(peer in told for peer in peers)


@pytest.mark.real
def test_the_error_for_a_taken_port_names_quorate_and_the_fix() -> None:
    import socket

    with socket.socket() as other:
        other.bind(("127.0.0.1", 0))
        other.listen()
        address = f"127.0.0.1:{other.getsockname()[1]}"
        with pytest.raises(NodeStartError, match=r"for Quorate's API: .* QUORATE_HTTP"):
            require_free_address(address, "http")


def test_a_web_server_with_the_same_default_port_is_named() -> None:
    told = port_hint(Settings(), {"uvicorn"})
    assert told is not None
    assert "127.0.0.1:8000" in told and "uvicorn" in told and "QUORATE_HTTP" in told
    assert port_hint(Settings(), {"aiohttp"}) is None
    assert port_hint(Settings(http="127.0.0.1:8010"), {"uvicorn"}) is None


def run_program(folder: Path, source: str) -> subprocess.CompletedProcess[str]:
    (folder / "program.py").write_text(source)
    return subprocess.run(
        [sys.executable, "program.py"],
        cwd=folder,
        env={"PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.real
@pytest.mark.parametrize("first", ["", "import cluster\n"])
def test_a_program_may_have_a_module_named_cluster(tmp_path: Path, first: str) -> None:
    (tmp_path / "cluster.py").write_text("node = 'mine'\n")
    ended = run_program(
        tmp_path,
        f"{first}from quorate.node import Node, Settings\n"
        "import cluster\n"
        "print(cluster.node, Node(Settings()).settings.http)\n",
    )
    assert (ended.stdout, ended.stderr) == ("mine 127.0.0.1:8000\n", "")


@pytest.mark.real
def test_a_submodule_that_the_server_has_too_causes_a_clear_import_error(tmp_path: Path) -> None:
    (tmp_path / "cluster").mkdir()
    (tmp_path / "cluster" / "__init__.py").touch()
    (tmp_path / "cluster" / "settings.py").touch()
    ended = run_program(tmp_path, "import quorate.node\n")
    assert "ImportError: this program has a package named 'cluster'" in ended.stderr


def test_the_old_import_is_the_same_class() -> None:
    import cluster

    assert cluster.Node is Node and cluster.Settings is Settings


@pytest.mark.real
def test_warnings_reach_stderr_without_any_configuration(tmp_path: Path) -> None:
    ended = run_program(
        tmp_path,
        "import logging\n"
        "from cluster.vitals import Vitals\n"
        "nodes = [Vitals(), Vitals()]\n"
        "for node in nodes: node.start()\n"
        "log = logging.getLogger('quorate.vitals')\n"
        "log.info('quiet'); log.warning('heard')\n"
        "logging.getLogger().addHandler(logging.NullHandler())\n"
        "log.warning('theirs')\n",
    )
    assert ended.stderr == "heard\n"
