"""The HTTP client that the Kubernetes and Ray engines share."""

import asyncio
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import aiohttp
import msgspec

from ...wire.parsing.retry_after import retry_after_seconds
from . import base
from .base import EngineUnavailable

ANSWER_SECONDS = 30.0
CONNECT_SECONDS = 10.0
SILENT_SECONDS = 310.0  # Longer than any watch.
BUSY_SECONDS_MAX = 30.0  # The longest Retry-After that is honoured.
TEMPORARY_STATUSES = (408, 429, 502, 503, 504)

Query = Mapping[str, str | int]


class EngineResponse(NamedTuple):
    """A complete response. `body` is its JSON value, or its text if it is not JSON."""

    status: int
    body: Any

    @property
    def is_ok(self) -> bool:
        return self.status < 400

    @property
    def message(self) -> str:
        """The message of an error response."""
        message = self.body.get("message") if isinstance(self.body, dict) else self.body
        return str(message or f"status {self.status}").strip()


class HttpApi:
    """The base class of clients for an engine's HTTP API.

    `temporary_statuses` lists the statuses of temporary errors. `token` is called for each request.
    """

    engine = ""
    temporary_statuses: tuple[int, ...] = TEMPORARY_STATUSES

    def __init__(
        self, url: str, token: Callable[[], str], tls: ssl.SSLContext | None = None
    ) -> None:
        self.url = url.rstrip("/")
        self._token = token
        self._tls = tls
        self._session: aiohttp.ClientSession | None = None

    async def call(
        self, method: str, path: str, body: Any = None, *, query: Query | None = None
    ) -> EngineResponse:
        """Sends a request and returns the complete response.

        Raises EngineUnavailable if the request fails or the response is a temporary error.
        """
        async with self.open(method, path, body, query=query, seconds=ANSWER_SECONDS) as response:
            reply = await read_engine_response(response)
        if reply.status in self.temporary_statuses:
            await sleep_for_retry_after(response)
            raise EngineUnavailable(f"{self.engine} answered {reply.status}: {reply.message}")
        return reply

    @asynccontextmanager
    async def open(
        self,
        method: str,
        path: str,
        body: Any = None,
        *,
        query: Query | None = None,
        seconds: float | None = None,
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Opens a streaming response."""
        timeout = aiohttp.ClientTimeout(total=seconds, sock_connect=CONNECT_SECONDS)
        with self.translating_errors():
            headers = {"Content-Type": "application/json", **await self.headers()}
            async with self.session().request(
                method,
                self.url + path,
                params=query,
                data=None if body is None else msgspec.json.encode(body),
                headers=headers,
                timeout=timeout,
                **self.connection_options(),
            ) as response:
                if response.status == 401:
                    self.unauthorized()
                yield response

    def connection_options(self) -> dict[str, Any]:
        """Returns additional arguments for aiohttp's `request`."""
        return {}

    def unauthorized(self) -> None:
        """Handles the server's rejection of the credentials."""

    @contextmanager
    def translating_errors(self) -> Iterator[None]:
        """Turns connection errors into EngineUnavailable."""
        try:
            yield
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            message = str(error) or type(error).__name__
            raise EngineUnavailable(
                f"Cannot reach {self.engine} at {self.url}: {message}"
            ) from error

    async def headers(self) -> Mapping[str, str]:
        token = await asyncio.to_thread(self._token)  # It may run a credential plug-in.
        return {"Authorization": f"Bearer {token}"} if token else {}

    def session(self) -> aiohttp.ClientSession:
        if self._session is None:
            connector = aiohttp.TCPConnector(limit=0, ssl=self._tls or True)
            self._session = aiohttp.ClientSession(
                connector=connector, cookie_jar=aiohttp.DummyCookieJar()
            )
        return self._session

    async def close(self) -> None:
        """Closes the session. A later request opens a new session."""
        session, self._session = self._session, None
        if session is not None:
            await session.close()


def tls_context(*, cafile: Path | None = None, cadata: str | None = None) -> ssl.SSLContext:
    """Verifies certificates as the Go clients of Docker and Kubernetes do, on any Python version.

    Strict checks would reject certificates without key identifiers, as older clusters have."""
    context = ssl.create_default_context(cafile=cafile, cadata=cadata)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return context


async def sleep_for_retry_after(answer: aiohttp.ClientResponse) -> None:
    """Sleeps for the response's Retry-After, if it has one."""
    seconds = retry_after_seconds(answer.headers.get("Retry-After"))
    await asyncio.sleep(min(seconds or 0.0, BUSY_SECONDS_MAX))


async def retry_server_errors(
    request: Callable[[], Awaitable[EngineResponse]], is_permanent: Callable[[EngineResponse], bool]
) -> EngineResponse:
    """Repeats a request a few times after status 500, which Podman and Ray use for all errors."""
    for _ in range(base.SERVER_ERROR_TRIES - 1):
        reply = await request()
        if reply.status != 500 or is_permanent(reply):
            return reply
        await asyncio.sleep(base.PAUSE_SECONDS)
    return await request()


async def read_engine_response(answer: aiohttp.ClientResponse) -> EngineResponse:
    """Reads the whole response."""
    text = await answer.read()
    try:
        return EngineResponse(answer.status, msgspec.json.decode(text) if text else None)
    except msgspec.DecodeError:
        return EngineResponse(answer.status, text.decode(errors="replace"))


async def iter_response_lines(
    answer: aiohttp.ClientResponse, *, is_final: bool
) -> AsyncIterator[bytes]:
    """Yields lines of any length.

    If the response `is_final`, a last line without a line break is yielded too, and a long silence
    raises TimeoutError. Otherwise the caller will ask again: an incomplete line is dropped, and a
    long silence ends the iteration, because the connection may have died unnoticed."""
    partial_line = bytearray()
    while True:
        try:
            async with asyncio.timeout(ANSWER_SECONDS if is_final else SILENT_SECONDS):
                chunk = await answer.content.readany()
        except TimeoutError:
            answer.close()
            if is_final:
                raise
            return
        if not chunk:
            break
        *complete_lines, rest = chunk.split(b"\n")
        for part in complete_lines:
            yield bytes(partial_line + part)
            partial_line.clear()
        partial_line += rest
    if partial_line and is_final:
        yield bytes(partial_line)
