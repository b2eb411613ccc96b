"""Fixtures that provide nodes for clients and workers, and workers that stop with their test."""

import asyncio
import os
import ssl
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator, Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from canned_node import CannedNode, canned_node
from observed_nodes import ObservedCluster, ObservedNode, StartProcess, StartWorker

from quorate import Scheduler, Worker
from quorate.application.durable.step_store_interface import Store, SuspendTimeouts
from quorate.cli.access.certificates import issue, make_authority

ROOT = Path(__file__).parents[2]


@pytest.fixture(autouse=True)
def only_own_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    """Delays member discovery, because its requests would disturb tests that count requests."""
    monkeypatch.setattr("quorate.clients.connection.member_discovery.FIRST_SECONDS", 1e6)


@pytest.fixture(scope="session")
def site_file(tmp_path_factory: pytest.TempPathFactory) -> str:
    return str(tmp_path_factory.mktemp("site") / "site.sqlite3")


@pytest.fixture
def site_database(site_file: str) -> Iterator[str]:
    """The database of `examples/django_site.py`. Django keeps its settings for as long as a process
    lives, so the site's URLs are unset between tests: a Celery app would try to import them."""
    settings = pytest.importorskip("django.conf").settings
    if settings.configured:
        settings.ROOT_URLCONF = "django_site"
    yield site_file
    if settings.configured:
        settings.ROOT_URLCONF = None


@pytest.fixture(scope="session")
def own_certificate(tmp_path_factory: pytest.TempPathFactory) -> ssl.SSLContext:
    """A server context with an untrusted certificate for another host, like Postfix's default."""
    pair = issue(make_authority(timedelta(1)), ["elsewhere:1"], [], timedelta(hours=1))
    file: Path = tmp_path_factory.mktemp("tls") / "own.pem"
    file.write_bytes(pair.certificate_pem() + pair.key_pem())
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(file)
    return context


@pytest.fixture
def quick_suspension(monkeypatch: pytest.MonkeyPatch) -> None:
    """Suspends an idle function after half a second instead of a minute."""
    monkeypatch.setattr(Store, "suspend_timeouts", SuspendTimeouts(stay_seconds=0.5))


@pytest.fixture
def cluster() -> ObservedCluster:
    """The simulated cluster. Decorate the test with `observed_nodes.simulation`."""
    return ObservedCluster()


@pytest.fixture
async def canned() -> AsyncIterator[CannedNode]:
    async with canned_node() as node:
        yield node


@pytest.fixture
async def observed(tmp_path: Path) -> AsyncIterator[ObservedNode]:
    """A real node on a loopback port."""
    node = ObservedNode()
    async with node.running(tmp_path / "node"):
        yield node


@pytest.fixture
async def app(observed: ObservedNode) -> AsyncIterator[Scheduler]:
    scheduler = Scheduler(observed.urls, name="shop", retry_seconds=5)
    yield scheduler
    await scheduler.close()


@pytest.fixture
async def start_worker(observed: ObservedNode) -> AsyncIterator[StartWorker]:
    """Starts a worker and returns it once it has registered. Aborts it at the end of the test."""
    started: list[tuple[Worker, asyncio.Task[None]]] = []

    async def start(app: Scheduler | None = None, **options: Any) -> Worker:
        worker = Worker(app, nodes=observed.urls, **options)
        task = asyncio.get_running_loop().create_task(worker.run())
        started.append((worker, task))
        worker.task = task  # type: ignore[attr-defined]
        waiting = asyncio.ensure_future(worker.registered.wait())
        await asyncio.wait((waiting, task), return_when=asyncio.FIRST_COMPLETED)
        waiting.cancel()
        if task.done():
            task.result()
        return worker

    yield start
    for worker, task in started:
        worker.abort()
        await asyncio.wait((task,))
        task.exception()


@pytest.fixture
async def start_process(observed: ObservedNode, tmp_path: Path) -> AsyncIterator[StartProcess]:
    """Starts a `quorate worker` process for the tasks in `source`, and returns it once it has
    registered. Kills it at the end of the test."""
    started: list[Process] = []

    async def start(source: str, *options: str, **popen: Any) -> Process:
        (tmp_path / "harm.py").write_text(source)
        environment = {k: v for k, v in os.environ.items() if not k.startswith("QUORATE_")}
        environment |= {
            "PYTHONPATH": f"{ROOT}:{tmp_path}",
            "QUORATE_NODES": ",".join(observed.urls),
        }
        before = set(observed.workers)
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "quorate", "worker", "harm:app", *options),
            env=environment,
            **{"stderr": PIPE, **popen},
        )
        started.append(process)
        await observed.until(lambda: set(observed.workers) - before)
        return process

    yield start
    for process in started:
        if process.returncode is None:
            process.kill()
        await process.communicate()
