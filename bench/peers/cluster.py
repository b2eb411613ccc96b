"""A Quorate cluster with API keys, a tenant's quotas, queue limits and history switched on.

No limit is ever reached, so the figures show what it costs to check the limits. With
PEERS_NO_KEYS, the cluster has neither keys nor limits.
"""

import asyncio
import json
import os
import re
import secrets
import signal
import ssl
import sys
from collections.abc import Mapping
from datetime import timedelta
from pathlib import Path
from typing import Any

import aiohttp

from bench.peers.catalogue import ROOT
from bench.peers.processes import Process
from chaos.live.processes import LocalCluster, loopback_places
from quorate import Client
from quorate.wire.api_keys import Role
from quorate.wire.tenants import Quotas

START_S = 60.0
TENANT = "shop"
ROLES: tuple[Role, ...] = ("submitter", "worker")
JOBS_MAX = 10_000_000  # more than any run has waiting, running or starting in a second
JOBS_PER_CUSTOMER = 5
SYNCS = re.compile(r"^quorate_raft_fsyncs(?:_total)? (\S+)$", re.MULTILINE)


class Quorate:
    """One node or three. With TLS, both the API and the traffic between nodes are encrypted."""

    def __init__(
        self,
        folder: Path,
        nodes: int,
        *,
        has_tls: bool = False,
        env: Mapping[str, str] | None = None,
        code: Path = ROOT,
    ) -> None:
        self._folder, self._env = folder, env or {}
        (folder / "admin.key").write_text(f"qrt_0_{secrets.token_hex(32)}")
        places = loopback_places(nodes)
        self._has_keys = not self._env.get("PEERS_NO_KEYS")
        flags = ["--log-level", "warning"]
        if self._has_keys:
            flags += ["--access-key-file", str(folder / "admin.key")]
        if has_tls:
            flags += _certificates(folder, [place.raft for place in places])
        self._cluster = LocalCluster(
            folder, flags=flags, env=env, places=places, program=code / "node.py"
        )
        self._trust = {"SSL_CERT_FILE": str(folder / "ca.crt")} if has_tls else {}
        self.url = self._cluster.urls.replace("http:", "https:" if has_tls else "http:")

    def env(self, role: str) -> dict[str, str]:
        """The environment of a process that uses the key of this role."""
        key = {"QUORATE_KEY_FILE": str(self._folder / f"{role}.key")} if self._has_keys else {}
        return {"QUORATE_NODES": self.url, **key, **self._trust}

    async def start(self) -> None:
        """The cluster is set up by a child process, which reads SSL_CERT_FILE as it starts."""
        await asyncio.gather(*(node.start() for node in self._cluster.nodes))
        env = {**os.environ, **self._env, "PYTHONPATH": str(ROOT), **self.env("admin")}
        setup = Process("setup", [sys.executable, "-m", __name__], self._folder, env)
        await setup.start()
        try:
            if await setup.wait() != 0:
                logs = [each.log_text()[-1500:] for each in (setup, *self._cluster.nodes)]
                raise RuntimeError("\n".join(["the cluster could not be set up", *logs]))
        finally:
            await setup.end(signal.SIGKILL)

    async def stop(self) -> None:
        await self._cluster.kill()

    def pids(self) -> list[int]:
        return [node.pid for node in self._cluster.nodes]

    async def leader_first(self) -> list[int]:
        """The process ids of the nodes. The first one is the leader's."""
        leader_pid, _ = await self._leader()
        return [leader_pid, *(other for other in self.pids() if other != leader_pid)]

    async def log_entries(self) -> int:
        """The number of committed log entries. Each costs every node at most one sync."""
        _, status = await self._leader()
        return int(status["commit_index"])

    async def syncs(self) -> int:
        """The number of syncs of all nodes' journals."""
        counts = [SYNCS.search(text) for text in await self._get_from_each("/metrics")]
        return sum(int(float(count[1])) for count in counts if count)

    async def _leader(self) -> tuple[int, dict[str, Any]]:
        """The leader's process id and status."""
        for pid, text in zip(self.pids(), await self._get_from_each("/v1/cluster"), strict=True):
            if (status := json.loads(text))["is_leader"]:
                return pid, status
        raise RuntimeError("the cluster has no leader")

    async def _get_from_each(self, path: str) -> list[str]:
        key = await asyncio.to_thread((self._folder / "admin.key").read_text)
        trust = ssl.create_default_context(cafile=self._trust.get("SSL_CERT_FILE"))
        texts = []
        headers = {"Authorization": f"Bearer {key}"} if self._has_keys else {}
        async with aiohttp.ClientSession(headers=headers) as session:
            for url in self.url.split(","):
                async with session.get(url + path, ssl=trust, raise_for_status=True) as response:
                    texts.append(await response.text())
        return texts


def _certificates(folder: Path, nodes: list[str]) -> list[str]:
    """Write an authority and one certificate for all nodes. Returns the nodes' flags."""
    from quorate.cli.access.certificates import issue, make_authority  # needs `cryptography`

    authority = make_authority(timedelta(days=2))
    issued = issue(authority, nodes, [], timedelta(days=1))
    ca, cert, key = (folder / name for name in ("ca.crt", "node.crt", "node.key"))
    ca.write_bytes(authority.certificate_pem())
    cert.write_bytes(issued.certificate_pem())
    key.touch(0o600)
    key.write_bytes(issued.key_pem())
    flags = ["--raft-tls-ca", ca, "--raft-tls-cert", cert, "--raft-tls-key", key]
    return [*map(str, [*flags, "--http-tls-cert", cert, "--http-tls-key", key])]


async def _set_up() -> None:
    """Wait until all nodes are ready, then create the keys in the current folder and the limits."""
    nodes = os.environ["QUORATE_NODES"]
    async with asyncio.timeout(START_S), aiohttp.ClientSession() as session:
        for url in nodes.split(","):
            while not await _is_ready(session, url):  # noqa: ASYNC110  (another process)
                await asyncio.sleep(0.05)
    if os.environ.get("PEERS_NO_KEYS"):
        return
    async with Client(nodes) as client:
        for role in ROLES:
            made = await client.access.create(role, role, tenant=TENANT)
            await asyncio.to_thread(Path(f"{role}.key").write_text, made.key)
        if os.environ.get("PEERS_NO_LIMITS"):
            await client.access.set_quotas(TENANT, Quotas(submissions_per_minute=JOBS_MAX))
            return
        await limit_tenant(client)
        if os.environ.get("PEERS_OPTIONS"):
            await client.limits.set(f"{TENANT}.customer", concurrency=JOBS_PER_CUSTOMER)


async def limit_tenant(client: Client) -> None:
    """Give the tenant quotas, and give its queue a concurrency limit and a rate limit."""
    quotas = Quotas(jobs=JOBS_MAX, running=JOBS_MAX, submissions_per_minute=JOBS_MAX)
    await client.access.set_quotas(TENANT, quotas)
    await client.queues.change(
        f"{TENANT}.default", concurrency=JOBS_MAX, rate=f"{JOBS_MAX}/s", burst=JOBS_MAX
    )


async def _is_ready(session: aiohttp.ClientSession, url: str) -> bool:
    try:
        async with session.get(f"{url}/readyz") as response:
            return response.status == 200
    except aiohttp.ClientConnectorError:
        return False


if __name__ == "__main__":
    asyncio.run(_set_up())
