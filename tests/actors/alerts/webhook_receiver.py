"""A node, and a webhook that receives its notifications."""

import asyncio
import base64
import hashlib
import hmac
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec
from aiohttp import web
from aiohttp.test_utils import TestServer

from quorate import Client
from quorate.testing import local_node

KEY = b"a key of many bytes"
SECRET = "whsec_" + base64.b64encode(KEY).decode()


class Receiver:
    """A webhook receiver that checks signatures and queues the notifications that it accepts."""

    def __init__(self) -> None:
        self.got: asyncio.Queue[tuple[dict[str, str], Any]] = asyncio.Queue()
        self.answers = [200]

    async def take(self, request: web.Request) -> web.Response:
        body = await request.read()
        status = self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]
        if status == 200:
            self._check(request, body)
            headers = {name.lower(): text for name, text in request.headers.items()}
            self.got.put_nowait((headers, msgspec.json.decode(body)))
        return web.Response(status=status, text="<no>")

    def _check(self, request: web.Request, body: bytes) -> None:
        signature = request.headers.get("webhook-signature")
        if signature is not None:
            about = f"{request.headers['webhook-id']}.{request.headers['webhook-timestamp']}."
            digest = hmac.digest(KEY, about.encode() + body, hashlib.sha256)
            assert signature == f"v1,{base64.b64encode(digest).decode()}"

    async def next(self) -> Any:
        async with asyncio.timeout(20):
            return (await self.got.get())[1]


@asynccontextmanager
async def receiver() -> AsyncIterator[tuple[Receiver, str]]:
    found, app = Receiver(), web.Application()
    app.router.add_post("/{kind}", found.take)
    async with TestServer(app) as server:
        yield found, str(server.make_url("/"))


@asynccontextmanager
async def cluster(folder: Path, **settings: Any) -> AsyncIterator[Client]:
    """Yields a client of a one-node cluster that runs at the highest feature level."""
    async with local_node(folder, **settings) as url, Client(url) as client:
        await client.upgrade()
        yield client
