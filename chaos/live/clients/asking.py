"""One HTTP request to one node, sorted by what its sender may believe afterwards.

Never repeats anything: a history needs to know of every single request. What may repeat is
`insist`, for requests that carry an idempotency key.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from random import Random
from typing import Any

import aiohttp
import msgspec

from cluster.api.http.forwarding import disable_retry

# Refused before anything reached the log.
NOT_APPLIED = frozenset({"no_quorum", "not_leader", "overloaded", "not_ready", "disk_full"})
ANSWER_S = 1.5
PAUSE_S = 0.02


class Unknown(Exception):
    """No answer, or none that tells: the request may be applied now, later or never."""


class NotApplied(Exception):
    """It was refused before it could do anything."""


@dataclass(frozen=True)
class Answer:
    status: int
    code: str  # of the problem document, "" for a success
    body: Any
    index: int = 0  # of the log, which the answering node had applied


@dataclass
class Asker:
    """The conversation of all clients with one cluster, and what was counted of it."""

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
        """A definite answer. Raises NotApplied or Unknown. With a `version`, only of that one."""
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
        """Asks one node after another until one answers; None when patience ends."""
        loop = asyncio.get_running_loop()
        give_up_s = loop.time() + patience_s
        at = rng.randrange(len(self.urls))
        while loop.time() < give_up_s:
            try:
                return await self.ask(self.urls[at % len(self.urls)], method, path, body, key)
            except (NotApplied, Unknown):
                at += 1
                await asyncio.sleep(rng.uniform(PAUSE_S / 2, PAUSE_S * 2))
        return None


@asynccontextmanager
async def asker_of(urls: Iterable[str]) -> AsyncIterator[Asker]:
    """For as many requests at a time as its clients like, each sent once."""
    connector = aiohttp.TCPConnector(limit=0)
    async with aiohttp.ClientSession(connector=connector, middlewares=(disable_retry,)) as session:
        yield Asker(session, [*urls])
