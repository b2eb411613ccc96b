"""An HTTP server that records requests and sends prepared replies.

Use it for responses that a real node gives only after a rare fault or in another release.
"""

import asyncio
import json
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from typing import Any, NamedTuple

from aiohttp import web
from aiohttp.test_utils import RawTestServer

REQUESTS_MAX = 500  # Ends a test whose client repeats a request for ever.


class Reply(NamedTuple):
    body: Any = b""  # Anything but bytes is sent as JSON.
    status: int = 200
    headers: Mapping[str, str] | None = None
    seconds: float = 0  # The delay before the reply.


class Received(NamedTuple):
    route: str  # For example "GET jobs/7".
    query: dict[str, str]
    body: bytes
    headers: Mapping[str, str]
    at: float  # Seconds since the server started.

    @property
    def json(self) -> Any:
        return json.loads(self.body or b"null")


def problem(status: int, code: str, **fields: Any) -> Reply:
    body = {"type": f"urn:quorate:problem:{code}", "code": code, "detail": code, **fields}
    return Reply(body, status)


NO_CONTENT = Reply(status=204)
SILENCE = Reply(seconds=1e6)
LOST = problem(503, "outcome_unknown")  # The request may have been applied.
NO_QUORUM = problem(503, "no_quorum")
INVALID = problem(422, "validation")
NO_ROUTE = problem(404, "not_found")


class CannedNode:
    url: str

    def __init__(self) -> None:
        self.requests: list[Received] = []
        self._replies: dict[str, list[Any]] = {}
        self._loop = asyncio.get_running_loop()
        self._started_at = self._loop.time()

    @property
    def now(self) -> float:
        return self._loop.time() - self._started_at

    @property
    def routes(self) -> list[str]:
        return [request.route for request in self.requests]

    def on(self, route: str, *replies: Any) -> None:
        """Sends `replies` in turn, and repeats the last one. Each is a `Reply`, the body of one, or
        a request handler."""
        self._replies[route] = [*replies]

    def to(self, route: str) -> list[Received]:
        return [request for request in self.requests if request.route == route]

    def bodies(self, route: str) -> list[Any]:
        return [request.json for request in self.to(route)]

    async def until(self, condition: Callable[[], object]) -> None:
        async with asyncio.timeout(120):
            while not condition():  # noqa: ASYNC110  (no real time passes)
                await asyncio.sleep(0.05)

    async def _answer(self, request: web.BaseRequest) -> web.StreamResponse:
        route = f"{request.method} {request.path.removeprefix('/v1/')}"
        body = await request.read()
        self.requests.append(Received(route, dict(request.query), body, request.headers, self.now))
        replies = self._replies.get(route, [NO_ROUTE])
        reply = replies.pop(0) if len(replies) > 1 else replies[0]
        if len(self.requests) > REQUESTS_MAX:
            reply = problem(400, "too_many_requests_in_one_test")
        if callable(reply):
            return await reply(request)
        reply = reply if isinstance(reply, Reply) else Reply(reply)
        await asyncio.sleep(reply.seconds)
        if isinstance(reply.body, bytes):
            return web.Response(body=reply.body, status=reply.status, headers=reply.headers)
        return web.json_response(reply.body, status=reply.status, headers=reply.headers)


@asynccontextmanager
async def canned_node() -> AsyncIterator[CannedNode]:
    node = CannedNode()
    async with RawTestServer(node._answer) as server:
        node.url = f"http://127.0.0.1:{server.port}"
        yield node
