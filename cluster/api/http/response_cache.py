"""A short-lived cache of GET responses, for clients that send `Cache-Control: max-age`.

The dashboard sends `max-age=1` (RFC 9111 5.2.1.1), so twenty open pages cost little more than one.
A client that does not send the header never gets a cached response.
"""

from __future__ import annotations

import asyncio
import re
from collections import OrderedDict
from typing import NamedTuple

from aiohttp import hdrs, web
from aiohttp.typedefs import Handler

from cluster.api.access.principals import PRINCIPAL, Principal

ANSWERS_MAX = 64
BODY_BYTES_MAX = 256 << 10
AGE_SECONDS_MAX = 10
# These headers are set anew for each response.
OWN = {hdrs.CONTENT_LENGTH, hdrs.DATE, hdrs.CONNECTION, hdrs.TRANSFER_ENCODING}

_MAX_AGE = re.compile(r"(?:^|,)\s*max-age=(\d{1,9})\s*(?:,|$)", re.ASCII)

CacheKey = tuple[Principal, str, str]


class _CachedResponse(NamedTuple):
    at: float  # when the request started
    answer: web.Response


class SharedAnswers:
    def __init__(self) -> None:
        self._responses: OrderedDict[CacheKey, _CachedResponse] = OrderedDict()
        self._asked: dict[CacheKey, asyncio.Future[None]] = {}

    @web.middleware
    async def middleware(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        cache_control = request.headers.get(hdrs.CACHE_CONTROL)
        found = (
            _MAX_AGE.search(cache_control) if cache_control and request.method == "GET" else None
        )
        if found is None:
            return await handler(request)
        age_s = min(int(found[1]), AGE_SECONDS_MAX)
        cache_key = PRINCIPAL.get(), request.path_qs, request.headers.get(hdrs.ACCEPT, "")
        if (asked := self._asked.get(cache_key)) is not None:
            await asyncio.wait((asked,))
        loop = asyncio.get_running_loop()
        kept = self._responses.get(cache_key)
        if kept is not None and loop.time() - kept.at <= age_s:
            return _copy_response(kept.answer)
        return await self._ask(cache_key, request, handler)

    async def _ask(
        self, cache_key: CacheKey, request: web.Request, handler: Handler
    ) -> web.StreamResponse:
        loop = asyncio.get_running_loop()
        at, ended = loop.time(), loop.create_future()
        self._asked[cache_key] = ended
        try:
            answer = await handler(request)
        finally:
            if self._asked.get(cache_key) is ended:
                del self._asked[cache_key]
            ended.set_result(None)
        body = answer.body if type(answer) is web.Response else None
        if answer.status == 200 and isinstance(body, bytes) and len(body) <= BODY_BYTES_MAX:
            assert isinstance(answer, web.Response)
            self._responses[cache_key] = _CachedResponse(at, answer)
            self._responses.move_to_end(cache_key)
            if len(self._responses) > ANSWERS_MAX:
                self._responses.popitem(last=False)
        return answer


def _copy_response(answer: web.Response) -> web.Response:
    """Copies a cached response with its original headers, which show how old it is."""
    headers = [(name, text) for name, text in answer.headers.items() if name not in OWN]
    return web.Response(body=answer.body, status=answer.status, headers=headers)
