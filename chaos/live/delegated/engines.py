"""Sets up the engines for the test. All of them run their programs locally."""

import asyncio
import json
import os
import shutil
import sys
import tempfile
from collections.abc import AsyncIterator, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import aiohttp

from chaos.live.delegated.kubernetes import FakeKubernetes
from chaos.live.processes import ROOT, START_S, Child, free_ports

RAY_TRIES = 8
RAY_TOKEN = "of-a-cluster-that-lives-for-a-few-minutes"


class Rig(NamedTuple):
    """`environment` and `flags` configure the workers. `about` holds extra fields of the job."""

    task: str
    flags: tuple[str, ...]
    environment: Mapping[str, str] = {}
    about: Mapping[str, Any] = {}

    def job(self, program: str, payload: Any) -> dict[str, Any]:
        command = ["python", "-c", program]
        place = "entrypoint" if "image" in self.about else "command"
        return {place: command, "payload": payload, "stop_seconds": 3, **self.about}


class Begin(Protocol):
    def __call__(self, folder: Path) -> AbstractAsyncContextManager[Rig]: ...


@asynccontextmanager
async def kubernetes(folder: Path) -> AsyncIterator[Rig]:
    """Starts the fake Kubernetes API, and checks at the end that no Job was created twice."""
    async with FakeKubernetes().serving() as server:
        config = {
            "current-context": "it",
            "contexts": [{"name": "it", "context": {"cluster": "it", "user": "it"}}],
            "clusters": [{"name": "it", "cluster": {"server": server.url}}],
            "users": [{"name": "it", "user": {"token": server.token}}],
        }
        path = folder / "kubeconfig"
        path.write_text(json.dumps(config))
        flags = ("--kubernetes", "jobs")
        yield Rig("kubernetes", flags, {"KUBECONFIG": str(path)}, {"image": "training"})
        if repeated := {name: count for name, count in server.created.items() if count > 1}:
            raise AssertionError(f"Kubernetes Jobs were created more than once: {repeated}")


@asynccontextmanager
async def dask(folder: Path) -> AsyncIterator[Rig]:
    """Starts a Dask scheduler and one Dask worker."""
    (port,) = free_ports(1)
    address = f"tcp://127.0.0.1:{port}"
    command = [sys.executable, "-m", "dask"]
    here = ["--host", "127.0.0.1", "--no-dashboard"]
    scheduler = Child("scheduler", [*command, "scheduler", "--port", str(port), *here], folder, {})
    worker = [
        *command,
        "worker",
        address,
        "--nthreads",
        "2",
        "--local-directory",
        str(folder),
        *here,
    ]
    async with _running(scheduler, Child("dask", worker, folder, _found())):
        yield Rig("dask", ("--dask", address))


@asynccontextmanager
async def ray(folder: Path) -> AsyncIterator[Rig]:
    """Starts only a Ray head. Without the bootstrap file, Ray queries cloud metadata addresses even
    with usage reports off. By default it also looks for a route to the internet."""
    if shutil.which("ray") is None:
        raise SystemExit("there is no ray on the PATH: pip install 'ray[default]'")
    (folder / "ray_bootstrap_config.yaml").write_text("provider: {type: local}\n")
    own = tempfile.mkdtemp(prefix="ray-")  # Unix socket paths must be short
    (port,) = free_ports(1)
    url = f"http://127.0.0.1:{port}"
    environment = {
        **_found(),
        "HOME": str(folder),
        "RAY_AUTH_TOKEN": RAY_TOKEN,
        "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # otherwise Ray avoids loopback
        "RAY_USAGE_STATS_ENABLED": "0",
        "RAY_USAGE_STATS_REPORT_URL": url,  # Ray reports even that reports are off
    }
    command = ["ray", "start", "--head", "--block", "--disable-usage-stats", "--num-cpus", "2"]
    command += ["--node-ip-address", "127.0.0.1", "--dashboard-host", "127.0.0.1"]
    command += ["--dashboard-port", str(port), "--temp-dir", own]
    command += ["--object-store-memory", "100000000", "--min-worker-port", "0"]
    command += ["--max-worker-port", "0"]
    head = Child("ray", command, folder, environment)
    try:
        for _ in range(RAY_TRIES):
            await head.start()
            if await _has_begun(head):
                break
        await _answers(head, f"{url}/api/version")
        yield Rig("ray", ("--ray", url), {"RAY_AUTH_TOKEN": RAY_TOKEN})
    finally:
        if head.is_running:
            await head.stop()
        shutil.rmtree(own, ignore_errors=True)


async def _has_begun(head: Child) -> bool:
    """Whether Ray started. On a busy machine, it may exceed its own limit of 15 seconds."""
    while head.is_running:
        if "Ray runtime started" in head.log_text():
            return True
        await asyncio.sleep(0.2)
    return False


async def _answers(head: Child, url: str) -> None:
    """Waits for Ray's dashboard, which may start later than its cluster."""
    headers = {"Authorization": f"Bearer {RAY_TOKEN}"}
    async with aiohttp.ClientSession(headers=headers) as session, asyncio.timeout(START_S):
        while head.is_running:
            try:
                async with session.get(url) as answer:
                    if answer.status == 200:
                        return
            except aiohttp.ClientError:
                pass
            await asyncio.sleep(0.2)
    raise RuntimeError(f"ray has ended: {head.log_text()[-2000:]}")


@asynccontextmanager
async def _running(*children: Child) -> AsyncIterator[tuple[Child, ...]]:
    try:
        for child in children:
            await child.start()
        yield children
    finally:
        for child in reversed(children):
            await child.stop()


def _found() -> dict[str, str]:
    return {"PYTHONPATH": os.environ["PYTHONPATH"]}


def let_programs_attach(folder: Path) -> None:
    """Puts `attached.py` on the programs' PYTHONPATH, without the rest of the package."""
    there = folder / "there"
    there.mkdir()
    shutil.copy(ROOT / "quorate" / "attached.py", there)
    os.environ["PYTHONPATH"] = str(there)


RIGS: dict[str, Begin] = {"kubernetes": kubernetes, "dask": dask, "ray": ray}
