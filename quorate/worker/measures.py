"""Buffers the resource usage of attempts, which is sent just before their results."""

from __future__ import annotations

from collections.abc import Iterable

from ..wire.frames import encode
from .frames import Key

AT_ONCE = 10_000  # in a frame
NOTHING = 0, 0, 0, 0


class MeasureOutbox:
    """The outgoing measurements. They are kept until the result is acknowledged, because the link
    may break first. Use it only on the event loop."""

    def __init__(self, has_price: bool) -> None:
        self.is_taken = False  # whether the node supports measurements
        self._has_price = has_price  # Then the time without a slot is reported, because it is free.
        self._known: dict[Key, tuple[int, int, int, int]] = {}
        self._unsent: dict[Key, None] = {}

    def __bool__(self) -> bool:
        return bool(self._known)

    def put(self, key: Key, cpu_us: int, memory_bytes: int) -> None:
        """Adds a measurement. An attempt that runs in a thread and then on the loop reports
        twice."""
        before_us, most, slotless_ms, took_ms = self._known.get(key, NOTHING)
        self._known[key] = before_us + cpu_us, max(most, memory_bytes), slotless_ms, took_ms
        self._unsent[key] = None

    def put_slotless(self, key: Key, seconds: float, took_seconds: float = 0.0) -> None:
        """Adds `seconds` without a slot. `took_seconds` is the attempt's total time, if it has
        ended."""
        if self._has_price:
            cpu_us, memory_bytes, before_ms, _ = self._known.get(key, NOTHING)
            slotless_ms = before_ms + max(int(seconds * 1000), 0)
            self._known[key] = cpu_us, memory_bytes, slotless_ms, int(took_seconds * 1000)
            self._unsent[key] = None

    def of(self, key: Key) -> tuple[int, int, int, int] | None:
        """Returns CPU microseconds, peak bytes, milliseconds without a slot and total milliseconds,
        or None if nothing was measured."""
        return self._known.get(key)

    def frames(self) -> list[bytes]:
        items = [(*key, *self._known[key]) for key in self._unsent] if self.is_taken else []
        self._unsent.clear()
        parts = (items[start : start + AT_ONCE] for start in range(0, len(items), AT_ONCE))
        return [encode(("measured", part)) for part in parts]

    def forget(self, keys: Iterable[Key]) -> None:
        for key in keys:
            self._known.pop(key, None)
            self._unsent.pop(key, None)

    def say_again(self) -> None:
        self._unsent = dict.fromkeys(self._known)
