"""Clocks, and protection against wall clocks that jump.

Code that needs the time takes a `Clock` as an argument. `SystemClock` reads the host's clocks and
`ManualClock` is for tests. A node wraps its clock in a `GuardedClock`, which follows a jump only if
other members or an operator confirm it, or the clock stays steady afterwards (see
`ClockJumpGuard`).

Clocks cannot sleep. Use the event loop to wait, and the replicated timer wheel for timers that
matter to the cluster.
"""

import platform
import threading
import time
import uuid
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from enum import IntEnum
from hashlib import blake2b
from pathlib import Path
from typing import Literal, Protocol

# -- clock interface -------------------------------------------------------------------------------
# The `Clock` protocol, the system clock and the id of its host, and a manual clock for tests.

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


_ELAPSED_CLOCK_ID = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


def elapsed_ms() -> int:
    """Return the milliseconds since boot, including suspension where the platform supports that.
    Otherwise, waking from suspension would look like a jump of the wall clock."""
    return time.clock_gettime_ns(_ELAPSED_CLOCK_ID) // 1_000_000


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
    except OSError, UnicodeDecodeError:
        name = f"{platform.node()} {uuid.getnode()}"
    return blake2b(name.encode(), digest_size=8).hexdigest()


# -- jump guard ------------------------------------------------------------------------------------
# Decides which time a node uses when its wall clock jumps or differs from the other members'.
#
# The logic is pure: clock readings are passed in. Clocks are compared by their *base*, which is
# wall time minus elapsed (monotonic) time. The base is constant while a clock runs normally, moves
# slightly when the clock is slewed, and moves far when it is stepped. The rules, by precedence:
#
# 1. A wall clock that an operator accepted is used until it agrees with a majority again.
# 2. If a majority of the voters' clocks agree, they are right. A wall clock in that majority is
#    adopted however far it jumped, provided that the others were read after the jump. A wall clock
#    outside it is rejected, and the node uses the majority's time. One time source may have moved
#    all clocks together, so at least one other clock must have run steadily (see `ClockTrust`).
# 3. Otherwise the wall clock is used while it moves by no more than the bound between two readings.
#    After a larger jump it is rejected, and time advances with elapsed time until the wall clock
#    returns. A single-node cluster follows the wall clock once it has run steadily.

CHANGES_MAX = 64

STEADY_AFTER_MS = 300_000  # After a jump, a clock counts as steady once it has run this long.
EARLIER_BASES_MAX = 16  # How many earlier bases of the wall clock are remembered.

ClockEventKind = Literal["refused", "outvoted", "returned", "majority", "steady", "operator"]


class ClockTrust(IntEnum):
    """How far a wall clock can be trusted, judged by its agreement with elapsed time."""

    JUMPED = 0  # The clock jumped recently.
    NEW = 1  # The node started recently, and the clock has not jumped since.
    STEADY = 2  # The clock has run for the waiting period without a jump.


@dataclass(frozen=True)
class ClockEvent:
    """An event in which the guard began or stopped rejecting the wall clock.

    The kinds `refused` and `outvoted` begin a rejection; the others end it and give the reason.
    `off_ms` is the wall clock's offset from the node's time, and `moved_ms` is how far the node's
    time moved.
    """

    kind: ClockEventKind
    off_ms: int
    moved_ms: int


@dataclass(frozen=True)
class ClockVotes:
    """The latest readings of the other voters' clocks.

    `peer_bases_ms` holds their bases (wall time minus elapsed time), `voters` is the total number
    of voters, and `is_voter` says whether this node is one. All readings were requested at elapsed
    time `since_ms` or later. `trust` is parallel to `peer_bases_ms`; empty means that all are
    steady.
    """

    peer_bases_ms: tuple[int, ...] = ()
    voters: int = 1
    is_voter: bool = True
    since_ms: int = 0
    trust: tuple[ClockTrust, ...] = ()

    def trust_near(self, base_ms: int, bound_ms: int) -> ClockTrust:
        """Return the highest trust among the other clocks that agree with `base_ms`."""
        trust = self.trust or (ClockTrust.STEADY,) * len(self.peer_bases_ms)
        near = [
            each
            for other_ms, each in zip(self.peer_bases_ms, trust, strict=True)
            if abs(other_ms - base_ms) <= bound_ms
        ]
        return max(near, default=ClockTrust.JUMPED)


