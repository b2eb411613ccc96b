"""Starts one set-up from one checkout, and measures rows on it."""

import asyncio
import math
import os
import secrets
import signal
import sys
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

from bench.breadth.workload import Row, Setup
from bench.harness import QUIET
from bench.peers import catalogue, install, servers
from bench.peers.processes import CALL_COUNTER, Driver, Process, cpu_seconds, python_calls
from chaos.live.processes import LocalCluster
from quorate import Client

(CELERY,) = catalogue.chosen("celery")
TENANT = "shop"  # of the set-up with cells
SLOTS = 256
WARM_SHARE = 0.2  # of a row's operations
# Work that follows an answer counts too, such as the write to the history. A reading therefore
# waits until the processes have used less than QUIET_SHARE of a core for QUIET_S.
QUIET_S = 0.03
QUIET_SHARE = 0.1
QUIET_TRIES = 30


class RowFailed(Exception):
    """A workload raised an exception, as it does for a wrong outcome."""


def obstacle(setup: Setup) -> str:
    """Installs what the set-up needs. Returns why it cannot run here, or an empty string."""
    if setup is Setup.CELERY:
        return install.obstacle(CELERY)
    if setup is Setup.POSTGRES and servers.postgres_program("initdb") is None:
        return f"needs {install.POSTGRES_HINT}"
    return ""


