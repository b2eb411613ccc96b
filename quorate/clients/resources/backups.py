"""`client.backups`: downloads backups and Raft logs from a running cluster."""

import asyncio
import hashlib
import os
from collections.abc import AsyncGenerator, AsyncIterator
from datetime import datetime
from pathlib import Path
from typing import Any
lazy import tarfile

import aiohttp
import msgspec

from ...errors import QuorateError, Unavailable
from ...system.self_cleaning_temp_folders import LockedTempFolder
from ...system.transfer_progress import transfer
from ...utils.atomic_files import AtomicFile
from ...wire.archived_log_format import LogStreamParser
from ..connection.http1 import Response
from ..connection.sync_async_bridge import switch_to_loop
from ..transport import (
    CONNECT_TIMEOUT_SECONDS,
    Consistency,
    Transport,
    error_from_response,
)
from ..upload_file_to_url import require_url_scheme, upload

CHUNK_BYTES = 1 << 20
SILENCE_SECONDS = 120.0  # a large state takes a while before its first byte
FEED_SILENCE_SECONDS = 10.0  # An idle node sends a keepalive every second.
MANIFEST = "manifest.json"
LOG = "/v1/cluster/log"
LOG_FROM_HEADER = "X-Quorate-Log-From"


class Backups:
    """Takes full backups from the first node that can provide one."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport

    async def save(
        self,
        path: str | os.PathLike[str],
        *,
        history: bool = True,
        consistency: Consistency | None = None,
    ) -> dict[str, Any]:
        """Writes a verified backup to `path` and returns its manifest.

        `history=False` leaves out the finished jobs. The file is written atomically,
        and only its owner can read it.

        Raises:
            Unavailable: No node provided a backup, or the node broke off the download.
            QuorateError: The backup arrived damaged.
            OSError: The file cannot be written.
        """
        await switch_to_loop()
        with AtomicFile(Path(path)) as new_file:
            async for chunk in self._chunks(history, consistency):
                new_file.file.write(chunk)
            new_file.file.flush()
            manifest = await asyncio.to_thread(verify_backup, new_file.part)
            await asyncio.to_thread(new_file.publish)
        return manifest

    async def put(
        self, address: str, *, history: bool = True, consistency: Consistency | None = None
    ) -> dict[str, Any]:
        """Takes a backup as `save` does and uploads it: with one PUT to an http(s) URL, such as a
        presigned one, or through fsspec to a URL such as `s3://bucket/key`.

        Returns the backup's log `index` and `history_complete`, which is None with
        `history=False`.
        """
        await switch_to_loop()
        require_url_scheme(address)
        with LockedTempFolder("quorate-backup-") as folder:
            path = folder / "backup.tar"
            manifest = await self.save(path, history=history, consistency=consistency)
            await upload(self._transport.session(), path, address)
        is_complete = not manifest.get("history_lacks") if history else None
        return {"index": manifest["index"], "history_complete": is_complete}

    async def save_log(
        self, path: str | os.PathLike[str], *, since: datetime | None = None
    ) -> None:
        """Writes a node's Raft log and its snapshots to `path`, as input for `quorate bisect`.

        With `since`, uses the node whose retained log or backups reach back to that time, or
        furthest. Raises as `save` does.
        """
        await switch_to_loop()
        params, nodes = {}, None
        if since is not None:
            params = {"since": since.isoformat()}
            nodes = await self._nodes_by_log_start(params, since)
        with AtomicFile(Path(path)) as new_file:
            async for chunk in self._download("GET", LOG, params, nodes=nodes):
                new_file.file.write(chunk)
            await asyncio.to_thread(new_file.publish)

    async def log_bytes(self, since: datetime) -> int:
        """Returns how many bytes `save_log` would write, or 0 if the node does not say. Raises
        Unavailable."""
        await switch_to_loop()
        node = (await self._nodes_by_log_start({"since": since.isoformat()}, since))[0]
        params = {"since": since.isoformat()}
        try:
            async with self._transport.session().get(node + LOG, params=params) as response:
                return response.content_length or 0
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            raise Unavailable(
                f"cannot ask the node {node} for the size of its Raft log: "
                f"{str(error) or type(error).__name__}"
            ) from error

    async def _nodes_by_log_start(self, params: dict[str, str], since: datetime) -> list[str]:
        """Returns nodes ordered by how far back their logs reach. Stops at one that covers
        `since`."""
        log_start_ms: dict[str, float] = {}
        for node in self._transport.nodes:
            try:
                async with self._transport.session().get(node + LOG, params=params) as response:
                    log_start_ms[node] = float(response.headers.get(LOG_FROM_HEADER, "inf"))
            except aiohttp.ClientError, TimeoutError, OSError:
                log_start_ms[node] = float(
                    "inf"
                )  # The download tries it again and reports the error.
            if log_start_ms[node] <= since.timestamp() * 1000:
                break
        return sorted(log_start_ms, key=lambda node: log_start_ms[node])

    async def follow_log(self, path: str | os.PathLike[str], after: int) -> AsyncGenerator[int]:
        """Streams the log entries after index `after` into the new file `path`, and yields the last
        written index at least once a second.

        The stream may end at any time; call this again with the last index. Raises Conflict if the
        node no longer has the next entries, and otherwise as `save` does.
        """
        parser, params = LogStreamParser(), {"after": str(after)}
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        with os.fdopen(descriptor, "wb") as file:
            chunks = self._download("GET", "/v1/cluster/log/entries", params, FEED_SILENCE_SECONDS)
            async for chunk in chunks:
                file.write(chunk)
                file.flush()
                for index in parser.feed(chunk):
                    after = index
                yield after

    def _chunks(self, history: bool, consistency: Consistency | None) -> AsyncIterator[bytes]:
        params = {"history": "true" if history else "false"}
        if consistency is not None:
            params["consistency"] = consistency
        return self._download("POST", "/v1/cluster/backup", params)

    async def _download(
        self,
        method: str,
        path: str,
        params: dict[str, str],
        read_timeout_s: float = SILENCE_SECONDS,
        nodes: list[str] | None = None,
    ) -> AsyncIterator[bytes]:
        timeout = aiohttp.ClientTimeout(
            total=None, sock_connect=CONNECT_TIMEOUT_SECONDS, sock_read=read_timeout_s
        )
        last_error: Exception = Unavailable("no node was asked")
        for node in nodes or self._transport.nodes:
            received = 0
            try:
                async with self._transport.session().request(
                    method, node + path, params=params, timeout=timeout
                ) as http_response:
                    if http_response.status >= 400:
                        response = Response(
                            http_response.status, http_response.headers, await http_response.read()
                        )
                        last_error = error_from_response(response)
                        continue
                    self._transport._note_omitted_cells(method, path, http_response.headers)
                    with transfer("downloading") as report:
                        async for chunk in http_response.content.iter_chunked(CHUNK_BYTES):
                            received += len(chunk)
                            report(received, http_response.content_length)
                            yield chunk
                    return
            except (aiohttp.ClientError, TimeoutError, OSError) as error:
                has_history = params.get("history") == "true"
                last_error = _download_error(node, error, has_history=has_history)
                if received:
                    raise last_error from error
        raise last_error


def _download_error(node: str, error: Exception, *, has_history: bool) -> Unavailable:
    """Explains a failed download. A node that has sent its status cannot send a reason any more."""
    if not isinstance(error, aiohttp.ClientPayloadError):
        return Unavailable(f"{node}: {str(error) or type(error).__name__}")
    if has_history:
        advice = (
            "Try again. If the node's log says that its history needed the disk space, take the "
            "backup with --no-history."
        )
    else:
        advice = "The node may have stopped, or the connection was lost. See its log and try again."
    return Unavailable(f"the node {node} broke off the download. {advice}")


def verify_backup(path: Path) -> dict[str, Any]:
    """Verifies a backup against its manifest and returns the manifest. Raises QuorateError."""
    import tarfile

    try:
        with tarfile.open(path, "r:") as tar:
            manifest: dict[str, Any] = msgspec.json.decode(_part(tar, MANIFEST).read())
            for name, expected in manifest["parts"].items():
                digest, part = hashlib.sha256(), _part(tar, name)
                while chunk := part.read(CHUNK_BYTES):
                    digest.update(chunk)
                if digest.hexdigest() != expected["sha256"]:
                    raise QuorateError(f"the backup's part {name} arrived damaged: try again")
    except (tarfile.TarError, msgspec.DecodeError, KeyError, OSError) as error:
        raise QuorateError(f"the downloaded backup is incomplete ({error}): try again") from error
    return manifest


def _part(tar: tarfile.TarFile, name: str) -> Any:
    part = tar.extractfile(name)
    if part is None:
        raise OSError(f"the part {name} is missing from the backup archive")
    return part
