"""Chooses a node of another cell, and sends this node's own requests to it."""

import asyncio
from collections.abc import Iterable, Mapping
from typing import NamedTuple

import aiohttp
import msgspec

from cluster.api.http.minimal_http import LEADER_HEADER
from cluster.api.http.tls import peer_ssl_context
from cluster.machine.reducers.splits.views import splits
from cluster.raft_state import RaftState
from cluster.services.base.errors import ProblemError
from cluster.settings import Settings
from quorate.wire import decoders

CONNECT_SECONDS = 2.0
RESPONSE_TIMEOUT_S = 3.0
SILENT_SECONDS = 3.0  # A node that owes an answer for this long is tried last ...
RETRY_SECONDS = 30.0  # ... until this much time has passed.
RESPONSE_BYTES_MAX = 64 << 20


class CellResponse(NamedTuple):
    status: int
    body: bytes

    @property
    def problem(self) -> tuple[str, str]:
        """The code and the detail of an error response."""
        try:
            problem = decoders.decode(self.body, type=_Problem)
        except msgspec.DecodeError:
            return "", f"The server answered with status {self.status}."
        return problem.code, problem.detail[:500]


class _Problem(msgspec.Struct):
    code: str
    detail: str


def unreachable_problem(cell: str, reason: object) -> ProblemError:
    return ProblemError(
        "no_quorum",
        f"No node of the cell {cell} gave a usable response ({reason}). "
        "Nothing was applied. Try again.",
    )


def own_urls(raft: RaftState, recorded: Iterable[str] = ()) -> tuple[str, ...]:
    """Return the API URLs of this cluster's members. While the URL of a member is unknown, the
    `recorded` URLs are kept as well."""
    split = splits(raft.state).current  # Its members are about to become another cell.
    urls = [url for node, url in raft.addresses() if split is None or node not in split.members]
    known_urls = {url for url in urls if url is not None}
    return tuple(sorted(known_urls.union(recorded) if None in urls else known_urls))[:64]


class PeerCellClient:
    """Remembers the leaders of the other cells, and which of their nodes do not answer."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._session: aiohttp.ClientSession | None = None
        self._leaders: dict[str, str] = {}
        self._unanswered_since: dict[str, float] = {}

    def ranked_urls(self, cell: str, urls: Iterable[str]) -> list[str]:
        """Return a cell's URLs with the most promising first."""
        now_s = asyncio.get_running_loop().time()

        def order(url: str) -> tuple[float, bool]:
            since_s = self._unanswered_since.get(url, now_s)
            if now_s - since_s > RETRY_SECONDS:
                del self._unanswered_since[url]
            is_silent = SILENT_SECONDS <= now_s - since_s <= RETRY_SECONDS
            return since_s if is_silent else float("-inf"), url != self._leaders.get(cell)

        return sorted(urls, key=order)

    def note_request(self, url: str) -> None:
        self._unanswered_since.setdefault(url, asyncio.get_running_loop().time())

    def failed(self, url: str) -> None:
        self._unanswered_since[url] = asyncio.get_running_loop().time() - SILENT_SECONDS

    def note_response(self, cell: str, url: str, status: int, headers: Mapping[str, str]) -> None:
        if status == 503:  # The node may be cut off from the rest of its cell.
            self.failed(url)
            return
        self._unanswered_since.pop(url, None)
        if (leader := headers.get(LEADER_HEADER)) is not None:
            self._leaders[cell] = leader

    async def call(
        self,
        cell: str,
        urls: Iterable[str],
        request: tuple[str, str],
        *,
        key: str,
        body: bytes | None = None,
        headers: Mapping[str, str] | None = None,
        seconds: float = RESPONSE_TIMEOUT_S,
    ) -> CellResponse:
        """Send an idempotent request, given as method and path, to one node after another until a
        node handles it. Raises ProblemError if none does."""
        method, path = request
        all_headers = {"Authorization": f"Bearer {key}", **(headers or {})}
        timeout = aiohttp.ClientTimeout(total=60, connect=CONNECT_SECONDS, sock_read=seconds)
        reason = "no address of the cell is known"
        for url in self.ranked_urls(cell, urls):
            try:
                async with self._get_session().request(
                    method,
                    url + path,
                    data=body,
                    headers=all_headers,
                    timeout=timeout,
                    allow_redirects=False,
                ) as response:
                    if (response.content_length or 0) > RESPONSE_BYTES_MAX:
                        raise ValueError(
                            "the response to an internal request between cells is over the limit "
                            f"of {RESPONSE_BYTES_MAX >> 20} MiB"
                        )
                    reply = CellResponse(response.status, await response.read())
            except (aiohttp.ClientError, TimeoutError, OSError, ValueError) as error:
                self.failed(url)
                reason = f"{url}: {str(error) or 'no answer in time'}"
                continue
            self.note_response(cell, url, reply.status, response.headers)
            if reply.status < 500:
                return reply
            reason = f"{url}: {reply.problem[1]}"
        raise unreachable_problem(cell, reason)

    def _get_session(self) -> aiohttp.ClientSession:
        if self._session is None:
            connector = aiohttp.TCPConnector(limit=0, ssl=peer_ssl_context(self._settings))
            self._session = aiohttp.ClientSession(
                connector=connector, cookie_jar=aiohttp.DummyCookieJar()
            )
        return self._session

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()
