"""Test rig: a node behind its fast connection acceptor, and raw TCP clients for it."""

import asyncio
from typing import Any

import msgspec
from aiohttp import web
from api_fakes import ScriptedNode

from cluster.api.fast_connections.fast_connection_acceptor import Acceptor
from cluster.api.fast_connections.fast_routes import FAST_ROUTES
from cluster.api.http.endpoint_framework import SUBMISSIONS

JOB = b'{"name":"t","payload":{"to":"a"}}'


class RawClient:
    """A connection that writes bytes and reads answers."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    def send(self, data: bytes) -> None:
        self._writer.write(data)

    async def head(self) -> tuple[int, dict[str, str]]:
        async with asyncio.timeout(60):
            head = (await self._reader.readuntil(b"\r\n\r\n")).decode()
        status, *lines = head.split("\r\n")
        return int(status.split()[1]), dict(line.split(": ", 1) for line in lines if line)

    async def answer(self) -> tuple[int, dict[str, str], Any]:
        status, headers = await self.head()
        if status == 204:
            return status, headers, None
        async with asyncio.timeout(60):
            body = await self._reader.readexactly(int(headers["Content-Length"]))
        is_json = "json" in headers["Content-Type"]
        return status, headers, msgspec.json.decode(body) if is_json else body

    async def ended(self) -> None:
        async with asyncio.timeout(60):
            assert await self._reader.read() == b""

    def close(self) -> None:
        self._writer.close()


class Served:
    """A node behind its acceptor."""

    def __init__(self, node: ScriptedNode, runner: web.AppRunner) -> None:
        assert runner.server is not None
        self.node = node
        self.server = runner.server
        self.acceptor = Acceptor(
            node.parts, runner.server, node.app[SUBMISSIONS], node.app[FAST_ROUTES]
        )
        self.clients: list[RawClient] = []

    async def connect(self) -> RawClient:
        self.clients.append(
            RawClient(*await asyncio.open_connection("127.0.0.1", self.acceptor.port))
        )
        return self.clients[-1]


def post(body: bytes = JOB, *more: str, path: str = "/v1/jobs", host: str = "here") -> bytes:
    lines = [f"POST {path} HTTP/1.1", f"Host: {host}", f"Content-Length: {len(body)}", *more]
    return "\r\n".join([*lines, "", ""]).encode() + body
