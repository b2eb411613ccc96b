"""The cluster under test: real nodes in this process, with tenants, and clients that hold keys."""

import asyncio
import itertools
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import aiohttp
import msgspec
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from cluster.consensus import ConsensusConfig
from cluster.machine import snapshot
from cluster.machine.feature_level_support import OWN_SUPPORT, LevelSupport
from cluster.node import Node
from cluster.settings import Settings
from quorate.testing import free_port
from quorate.wire.cluster import TENANT_HEADER

ENCRYPTED = "sealedtenant"  # the tenant for which the nodes have an encryption key
ENCRYPTION_KEYS = f"{'ab' * 32}\n{ENCRYPTED}={'cd' * 32}\n"
# The ways to use a tenant's resources: with its key, with two of its keys in turn, by full names
# with a key without a tenant, and with such a key from inside a job on a shared worker.
WAYS = ("one key", "two keys", "no tenant", "inside a job")


class ShortLogNode(Node):
    """Keeps hardly any log behind a snapshot, so a new member has to install the snapshot."""

    def _consensus_config(self, support: LevelSupport = OWN_SUPPORT) -> ConsensusConfig:
        return replace(super()._consensus_config(support), trailing_entries=1)


class Answer(NamedTuple):
    status: int
    headers: Any
    raw: bytes

    @property
    def json(self) -> Any:
        return msgspec.json.decode(self.raw)


class Caller:
    """A client with one access key. It makes its jobs in `queue`."""

    def __init__(self, site: Site, key: str, tenant: str = "", queue: str = "mail") -> None:
        self.site, self.key, self.tenant, self.queue = site, key, tenant, queue
        self.other_key = ""  # takes turns with `key`
        self.job_tenant = ""  # the tenant of the job that sends the requests
        self.prefix = ""  # what a key without a tenant puts before the names of a tenant

    async def request(
        self, method: str, path: str, body: Any = None, headers: dict[str, str] | None = None
    ) -> Answer:
        sent = {"Authorization": f"Bearer {self.key}"} if self.key else {}
        if self.other_key:
            self.key, self.other_key = self.other_key, self.key
        if self.job_tenant:
            sent[TENANT_HEADER] = self.job_tenant
        if body is not None:
            sent["Content-Type"] = "application/json"
        data = body if body is None or isinstance(body, bytes) else msgspec.json.encode(body)
        async with self.site.session.request(
            method, self.site.url + path, data=data, headers=sent | (headers or {})
        ) as answer:
            is_stream = answer.content_type == "text/event-stream"
            raw = await (answer.content.readany() if is_stream else answer.read())
            return Answer(answer.status, answer.headers, raw)

    async def must(self, method: str, path: str, body: Any = None) -> Any:
        """The decoded answer of a request that has to succeed."""
        answer = await self.request(method, path, body)
        assert answer.status < 300, f"{method} {path} {body}: {answer.status} {answer.raw!r}"
        return answer.json if answer.raw else None

    def new_name(self) -> str:
        return self.named(f"n{next(self.site.numbers)}")

    def named(self, name: str) -> str:
        return self.prefix + name


