"""`client.debug`: collects diagnostics from every node into one archive.

Each node is queried directly, so this works without a leader. Nodes that do not respond are listed
in the manifest. The nodes themselves leave out payloads and secrets.
"""

import asyncio
import contextlib
import io
import os
import re
import tarfile
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import aiohttp
import msgspec

from ...utils.atomic_files import AtomicFile
from ...wire.parsing.url_credential_masking import strip_userinfo
from ..connection.sync_async_bridge import switch_to_loop
from ..texts.secret_masking import mask_urls
from ..transport import CONNECT_TIMEOUT_SECONDS, Transport

ASK_SECONDS = 10.0
ANSWER_BYTES_MAX = 8 << 20
NODES_MAX = 100
ASKED = {
    "debug.json": "/v1/debug",
    "cluster.json": "/v1/cluster?consistency=stale",
    "members.json": "/v1/cluster/members?consistency=stale",
    "clock.json": "/v1/cluster/clock?consistency=stale",
    "stats.json": "/v1/stats?consistency=stale",
    "ready.json": "/readyz?verbose",
    "live.json": "/livez",
    "metrics.txt": "/metrics",
}


@dataclass
class NodeFiles:
    """One node's responses and request errors, by file name in the bundle."""

    url: str
    answers: dict[str, bytes] = field(default_factory=dict)
    troubles: dict[str, str] = field(default_factory=dict)


class DebugBundles:
    """Creates debug bundles."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport

    async def save(self, path: str | os.PathLike[str]) -> dict[str, Any]:
        """Writes a debug bundle to `path` and returns its manifest.

        The bundle is a gzipped tar file that only its owner can read. It covers the configured
        nodes and all members that they report. Raises OSError if the file cannot be written.
        """
        await switch_to_loop()
        nodes = await self._collect()
        manifest = _manifest(nodes)
        await asyncio.to_thread(_write, Path(path), nodes, manifest)
        return manifest

    async def _collect(self) -> list[NodeFiles]:
        """Queries the configured nodes, and then any further members that they report."""
        files_by_url: dict[str, NodeFiles] = {}
        pending_urls = list(self._transport.nodes)
        while pending_urls and len(files_by_url) < NODES_MAX:
            nodes = await asyncio.gather(
                *(self._query_node(url) for url in pending_urls[:NODES_MAX])
            )
            files_by_url |= {strip_userinfo(node.url): node for node in nodes}
            reported_urls = [url for node in nodes for url in _member_urls(node)]
            pending_urls = [url for url in dict.fromkeys(reported_urls) if url not in files_by_url]
        return list(files_by_url.values())

    async def _query_node(self, url: str) -> NodeFiles:
        node = NodeFiles(url)
        await asyncio.gather(*(self._fetch_file(node, name, path) for name, path in ASKED.items()))
        return node

    async def _fetch_file(self, node: NodeFiles, name: str, path: str) -> None:
        timeout = aiohttp.ClientTimeout(total=ASK_SECONDS, sock_connect=CONNECT_TIMEOUT_SECONDS)
        try:
            async with self._transport.session().get(node.url + path, timeout=timeout) as response:
                body = bytearray()
                async for chunk in response.content.iter_chunked(1 << 16):
                    body += chunk[: ANSWER_BYTES_MAX - len(body)]
                    if len(body) >= ANSWER_BYTES_MAX:
                        node.troubles[name] = f"cut at {ANSWER_BYTES_MAX} bytes"
                        break
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            node.troubles[name] = f"no answer: {mask_urls(str(error)) or type(error).__name__}"
            return
        node.answers[name] = bytes(body)  # Error responses are useful too, such as that of /readyz.
        if response.status >= 400:
            node.troubles.setdefault(name, f"status {response.status}")


def _member_urls(node: NodeFiles) -> list[str]:
    """Returns the addresses of all members' APIs, as this node knows them."""
    with contextlib.suppress(msgspec.MsgspecError, KeyError, TypeError, AttributeError):
        view = msgspec.json.decode(node.answers["cluster.json"])
        return [str(m["http"]).rstrip("/") for m in view["members"] if m.get("http")]
    return []


def _folder(url: str) -> str:
    return re.sub(r"[^A-Za-z0-9.]+", "-", strip_userinfo(url).partition("://")[2]).strip("-")


def _manifest(nodes: list[NodeFiles]) -> dict[str, Any]:
    from ... import __version__

    return {
        "taken_at": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
        "quorate": __version__,
        "nodes": [
            {
                "url": mask_urls(node.url),
                "folder": _folder(node.url),
                "answered": bool(node.answers),
                "troubles": node.troubles,
            }
            for node in nodes
        ],
    }


def _write(path: Path, nodes: list[NodeFiles], manifest: Mapping[str, Any]) -> None:
    """Writes the archive atomically, and replaces an existing file."""
    with AtomicFile(path) as new_file:
        with tarfile.open(fileobj=new_file.file, mode="w:gz") as tar:
            _add(tar, "bundle.json", msgspec.json.format(msgspec.json.encode(manifest)))
            for node in nodes:
                for name, body in sorted(node.answers.items()):
                    _add(tar, f"{_folder(node.url)}/{name}", body)
        new_file.publish()


def _add(tar: tarfile.TarFile, name: str, body: bytes) -> None:
    entry = tarfile.TarInfo(f"quorate-debug/{name}")
    entry.size, entry.mtime, entry.mode = len(body), int(time.time()), 0o600
    tar.addfile(entry, io.BytesIO(body))
