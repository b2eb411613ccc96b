"""Sends one HTTP request to one node, and classifies it as answered, not applied or unknown.

`ask` never retries, because the history must contain every request. Only `insist` retries, and it
is for requests that carry an idempotency key.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from random import Random
from typing import Any

import aiohttp
import msgspec

from chaos.live.processes import shown_key
from cluster.api.http.forwarding import disable_retry

# Error codes of requests that were refused before anything reached the log.
NOT_APPLIED = frozenset({"no_quorum", "not_leader", "overloaded", "not_ready", "disk_full"})
ANSWER_S = 1.5
PAUSE_S = 0.02


class Unknown(Exception):
    """There was no conclusive response: the request may be applied now, later or never."""


class NotApplied(Exception):
    """The request was refused before it could have any effect."""


@dataclass(frozen=True)
class Answer:
    status: int
    code: str  # the error code of the problem document, or "" for a success
    body: Any
    index: int = 0  # the log index that the responding node had applied


@dataclass
class Asker:
    """The HTTP session that all clients of a cluster share, with counts of error responses."""

    session: aiohttp.ClientSession
    urls: list[str]
    counts: Counter[str] = field(default_factory=Counter)
    unexpected: list[str] = field(default_factory=list)

    async def ask(
        self,
        url: str,
        method: str,
        path: str,
        body: object = None,
        key: str | None = None,
        answer_s: float = ANSWER_S,
        version: int = 0,
    ) -> Answer:
        """Returns a definite answer, or raises NotApplied or Unknown. `version` sets If-Match."""
        headers = {"Content-Type": "application/json"} if body is not None else {}
        if version:
            headers["If-Match"] = f'"{version}"'
        if key is not None:
            headers["Idempotency-Key"] = key
        data = None if body is None else msgspec.json.encode(body)
        timeout = aiohttp.ClientTimeout(total=answer_s)
        try:
            async with self.session.request(
                method, url + path, data=data, headers=headers, timeout=timeout
            ) as response:
                raw = await response.read()
                index = int(response.headers.get("X-Quorate-Index", 0))
        except aiohttp.ClientConnectorError as error:
            raise NotApplied("nobody listens") from error
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            raise Unknown(repr(error)) from error
        return replace(self._judge(response.status, raw, f"{method} {path}"), index=index)

    def _judge(self, status: int, raw: bytes, request: str) -> Answer:
        body = msgspec.json.decode(raw) if raw else None
        if status < 300:
            return Answer(status, "", body)
        code = str(body.get("code")) if isinstance(body, dict) else ""
        self.counts[code] += 1
        if code in NOT_APPLIED:
            raise NotApplied(code)
        if code == "outcome_unknown":
            raise Unknown(code)
        if status >= 500:
            self.unexpected.append(f"{request}: {status} {raw[:300]!r}")
            raise Unknown(f"{status} {code}")
        return Answer(status, code, body)

    async def insist(
        self, rng: Random, method: str, path: str, body: object, key: str, patience_s: float
    ) -> Answer | None:
        """Tries one node after another until one answers. Returns None after `patience_s`."""
        loop = asyncio.get_running_loop()
        give_up_s = loop.time() + patience_s
        at = rng.randrange(len(self.urls))
        while loop.time() < give_up_s:
            try:
                return await self.ask(self.urls[at % len(self.urls)], method, path, body, key)
            except NotApplied, Unknown:
                at += 1
                await asyncio.sleep(rng.uniform(PAUSE_S / 2, PAUSE_S * 2))
        return None


@asynccontextmanager
async def asker_of(urls: Iterable[str]) -> AsyncIterator[Asker]:
    """Yields an Asker without a connection limit and without automatic retries."""
    connector = aiohttp.TCPConnector(limit=0)
    async with aiohttp.ClientSession(
        connector=connector, headers=shown_key(), middlewares=(disable_retry,)
    ) as session:
        yield Asker(session, [*urls])
