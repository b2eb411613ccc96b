"""Fetches chunks of job history from another node, over the same HTTP API that clients use."""

import asyncio
import base64
import ssl
import tempfile
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import IO, Self

import aiohttp
import msgspec

from cluster.actors.history.gap_fetcher import (
    MemberHistory,
    PeerBusyError,
    PeerHistoryError,
    PeerRequestError,
)
from cluster.api.http.tls import peer_ssl_context
from cluster.clock import Clock
from cluster.history import HistoryError
from cluster.history.step_journals import Buffer, JournalCopies, mapped
from cluster.history.transfer.gaps import LogCursor
from cluster.raft_state import RaftState
from cluster.services.access.principals import Keyring
from cluster.settings import Settings
from quorate.wire import decoders

HISTORY_PATH = "/v1/cluster/history"
TRANSFER_PATH = "/v1/cluster/history/piece"
READ_PATH = "/v1/cluster/history/read"
STATUS_BYTES_MAX = 1 << 20
TRANSFER_BYTES_MAX = 256 << 20  # a single job may be large
IN_MEMORY_BYTES_MAX = 4 << 20  # A larger response goes to a temporary file.
KEEPALIVE_SECONDS = 30.0

TemporaryFile = Callable[[int], AbstractContextManager[IO[bytes]]]  # It takes the size.


class _MissingRange(msgspec.Struct):
    first_index: int
    last_index: int


class _Status(msgspec.Struct):
    """The fields of the history status that this client needs."""

    cluster_id: str
    complete_to: int
    lacks: list[_MissingRange]


_decode = decoders.decoder(_Status).decode


class PeerHistoryClient:
    """Fetches job history from peers over one HTTP session. Call `close` in the event loop that
    made the requests."""

    def __init__(
        self,
        token: Callable[[], str | None] = lambda: None,
        ssl_context: ssl.SSLContext | bool = True,
        temporary_file: TemporaryFile = lambda size: tempfile.TemporaryFile(),  # noqa: SIM115
    ) -> None:
        """Creates the client. `token()` returns this node's credential, or None if access control
        is off."""
        self._temporary_file = temporary_file
        self._token = token
        self._ssl_context = ssl_context
        self._session: aiohttp.ClientSession | None = None

    @classmethod
    def of(cls, raft: RaftState, clock: Clock, settings: Settings, copies: JournalCopies) -> Self:
        """Creates the client from the node's settings. Raises NodeStartError."""
        keyring = Keyring(raft, clock, settings.cluster_secret)
        return cls(keyring.node_token, peer_ssl_context(settings), copies.file)

    async def held(self, base_url: str) -> MemberHistory:
        """Returns which history a peer holds. Raises PeerRequestError. The caller sets the
        timeout."""
        body = await self._request(base_url + HISTORY_PATH, {}, STATUS_BYTES_MAX)
        try:
            status = _decode(body)
        except msgspec.MsgspecError as error:
            raise PeerRequestError(
                f"the other node's response is not a history status: {error}"
            ) from error
        gaps = [(gap.first_index, gap.last_index) for gap in status.lacks]
        return MemberHistory(status.cluster_id, status.complete_to, gaps)

    async def fetch_message(
        self, base_url: str, start: LogCursor, last_index: int, since_ms: int
    ) -> Buffer:
        """Fetches one chunk. Raises PeerRequestError, or PeerBusyError if the peer is busy. The
        caller sets the timeout."""
        query = {
            "index": start.entry,
            "after_id": start.after_id,
            "last_index": last_index,
            "since_ms": since_ms,
        }
        return await self._request(base_url + TRANSFER_PATH, query, TRANSFER_BYTES_MAX)

    async def read(self, base_url: str, request: bytes) -> Buffer:
        """Runs a read on a peer's history. Raises PeerRequestError. The caller sets the timeout."""
        content = {"read": base64.b64encode(request).decode()}
        return await self._request(base_url + READ_PATH, {}, TRANSFER_BYTES_MAX, content)

    async def _request(
        self, url: str, query: dict[str, int], bytes_max: int, content: object = None
    ) -> Buffer:
        if self._session is None:
            self._session = aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(
                    keepalive_timeout=KEEPALIVE_SECONDS, ssl=self._ssl_context
                ),
                cookie_jar=aiohttp.DummyCookieJar(),
            )
        token = self._token()
        headers = {} if token is None else {"Authorization": f"Bearer {token}"}
        try:
            async with self._session.request(
                "GET" if content is None else "POST",
                url,
                json=content,
                params=query,
                headers=headers,
                allow_redirects=False,
            ) as response:
                if (response.content_length or 0) > bytes_max:
                    raise PeerRequestError(
                        "the other node's response with job history is too large "
                        f"({response.content_length} bytes)"
                    )
                body = await self._read_body(response)
        except HistoryError as error:
            raise PeerHistoryError(str(error)) from error
        except (aiohttp.ClientError, OSError) as error:
            raise PeerRequestError(str(error) or type(error).__name__) from error
        if response.status == 200:
            return body
        error_type = PeerBusyError if "Retry-After" in response.headers else PeerRequestError
        if url.endswith(READ_PATH) and b'"history_unavailable"' in bytes(body):
            error_type = PeerHistoryError
        raise error_type(
            f"the other node answered the request for its history with status {response.status}: "
            f"{_detail(bytes(body))}"
        )

    async def _read_body(self, response: aiohttp.ClientResponse) -> Buffer:
        size = response.content_length or 0
        if size <= IN_MEMORY_BYTES_MAX:
            return await response.read()
        with self._temporary_file(size) as file:
            async for part in response.content.iter_any():
                await asyncio.to_thread(file.write, part)
            return mapped(file)

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()
            self._session = None


class _Problem(msgspec.Struct):
    detail: str


def _detail(body: bytes) -> str:
    try:
        return decoders.decode(body, type=_Problem).detail
    except msgspec.MsgspecError:
        return "no reason given"
