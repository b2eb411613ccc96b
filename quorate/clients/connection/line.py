"""What a client has open in one event loop: a session for everything, and the fast line."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

import aiohttp

from .credentials import Credentials
from .fast_connection import FastLine
from .http1 import Answer, AnswerLostError, Timeout
from .member_discovery import Following

SUBMIT_PATH = "/v1/jobs/batch"

_closing: set[asyncio.Task[None]] = set()  # else nobody would hold them


class Line:
    """The connections of one event loop."""

    def __init__(
        self,
        session: aiohttp.ClientSession,
        credentials: Credentials,
        following: Following | None,
    ) -> None:
        """`session` shows the credentials by itself."""
        self.session = session
        self._fast = FastLine(credentials)
        self._following = following

    async def ask(
        self,
        method: str,
        node: str,
        path: str,
        *,
        body: bytes | None,
        query: Mapping[str, str],
        head: Mapping[str, str],
        timeout: Timeout,
    ) -> Answer:
        """Raises what a session raises."""
        submits = method == "POST" and path == SUBMIT_PATH and not query
        if submits:
            answer = await self._fast.ask(method, node, path, body, head, timeout.total)
            if answer is not None:
                return answer
        limits = aiohttp.ClientTimeout(total=timeout.total, sock_connect=timeout.connect)
        async with self.session.request(
            method, node + path, data=body, params=query, headers=head, timeout=limits
        ) as found:
            answer = Answer(found.status, found.headers, await found.read())
        if submits and found.ok:
            self._fast.answered(node, found.headers)
        return answer

    async def close(self) -> None:
        if self._following is not None:
            await self._following.close()
        self._fast.close()
        await self.session.close()

    def hang_up(self) -> None:
        """On the running loop, which need not be the one that it belongs to."""
        task = asyncio.get_running_loop().create_task(self.close())
        _closing.add(task)
        task.add_done_callback(_closing.discard)


async def once(
    request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    """Middleware against aiohttp's own repetition of PUT and DELETE on a kept connection that
    broke: what may be repeated is decided here."""
    try:
        return await handler(request)
    except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError):
        raise
    except (aiohttp.ClientOSError, aiohttp.ServerDisconnectedError) as error:
        raise AnswerLostError(str(error)) from error
