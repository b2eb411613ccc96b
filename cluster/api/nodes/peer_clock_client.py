"""Asks another node for its clock, over the same HTTP that clients use."""

from __future__ import annotations

import ssl

import aiohttp
import msgspec

from cluster.actors.time.clock_skew_monitor import ClockAnswer, PeerClockError
from quorate.wire import decoders

READING_PATH = "/v1/cluster/clock/reading"
ANSWER_BYTES_MAX = 4_096
KEEPALIVE_SECONDS = 30.0  # Reusing a connection keeps the round trip short.

_decode = decoders.decoder(ClockAnswer).decode


class PeerClockClient:
    """Reads peers' clocks over one HTTP session. Call `ask` and `close` in the same event loop."""

    def __init__(self, ssl_context: ssl.SSLContext | bool = True) -> None:
        self._ssl_context = ssl_context
        self._session: aiohttp.ClientSession | None = None

    async def ask(self, base_url: str) -> ClockAnswer:
        """Reads one peer's clock. Raises PeerClockError. The caller sets the timeout."""
        if self._session is None:
            self._session = aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(
                    keepalive_timeout=KEEPALIVE_SECONDS, ssl=self._ssl_context
                ),
                cookie_jar=aiohttp.DummyCookieJar(),
            )
        try:
            async with self._session.get(
                base_url + READING_PATH, allow_redirects=False
            ) as response:
                if response.status != 200 or (response.content_length or 0) > ANSWER_BYTES_MAX:
                    raise PeerClockError(
                        "the other node answered the request for its clock with status "
                        f"{response.status}"
                    )
                body = await response.read()
        except (aiohttp.ClientError, OSError) as error:
            raise PeerClockError(str(error)) from error
        try:
            return _decode(body)
        except msgspec.MsgspecError as error:
            raise PeerClockError(
                f"the other node's response is not a clock reading: {error}"
            ) from error

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()
            self._session = None
