"""A worker's end of the WebSocket stream, which a test controls."""

import asyncio
from contextlib import asynccontextmanager

import msgspec
from aiohttp import WSMsgType

from quorate.wire.frames import SUBPROTOCOL

OFFER = {
    "name": "w",
    "slots": 4,
    "queues": ["default"],
    "tasks": ["t"],
    "labels": {"zone": "a"},
    "speaks": ["all_reports"],
}


class Link:
    """A worker's end of the socket."""

    def __init__(self, socket):
        self.socket = socket

    async def send(self, *frame):
        await self.socket.send_bytes(msgspec.msgpack.encode(frame))

    async def next(self):
        """The next frame that is not a heartbeat; None when the node closed."""
        while True:
            async with asyncio.timeout(60):
                message = await self.socket.receive()
            if message.type is not WSMsgType.BINARY:
                return None
            frame = msgspec.msgpack.decode(message.data)
            if frame != ["heartbeat"]:
                return frame

    async def register(self, **offer):
        await self.send("register", {**OFFER, **offer})
        frame = await self.next()
        assert frame[0] == "registered", frame
        return frame


@asynccontextmanager
async def linked(api, **headers):
    async with api.client.ws_connect(
        "/v1/workers/stream", protocols=(SUBPROTOCOL,), headers=headers
    ) as socket:
        assert socket.protocol == SUBPROTOCOL
        yield Link(socket)
