"""Remembers the API keys that callers still use although they are about to expire."""

from collections.abc import Callable
from typing import NamedTuple

from cluster.clock import Clock
from cluster.machine.stored.access.rows import KEYS_MAX, Key
from cluster.machine.stored.access.tables import Keys

# A key is reported during the last fifth of its life, so that short-lived keys can be replaced on
# a schedule without a warning.
LIFE_DIVISOR = 5
NOTICE_MIN_MS = 120_000
NOTICE_MAX_MS = 7 * 86_400_000
IN_USE_MS = 300_000


class ExpiringKey(NamedTuple):
    """`until_ms` is earlier than the key's expiry if callers use the secret before a rotation."""

    key: Key
    until_ms: int


class ExpiringKeys:
    """The uses that this node has seen. All workers and all writes reach the leader."""

    def __init__(self, keys: Callable[[], Keys], clock: Clock) -> None:
        self._keys = keys
        self._clock = clock
        self._used_ms: dict[tuple[str, int], int] = {}  # by key id and end of the secret

    def note_use(self, key_id: str, until_ms: int) -> None:
        use = (key_id, until_ms)
        now_ms = self._clock.now_ms()
        if use not in self._used_ms:
            if not _is_due(self._keys().find(key_id), until_ms, now_ms):
                return
            if len(self._used_ms) >= KEYS_MAX:
                del self._used_ms[next(iter(self._used_ms))]
        self._used_ms[use] = now_ms

    def in_use(self) -> list[ExpiringKey]:
        """Return the keys, with the latest end first."""
        now_ms = self._clock.now_ms()
        found = []
        for (key_id, until_ms), used_ms in list(self._used_ms.items()):
            key = self._keys().find(key_id)
            if key is not None and now_ms < min(until_ms, used_ms + IN_USE_MS):
                found.append(ExpiringKey(key, until_ms))
            else:
                del self._used_ms[key_id, until_ms]
        return sorted(found, key=lambda each: each.until_ms, reverse=True)

    def seconds_left(self) -> dict[str, float]:
        """Return the time until the earliest end, by key id."""
        now_ms = self._clock.now_ms()
        return {key.id: (until_ms - now_ms) / 1000 for key, until_ms in self.in_use()}


def _is_due(key: Key | None, until_ms: int, now_ms: int) -> bool:
    if key is None or (key.is_session and key.role != "worker"):  # A person just signs on again.
        return False
    notice_ms = max((until_ms - key.created_ms) // LIFE_DIVISOR, NOTICE_MIN_MS)
    return 0 < until_ms - now_ms <= min(notice_ms, NOTICE_MAX_MS)
