"""Real nodes and real Celery processes, for tests that use Celery's blocking API."""

import json
import os
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from chaos.live.processes import ROOT, LocalCluster, free_ports
from quorate import SyncClient
from quorate.clients.sync import LoopThread
from tests.e2e.conftest import FLAGS, SHORT_TTL
from tests.e2e.forked_programs import forking

from .relay import Relay

PATIENCE = 90
CELERY_MODULES = (
    *("celery.bin.celery", "celery.apps.worker", "celery.apps.beat", "celery.worker.consumer"),
    *("celery.app.amqp", "celery.app.control", "celery.app.events", "celery.app.log"),
    *("celery.concurrency.prefork", "celery.concurrency.thread", "celery.worker.components"),
    "quorate.broker",
)


def until[T](condition: Callable[[], T], seconds: float = PATIENCE) -> T:
    deadline = time.monotonic() + seconds
    while not (value := condition()):
        assert time.monotonic() < deadline, "the condition did not come true"
        time.sleep(0.05)
    return value


class Nodes:
    """A cluster of processes. `run` awaits one of its methods."""

    def __init__(self, cluster: LocalCluster, thread: LoopThread) -> None:
        self.cluster, self.run = cluster, thread.run
        self.hosts = cluster.urls.replace("http://", "")
        self.client = SyncClient(cluster.urls)


@contextmanager
def running_nodes(
    folder: Path, count: int = 1, *flags: str, ports: Sequence[int] = ()
) -> Iterator[Nodes]:
    cluster = LocalCluster(folder, count, [*FLAGS, *flags], http_ports=ports)
    thread = LoopThread(cluster.kill)
    try:
        thread.run(cluster.__aenter__())
        with (started := Nodes(cluster, thread)).client:
            yield started
    finally:
        thread.stop()


@contextmanager
def relayed_node(folder: Path) -> Iterator[tuple[Nodes, Relay]]:
    """Runs one node that gives the address of a relay as its own."""
    port, relay_port = free_ports(2)
    flags = [*SHORT_TTL, "--advertise-http", f"127.0.0.1:{relay_port}"]
    flags += ["--worker-reconnect-grace-seconds", "2"]
    with (
        closing(Relay(relay_port, port)) as relay,
        running_nodes(folder, 1, *flags, ports=[port]) as nodes,
    ):
        yield nodes, relay


class Project:
    """The application of `project.py` in a namespace of its own, with its processes."""

    def __init__(self, client: Any, url: str, folder: Path) -> None:
        pytest.importorskip("celery")
        from .project import make_app

        self.name = uuid.uuid4().hex[:8]
        self.url = url.replace("?", f"/{self.name}?") if "?" in url else f"{url}/{self.name}"
        if url.startswith("redis"):  # Each project has its own server.
            self.url = url
        self.client, self.folder, self.app = client, folder, make_app(self.url)
        self.queue = f"{self.name}:celery"
        self._processes: list[subprocess.Popen[bytes]] = []

    def start(self, *argv: str, backend: str = "", **settings: Any) -> subprocess.Popen[bytes]:
        env = {"BROKER": self.url, "BACKEND": backend, "SETTINGS": json.dumps(settings)}
        env |= {"FOLDER": str(self.folder), "C_FORCE_ROOT": "1"}
        with (self.folder / f"celery-{len(self._processes)}.log").open("w") as log:
            process = subprocess.Popen(
                [sys.executable, "-m", "celery", "-A", "tests.broker.project", *argv],
                env=os.environ | env, cwd=ROOT, stdout=log, stderr=log, process_group=0,
            )  # fmt: skip
        self._processes.append(process)
        return process

    def worker(
        self, pool: str = "threads", *flags: str, **settings: Any
    ) -> subprocess.Popen[bytes]:
        name = f"w{len(self._processes)}@{self.name}"
        flags = flags or ("--without-mingle",)
        return self.start("worker", "-P", pool, "-c", "2", "-n", name, *flags, **settings)

    def kill(self, process: subprocess.Popen[bytes]) -> None:
        if process.returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    def call(self, task: str, *args: Any, **options: Any) -> Any:
        return self.app.tasks[task].apply_async(args, **options)

    def signature(self, task: str, *args: Any) -> Any:
        return self.app.tasks[task].s(*args)

    def runs(self) -> list[str]:
        return path.read_text().split() if (path := self.folder / "runs").exists() else []

    def jobs(self, result: Any) -> list[Any]:
        return [*self.client.jobs.iterate(metadata={"task_id": result.id})]

    def ended_job(self, result: Any) -> Any:
        return self.client.handle(self.jobs(result)[0].id).wait(PATIENCE)

    def __enter__(self) -> Project:
        return self

    def __exit__(self, *reason: object) -> None:
        for process in self._processes:
            self.kill(process)
        self.app.close()
        for log in sorted(self.folder.glob("celery-*.log")) if self.client else ():
            print(log.name, log.read_text()[-3000:])  # Pytest shows it for a failed test.


@pytest.fixture(scope="module")
def forked_celery(forked: None, request: pytest.FixtureRequest) -> Iterator[None]:
    """Like `forked`, with Celery imported too. Workers on gevent still are new interpreters."""
    with forking(request, *CELERY_MODULES):
        yield


@pytest.fixture(scope="package")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Nodes]:
    pytest.importorskip("celery")
    with running_nodes(
        tmp_path_factory.mktemp("nodes"), 1, "--worker-return-seconds", "1"
    ) as started:
        yield started


@pytest.fixture
def project(nodes: Nodes, tmp_path: Path) -> Iterator[Project]:
    with Project(nodes.client, f"quorate://{nodes.hosts}", tmp_path) as made:
        yield made
