"""Asks another node for its clock, over the same HTTP that clients use."""

import asyncio
import ssl

import aiohttp
import msgspec
from yarl import URL

from cluster.actors.time.clock_skew_monitor import ClockAnswer, PeerClockError, PeerUnreachableError
from cluster.api.http.connection_errors import describe_connection_error
from cluster.api.http.errors import PROBLEM_TYPE
from quorate.wire import decoders

READING_PATH = "/v1/cluster/clock/reading"
ANSWER_BYTES_MAX = 4_096
# An open connection outlives a certificate and most firewall rules, so it is reused only briefly.
SESSION_SECONDS = 4.0
CONNECT_SECONDS = 0.8  # less than the caller's timeout
GATEWAY_STATUSES = (502, 503, 504)

_decode = decoders.decoder(ClockAnswer).decode


class PeerClockClient:
    """Reads peers' clocks over one HTTP session. Call `ask` and `close` in the same event loop."""

    def __init__(self, ssl_context: ssl.SSLContext | bool = True) -> None:
        self._ssl_context = ssl_context
        self._session: aiohttp.ClientSession | None = None
        self._opened_s = 0.0
        self._silent: set[str] = set()  # the URLs whose last request has timed out

    async def ask(self, base_url: str) -> ClockAnswer:
        """Reads one peer's clock. Raises PeerClockError. The caller sets the timeout."""
        session = await self._recent_session()
        if base_url in self._silent:
            await _require_open_port(URL(base_url))
            self._silent.discard(base_url)
        try:
            async with session.get(base_url + READING_PATH, allow_redirects=False) as response:
                if _is_from_proxy(response):
                    raise PeerUnreachableError(f"its proxy answers with status {response.status}")
                if response.status != 200 or (response.content_length or 0) > ANSWER_BYTES_MAX:
                    raise PeerClockError(
                        "the other node answered the request for its clock with status "
                        f"{response.status}"
                    )
                body = await response.read()
        except asyncio.CancelledError:
            self._silent.add(base_url)
            raise
        except aiohttp.ClientConnectorError as error:
            raise PeerUnreachableError(describe_connection_error(error)) from error
        except (aiohttp.ServerDisconnectedError, aiohttp.ClientOSError) as error:
            # A TCP proxy that cannot reach its node accepts the connection and closes it.
            raise PeerUnreachableError("the connection was closed without an answer") from error
        except (aiohttp.ClientError, OSError) as error:
            raise PeerClockError(str(error)) from error
        try:
            return _decode(body)
        except msgspec.MsgspecError as error:
            raise PeerClockError(
                f"the other node's response is not a clock reading: {error}"
            ) from error

    async def _recent_session(self) -> aiohttp.ClientSession:
        now_s = asyncio.get_running_loop().time()
        old = self._session
        if old is not None and now_s - self._opened_s < SESSION_SECONDS:
            return old
        self._opened_s = now_s
        session = self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(ssl=self._ssl_context),
            cookie_jar=aiohttp.DummyCookieJar(),
        )
        if old is not None:
            await old.close()
        return session

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()
            self._session = None


def _is_from_proxy(response: aiohttp.ClientResponse) -> bool:
    """Returns whether a proxy says that it cannot reach the node, whose own errors are problems."""
    return response.status in GATEWAY_STATUSES and response.content_type != PROBLEM_TYPE


async def _require_open_port(url: URL) -> None:
    """Tells a firewall that drops packets from a slow node, whose kernel still accepts connections.
    It makes no TLS handshake, because that needs the slow node's event loop."""
    loop = asyncio.get_running_loop()
    try:
        async with asyncio.timeout(CONNECT_SECONDS):
            transport, _ = await loop.create_connection(
                asyncio.Protocol, url.host or "", url.port or 0
            )
    except OSError as error:
        raise PeerUnreachableError(describe_connection_error(error)) from error
    transport.close()
