"""A temporary local cluster restored from a backup, which stands in for a second region.

It uses free loopback ports and the drill's folder, and inherits none of this process's settings.
"""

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

from ...extend import ChildProcess, stop_children
from ...run_installed_module import module_command_line
from .step import DrillError
from .worker_pool import clean_environment

HOST = "127.0.0.1"
READY_SECONDS = 600.0  # a large state takes its time to load
STOP_SECONDS = 15.0
POLL_SECONDS = 0.05
SETTLED_SECONDS = 60.0  # A file that is unchanged for this long is complete.
FULL_BACKUP_NAME = re.compile(r"full-\d{20}-\d{14}\.tar")
LOG = re.compile(r"log-(\d{20})(?:-\d{20})?-([0-9a-f]{16})\.kept")  # first index, writer


def newest_backup(folder: Path) -> Path:
    """Returns the newest full backup in a cluster's backup folder. Raises DrillError if it has
    none."""
    full_backups = sorted(
        path for path in folder.iterdir() if FULL_BACKUP_NAME.fullmatch(path.name)
    )
    if not full_backups:
        raise DrillError(
            f"the folder {folder} has no full backup (full-*.tar): pass the cluster's own folder, "
            "<backup_folder>/<cluster id>"
        )
    return full_backups[-1]


def capture_backup(folder: Path, into: Path) -> None:
    """Captures the newest backup in `folder`, and the archived log after it, in the folder `into`.

    The cluster is not really lost and keeps archiving its log, but the drill must not restore those
    later entries. Only files that may still grow are copied, a few of at most 64 MB. The other
    files are linked.
    """
    into.mkdir()
    backup = newest_backup(folder)
    _link(backup, into)
    for path in _log_after(folder, int(backup.name.split("-")[1])):
        if time.time() - path.stat().st_mtime > SETTLED_SECONDS:
            _link(path, into)
        else:
            shutil.copy2(path, into / path.name)


def _link(path: Path, into: Path) -> None:
    """Links a file that no longer grows into the folder `into`.

    A hard link is preferred, because it stays valid if the cluster deletes the file. Across file
    systems, only a symbolic link is possible.
    """
    try:
        os.link(path, into / path.name)
    except OSError:
        (into / path.name).symlink_to(path.resolve())


def _log_after(folder: Path, index: int) -> list[Path]:
    """Returns the log files that may have entries after `index`. Each writer's files are
    consecutive, so a file is unnecessary if the writer's next file starts early enough."""
    matches = [(LOG.fullmatch(path.name), path) for path in folder.iterdir()]
    files = sorted((match[2], int(match[1]), path) for match, path in matches if match)
    following = [*files[1:], ("", 0, folder)]
    return [
        path
        for (writer, _, path), (next_writer, next_first, _) in zip(files, following, strict=True)
        if next_writer != writer or next_first > index + 1
    ]


class RestoredCluster:
    """Local nodes that are restored, started and stopped together."""

    def __init__(self, folder: Path, nodes: int) -> None:
        ports = _free_ports(2 * nodes)
        raft_addresses = [f"{HOST}:{port}" for port in ports[:nodes]]
        http_addresses = [f"{HOST}:{port}" for port in ports[nodes:]]
        self.urls = [f"http://{address}" for address in http_addresses]
        self._flags: list[list[str]] = []
        for i, (raft, http) in enumerate(zip(raft_addresses, http_addresses, strict=True), 1):
            flags = ["--listen", raft, "--http", http, "--data", str(folder / f"node-{i}")]
            peers = ["--peers", ",".join(raft_addresses)] if nodes > 1 else []
            self._flags.append([*flags, *peers, "--log-level", "warning"])
        self._nodes = [
            ChildProcess(
                f"node-{i}",
                module_command_line("cluster.main", *flags),
                folder,
                clean_environment(),
            )
            for i, flags in enumerate(self._flags, 1)
        ]

    async def restore(self, backup: Path, kept_log: Path | None) -> dict[str, Any]:
        """Restores each node's data folder, and returns the result of the last restore."""
        log_flags = [] if kept_log is None else ["--log", str(kept_log)]
        result: dict[str, Any] = {}
        for flags in self._flags:  # Sequentially, since each loads the whole state into memory.
            result = await run_backup_tool("restore", str(backup), *log_flags, "--", *flags)
        return result

    async def start(self) -> None:
        """Starts the nodes and waits until all are ready. Raises DrillError if one exits."""
        for node in self._nodes:
            await node.start()
        async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=2.0)) as session:
            async with asyncio.timeout(READY_SECONDS):
                await self._until_ready(session)

    async def _until_ready(self, session: aiohttp.ClientSession) -> None:
        for url, node in zip(self.urls, self._nodes, strict=True):
            while not await _is_ready(session, url):
                if not node.is_running:
                    raise DrillError(
                        f"a restored node exited with code {node.returncode} at startup: "
                        f"{node.last_words()}"
                    )
                await asyncio.sleep(POLL_SECONDS)

    async def stop(self) -> None:
        await stop_children(self._nodes, STOP_SECONDS)


async def run_backup_tool(*arguments: str) -> dict[str, Any]:
    """Runs `python -m cluster.backup` and returns its JSON. The SDK does not import the server."""
    process = await asyncio.create_subprocess_exec(
        *module_command_line("cluster.backup", *arguments),
        stdin=DEVNULL,
        stdout=PIPE,
        stderr=PIPE,
        env=clean_environment(),
    )
    try:
        out, err = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()  # The process writes into a folder that is removed next.
    if process.returncode:
        raise DrillError(err.decode(errors="replace").strip() or f"{arguments[0]} failed")
    result: dict[str, Any] = msgspec.json.decode(out)
    return result


async def _is_ready(session: aiohttp.ClientSession, url: str) -> bool:
    with contextlib.suppress(aiohttp.ClientError, TimeoutError, OSError):
        async with session.get(url + "/readyz") as response:
            return response.status == 200
    return False


def _free_ports(count: int) -> list[int]:
    """Returns currently free ports. All are bound at once, so that they are distinct."""
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket()) for _ in range(count)]
        for each in sockets:
            each.bind((HOST, 0))
        return [int(each.getsockname()[1]) for each in sockets]
