"""Receivers of messages that behave as documented: PagerDuty, and any webhook."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import msgspec
from aiohttp import web
from aiohttp.test_utils import TestServer

Headers = dict[str, str]


class PagerDuty:
    """Events API v2: 202 for what it takes, 400 for what is no event, 429 for too many. An event
    with the key of an open incident pages nobody again."""

    def __init__(self) -> None:
        self.is_throttled = False
        self.open: set[str] = set()
        self.pages: list[str] = []
        self.tried: asyncio.Queue[str] = asyncio.Queue()

    async def take(self, request: web.Request) -> web.Response:
        event = msgspec.json.decode(await request.read())
        action, key = event["event_action"], event["dedup_key"]
        self.tried.put_nowait(action)
        if self.is_throttled:
            return web.json_response({"status": "throttle exceeded"}, status=429)
        errors = [name for name in ("summary", "source", "severity") if not event["payload"][name]]
        if len(event["routing_key"]) != 32 or len(key) > 255 or errors:
            return web.json_response({"status": "invalid event", "errors": errors}, status=400)
        if action == "trigger" and key not in self.open:
            self.open.add(key)
            self.pages.append(key)
        elif action == "resolve":
            self.open.discard(key)
        return web.json_response({"status": "success", "dedup_key": key}, status=202)


class Hook:
    """Takes everything, but for the next `answers`; `holds` keeps it from answering. With
    `repeats`, errors say what was asked, as many servers have it."""

    def __init__(self) -> None:
        self.answers: list[int] = []
        self.refusal: Headers = {}  # comes along with them
        self.repeats = False
        self.holds: asyncio.Event | None = None
        self.met = asyncio.Event()
        self.got: asyncio.Queue[tuple[Headers, bytes]] = asyncio.Queue()

    async def take(self, request: web.Request) -> web.Response:
        body = await request.read()
        self.met.set()
        if self.holds is not None:
            await self.holds.wait()
        status = self.answers.pop(0) if self.answers else 200
        if status == 200:
            headers = {name.lower(): text for name, text in request.headers.items()}
            self.got.put_nowait((headers, body))
        if status == 200:
            return web.Response()
        told = f"Cannot POST {request.path_qs}: {body.decode()}" if self.repeats else "no"
        return web.Response(status=status, text=told, headers=self.refusal)

    async def next(self) -> Any:
        async with asyncio.timeout(20):
            return msgspec.json.decode((await self.got.get())[1])


@asynccontextmanager
async def receiving(**receivers: PagerDuty | Hook) -> AsyncIterator[str]:
    """Each below its name; the address before it."""
    app = web.Application()
    for name, receiver in receivers.items():
        app.router.add_post(f"/{name}", receiver.take)
    async with TestServer(app) as server:
        yield str(server.make_url("/"))
