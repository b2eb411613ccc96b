"""An index of the open waits of one function, which may have thousands.

The index is derived from `Function.waits`, and is not stored.
"""

from bisect import bisect_left
from collections.abc import Iterable

from cluster.machine.stored.durable.rows import Wait

UNINDEXED_WAITS_MAX = 16  # So few waits are scanned.

WaitKey = tuple[str, int | str]  # The name of a field of `Wait`, and its value or one of its items.


def _keys_of(wait: Wait) -> set[WaitKey]:
    events = (("events", name) for name in wait.events)
    return {("number", wait.number), ("awaited_job", wait.awaited_job), *events}


class WaitIndex:
    """Invariant: the index describes `waits`. It is outdated if the function has another tuple."""

    __slots__ = ("_by_key", "_last_serial", "_serial_by_id", "_serials", "waits")

    def __init__(self, waits: tuple[Wait, ...]) -> None:
        self.waits = waits
        self._last_serial = 0
        self._serials: list[int] = []  # One ascending number for each wait.
        self._serial_by_id: dict[int, int] = {}
        self._by_key: dict[WaitKey, dict[int, Wait]] = {}
        for wait in waits:
            self.add(wait)

    def find(self, key: WaitKey) -> Iterable[Wait]:
        """Return the waits with this key, the oldest first."""
        return self._by_key.get(key, {}).values()

    def add(self, wait: Wait) -> None:
        """Add the newest wait. The caller updates `waits`."""
        self._last_serial += 1
        self._serials.append(self._last_serial)
        self._serial_by_id[id(wait)] = self._last_serial
        for key in _keys_of(wait):
            self._by_key.setdefault(key, {})[self._last_serial] = wait

    def remove(self, wait: Wait) -> int | None:
        """Remove a wait, and return its position, if it is open. The caller updates `waits`."""
        if (serial := self._serial_by_id.pop(id(wait), None)) is None:
            return None
        for key in _keys_of(wait):
            del self._by_key[key][serial]
            if not self._by_key[key]:
                del self._by_key[key]
        position = bisect_left(self._serials, serial)
        del self._serials[position]
        return position