class Site:
    """The processes of one set-up. `stack` stops them."""

    def __init__(self, setup: Setup, code: Path, folder: Path, stack: AsyncExitStack) -> None:
        self._setup = setup
        self._code = code
        self._folder = folder
        self._stack = stack
        self._node_pids: list[int] = []
        self._other_pids: list[int] = []
        self._python = sys.executable
        # The checkout has a `bench` of its own, so this one must come first, and alone.
        (folder / "bench").symlink_to(catalogue.ROOT / "bench")
        self._env = {"PYTHONPATH": f"{folder}{os.pathsep}{code}", "BREADTH_SETUP": setup.value}
        self._driver: Driver | None = None
        self._is_new = True

    async def start(self) -> None:
        if self._setup is Setup.CELERY:
            await self._start_celery()
        elif self._setup is not Setup.NO_SERVER:
            await self._start_quorate()

    async def _start_celery(self) -> None:
        redis = servers.make(CELERY, self._folder)
        await self._start_server(redis)
        self._env["BREADTH_REDIS"] = redis.url
        self._python = f"{CELERY.environment}/bin/python"
        worker = CELERY.worker.replace("celery_peer", "bench.breadth.programs.celery_app")
        await self._start_worker(worker.split()[1:])

    async def _start_quorate(self) -> None:
        admin_key = f"qrt_0_{secrets.token_hex(32)}"
        (self._folder / "admin.key").write_text(admin_key)
        (self._folder / "encryption.key").write_text(secrets.token_hex(32))
        home = await self._start_cluster("home", 3 if self._setup is Setup.THREE_NODES else 1)
        self._env["QUORATE_NODES"] = home
        self._env["QUORATE_KEY"] = admin_key
        if self._setup is Setup.CELLS:
            self._env["QUORATE_KEY"] = await self._add_cell(home, admin_key)
        worker = ["-m", "quorate", "worker", "bench.breadth.catalogue:app", *QUIET]
        worker += ["--slots", str(SLOTS), "--command-queues", "default"]
        if self._setup is Setup.POSTGRES:
            worker += ["--outbox", await self._start_database()]
        await self._start_worker(worker)

    async def _start_cluster(self, name: str, nodes: int) -> str:
        """Returns the addresses of the nodes."""
        env = {"PYTHONPATH": str(self._code)}
        if self._setup.counts_calls:
            env["PYTHONPATH"] += f"{os.pathsep}{CALL_COUNTER}"
            env["PEERS_CALLS"] = str(self._folder)
        flags = [*QUIET, "--access-key-file", str(self._folder / "admin.key")]
        flags += ["--encryption-key-file", str(self._folder / "encryption.key")]  # for secrets
        program = self._code / "node.py"
        cluster = LocalCluster(self._folder / name, nodes, flags, env, program=program)
        await self._stack.enter_async_context(cluster)
        self._node_pids += [node.pid for node in cluster.nodes]
        return cluster.urls

    async def _add_cell(self, home: str, admin_key: str) -> str:
        """Returns the key of a tenant in the new cell."""
        async with Client(home, key=admin_key) as admin:
            await admin.cells.add("c2", await self._start_cluster("c2", 1))
            await admin.cells.place(TENANT, "c2")
            made = await admin.access.create("bench", "admin", tenant=TENANT)
            quotas = {"submissions_per_minute": None}
            await admin.transport.json("PUT", f"/v1/tenants/{TENANT}", quotas)
        return made.key

    async def _start_database(self) -> str:
        """Returns the address of a database with an outbox."""
        self._folder.chmod(0o755)  # PostgreSQL runs as another user.
        (self._folder / "postgres").mkdir()
        postgres = servers.Postgres(self._folder / "postgres")
        await self._start_server(postgres)
        self._env["BREADTH_POSTGRES"] = postgres.url
        argv = [self._python, "-m", "quorate", "outbox", "create", postgres.url]
        creation = Process("outbox", argv, self._folder, os.environ | self._env)
        await creation.start()
        if await creation.wait():
            raise RuntimeError(f"the outbox was not created: {creation.log_text()}")
        return postgres.url

    async def _start_server(self, server: servers.Server) -> None:
        self._stack.push_async_callback(server.stop)
        await server.start()
        self._other_pids += server.pids()

    async def _start_worker(self, arguments: Sequence[str]) -> None:
        worker = Process("worker", [self._python, *arguments], self._folder, os.environ | self._env)
        self._stack.push_async_callback(worker.end, signal.SIGKILL)
        await worker.start()
        self._other_pids.append(worker.pid)

    async def _running_driver(self) -> Driver:
        if self._driver is None or not self._driver.is_running:
            argv = [self._python, "-m", "bench.breadth.driver"]
            self._driver = Driver("driver", argv, self._folder, os.environ | self._env)
            self._stack.push_async_callback(self._driver.end, signal.SIGKILL)
            await self._driver.begin()
        return self._driver

    async def measure(self, row: Row) -> float | None:
        """Returns the cost of one unit, or None if the checkout lacks the feature.

        The cost is ms of CPU time in all processes, unless the set-up counts the nodes' calls."""
        driver = await self._running_driver()
        try:
            if self._is_new:  # New processes are still loading code and declaring their tasks.
                self._is_new = False
                await self._measure(driver, row)
            return await self._measure(driver, row)
        except TimeoutError as error:
            await driver.end(signal.SIGKILL)
            raise RowFailed(str(error)) from None

    async def _measure(self, driver: Driver, row: Row) -> float | None:
        names = {"module": row.function.__module__, "row": row.name}
        warm_up = {"size": row.smallest_size, "count": math.ceil(row.count * WARM_SHARE)}
        if (await _order(driver, "run", **warm_up, **names))["event"] == "lacking":
            return None
        await _order(driver, "continue")
        await _order(driver, "continue")

        units = (await _order(driver, "run", size=row.size, count=row.count, **names))["units"]
        before = await self._reading(driver)
        await _order(driver, "continue")
        after = await self._reading(driver)
        await _order(driver, "continue")
        return (after - before) / units

    async def _reading(self, driver: Driver) -> float:
        pids = [*self._node_pids, *self._other_pids, driver.pid]
        cpu_s = cpu_seconds(pids)
        for _ in range(QUIET_TRIES if len(pids) > 1 else 0):
            earlier_s = cpu_s
            await asyncio.sleep(QUIET_S)
            cpu_s = cpu_seconds(pids)
            if cpu_s - earlier_s < QUIET_S * QUIET_SHARE:
                break
        if self._setup.counts_calls:
            return python_calls(self._folder, self._node_pids)
        return cpu_s * 1000


async def _order(driver: Driver, do: str, **fields: object) -> dict[str, Any]:
    answer: dict[str, Any] = await driver.order(do, **fields)
    if answer["event"] == "failed":
        raise RowFailed(answer["error"])
    return answer
