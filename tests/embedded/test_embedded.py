"""Tests that `quorate.embedded` starts and stops a node, a client and a worker together."""

import asyncio
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorate import Scheduler, Unavailable, embedded
from quorate.application.lifecycle_hooks import HookFailed
from quorate.errors import WorkerRefused
from quorate.node import Settings, SettingsError
from quorate.testing import free_port


@pytest.fixture(autouse=True)
def no_disk(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("QUORATE_FSYNC", "no")
    yield


def application(name: str = "shop") -> Scheduler:
    app = Scheduler(name=name)

    @app.task()
    async def double(number: int) -> int:
        return 2 * number

    return app


async def test_a_restarted_host_keeps_its_jobs_and_addresses(tmp_path: Path) -> None:
    app = application()
    async with embedded(app, data=tmp_path / "jobs") as first:
        await first.ready()
        job = await app.submit("double", 4, key="four")
        assert await job.result(30) == 8
        assert first.failure is None
    assert await first.ended() is None
    async with embedded(app, data=tmp_path / "jobs") as second:
        assert second.url == first.url
        assert await app.handle(job.id).result(30) == 8


async def test_a_renamed_application_is_refused_with_a_step_that_works(tmp_path: Path) -> None:
    async with embedded(application(), data=tmp_path) as first:
        assert await (await first.app.submit("double", 4)).result(30) == 8
    app = application("store")
    with pytest.raises(WorkerRefused, match=r"shop also has double.*worker=False"):
        async with embedded(app, data=tmp_path):
            pass
    async with embedded(app, data=tmp_path, worker=False):
        await app.client.apps.delete("shop")
    async with embedded(app, data=tmp_path):
        assert await (await app.submit("double", 4)).result(30) == 8


async def test_a_failed_start_hook_raises_and_stops_the_node(tmp_path: Path) -> None:
    app = application()

    @app.hooks.worker_start
    def connect() -> None:
        raise ConnectionError("no database")

    host = embedded(app, data=tmp_path)
    with pytest.raises(HookFailed, match="no database"):
        await host.__aenter__()
    assert host.node is None


async def test_the_first_request_may_submit_a_workflow(tmp_path: Path) -> None:
    app = application()
    flow = app.workflow("order")

    @flow.task()
    async def charge(number: int) -> int:
        return number

    @flow.task(after=charge)
    async def ship(number: int) -> None:
        pass

    async with embedded(app, data=tmp_path):
        view = await (await flow.submit(1)).wait(30)
    assert view.status == "completed"


async def test_a_second_host_takes_over_the_node_when_the_first_ends(tmp_path: Path) -> None:
    """Both hosts can be in one process, because each opens the lock separately."""
    one, other = application(), application()
    first = embedded(other, data=tmp_path, worker=False)
    await first.__aenter__()
    async with embedded(one, data=tmp_path) as second:
        assert (first.node is None, second.node is None) == (False, True)
        assert first.url == second.url
        job = await other.submit("double", 4)
        assert await job.result(30) == 8
        await first.__aexit__(None, None, None)
        assert await (await one.submit("double", 5)).result(30) == 10
        assert second.node is not None


async def test_a_host_learns_why_its_node_ended(tmp_path: Path) -> None:
    app = application()
    async with embedded(app, data=tmp_path / "jobs", worker=False) as running:
        await running.ready()
        shutil.rmtree(tmp_path / "jobs")
        app.client.transport.retry_seconds = 0.0
        with pytest.raises(Unavailable):
            for _ in range(100):  # until the journal needs another file
                await app.client.submit("double", "x" * 250_000)
        why = await running.ended()
        assert why is not None and "journal" in why
        assert running.failure == why


@pytest.mark.real
def test_a_sync_host_runs_the_node_on_a_thread(tmp_path: Path) -> None:
    app = application()
    with embedded(app, data=tmp_path):
        assert app.tasks["double"].submit_sync(4).result(30) == 8


LEAVES = """
from threading import Event
from quorate import Scheduler, embedded

app, runs = Scheduler(name="shop"), Event()

@app.task()
def told(number: int) -> None:
    runs.set()

if __name__ == "__main__":
    embedded(app, data="jobs").start()
    for number in range(20):
        told.submit_sync(number)
    runs.wait()
"""


@pytest.mark.real
def test_a_program_that_closes_nothing_exits_cleanly_while_jobs_run(tmp_path: Path) -> None:
    (tmp_path / "host.py").write_text(LEAVES)
    path = {"PYTHONPATH": ":".join(filter(None, sys.path))}
    ended = subprocess.run(
        [sys.executable, "host.py"],
        cwd=tmp_path,
        env=os.environ | path | {"QUORATE_LOOP_STALL_WARN_MS": "20000"},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert (ended.stderr, ended.returncode) == ("", 0)


@pytest.mark.real
async def test_a_host_with_blocking_handlers_can_use_a_thread(tmp_path: Path) -> None:
    app = application()
    async with embedded(app, data=tmp_path, thread=True) as running:
        assert app.tasks["double"].submit_sync(4).result(30) == 8  # blocks this loop
        ending = asyncio.ensure_future(running.ended())
    assert await ending is None


async def test_bad_settings_raise_and_change_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = application()
    with pytest.raises(ValueError, match="got both data= and settings="):
        embedded(app, data=tmp_path, settings=Settings())
    before = app.nodes
    monkeypatch.setenv("QUORATE_PEERS", "127.0.0.1:7002,127.0.0.1:7003")
    with pytest.raises(SettingsError, match="peers is set, but not listen"):
        async with embedded(app, data=tmp_path):
            pass
    monkeypatch.delenv("QUORATE_PEERS")
    assert app.nodes == before
    async with embedded(app, data=tmp_path):  # The failed start has left nothing behind.
        assert app.nodes != before


async def test_a_timeout_of_ready_names_the_missing_members(tmp_path: Path) -> None:
    peers = tuple(f"127.0.0.1:{free_port()}" for _ in range(2))
    settings = Settings(
        data=tmp_path, http=f"127.0.0.1:{free_port()}", listen=f"127.0.0.1:{free_port()}",
        peers=peers, fsync=False,
    )  # fmt: skip
    async with embedded(application(), settings=settings, worker=False) as node:
        with pytest.raises(TimeoutError) as caught:
            await node.ready(0.05)
    assert "this node is empty, and waits for" in str(caught.value)
    assert all(peer in str(caught.value) for peer in peers)
