"""Cells for tests: real nodes in this process, with TLS, API keys and encryption keys."""

import asyncio
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple

import aiohttp
import msgspec

from cluster.backup.open_compressed_backup import open_backup_file
from cluster.backup.restore import restore
from cluster.node import Node
from cluster.settings import Settings
from quorate.testing import free_port

ADMIN = "qrt_0_" + "a" * 64
CLUSTER_SECRET = "the same in every cell"
ENCRYPTION_KEYS = f"{'ab' * 32}\nred={'cd' * 32}\n"
PATIENCE_SECONDS = 30


class Answer(NamedTuple):
    status: int
    headers: Any
    raw: bytes

    @property
    def json(self) -> Any:
        return msgspec.json.decode(self.raw)

    @property
    def refusal(self) -> tuple[int, str]:
        return self.status, self.json.get("code", "")


async def until(condition: Callable[[], object]) -> None:
    """Waits until `condition()`, or the result of awaiting it, is true."""
    async with asyncio.timeout(PATIENCE_SECONDS):
        while True:
            result = condition()
            if await result if asyncio.iscoroutine(result) else result:
                return
            await asyncio.sleep(0.01)


def write_certificate(folder: Path) -> dict[str, Path]:
    """Writes a certificate for 127.0.0.1, and returns the settings that use it."""
    from quorate.cli.access.certificates import issue, make_authority

    authority = make_authority(timedelta(days=3))
    pair = issue(authority, ["127.0.0.1:1"], [], timedelta(days=2))
    contents = {
        "http_tls_ca": authority.certificate_pem(),
        "http_tls_cert": pair.certificate_pem(),
        "http_tls_key": pair.key_pem(),
    }
    for name, content in contents.items():
        (folder / name).write_bytes(content)
    return {name: folder / name for name in contents}


class Cells:
    """Starts clusters and calls them. `nodes` has the first node of each cell."""

    def __init__(
        self, folder: Path, stack: AsyncExitStack, *, has_tls: bool, **settings: Any
    ) -> None:
        self._settings = settings
        self.folder, self._stack = folder, stack
        self.nodes: dict[str, Node] = {}
        self._tls = write_certificate(folder) if has_tls else {}
        trusted = ssl.create_default_context(cafile=self._tls["http_tls_ca"]) if has_tls else True
        self.session = aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=trusted))
        stack.push_async_callback(self.session.close)
        (folder / "admin.key").write_text(ADMIN)
        (folder / "encryption.key").write_text(ENCRYPTION_KEYS)

    def settings(self, folder: str, **more: Any) -> Settings:
        usual = {
            "http": f"127.0.0.1:{free_port()}",
            "listen": f"127.0.0.1:{free_port()}",
            "data": self.folder / folder,
            "fsync": False,
            "cluster_secret": CLUSTER_SECRET,
            "access_key_file": self.folder / "admin.key",
            "encryption_key_file": self.folder / "encryption.key",
            "drain_seconds": 0.05,
            "loop_stall_warn_ms": 0,
        }
        return Settings(**usual | self._tls | self._settings | more)

    async def start(self, settings: Settings) -> Node:
        return await self._stack.enter_async_context(Node(settings))

    async def cluster(self, name: str, **more: Any) -> Node:
        """Starts a cluster of one node, which is not a cell yet."""
        node = self.nodes[name] = await self.start(self.settings(name, **more))
        needs_key = node.settings.access_key_file is not None
        await until(lambda: node.raft.is_leader and (node.raft.state.tables.keys or not needs_key))
        return node

    async def add(self, name: str, **more: Any) -> Node:
        node = await self.cluster(name, **more)
        added = await self.must("home", "PUT", f"/v1/cells/{name}", {"nodes": [self.url(name)]})
        assert added["status"] == "ready", added
        return node

    def url(self, cell: str) -> str:
        return self.nodes[cell].raft.own_url

    async def call(
        self, via: str, method: str, path: str, body: Any = None, key: str = ADMIN, **headers: str
    ) -> Answer:
        """Sends a request to the cell `via`, or to the node with this URL."""
        headers = {name.replace("_", "-"): value for name, value in headers.items()}
        headers |= {"Authorization": f"Bearer {key}"} if key else {}
        data = body if body is None or isinstance(body, bytes) else msgspec.json.encode(body)
        headers.setdefault("Content-Type", "application/json")
        url = via if "://" in via else self.url(via)
        async with self.session.request(method, url + path, data=data, headers=headers) as answer:
            return Answer(answer.status, answer.headers, await answer.read())

    async def must(
        self, via: str, method: str, path: str, body: Any = None, key: str = ADMIN
    ) -> Any:
        answer = await self.call(via, method, path, body, key)
        assert answer.status < 300, f"{method} {path}: {answer.status} {answer.raw!r}"
        return answer.json if answer.raw else None

    async def key(self, role: str = "admin", **fields: Any) -> str:
        made = await self.must("home", "POST", "/v1/keys", {"name": "k", "role": role, **fields})
        return str(made["key"])

    async def tenant(self, name: str, cell: str) -> str:
        """Places a tenant, and returns the key of its admin."""
        await self.must("home", "PUT", f"/v1/placements/{name}", {"cell": cell})
        return await self.key(tenant=name)

    async def backup(self, cell: str) -> Path:
        answer = await self.call(cell, "POST", "/v1/cluster/backup")
        assert answer.status == 200, answer.raw
        path = self.folder / f"{cell}.tar"
        path.write_bytes(answer.raw)
        return path

    async def restore(self, cell: str, backup: Path, **more: Any) -> Node:
        """Replaces a cell's node with one that is restored from a backup, at the same address."""
        old = self.nodes[cell]
        await old.stop()
        settings = self.settings(f"{cell}-{free_port()}", **{"http": old.settings.http, **more})
        with open_backup_file(backup) as bundle:
            restore(bundle, settings, None, 1_000_000)
        node = self.nodes[cell] = await self.start(settings)
        await until(lambda: node.raft.is_leader)
        return node


@asynccontextmanager
async def running_cells(folder: Path, *names: str, has_tls: bool = True) -> AsyncIterator[Cells]:
    """Starts `home` and the further cells with these names."""
    async with AsyncExitStack() as stack:
        cells = Cells(folder, stack, has_tls=has_tls)
        await cells.cluster("home")
        for name in names:
            await cells.add(name)
        yield cells
