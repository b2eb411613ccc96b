"""Runs `cloud_node.py` with sicknesses that are injected into its process.

The file `NAME.sickness` in SHOP_FOLDER names the current sickness of the node NAME. While the
file `HOST:PORT.closed` exists there, no node can connect to that API.
"""

import asyncio
import errno
import mmap
import os
import runpy
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import aiohttp

from cluster.actors.maintenance.divergence_check import DivergenceCheck
from cluster.consensus.network.peer_connection import PeerLink
from cluster.history.record_types import HistoryError
from cluster.history.sqlite_store import HistoryDatabase
from cluster.node import Node
from cluster.vitals.vitals import ResourceUsage

POLL_S = 0.1
LEAKED_SHARE = 0.92
PIECE_BYTES = 2 << 20


class Patient:
    def __init__(self, file: Path) -> None:
        self._file = file
        self._sickness = ""

    def _told(self) -> str:
        return self._file.read_text()

    def infect(self) -> None:
        self._during("leader_contact", PeerLink, "data_received", _drop_link)
        self._during("disk_answers", os, "fsync", self._hang)
        self._during("disk_answers", os, "fdatasync", self._hang)
        self._during("snapshots", os, "fork", _refuse_fork)
        self._during("history", HistoryDatabase, "write", _fail_write)
        self._during("digest", DivergenceCheck, "_record_digest", _flip_bit)
        _obey_firewall(self._file.parent)
        start = Node.start

        async def start_and_follow(node: Node) -> None:
            await start(node)
            self._task = asyncio.create_task(self._follow(node))

        Node.start = start_and_follow  # type: ignore[method-assign,assignment]

    def _during(self, sickness: str, owner: object, name: str, sick: Callable[..., Any]) -> None:
        healthy = getattr(owner, name)

        def call(*arguments: Any, **options: Any) -> Any:
            if self._sickness == sickness:
                return sick(healthy, *arguments)
            return healthy(*arguments, **options)

        setattr(owner, name, call)

    def _hang(self, sync: Callable[[int], None], descriptor: int) -> None:
        while self._told() == "disk_answers":
            time.sleep(POLL_S)
        sync(descriptor)

    async def _follow(self, node: Node) -> None:
        while True:
            self._sickness = self._told()
            cured = asyncio.get_running_loop().create_future()
            leaked = []
            if self._sickness == "lag":
                node.raft.consensus.pause_applying(cured)
            elif self._sickness == "memory_room":
                leaked = await _leak(node.vitals.memory)
            while self._told() == self._sickness:  # noqa: ASYNC110
                await asyncio.sleep(POLL_S)
            leaked.clear()
            cured.set_result(None)


def _obey_firewall(folder: Path) -> None:
    connect = aiohttp.TCPConnector._create_connection

    async def connect_if_open(connector: Any, request: Any, *arguments: Any) -> Any:
        if (folder / f"{request.host}:{request.port}.closed").exists():
            refusal = OSError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))
            raise aiohttp.ClientConnectorError(request.connection_key, refusal)
        return await connect(connector, request, *arguments)

    aiohttp.TCPConnector._create_connection = connect_if_open  # type: ignore[method-assign,assignment]


async def _leak(memory: ResourceUsage) -> list[mmap.mmap]:
    """Takes the memory in pieces, because one large piece would stall the node."""
    pieces = []
    for _ in range(memory.demand, round(LEAKED_SHARE * memory.limit), PIECE_BYTES):
        pieces.append(mmap.mmap(-1, PIECE_BYTES, mmap.MAP_PRIVATE | mmap.MAP_POPULATE))
        await asyncio.sleep(0.01)
    return pieces


def _fail_write(*arguments: object) -> None:
    raise HistoryError("disk I/O error")


def _drop_link(receive: object, link: PeerLink, data: bytes) -> None:
    link.close("")


def _refuse_fork(fork: object) -> None:
    raise OSError(errno.ENOMEM, os.strerror(errno.ENOMEM))


def _flip_bit(
    record: Callable[..., None], check: DivergenceCheck, index: int, digest: int, entry: bytes
) -> None:
    record(check, index, digest ^ 1, entry)


if __name__ == "__main__":
    name = sys.argv[sys.argv.index("--name") + 1]
    Patient(Path(os.environ["SHOP_FOLDER"], f"{name}.sickness")).infect()
    runpy.run_path(str(Path(__file__).with_name("cloud_node.py")), run_name="__main__")
