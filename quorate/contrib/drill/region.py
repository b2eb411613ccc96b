"""A cluster on this machine that begins with a backup: the other region, for as long as a drill
lasts. Free ports of loopback, data in the drill's folder, nothing of this process's settings.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shutil
import socket
import time
from asyncio.subprocess import DEVNULL, PIPE
from pathlib import Path
from typing import Any

import aiohttp
import msgspec

from ...cli.children import Child, stop_all
from ...launch import command_of
from .crew import environment
from .step import DrillError

HOST = "127.0.0.1"
READY_SECONDS = 600.0  # a large state takes its time to load
STOP_SECONDS = 15.0
LOOK_SECONDS = 0.05
SETTLED_SECONDS = 60.0  # a file that was not written to for so long will not grow
FULL = re.compile(r"full-\d{20}-\d{14}\.tar")
LOG = re.compile(r"log-(\d{20})(?:-\d{20})?-([0-9a-f]{16})\.kept")  # first index, writer


def newest_backup(folder: Path) -> Path:
    """Of a folder that a cluster keeps its backups and its log in. DrillError if there is none."""
    fulls = sorted(path for path in folder.iterdir() if FULL.fullmatch(path.name))
    if not fulls:
        raise DrillError(f"{folder} has no full-*.tar: name <backup_folder>/<cluster id>")
    return fulls[-1]


def freeze(folder: Path, into: Path) -> None:
    """The newest backup in `folder` and the log after it, as they are at this moment: a cluster
    that is not really lost goes on keeping its log, and what it keeps from now on must not count.

    Only log that still grows is copied, a few files of 64 MB at most: recovery waits for this."""
    into.mkdir()
    backup = newest_backup(folder)
    _link(backup, into)
    for path in _log_after(folder, int(backup.name.split("-")[1])):
        if time.time() - path.stat().st_mtime > SETTLED_SECONDS:
            _link(path, into)
        else:
            shutil.copy2(path, into / path.name)


def _link(path: Path, into: Path) -> None:
    """A file that nobody writes to any more; it stays when the cluster removes it, unless it is on
    another file system."""
    try:
        os.link(path, into / path.name)
    except OSError:
        (into / path.name).symlink_to(path.resolve())


def _log_after(folder: Path, index: int) -> list[Path]:
    """Each writer's files follow one another, so one is needed unless its next begins early
    enough."""
    matches = [(LOG.fullmatch(path.name), path) for path in folder.iterdir()]
    files = sorted((match[2], int(match[1]), path) for match, path in matches if match)
    following = [*files[1:], ("", 0, folder)]
    return [
        path
        for (writer, _, path), (next_writer, next_first, _) in zip(files, following, strict=True)
        if next_writer != writer or next_first > index + 1
    ]


class Region:
    """Nodes that are restored, started and ended together."""

    def __init__(self, folder: Path, nodes: int) -> None:
        ports = _free_ports(2 * nodes)
        rafts = [f"{HOST}:{port}" for port in ports[:nodes]]
        https = [f"{HOST}:{port}" for port in ports[nodes:]]
        self.urls = [f"http://{address}" for address in https]
        self._flags: list[list[str]] = []
        for i, (raft, http) in enumerate(zip(rafts, https, strict=True), 1):
            flags = ["--listen", raft, "--http", http, "--data", str(folder / f"node-{i}")]
            peers = ["--peers", ",".join(rafts)] if nodes > 1 else []
            self._flags.append([*flags, *peers, "--log-level", "warning"])
        self._nodes = [
            Child(f"node-{i}", command_of("cluster.main", *flags), folder, environment())
            for i, flags in enumerate(self._flags, 1)
        ]

    async def restore(self, backup: Path, kept_log: Path | None) -> dict[str, Any]:
        """Every node's folder from the backup; what the last one told."""
        more = [] if kept_log is None else ["--log", str(kept_log)]
        told: dict[str, Any] = {}
        for flags in self._flags:  # one by one: a large state is loaded into memory each time
            told = await offline("restore", str(backup), *more, "--", *flags)
        return told

    async def start(self) -> None:
        """Returns when every node is ready. DrillError if one is not."""
        for node in self._nodes:
            await node.start()
        async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=2.0)) as session:
            async with asyncio.timeout(READY_SECONDS):
                await self._until_ready(session)

    async def _until_ready(self, session: aiohttp.ClientSession) -> None:
        for url, node in zip(self.urls, self._nodes, strict=True):
            while not await _is_ready(session, url):
                if not node.is_running:
                    told = f"ended with {node.returncode}: {node.last_words()}"
                    raise DrillError(f"a restored node {told}")
                await asyncio.sleep(LOOK_SECONDS)

    async def stop(self) -> None:
        await stop_all(self._nodes, STOP_SECONDS)


async def offline(*arguments: str) -> dict[str, Any]:
    """`python -m cluster.backup`: a process of its own, for the client knows nothing of nodes."""
    process = await asyncio.create_subprocess_exec(
        *command_of("cluster.backup", *arguments),
        stdin=DEVNULL,
        stdout=PIPE,
        stderr=PIPE,
        env=environment(),
    )
    try:
        out, err = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()  # it writes into a folder that is removed next
    if process.returncode:
        raise DrillError(err.decode(errors="replace").strip() or f"{arguments[0]} failed")
    told: dict[str, Any] = msgspec.json.decode(out)
    return told


async def _is_ready(session: aiohttp.ClientSession, url: str) -> bool:
    with contextlib.suppress(aiohttp.ClientError, TimeoutError, OSError):
        async with session.get(url + "/readyz") as answer:
            return answer.status == 200
    return False


def _free_ports(count: int) -> list[int]:
    """Free at the moment; held together so that all differ."""
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket()) for _ in range(count)]
        for each in sockets:
            each.bind((HOST, 0))
        return [int(each.getsockname()[1]) for each in sockets]
