"""Starts, operates and stops the processes of the production rig."""

import asyncio
import itertools
import mmap
import os
import secrets
import ssl
import sys
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import aiohttp

from chaos.live.judge.health import equal_digests
from chaos.live.processes import Child, LocalCluster, free_ports, loopback_places
from chaos.live.production import nginx
from chaos.live.production.certificates import Certificates
from chaos.live.production.installation import shipped_settings
from chaos.live.production.ledger import Ledger
from quorate import Client
from quorate.cli.cluster.keygen import write_missing_secrets
from quorate.utils.child_processes import Process, stop_children
from quorate.wire.tenants import Quotas

TENANTS = ("red", "blue")  # The payloads of red are encrypted.
NODE = Path(__file__).with_name("cloud_node.py")
PATIENCE_S = 120.0


class Rig(LocalCluster):
    """The cluster with its shop. `faults` collects everything that went wrong.

    The nodes read the shipped `config/production.toml`. Flags replace only its names, addresses and
    paths, and add the files of secrets and certificates. An upgrade keeps the earlier file."""

    poll_s = 0.2
    node_program = NODE
    tasks_module = "shop.tasks"
    web_module = "shop.web"
    # If set, the shop trusts only the proxy's certificate, so it cannot use a node's own address.
    reaches_only_proxy = False
    proxy: Child

    def __init__(
        self,
        folder: Path,
        programs: Path,
        flags: Sequence[str] = (),
    ) -> None:
        self.programs = programs  # Each process starts from the release that this names.
        self.ledger = Ledger(folder / "ledger")
        self.faults: list[str] = []
        self.open_visits = 0  # The requests that the shop has not answered yet.
        self.may_cancel = asyncio.Event()  # Customers wait for it before they cancel an order.
        self.may_cancel.set()
        write_missing_secrets(folder)
        self._key = (folder / "admin.key").read_text().strip()
        self._proxy_port = free_ports(1)[0]
        self._web_ports: dict[str, int] = {}  # Each tenant has its own web server.
        self._worker_numbers = itertools.count(1)
        self._servers: list[Child] = []
        (folder / "data.key").write_text(f"{secrets.token_hex(32)}\nred={secrets.token_hex(32)}\n")
        (folder / "clock").write_bytes(bytes(8))
        flags = [
            f"--config={shipped_settings(programs)}",
            "--cluster-secret-file=cluster_secret",
            "--access-key-file=admin.key",
            "--encryption-key-file=data.key",
            "--worker-key-file=worker.key",
            *flags,
        ]
        places = [
            replace(place, advertise=place.raft, advertise_http=place.http)
            for place in loopback_places(3)
        ]
        super().__init__(
            folder,
            flags=flags,
            places=places,
            program=self.node_program,
            launch=self._launch_installed,
        )
        self._certificates = Certificates(folder, programs)
        self._tls = ssl.create_default_context(cafile=self._certificates.ca)
        for node in self.nodes:
            node.argv += self._certificates.issue(node)
            node.url = f"https://{node.http}"
        self._proxy_certificates = self._certificates
        if self.reaches_only_proxy:
            (folder / "proxy").mkdir()
            self._proxy_certificates = Certificates(folder / "proxy", programs)
            self._proxy_certificates.issue(self.nodes[0])

    async def _launch_installed(
        self, argv: Sequence[str], log_path: Path, inherited: Mapping[str, str]
    ) -> Process:
        """Starts a process that sees nothing of this checkout or its environment."""
        env = {
            "PATH": f"{self.programs}{os.pathsep}{os.defpath}",
            "PYTHONDONTWRITEBYTECODE": "1",
            "PYTHONFAULTHANDLER": "1",
            "PYTHONSAFEPATH": "1",
            "HOME": str(self.folder),
            "SHOP_FOLDER": str(self.folder),
            "QUORATE_NODES": f"https://127.0.0.1:{self._proxy_port}",
            "QUORATE_TLS_CA": str(self._proxy_certificates.ca),
        }
        argv = [str(self.programs / "python") if word == sys.executable else word for word in argv]
        with log_path.open("ab") as log:
            return await asyncio.create_subprocess_exec(
                *argv, stdout=log, stderr=log, env=env, cwd=self.folder
            )

    async def request(self, *arguments: Any, **options: Any) -> tuple[int, Any]:
        headers = {"Authorization": f"Bearer {self._key}"}
        return await super().request(*arguments, headers=headers, ssl=self._tls, **options)

    async def start_process(self, name: str, *argv: str) -> Child:
        """Starts a process that is stopped together with the rig."""
        child = Child(name, argv, self.folder, {})
        child.launch = self._launch_installed
        self._servers.append(child)
        await child.start()
        return child

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Runs the nodes, the proxy and the web server."""
        async with self, AsyncExitStack() as stack:
            stack.push_async_callback(stop_children, self._servers)
            await self._create_tenants()
            await self._start_proxy()
            await self.start_web("web")
            connector = aiohttp.TCPConnector(force_close=True)
            self._customers = await stack.enter_async_context(
                aiohttp.ClientSession(connector=connector)
            )
            yield

    async def _start_proxy(self) -> None:
        certificate = self._proxy_certificates.of(self.nodes[0])
        nodes = [node.http for node in self.nodes]
        argv = nginx.configure(
            self.folder, self._proxy_port, nodes, certificate, self._certificates.ca
        )
        self.proxy = await self.start_process("nginx", *argv)

    async def start_web(self, name: str) -> None:
        """Starts a web server for each tenant, which takes all further requests."""
        await asyncio.gather(*(self._start_web_of(tenant, name) for tenant in TENANTS))

    async def _start_web_of(self, tenant: str, name: str) -> None:
        (port,) = free_ports(1)
        web = f"gunicorn --preload --workers 2 --threads 4 --bind 127.0.0.1:{port}"
        key = f"--env=QUORATE_KEY_FILE={tenant}.key"
        await self.start_process(f"{name}-{tenant}", *web.split(), key, self.web_module)
        await self.until(lambda: self._is_listening(port), "gunicorn")
        self._web_ports[tenant] = port

    async def _is_listening(self, port: int) -> bool:
        with suppress(OSError):
            _, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.close()
            return True
        return False

    def admin(self) -> Client:
        return Client(self.urls, key=self._key, tls_ca=self._certificates.ca)

    async def _create_tenants(self) -> None:
        async with self.admin() as admin:
            await admin.access.encrypt("red")
            for tenant in TENANTS:
                # The default of 1,000 submissions a minute for each key is too low for the load.
                await admin.access.set_quotas(tenant, Quotas(submissions_per_minute=1_000_000))
                created = await admin.access.create(tenant, role="submitter", tenant=tenant)
                (self.folder / f"{tenant}.key").write_text(created.key)

    async def visit(self, tenant: str, action: str, **arguments: Any) -> Any:
        """Sends one request to the shop. A request that fails is a fault, and returns None."""
        url = f"http://127.0.0.1:{self._web_ports[tenant]}/{action}"
        self.open_visits += 1
        try:
            async with self._customers.post(url, json=arguments) as response:
                response.raise_for_status()
                return await response.json()
        except (aiohttp.ClientError, TimeoutError) as error:
            reason = str(error) or "the request timed out"
            self.faults.append(f"the shop could not {action} (see web-{tenant}.log): {reason}")
            return None
        finally:
            self.open_visits -= 1

    async def start_worker(self, queue: str = "default", *flags: str, slots: int = 16) -> Child:
        """Starts a worker that serves this queue for all tenants."""
        queues = ",".join(f"{tenant}.{queue}" for tenant in TENANTS)
        shared = ["--queues", queues, "--key-file", "worker.key"]
        # The grace period is that of Kubernetes, and far longer than any task.
        flags = (*shared, "--grace-seconds", "30", *flags)
        if self.reaches_only_proxy:
            flags += ("--nodes", f"https://127.0.0.1:{self._proxy_port}")
        name = f"w{next(self._worker_numbers)}"
        return await self.worker(name, f"{self.tasks_module}:app", slots, flags)

    async def stop_worker(self, worker: Child) -> None:
        if not worker.is_running:
            self.faults.append(f"worker {worker.name} exited by itself: {worker.last_words()}")
        elif code := await worker.stop(PATIENCE_S):
            self.faults.append(f"worker {worker.name} exited with {code} after SIGTERM")

    def advance_clock(self, seconds: int) -> None:
        with (self.folder / "clock").open("r+b") as file:
            memoryview(mmap.mmap(file.fileno(), 0)).cast("q")[0] += seconds * 10**9

    async def check(self, failed_jobs: int = 0) -> None:
        """Waits until all jobs have finished, and then checks the cluster and the ledger."""
        try:
            counts = await self.finished(PATIENCE_S)
            if counts["failed"] != failed_jobs:
                self.faults.append(f"{counts['failed']} jobs failed instead of {failed_jobs}")
            await equal_digests(self, PATIENCE_S)
        except TimeoutError as error:
            self.faults.append(f"{error}; the jobs are {await self.jobs()}")
        self.faults += [
            f"{child.name} exited: {child.last_words()}"
            for child in (*self.nodes, *self._servers)
            if not child.is_running
        ]
        self.faults += self.ledger.faults()
