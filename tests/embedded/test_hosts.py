"""Tests a node that is embedded in FastAPI and Django services, as in the examples."""

import asyncio
import importlib.util
import os
import signal
import sys
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from chaos.live.processes import ROOT, Child, free_ports
from cluster.backup.open_compressed_backup import open_backup_file
from cluster.backup.restore import restore
from cluster.settings import Settings
from quorate import Client

pytestmark = [pytest.mark.counts_work, pytest.mark.real, pytest.mark.timeout(120)]

PATIENCE_SECONDS = 60.0
GUNICORN = ["gunicorn", "--chdir", str(ROOT / "examples"), "--workers", "2", "--bind"]
UVICORN = ["uvicorn", "--app-dir", str(ROOT / "examples"), "--workers", "2"]
# If a process dies during a health check, uvicorn replaces it only after this timeout. So the
# timeout must be well below PATIENCE_SECONDS, but long enough for a process that starts slowly.
UVICORN += ["--timeout-worker-healthcheck", "20", "--port"]
FASTAPI, DJANGO = "fastapi_sidecar:service", "django_sidecar:application"
HOSTS: dict[str, tuple[list[str], Callable[[int], list[str]]]] = {
    "uvicorn": (["fastapi", "uvicorn"], lambda port: [*UVICORN, str(port), FASTAPI]),
    "gunicorn": (
        ["fastapi", "uvicorn", "gunicorn"],
        lambda port: [
            *GUNICORN,
            f"127.0.0.1:{port}",
            "-k",
            "uvicorn.workers.UvicornWorker",
            FASTAPI,
        ],
    ),
    "django": (["django", "gunicorn"], lambda port: [*GUNICORN, f"127.0.0.1:{port}", DJANGO]),
}


class Host:
    """A running service."""

    def __init__(self, child: Child, url: str, session: aiohttp.ClientSession) -> None:
        self.child = child
        self._url = url
        self._session = session

    async def ask(self, method: str, path: str) -> Any:
        """Retries until the service answers 200. It fails while it starts or replaces a process."""
        give_up_at = time.monotonic() + PATIENCE_SECONDS
        while self.child.is_running and time.monotonic() < give_up_at:
            try:
                async with self._session.request(method, self._url + path) as answer:
                    if answer.status == 200:
                        return await answer.json()
            except aiohttp.ClientError:
                pass
            await asyncio.sleep(0.1)
        raise AssertionError(f"no answer to {method} {path}: {self.child.log_text()}")

    async def processes(self, wanted: int = 2) -> dict[int, bool]:
        """Returns for each process id whether it hosts the node. Exactly one process does."""
        found: dict[int, bool] = {}
        async with asyncio.timeout(PATIENCE_SECONDS):
            while len(found) < wanted or sum(found.values()) != 1:
                view = await self.ask("GET", "/health")
                found[view["pid"]] = view["carries"]
        return found


# Gunicorn with uvicorn workers combines the two other hosts.
@pytest.fixture(params=["uvicorn", "django", pytest.param("gunicorn", marks=pytest.mark.nightly)])
async def host(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Host]:
    monkeypatch.delenv("PYTHONDONTWRITEBYTECODE", raising=False)  # or each start takes seconds
    needs, command = HOSTS[request.param]
    missing = [name for name in needs if importlib.util.find_spec(name) is None]
    if missing:
        pytest.skip(f"{', '.join(missing)} is not installed")
    (port,) = free_ports(1)
    env = {"QUORATE_DATA": str(tmp_path / "data"), "QUORATE_FSYNC": "no"}
    child = Child("host", [sys.executable, "-m", *command(port)], tmp_path, env)
    await child.start()
    # Each request on a connection of its own may reach another process.
    connector = aiohttp.TCPConnector(force_close=True)
    async with aiohttp.ClientSession(connector=connector) as session:
        try:
            yield Host(child, f"http://127.0.0.1:{port}", session)
        finally:
            code = await child.stop()
    log = child.log_text()
    assert code == 0, log
    assert "Traceback" not in log, log


async def test_processes_share_a_node_that_outlives_each_of_them(host: Host) -> None:
    first = await host.ask("POST", "/orders/42")
    assert first["result"].startswith("order 42 shipped")
    processes = await host.processes()
    (carrier,) = (pid for pid, carries in processes.items() if carries)
    os.kill(carrier, signal.SIGKILL)  # the server starts another process in its place
    again = await host.ask("POST", "/orders/42")
    assert again == first  # The key still refers to the same job.
    assert carrier not in await host.processes()
    assert (await host.ask("POST", "/orders/43"))["result"].startswith("order 43 shipped")


async def test_a_node_under_gevent_takes_snapshots_and_backups_and_survives_a_reload(
    tmp_path: Path,
) -> None:
    for name in ("flask", "gevent", "gunicorn"):
        if importlib.util.find_spec(name) is None:
            pytest.skip(f"{name} is not installed")
    (port,) = free_ports(1)
    command = [sys.executable, "-m", "gunicorn", "-k", "gevent", f"--bind=127.0.0.1:{port}"]
    command += [f"--chdir={Path(__file__).parent}", "gevent_service:service"]
    env = {"QUORATE_DATA": str(tmp_path / "data"), "QUORATE_SNAPSHOT_JOURNAL_MB": "1"}
    child = Child("host", command, tmp_path, env)
    await child.start()
    try:
        async with aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(force_close=True)
        ) as session:
            host = Host(child, f"http://127.0.0.1:{port}", session)
            first = await host.ask("POST", "/double/21")
            assert first["result"] == 42
            before = await host.ask("GET", "/health")
            await use_forked_children(before["url"], tmp_path)
            await host.ask("POST", "/program")
            await use_forked_children(before["url"], tmp_path)

            child.signal(signal.SIGHUP)
            while before["pid"] in await host.processes(wanted=1):  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            assert await host.ask("POST", "/double/21") == first
            assert (await host.ask("POST", "/double/4"))["result"] == 8
    finally:
        code = await child.stop()
    assert code == 0 and "Traceback" not in child.log_text(), child.log_text()


async def use_forked_children(url: str, folder: Path) -> None:
    """Has the node write a snapshot, a backup and a forecast."""
    async with Client(url) as client, asyncio.timeout(PATIENCE_SECONDS):
        index = (await client.cluster())["applied_index"]
        while (await client.cluster())["consensus"]["snapshot_index"] <= index:
            await client.submit("later", os.urandom(100_000).hex(), delay="1d")
            await asyncio.sleep(0.05)
        await client.submit("later", delay="1d")
        backup = await client.transport.request("POST", "/v1/cluster/backup?history=true")
        (folder / "backup.tar").write_bytes(backup.body)
        with open_backup_file(folder / "backup.tar") as bundle:
            restore(bundle, Settings(data=folder / f"restored-{index}"), None, 1_000_000)
        await client.transport.request("GET", "/v1/forecast")