class WallClockTracker:
    """Tracks how long the wall clock has run without a jump, to decide how far to trust it.

    A jump changes the clock's base (wall time minus elapsed time). A clock that jumps back to an
    earlier base regains the trust that it had there.
    """

    def __init__(self, bound_ms: int, wait_ms: int) -> None:
        self._bound_ms = bound_ms
        self._wait_ms = wait_ms
        self._base_ms: int | None = None
        self._since_ms = 0  # Backdated by the time spent at this base earlier.
        self._has_jumped = False
        # (base, duration)
        self._earlier_bases: deque[tuple[int, int]] = deque(maxlen=EARLIER_BASES_MAX)

    def observe(self, base_ms: int, elapsed_ms: int) -> None:
        previous_base_ms, self._base_ms = self._base_ms, base_ms
        if previous_base_ms is None:
            self._since_ms = elapsed_ms
        elif abs(base_ms - previous_base_ms) > self._bound_ms:
            self._earlier_bases.append((previous_base_ms, elapsed_ms - self._since_ms))
            self._since_ms = elapsed_ms - self._time_at_base_ms(base_ms)
            self._has_jumped = True

    def _time_at_base_ms(self, base_ms: int) -> int:
        """Return how long the wall clock ran earlier at this offset from elapsed time. The stored
        durations are cumulative.
        """
        durations_ms = (
            ms
            for earlier_base_ms, ms in self._earlier_bases
            if abs(earlier_base_ms - base_ms) <= self._bound_ms
        )
        return max(durations_ms, default=0)

    def trust(self, elapsed_ms: int) -> ClockTrust:
        if elapsed_ms - self._since_ms >= self._wait_ms:
            return ClockTrust.STEADY
        return ClockTrust.JUMPED if self._has_jumped else ClockTrust.NEW


