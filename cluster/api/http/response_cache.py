"""A short-lived cache of GET responses, for clients that send `Cache-Control: max-age`.

The dashboard sends `max-age=1` (RFC 9111 5.2.1.1), so twenty open pages cost little more than one.
A client that does not send the header never gets a cached response.
"""

import asyncio
import re
from collections import OrderedDict
from typing import NamedTuple

from aiohttp import hdrs, web
from aiohttp.typedefs import Handler

from cluster.services.access.principals import PRINCIPAL, Principal

RESPONSES_MAX = 64
BODY_BYTES_MAX = 256 << 10
AGE_SECONDS_MAX = 10
# These headers are set anew for each response.
PER_RESPONSE_HEADERS = {hdrs.CONTENT_LENGTH, hdrs.DATE, hdrs.CONNECTION, hdrs.TRANSFER_ENCODING}

_MAX_AGE = re.compile(r"(?:^|,)\s*max-age=(\d{1,9})\s*(?:,|$)", re.ASCII)

CacheKey = tuple[Principal, str, str]


class _CachedResponse(NamedTuple):
    at: float  # when the request started
    answer: web.Response


class ResponseCache:
    def __init__(self) -> None:
        self._responses: OrderedDict[CacheKey, _CachedResponse] = OrderedDict()
        self._in_flight: dict[CacheKey, asyncio.Future[None]] = {}

    @web.middleware
    async def middleware(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        cache_control = request.headers.get(hdrs.CACHE_CONTROL)
        max_age = (
            _MAX_AGE.search(cache_control) if cache_control and request.method == "GET" else None
        )
        if max_age is None:
            return await handler(request)
        age_s = min(int(max_age[1]), AGE_SECONDS_MAX)
        cache_key = PRINCIPAL.get(), request.path_qs, request.headers.get(hdrs.ACCEPT, "")
        if (in_flight := self._in_flight.get(cache_key)) is not None:
            await asyncio.wait((in_flight,))
        loop = asyncio.get_running_loop()
        cached = self._responses.get(cache_key)
        if cached is not None and loop.time() - cached.at <= age_s:
            return _copy_response(cached.answer)
        return await self._handle_and_cache(cache_key, request, handler)

    async def _handle_and_cache(
        self, cache_key: CacheKey, request: web.Request, handler: Handler
    ) -> web.StreamResponse:
        loop = asyncio.get_running_loop()
        started_s, done = loop.time(), loop.create_future()
        self._in_flight[cache_key] = done
        try:
            response = await handler(request)
        finally:
            if self._in_flight.get(cache_key) is done:
                del self._in_flight[cache_key]
            done.set_result(None)
        body = response.body if type(response) is web.Response else None
        if response.status == 200 and isinstance(body, bytes) and len(body) <= BODY_BYTES_MAX:
            assert isinstance(response, web.Response)
            self._responses[cache_key] = _CachedResponse(started_s, response)
            self._responses.move_to_end(cache_key)
            if len(self._responses) > RESPONSES_MAX:
                self._responses.popitem(last=False)
        return response


def _copy_response(response: web.Response) -> web.Response:
    """Copies a cached response with its original headers, which show how old it is."""
    headers = [
        (name, text) for name, text in response.headers.items() if name not in PER_RESPONSE_HEADERS
    ]
    return web.Response(body=response.body, status=response.status, headers=headers)
