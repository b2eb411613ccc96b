"""Relays a worker's WebSocket to the leader, for workers that can reach only this node.

That happens behind a proxy or outside the nodes' network. Workers ask for a relay only after the
leader's own address has failed, because each frame then costs time on two nodes.
"""

from __future__ import annotations

import asyncio
import contextlib

import aiohttp
from aiohttp import WSMsgType, web
from multidict import CIMultiDict
from yarl import URL

from cluster.api.errors import ProblemError

ASKED = "X-Quorate-Relay"
FRAME_BYTES_MAX = 64 << 20  # the largest frame that workers accept
CLOSE_SECONDS = 1.0
OWN = "sec-websocket-"  # the prefix of handshake headers, which are not forwarded

Socket = aiohttp.ClientWebSocketResponse | web.WebSocketResponse


async def relay(
    request: web.Request, session: aiohttp.ClientSession, leader: str, headers: CIMultiDict[str]
) -> web.StreamResponse:
    """Relays frames both ways until a side closes. Raises not_leader if the leader is
    unreachable."""
    offered = request.headers.get("Sec-WebSocket-Protocol", "")
    protocols = [name.strip() for name in offered.split(",") if name.strip()]
    near = web.WebSocketResponse(
        protocols=protocols, max_msg_size=FRAME_BYTES_MAX, compress=False, timeout=CLOSE_SECONDS
    )
    if not near.can_prepare(request).ok:
        raise ProblemError(
            "upgrade_required",
            "this address is for workers, and accepts only a WebSocket connection",
        )
    kept = [(name, value) for name, value in headers.items() if not name.lower().startswith(OWN)]
    try:
        far = await session.ws_connect(
            URL(leader + request.rel_url.raw_path_qs, encoded=True),
            headers=CIMultiDict(kept),
            protocols=protocols,
            max_msg_size=FRAME_BYTES_MAX,
            timeout=aiohttp.ClientWSTimeout(ws_close=CLOSE_SECONDS),
        )
    except (aiohttp.ClientError, TimeoutError) as error:
        raise ProblemError("not_leader", f"the leader cannot be reached: {error}") from None
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(far.close)
        await near.prepare(request)
        stack.push_async_callback(near.close)
        ways = [asyncio.create_task(_pass_on(near, far)), asyncio.create_task(_pass_on(far, near))]
        try:
            await asyncio.wait(ways, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for way in ways:
                way.cancel()
            await asyncio.gather(*ways, return_exceptions=True)
    return near


async def _pass_on(source: Socket, target: Socket) -> None:
    """Copies binary frames from `source` to `target`, with backpressure, until one closes."""
    with contextlib.suppress(ConnectionError):
        while (message := await source.receive()).type is WSMsgType.BINARY:
            await target.send_bytes(message.data)