def agreement(own_base_ms: int, votes: ClockVotes, bound_ms: int) -> int | None:
    """Return the clock base (wall time minus elapsed time) that more than half of the voters agree
    on, or None.

    The result is None without a reading from another member, because a clock cannot confirm
    itself.
    """
    bases = sorted([*votes.peer_bases_ms, own_base_ms] if votes.is_voter else votes.peer_bases_ms)
    largest_group: list[int] = []
    for first, base in enumerate(bases):
        group = [other for other in bases[first:] if other - base <= bound_ms]
        if len(group) > len(largest_group) or (
            len(group) == len(largest_group) and own_base_ms in group
        ):
            largest_group = group
    if not votes.peer_bases_ms or 2 * len(largest_group) <= votes.voters:
        return None
    return largest_group[(len(largest_group) - 1) // 2]


class ClockJumpGuard:
    """Decides whether a node follows its wall clock or rejects a jump of it. Call `read` for every
    clock reading, and `compare_with_peers` when readings from other members arrive.
    """

    def __init__(self, bound_ms: int, wait_ms: int = STEADY_AFTER_MS) -> None:
        self.bound_ms = bound_ms
        self.wall = WallClockTracker(bound_ms, wait_ms)
        self.is_refusing = False
        self.refused_at_ms = 0  # The elapsed time at which the current rejection began.
        self.has_majority_agreed = False  # Whether a majority has agreed at least once.
        self.is_accepted = False  # Whether an operator has overruled the majority.
        self.changes: deque[ClockEvent] = deque(maxlen=CHANGES_MAX)
        self._base_ms: int | None = None

    def read(self, wall_ms: int, elapsed_ms: int) -> int:
        """Return the time that the node should use, given these readings."""
        own_base_ms = wall_ms - elapsed_ms
        self.wall.observe(own_base_ms, elapsed_ms)
        base_ms = own_base_ms if self._base_ms is None else self._base_ms
        offset_ms = own_base_ms - base_ms
        if abs(offset_ms) <= self.bound_ms:
            self._base_ms = own_base_ms
            if self.is_refusing:
                self._end_rejection("returned", offset_ms, offset_ms)
            return wall_ms
        if not self.is_refusing:
            self.is_refusing, self.refused_at_ms = True, elapsed_ms
            self.changes.append(ClockEvent("refused", offset_ms, 0))
        return base_ms + elapsed_ms

    def compare_with_peers(self, wall_ms: int, elapsed_ms: int, votes: ClockVotes) -> None:
        """Compare with the other voters' clocks, and adopt or reject the wall clock."""
        now_ms = self.read(wall_ms, elapsed_ms)
        agreed_base_ms = agreement(wall_ms - elapsed_ms, votes, self.bound_ms)
        own_trust = self.wall.trust(elapsed_ms)
        if agreed_base_ms is None:
            if self.is_refusing and votes.voters == 1 and own_trust is ClockTrust.STEADY:
                self._adopt_wall_clock("steady", wall_ms, elapsed_ms, now_ms)
            return
        self.has_majority_agreed = True
        trust = votes.trust_near(agreed_base_ms, self.bound_ms)
        may_move = trust is ClockTrust.STEADY or trust is own_trust is ClockTrust.NEW
        majority_now_ms = agreed_base_ms + elapsed_ms
        if abs(wall_ms - majority_now_ms) <= self.bound_ms:
            self.is_accepted = False
            if self.is_refusing and may_move and votes.since_ms >= self.refused_at_ms:
                self._adopt_wall_clock("majority", wall_ms, elapsed_ms, now_ms)
        elif may_move and not self.is_accepted and abs(now_ms - majority_now_ms) > self.bound_ms:
            self._base_ms = agreed_base_ms
            self.is_refusing, self.refused_at_ms = True, elapsed_ms
            moved_ms = majority_now_ms - now_ms
            self.changes.append(ClockEvent("outvoted", wall_ms - majority_now_ms, moved_ms))

    def accept(self, wall_ms: int, elapsed_ms: int) -> bool:
        """Adopt the wall clock on an operator's order. Return False if it was not being
        rejected."""
        now_ms = self.read(wall_ms, elapsed_ms)
        if not self.is_refusing:
            return False
        self.is_accepted = True
        self._adopt_wall_clock("operator", wall_ms, elapsed_ms, now_ms)
        return True

    def _adopt_wall_clock(
        self, kind: ClockEventKind, wall_ms: int, elapsed_ms: int, now_ms: int
    ) -> None:
        self._base_ms = wall_ms - elapsed_ms
        self._end_rejection(kind, wall_ms - now_ms, wall_ms - now_ms)

    def _end_rejection(self, kind: ClockEventKind, off_ms: int, moved_ms: int) -> None:
        self.is_refusing = False
        self.changes.append(ClockEvent(kind, off_ms, moved_ms))


# -- guarded clock ---------------------------------------------------------------------------------
# The clock that all parts of a node use: the host's clock, protected against jumps by
# `ClockJumpGuard`.

READ_MS_MAX = 20  # A reading is repeated if it takes longer than this.
READS_MAX = 3


@dataclass(frozen=True)
class ClockReading:
    """One reading of all clocks. `wall_ms` is the host's time; `now_ms` is the time the node
    uses."""

    wall_ms: int
    elapsed_ms: int
    now_ms: int

    @property
    def off_ms(self) -> int:
        """How far the wall clock is ahead of the time that this node uses."""
        return self.wall_ms - self.now_ms


class GuardedClock:
    """A thread-safe clock that does not follow a sudden jump of the wall clock.

    A jump of more than `bound_ms` is ignored for `wait_ms`, even if all members jumped together.
    `elapsed_ms` must keep counting while the host is suspended; the default is the clock's
    monotonic time.
    """

    def __init__(
        self,
        clock: Clock,
        bound_ms: int,
        elapsed_ms: Callable[[], int] | None = None,
        wait_ms: int = STEADY_AFTER_MS,
    ) -> None:
        self._clock = clock
        self._elapsed_ms = elapsed_ms or clock.monotonic_ms
        self._lock = threading.Lock()
        self.guard = ClockJumpGuard(bound_ms, wait_ms)
        self.read()

    def now_ms(self) -> int:
        with self._lock:
            return self.guard.read(*self._sample())

    def monotonic_ms(self) -> int:
        return self._clock.monotonic_ms()

    def elapsed_ms(self) -> int:
        return self._elapsed_ms()

    def read(self) -> ClockReading:
        with self._lock:
            wall_ms, elapsed_ms = self._sample()
            return ClockReading(wall_ms, elapsed_ms, self.guard.read(wall_ms, elapsed_ms))

    def compare_with_peers(self, votes: ClockVotes) -> None:
        """Compare with the clocks of the other members."""
        with self._lock:
            self.guard.compare_with_peers(*self._sample(), votes)

    def accept(self) -> bool:
        """Adopt the wall clock on an operator's order. Return False if it was not being
        rejected."""
        with self._lock:
            return self.guard.accept(*self._sample())

    def trust(self) -> ClockTrust:
        """Return how far the wall clock can be trusted."""
        with self._lock:
            wall_ms, elapsed_ms = self._sample()
            self.guard.read(wall_ms, elapsed_ms)
            return self.guard.wall.trust(elapsed_ms)

    def changes(self) -> list[ClockEvent]:
        """Return and clear the guard's events since the last call."""
        with self._lock:
            found = list(self.guard.changes)
            self.guard.changes.clear()
        return found

    def _sample(self) -> tuple[int, int]:
        """Read wall and elapsed time together. Retry after a pause, which would look like a
        jump."""
        for _ in range(READS_MAX):
            before_ms = self._elapsed_ms()
            wall_ms = self._clock.now_ms()
            elapsed_ms = self._elapsed_ms()
            if elapsed_ms - before_ms <= READ_MS_MAX:
                break
        return wall_ms, elapsed_ms
