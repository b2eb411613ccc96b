"""What a node has seen of API keys: their latest uses, and the refusals of keys that have ended.

`cluster.api.auth.key_use_reporting` passes both on to the leader, which stores the uses. Only
keys in the replicated state get an entry here, so wrong keys take no memory.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import NamedTuple

from cluster.clock import Clock
from cluster.machine.state import State
from cluster.machine.stored.access.commands import KeyUse
from cluster.machine.stored.access.rows import ADDRESS_CHARACTERS_MAX, KEYS_MAX, Key, RevokedKey
from cluster.machine.stored.access.tables import LastUses, RevokedKeys

STORE_INTERVAL_MS = 3_600_000
STILL_PRESENTED_MS = 900_000


class RefusedKey(NamedTuple):
    key: Key | RevokedKey
    last: KeyUse


class KeySightings:
    """`uses` has the latest use of each key until that use is stored. `refusals` has the latest
    refusal of each revoked or expired key."""

    def __init__(self, state: Callable[[], State], clock: Clock) -> None:
        self._state = state
        self._clock = clock
        self.uses: dict[str, KeyUse] = {}
        self.refusals: dict[str, KeyUse] = {}
        self.has_news = asyncio.Event()
        # The pairs of credential and origin that were noted since the last report. Request handlers
        # look here first, so that a further request costs no function call.
        self.recent: set[tuple[object, ...]] = set()

    def note_use(self, key_id: str, address: str, seen_as: tuple[object, ...]) -> None:
        """Note a request whose key was accepted. `seen_as` is its entry in `recent`."""
        if self._state().tables.keys.find(key_id) is None:
            return  # Access control is off.
        if len(self.recent) >= KEYS_MAX:
            self.recent.clear()
        self.recent.add(seen_as)
        self.uses[key_id] = self._now(key_id, address)
        self.has_news.set()

    def note_refusal(self, key_id: str, address: str) -> None:
        """Note a request with the right secret of a revoked or expired key."""
        self.refusals[key_id] = self._now(key_id, address)
        self.has_news.set()

    def _now(self, key_id: str, address: str) -> KeyUse:
        return KeyUse(key_id, self._clock.now_ms(), address[:ADDRESS_CHARACTERS_MAX])

    def merge(self, uses: Iterable[KeyUse], refusals: Iterable[KeyUse]) -> None:
        """Add what another node has seen."""
        now_ms = self._clock.now_ms()
        for latest, reported in ((self.uses, uses), (self.refusals, refusals)):
            for each in reported:
                at_ms = min(each.at_ms, now_ms)
                old = latest.get(each.id)
                if self._key(each.id) is not None and (old is None or old.at_ms < at_ms):
                    latest[each.id] = KeyUse(each.id, at_ms, each.address)
        self.has_news.set()

    def _key(self, key_id: str) -> Key | RevokedKey | None:
        tables = self._state().tables
        return tables.keys.find(key_id) or tables[RevokedKeys].find(key_id, self._clock.now_ms())

    def last_use(self, key_id: str) -> KeyUse | None:
        """Return the later of the stored use and the one in memory."""
        stored = self._state().tables[LastUses].find(key_id)
        seen = self.uses.get(key_id)
        if stored is None or (seen is not None and seen.at_ms > stored.at_ms):
            return seen
        return KeyUse(key_id, stored.at_ms, stored.address)

    def storable_ms(self, key_id: str) -> int:
        """Return the time from which a use of this key may be stored again."""
        stored = self._state().tables[LastUses].find(key_id)
        return 0 if stored is None else stored.stored_ms + STORE_INTERVAL_MS

    def drop_settled(self) -> None:
        """Drop the stored uses, the old refusals, and the entries of deleted keys. An entry from
        the future is left over from a clock that was set back."""
        tables = self._state().tables
        now_ms = self._clock.now_ms()
        for use in [*self.uses.values()]:
            stored = tables[LastUses].find(use.id)
            is_stored = stored is not None and stored.at_ms >= use.at_ms
            if is_stored or use.at_ms > now_ms or tables.keys.find(use.id) is None:
                del self.uses[use.id]
        self.refusals = {each.last.id: each.last for each in self.refused_keys()}

    def refused_keys(self) -> list[RefusedKey]:
        """Return the revoked and expired keys that are still presented."""
        now_ms = self._clock.now_ms()
        found = []
        for last in self.refusals.values():
            key = self._key(last.id)
            if key is not None and 0 <= now_ms - last.at_ms < STILL_PRESENTED_MS:
                found.append(RefusedKey(key, last))
        return found

    def gauge(self) -> dict[str, float]:
        return {each.key.id: 1 for each in self.refused_keys()}
