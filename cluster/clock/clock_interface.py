"""The `Clock` protocol, the system clock and the id of its host, and a manual clock for tests."""

import platform
import time
import uuid
from hashlib import blake2b
from pathlib import Path
from typing import Protocol

BOOT_ID = Path("/proc/sys/kernel/random/boot_id")  # The same in all containers of a host.


class Clock(Protocol):
    """A source of wall time and monotonic time."""

    def now_ms(self) -> int:
        """Return the milliseconds since 1970 in UTC. The value may jump when the machine's clock is
        corrected."""

    def monotonic_ms(self) -> int:
        """Return the milliseconds since an arbitrary start. The value never jumps, and means
        nothing on another machine."""


class SystemClock:
    """Reads the host's wall clock and monotonic clock."""

    __slots__ = ()

    def now_ms(self) -> int:
        return time.time_ns() // 1_000_000

    def monotonic_ms(self) -> int:
        return time.monotonic_ns() // 1_000_000


_ELAPSED = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


def elapsed_ms() -> int:
    """Return the milliseconds since boot, including suspension where the platform supports that.
    Otherwise, waking from suspension would look like a jump of the wall clock."""
    return time.clock_gettime_ns(_ELAPSED) // 1_000_000


class ManualClock:
    """A clock for tests and simulations, which advances only on request."""

    __slots__ = ("_monotonic_ms", "_now_ms")

    def __init__(self, now_ms: int = 1_700_000_000_000) -> None:
        self._now_ms = now_ms
        self._monotonic_ms = 0

    def now_ms(self) -> int:
        return self._now_ms

    def monotonic_ms(self) -> int:
        return self._monotonic_ms

    def advance(self, delta_ms: int) -> None:
        """Advance both clocks. Raises ValueError for a negative delta; use `set_now` for that."""
        if delta_ms < 0:
            raise ValueError(
                f"the clock cannot advance by a negative time ({delta_ms} ms); set_now() corrects "
                "the wall clock"
            )
        self._now_ms += delta_ms
        self._monotonic_ms += delta_ms

    def set_now(self, now_ms: int) -> None:
        """Step the wall clock in either direction, without changing monotonic time."""
        self._now_ms = now_ms


def host_id() -> str:
    """Return an opaque id of the host whose clock this process reads. The id is equal for
    exactly the processes that share this kernel, including those in containers."""
    try:
        name = BOOT_ID.read_text(encoding="ascii").strip()
    except (OSError, UnicodeDecodeError):
        name = f"{platform.node()} {uuid.getnode()}"
    return blake2b(name.encode(), digest_size=8).hexdigest()
