"""Taking backups of a running cluster: into a file, or onto an address."""

from __future__ import annotations

import asyncio
import hashlib
import os
from collections.abc import AsyncGenerator, AsyncIterator
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

import aiohttp
import msgspec

from ...errors import QuorateError, Unavailable
from ...wire.kept_log import Reached
from ...wire.own_folders import OwnFolder
from ..connection.blocking import on_loop
from ..files import NewFile
from ..transport import CONNECT_TIMEOUT_SECONDS, Consistency, Response, Transport, refuse
from ..uploads import require_known, upload

if TYPE_CHECKING:
    import tarfile

PIECE_BYTES = 1 << 20
SILENCE_SECONDS = 120.0  # a large state takes a while before its first byte
FEED_SILENCE_SECONDS = 10.0  # a node that has nothing new says so each second
MANIFEST = "manifest.json"
LOG = "/v1/cluster/log"
LOG_FROM_HEADER = "X-Quorate-Log-From"


class Backups:
    """`client.backups`: whole backups, from whichever node can give one."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport

    async def save(
        self,
        path: str | os.PathLike[str],
        *,
        history: bool = False,
        consistency: Consistency | None = None,
    ) -> dict[str, Any]:
        """Writes a backup to `path`, checked and durable; returns its manifest.

        The file appears whole or not at all, and only its owner can read it. Unavailable when no
        node gives one, QuorateError when what arrived is not what was sent, OSError when it cannot
        be written."""
        await on_loop()
        with NewFile(Path(path)) as new:
            async for piece in self._pieces(history, consistency):
                new.file.write(piece)
            new.file.flush()
            manifest = await asyncio.to_thread(check, new.part)
            await asyncio.to_thread(new.publish)
        return manifest

    async def put(
        self, address: str, *, history: bool = False, consistency: Consistency | None = None
    ) -> dict[str, Any]:
        """Sends a backup to an address: with one PUT if it is http(s), as object stores take it by
        a signed one, else (`s3://bucket/key`) by fsspec.

        It is a temporary file first, checked as by `save`. Returns its log `index`, and whether its
        history is complete (None without history)."""
        await on_loop()
        require_known(address)
        with OwnFolder("quorate-backup-") as folder:
            path = folder / "backup.tar"
            manifest = await self.save(path, history=history, consistency=consistency)
            await upload(self._transport.session(), path, address)
        is_complete = not manifest.get("history_lacks") if history else None
        return {"index": manifest["index"], "history_complete": is_complete}

    async def save_log(
        self, path: str | os.PathLike[str], *, since: datetime | None = None
    ) -> None:
        """Writes the log that a node has to `path`, with the snapshots before it: what `quorate
        bisect` looks through. `since`: from the node that reaches back to then, or furthest, with
        the past that it keeps, or its backups. Raises as `save`."""
        await on_loop()
        params, nodes = {}, None
        if since is not None:
            params = {"since": since.isoformat()}
            nodes = await self._by_reach(params, since)
        with NewFile(Path(path)) as new:
            async for piece in self._fetched("GET", LOG, params, nodes=nodes):
                new.file.write(piece)
            await asyncio.to_thread(new.publish)

    async def log_bytes(self, since: datetime) -> int:
        """How much `save_log` would write; 0 where a release does not say so beforehand. Raises
        Unavailable."""
        await on_loop()
        node = (await self._by_reach({"since": since.isoformat()}, since))[0]
        params = {"since": since.isoformat()}
        try:
            async with self._transport.session().get(node + LOG, params=params) as answer:
                return answer.content_length or 0
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            raise Unavailable(f"{node}: {str(error) or type(error).__name__}") from error

    async def _by_reach(self, params: dict[str, str], since: datetime) -> list[str]:
        """Nodes, first the one that is to be asked."""
        reach: dict[str, float] = {}
        for node in self._transport.nodes:
            try:
                async with self._transport.session().get(node + LOG, params=params) as answer:
                    reach[node] = float(answer.headers.get(LOG_FROM_HEADER, "inf"))
            except (aiohttp.ClientError, TimeoutError, OSError):
                reach[node] = float("inf")  # asked once more, to say why
            if reach[node] <= since.timestamp() * 1000:
                break
        return sorted(reach, key=lambda node: reach[node])

    async def follow_log(self, path: str | os.PathLike[str], after: int) -> AsyncGenerator[int]:
        """Writes the log behind the entry `after` to the new file `path` while it grows, and yields
        the last index that is there, each second at the latest.

        It ends when the node does, and now and then: go on behind the last index. Conflict: the
        node no longer has what follows. Raises else as `save`."""
        told, params = Reached(), {"after": str(after)}
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        with os.fdopen(descriptor, "wb") as file:
            pieces = self._fetched("GET", "/v1/cluster/log/entries", params, FEED_SILENCE_SECONDS)
            async for piece in pieces:
                file.write(piece)
                file.flush()
                for index in told.hear(piece):
                    after = index
                yield after

    def _pieces(self, history: bool, consistency: Consistency | None) -> AsyncIterator[bytes]:
        params = {"history": "true" if history else "false"}
        if consistency is not None:
            params["consistency"] = consistency
        return self._fetched("POST", "/v1/cluster/backup", params)

    async def _fetched(
        self,
        method: str,
        path: str,
        params: dict[str, str],
        silence_s: float = SILENCE_SECONDS,
        nodes: list[str] | None = None,
    ) -> AsyncIterator[bytes]:
        timeout = aiohttp.ClientTimeout(
            total=None, sock_connect=CONNECT_TIMEOUT_SECONDS, sock_read=silence_s
        )
        last: Exception = Unavailable("no node was asked")
        for node in nodes or self._transport.nodes:
            began = False
            try:
                async with self._transport.session().request(
                    method, node + path, params=params, timeout=timeout
                ) as answer:
                    if answer.status >= 400:
                        response = Response(answer.status, answer.headers, await answer.read())
                        last = refuse(response)
                        continue
                    async for piece in answer.content.iter_chunked(PIECE_BYTES):
                        began = True
                        yield piece
                    return
            except (aiohttp.ClientError, TimeoutError, OSError) as error:
                last = Unavailable(f"{node}: {str(error) or type(error).__name__}")
                if began:
                    raise last from error
        raise last


def check(path: Path) -> dict[str, Any]:
    """Reads a backup and compares it with its manifest; returns that. Raises QuorateError."""
    import tarfile

    try:
        with tarfile.open(path, "r:") as tar:
            manifest: dict[str, Any] = msgspec.json.decode(_part(tar, MANIFEST).read())
            for name, expected in manifest["parts"].items():
                found, part = hashlib.sha256(), _part(tar, name)
                while piece := part.read(PIECE_BYTES):
                    found.update(piece)
                if found.hexdigest() != expected["sha256"]:
                    raise QuorateError(f"{name} arrived damaged: try again")
    except (tarfile.TarError, msgspec.DecodeError, KeyError, OSError) as error:
        raise QuorateError(f"what arrived is no whole backup ({error}): try again") from error
    return manifest


def _part(tar: tarfile.TarFile, name: str) -> Any:
    part = tar.extractfile(name)
    if part is None:
        raise OSError(f"{name} is missing")
    return part
