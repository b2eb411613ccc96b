"""What attempts have used, on its way out: in the same breath as their results, and before them."""

from __future__ import annotations

from collections.abc import Iterable

from ..wire.frames import encode
from .frames import Key

AT_ONCE = 10_000  # in a frame
NOTHING = 0, 0, 0, 0


class MeasureOutbox:
    """On the event loop only. What is said is kept until the result is acknowledged: the link may
    break before."""

    def __init__(self, has_price: bool) -> None:
        self.is_taken = False  # whether the node reads it
        self._has_price = has_price  # then also who takes no slot is said, as it does not pay
        self._known: dict[Key, tuple[int, int, int, int]] = {}
        self._unsaid: dict[Key, None] = {}

    def __bool__(self) -> bool:
        return bool(self._known)

    def put(self, key: Key, cpu_us: int, memory_bytes: int) -> None:
        """An attempt may begin in a thread and go on on the loop: each part tells its own."""
        before_us, most, slotless_ms, took_ms = self._known.get(key, NOTHING)
        self._known[key] = before_us + cpu_us, max(most, memory_bytes), slotless_ms, took_ms
        self._unsaid[key] = None

    def put_slotless(self, key: Key, seconds: float, took_seconds: float = 0.0) -> None:
        """So much longer the attempt took no slot; of so many in all, if it has ended by that."""
        if self._has_price:
            cpu_us, memory_bytes, before_ms, _ = self._known.get(key, NOTHING)
            slotless_ms = before_ms + max(int(seconds * 1000), 0)
            self._known[key] = cpu_us, memory_bytes, slotless_ms, int(took_seconds * 1000)
            self._unsaid[key] = None

    def of(self, key: Key) -> tuple[int, int, int, int] | None:
        """CPU time in microseconds, memory in bytes, milliseconds without a slot, and in all if
        that is said; None: nobody knows."""
        return self._known.get(key)

    def frames(self) -> list[bytes]:
        items = [(*key, *self._known[key]) for key in self._unsaid] if self.is_taken else []
        self._unsaid.clear()
        parts = (items[start : start + AT_ONCE] for start in range(0, len(items), AT_ONCE))
        return [encode(("measured", part)) for part in parts]

    def forget(self, keys: Iterable[Key]) -> None:
        for key in keys:
            self._known.pop(key, None)
            self._unsaid.pop(key, None)

    def say_again(self) -> None:
        self._unsaid = dict.fromkeys(self._known)