class Site:
    """The cluster under test. Requests go to `node`, and `admin` belongs to no tenant."""

    node: Node
    admin: Caller
    way = WAYS[0]  # how the callers from `tenant` act
    receiver: str  # the address of a server that accepts the messages of channels

    def __init__(self, folder: Path, session: aiohttp.ClientSession, stack: AsyncExitStack) -> None:
        self.folder, self.session, self._stack = folder, session, stack
        self.numbers = itertools.count(1)
        (folder / "encryption.key").write_text(ENCRYPTION_KEYS)

    @property
    def url(self) -> str:
        return f"http://{self.node.settings.http}"

    def settings(self, name: str, **more: Any) -> Settings:
        """Returns the settings of another node, with its data in the folder `name`."""
        usual = {
            "http": f"127.0.0.1:{free_port()}",
            "listen": f"127.0.0.1:{free_port()}",
            "data": self.folder / name,
            "fsync": False,
            "encryption_key_file": self.folder / "encryption.key",
            "worker_ttl_seconds": 600.0,  # the workers of examples send no heartbeats
            "drain_seconds": 0.1,
            "loop_stall_warn_ms": 0,
        }
        return Settings(**usual | more)

    async def start(self, settings: Settings) -> Node:
        return await self._stack.enter_async_context(ShortLogNode(settings))

    async def caller(self, role: str = "admin", tenant: str = "", **fields: Any) -> Caller:
        """A client with a new key."""
        body = {"name": "k", "role": role, **({"tenant": tenant} if tenant else {}), **fields}
        return Caller(self, (await self.admin.must("POST", "/v1/keys", body))["key"], tenant)

    async def tenant(self, name: str, way: str = "") -> Caller:
        """The admin of a new tenant, who may submit as often as it likes."""
        caller = await self.caller(tenant=name)
        await self.admin.must("PUT", f"/v1/tenants/{name}", {"submissions_per_minute": None})
        if name == ENCRYPTED:
            await self.admin.must("PUT", f"/v1/tenants/{name}/encryption", {})
        way = way or self.way
        if way == "two keys":
            caller.other_key = (await self.caller(tenant=name)).key
        elif way == "no tenant":
            caller = Caller(self, self.admin.key, "", f"{name}.mail")
            caller.prefix = f"{name}."
        elif way == "inside a job":
            caller.key, caller.job_tenant = self.admin.key, name
        return caller

    async def remove_shared_workers(self) -> None:
        """Removes the workers if their API key has no tenant, because they would block a split."""
        if self.way in ("no tenant", "inside a job"):
            for worker in (await self.admin.must("GET", "/v1/workers?limit=500"))["items"]:
                answer = await self.admin.request("DELETE", f"/v1/workers/{worker['id']}")
                assert answer.status < 300 or answer.status == 404  # A drained one may have left.

    async def split(self, tenant: str) -> Node:
        """Moves a tenant into a new cell, and returns that cell's node."""
        old = self.node
        settings = self.settings("cell", join=True, peers=(old.settings.advertise,))
        body = {"into": "c2", "tenants": [tenant], "members": [settings.advertise]}
        starting = asyncio.ensure_future(self.start(settings))
        try:
            async with asyncio.timeout(60):  # Notifications that are on their way delay a split.
                while True:
                    answer = await self.admin.request("PUT", "/v1/cells/home/split", body)
                    if answer.status == 202 and answer.json["stage"] == "done":
                        return await starting
                    assert answer.status == 202 or b"undelivered" in answer.raw, answer.raw
                    await asyncio.sleep(0.05)
        finally:
            starting.cancel()

    def sections(self, node: Node | None = None) -> dict[str, bytes]:
        """All replicated state, by the section of the snapshot that holds it."""
        found: dict[str, bytes] = {}
        for record in snapshot.dump((node or self.node).raft.state):
            section, rows = msgspec.msgpack.decode(record[4:], type=tuple[str, msgspec.Raw])
            found[section] = found.get(section, b"") + bytes(rows)
        return found

    async def backup(self) -> Path:
        """Takes a backup with the history."""
        answer = await self.admin.request("POST", "/v1/cluster/backup?history=true")
        assert answer.status == 200, answer.raw
        path = self.folder / "backup.tar"
        path.write_bytes(answer.raw)
        return path


async def _accept(request: web.BaseRequest) -> web.Response:
    return web.Response()


@asynccontextmanager
async def running_site(folder: Path) -> AsyncIterator[Site]:
    """Runs a site of one node that requires API keys."""
    async with AsyncExitStack() as stack:
        site = Site(folder, await stack.enter_async_context(aiohttp.ClientSession()), stack)
        receiver = await stack.enter_async_context(RawTestServer(_accept))
        site.receiver = str(receiver.make_url("/"))
        site.node = await site.start(site.settings("first"))
        await site.node.ready()
        await until(lambda: site.node.raft.feature_level == Node.highest_level)
        first = await Caller(site, "").must("POST", "/v1/access/init", {})
        site.admin = Caller(site, first["key"])
        await site.admin.must("PUT", "/v1/tenants/default", {"submissions_per_minute": None})
        yield site


async def until(holds: Callable[[], object], seconds: float = 60.0) -> None:
    """Waits until a condition holds. Not every change of a node is signalled."""
    async with asyncio.timeout(seconds):
        while not holds():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


def require_none(faults: list[str]) -> None:
    assert not faults, "\n".join(["", *faults])
