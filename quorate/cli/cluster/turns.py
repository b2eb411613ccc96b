"""Elects one active `quorate scaling run` per pool, while the others stand by. Two autoscalers with
different demand histories would undo each other's changes."""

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

TTL_SECONDS = 30.0  # A standby takes over this long after the active one dies.
RENEWALS = 3  # per TTL
LEAVE_SECONDS = 5.0


def lock_of(pool: str) -> str:
    name = f"scaling {pool}"
    if len(name) <= LABEL_CHARACTERS_MAX:
        return name
    return f"scaling {sha256(pool.encode()).hexdigest()}"


class Turns:
    """Holds one cluster lock for each pool that this autoscaler manages."""

    def __init__(self, client: Client, every_seconds: float) -> None:
        self._client = client
        self._ttl_s = min(max(TTL_SECONDS, RENEWALS * every_seconds), TTL_SECONDS_MAX)
        self._owner = f"scaling run {socket.gethostname()}-{os.getpid()}-{secrets.token_hex(4)}"
        self._renewed_s: dict[str, float] = {}  # When each lock that we hold was last renewed.
        self._asked: set[str] = set()  # Locks that we may hold, since a response can be lost.
        self._warned: set[str] = set()  # Pools for which a warning was printed.

    async def is_ours(self, pool: str) -> bool:
        """Acquires or renews the pool's lock, and returns whether to manage the pool. Raises
        Unavailable."""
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
                self._warn_once(
                    pool,
                    f"{pool}: standing by, because another autoscaler manages this pool ({error})",
                )
                return False
            # An older cluster or a read-only key cannot lock, so continue without the lock.
            self._warn_once(
                pool,
                f"{pool}: could not lock this pool, so another autoscaler may manage it as "
                f"well: {error}",
            )
            return True
        self._renewed_s[pool] = now_s
        self._warned.discard(pool)
        return True

    async def leave(self) -> None:
        """Releases the locks, so that a standby need not wait for them to expire."""
        locks = [lock_of(pool) for pool in self._asked]
        self._asked.clear()
        self._renewed_s.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(LEAVE_SECONDS):
                releases = (self._client.locks.release(lock, self._owner) for lock in locks)
                await asyncio.gather(*releases, return_exceptions=True)

    def _warn_once(self, pool: str, text: str) -> None:
        if pool not in self._warned:
            self._warned.add(pool)
            complain(text)
