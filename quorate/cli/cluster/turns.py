"""Of several `quorate scaling run` for one pool one sees to it, and the others stand by: two that
remember different hours would undo what each other does."""

from __future__ import annotations

import asyncio
import os
import secrets
import socket
from contextlib import suppress
from hashlib import sha256
from typing import TYPE_CHECKING

from ...errors import Conflict, QuorateError, Unavailable
from ...wire.locks import TTL_SECONDS_MAX
from ...wire.parsing.job_fields import LABEL_CHARACTERS_MAX
from ..output import complain

if TYPE_CHECKING:
    from ...clients.client import Client

TTL_SECONDS = 30.0  # so long after one has died the next one takes over
RENEWALS = 3  # within that time
LEAVE_SECONDS = 5.0


def lock_of(pool: str) -> str:
    name = f"scaling {pool}"
    if len(name) <= LABEL_CHARACTERS_MAX:
        return name
    return f"scaling {sha256(pool.encode()).hexdigest()}"


class Turns:
    """A lock of the cluster for each pool."""

    def __init__(self, client: Client, every_seconds: float) -> None:
        self._client = client
        self._ttl_s = min(max(TTL_SECONDS, RENEWALS * every_seconds), TTL_SECONDS_MAX)
        self._owner = f"scaling run {socket.gethostname()}-{os.getpid()}-{secrets.token_hex(4)}"
        self._renewed_s: dict[str, float] = {}  # those that are ours
        self._asked: set[str] = set()  # those that may be, as an answer can be lost
        self._told: set[str] = set()  # pools of others

    async def is_ours(self, pool: str) -> bool:
        """Takes the lock or renews it. Raises Unavailable."""
        now_s = asyncio.get_running_loop().time()
        if now_s < self._renewed_s.get(pool, float("-inf")) + self._ttl_s / RENEWALS:
            return True
        self._renewed_s.pop(pool, None)
        self._asked.add(pool)
        try:
            await self._client.locks.acquire(lock_of(pool), self._owner, ttl=self._ttl_s)
        except Unavailable:
            raise
        except QuorateError as error:
            self._asked.discard(pool)
            if isinstance(error, Conflict) and error.code == "locked":
                self._tell(pool, f"{pool}: stands by, as another one sees to this pool ({error})")
                return False
            # An older cluster, or a key that may only look: as good as it gets.
            self._tell(pool, f"{pool}: another one may see to this pool as well: {error}")
            return True
        self._renewed_s[pool] = now_s
        self._told.discard(pool)
        return True

    async def leave(self) -> None:
        """The next one need not wait until the locks end."""
        locks = [lock_of(pool) for pool in self._asked]
        self._asked.clear()
        self._renewed_s.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(LEAVE_SECONDS):
                releases = (self._client.locks.release(lock, self._owner) for lock in locks)
                await asyncio.gather(*releases, return_exceptions=True)

    def _tell(self, pool: str, text: str) -> None:
        if pool not in self._told:
            self._told.add(pool)
            complain(text)
