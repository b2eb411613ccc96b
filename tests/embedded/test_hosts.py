"""Tests a node that is embedded in FastAPI and Django services, as in the examples."""

from __future__ import annotations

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


@pytest.mark.slow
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
