"""A primary region and its standby, made of embedded nodes."""

import asyncio
import json
from collections.abc import Callable
from contextlib import redirect_stdout, suppress
from io import StringIO
from pathlib import Path
from typing import Any

import pytest

from cluster.consensus.read_only_views import applied_members
from cluster.machine.stored.audit.rows import Entry
from quorate import Client
from quorate.cli import main
from quorate.node import Node, NodeStartError, Settings
from quorate.testing import free_port

TENANT_KEY = f"default={'ab' * 32}\n"


class Site:
    """Nodes in several regions. The first node starts the cluster, and the others join it."""

    def __init__(self, folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
        self.folder = folder
        self.nodes: list[Node] = []
        self._capsys = capsys
        self.client: Client

    async def start(self, region: str, *, learner: bool = True, **more: Any) -> Node:
        http, raft = f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"
        peers = tuple(node.settings.advertise for node in self.nodes)
        node = await self.run(
            Settings(
                http=http, listen=raft, data=self.folder / raft.replace(":", "-"), fsync=False,
                region=region, peers=peers, join=bool(peers), drain_seconds=0.1, **more,
            )
        )  # fmt: skip
        if not peers:
            self.client = Client(http, retry_seconds=60)
            return node
        await self.client.members.add(raft, learner=learner)
        self.client.transport.nodes.append(f"http://{http}")
        await until(lambda: region_of(node) == region and node.raft.caught_up)
        if not learner:  # The next member cannot be added while this one is joining.
            consensuses = [each.raft.consensus for each in self.nodes]
            await until(lambda: all(raft in applied_members(each).voters for each in consensuses))
        return node

    async def run(self, settings: Settings) -> Node:
        self.nodes.append(Node(settings))
        await self.nodes[-1].start()
        return self.nodes[-1]

    async def require_keys(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """Switch access control on, and use the admin's key from now on."""
        monkeypatch.setenv("QUORATE_KEY", (await self.client.access.init()).key)
        await self.client.close()
        self.client = Client([node.settings.http for node in self.nodes], retry_seconds=60)

    async def command(self, *words: str) -> tuple[int, Any, str]:
        """Run `quorate cluster ...`, and return its exit code, its JSON and its complaints."""
        urls = ",".join(node.settings.http for node in self.nodes)
        with redirect_stdout(StringIO()) as printed:
            code = await asyncio.to_thread(main, ["cluster", *words, "--nodes", urls, "--json"])
        return code, json.loads(printed.getvalue() or "null"), self._capsys.readouterr().err

    async def metrics(self, node: Node) -> str:
        async with Client(node.settings.http) as client:
            return (await client.transport.request("GET", "/metrics")).body.decode()


def region_of(node: Node) -> str:
    """Return the node's region as its own configuration records it."""
    layout = node.raft.consensus.members().layout
    return "" if layout is None else layout.region_of(node.settings.advertise)


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


def audited(node: Node, action: str) -> list[Entry]:
    return [entry for entry in node.raft.state.tables.audit.rows() if entry.action == action]


async def start_and_be_fenced(site: Site, node: Node) -> None:
    with suppress(NodeStartError):  # It may be fenced before its start is complete.
        await (await site.run(node.settings)).ended()
    assert "is fenced" in (site.nodes[-1].failure or "")
