"""A hierarchical timing wheel that holds all timers of the replicated state machine.

The wheel never reads a clock or sleeps: the caller passes in the time and gets back the due timers.
It does not interpret payloads, and it orders timers only by due time and then by insertion. A node
restored from a snapshot inserts timers in a different order than a node that applied the log. Code
that must be deterministic across replicas therefore sorts timers of the same millisecond by its own
key.

Time is a number of milliseconds, split into groups of eight bits. Level n of the wheel has one slot
for each of the 256 values of group n. A timer is stored on the level of the highest group in which
its due time differs from now (one XOR and one bit_length). As a result:

* All occupied slots lie in the future, and all of level n is earlier than level n + 1. The next
  timer is in the lowest slot of the lowest occupied level, so skipping an idle year costs as much
  as skipping an idle millisecond.
* Two timers with the same due time always share a slot, so insertion order survives every cascade
  without a sequence number.
* A timer's slot follows from its due time and now, so a handle stores no position.

A slot is a dict used as an ordered set, which gives constant-time append and removal. The cyclic
garbage collector tracks neither the handles nor a dict of untracked keys, so a million timers cost
it nothing. In exchange, a payload that refers to its own handle is never freed unless its owner
drops the handle when the timer fires or is cancelled.

The design follows the hashed and hierarchical wheels of Varghese and Lauck (1987). The XOR comes
from tokio's time driver.
"""

from collections import defaultdict
from collections.abc import Generator
from operator import attrgetter

import msgspec

GROUP_BITS = 8
SLOTS_PER_LEVEL = 1 << GROUP_BITS
LEVELS = 8  # 64 bits of milliseconds: no time that fits into an int64 is out of range
DUE_MS_MAX = (1 << 63) - 1
UNKNOWN_MS = -DUE_MS_MAX
INDEX_MASK = SLOTS_PER_LEVEL - 1
SHIFT_TO_SLOT = 5  # shift is eight times the level, a level is 256 slots
SHIFT_MASK = 56  # rounds a bit's number down to where its group starts: level * GROUP_BITS
CASCADED_PER_YIELD = 5_000
EXACT_SCAN_TIMERS_MAX = 64  # above this a slot is not searched for its earliest timer

_by_due_ms = attrgetter("due_ms")


class Timer(msgspec.Struct, frozen=True, eq=False, gc=False):
    """A timer handle. It is compared by identity, and is valid until it fires or is cancelled."""

    due_ms: int
    payload: object


class TimerWheel:
    """Timers with a resolution of one millisecond and a range of 292 million years."""

    __slots__ = ("_count", "_now_ms", "_occupied", "_overdue", "_quiet_until_ms", "_slots")

    def __init__(self, now_ms: int = 0) -> None:
        if now_ms < 0:
            raise ValueError(
                f"the timer wheel cannot be created, because now_ms {now_ms} is negative: the "
                "wheel counts from zero"
            )
        self._now_ms = now_ms
        self._count = 0
        self._overdue: dict[Timer, None] = {}  # Timers that were already due when inserted.
        self._slots = defaultdict[int, dict[Timer, None]](dict)  # A slot is created on first use.
        self._occupied = [0] * LEVELS  # one bit per slot that is not empty
        self._quiet_until_ms = UNKNOWN_MS  # No occupied slot starts before this time.

    @property
    def now_ms(self) -> int:
        """The latest time that was passed to `advance` or `skip_to`."""
        return self._now_ms

    def __len__(self) -> int:
        return self._count

    def skip_to(self, now_ms: int) -> bool:
        """Advance the time and return True if no timer can be due by then. On False, call
        `advance`.

        Most log entries find no timer due, and `advance` would cost them ten times as much.
        """
        if now_ms >= self._quiet_until_ms:
            return False
        if now_ms > self._now_ms:  # noqa: PLR1730  (a call would double the cost)
            self._now_ms = now_ms
        return True

    def insert(self, due_ms: int, payload: object) -> Timer:
        """Arms a timer; one that is due now or earlier is returned by the next `advance`.

        Raises OverflowError above DUE_MS_MAX.
        """
        if due_ms > DUE_MS_MAX:
            raise OverflowError(
                f"the timer cannot be set, because due_ms {due_ms} is beyond the wheel's range, "
                f"{DUE_MS_MAX}"
            )
        timer = Timer(due_ms, payload)
        self._count += 1
        # Slots do not overlap, so a later timer cannot lower the bound.
        if due_ms < self._quiet_until_ms:
            self._quiet_until_ms = UNKNOWN_MS
        now_ms = self._now_ms
        if due_ms <= now_ms:
            self._overdue[timer] = None
            return timer
        # This inlines `_insert`: it runs for every job on every node, and a call would add a fifth.
        shift = ((due_ms ^ now_ms).bit_length() - 1) & SHIFT_MASK
        index = (due_ms >> shift) & INDEX_MASK
        slot = self._slots[shift << SHIFT_TO_SLOT | index]
        if not slot:
            self._occupied[shift >> 3] |= 1 << index
        slot[timer] = None
        return timer

    def cancel(self, timer: Timer) -> bool:
        """Disarms a timer; False if it was returned or cancelled before."""
        due_ms = timer.due_ms
        now_ms = self._now_ms
        try:
            if due_ms <= now_ms:
                del self._overdue[timer]
            else:
                shift = ((due_ms ^ now_ms).bit_length() - 1) & SHIFT_MASK
                index = (due_ms >> shift) & INDEX_MASK
                slot = self._slots[shift << SHIFT_TO_SLOT | index]
                del slot[timer]
                if not slot:
                    self._occupied[shift >> 3] ^= 1 << index
        except KeyError:
            return False
        self._count -= 1
        return True

    def advance(self, now_ms: int) -> list[Timer]:
        """Moves time on and returns what is due, by due time, then by insertion.

        Time never goes back: with a time before the latest one, only late insertions are returned.
        """
        steps = self.advance_in_steps(now_ms)
        while True:
            try:
                next(steps)
            except StopIteration as done:
                return sorted(done.value, key=_by_due_ms)

    def advance_in_steps(self, now_ms: int) -> Generator[None, None, list[Timer]]:
        """Advance like `advance`, but yield after every few thousand cascaded timers. In the
        result, only timers with equal due times are ordered. At a yield, the wheel may be read but
        not changed."""
        due = [*self._overdue]
        self._overdue.clear()
        self._quiet_until_ms = UNKNOWN_MS
        if now_ms > self._now_ms:
            cascading = self._take_due_slots(now_ms, due)
            self._now_ms = now_ms
            for count, timer in enumerate(cascading, 1):
                if timer.due_ms <= now_ms:
                    due.append(timer)
                else:
                    self._insert(timer)
                if count % CASCADED_PER_YIELD == 0:
                    yield
        self._count -= len(due)
        return due

    def next_due_ms(self) -> int | None:
        """Return the earliest due time, or None without timers.

        Exact, unless the slot that holds the earliest timer holds more than EXACT_SCAN_TIMERS_MAX:
        then it is the start of that slot, a time after now and not after the earliest timer.
        An `advance` to it refines the answer, so that a sleeper never oversleeps and never spins.
        """
        if self._overdue:
            return min(timer.due_ms for timer in self._overdue)
        for level, occupied in enumerate(self._occupied):
            if occupied:
                index = (occupied & -occupied).bit_length() - 1
                slot = self._slots[level << GROUP_BITS | index]
                if level and len(slot) <= EXACT_SCAN_TIMERS_MAX:
                    return min(timer.due_ms for timer in slot)
                return self._slot_start_ms(level, index)
        return None

    def next_timers(self, limit: int) -> list[Timer]:
        """Return the timers of the earliest slot by due time, or [] if there are more than
        `limit`."""
        if self._overdue:
            earliest = self._overdue
        else:
            level = next((level for level in range(LEVELS) if self._occupied[level]), None)
            if level is None:
                return []
            index = (self._occupied[level] & -self._occupied[level]).bit_length() - 1
            earliest = self._slots[level << GROUP_BITS | index]
        return sorted(earliest, key=_by_due_ms) if len(earliest) <= limit else []

    def candidates_until(self, until_ms: int) -> list[list[Timer]]:
        """Return, slot by slot and unsorted, all timers due by `until_ms` and possibly some later
        ones."""
        candidates = [[*self._overdue]]
        for level in range(LEVELS):
            occupied = self._occupied[level]
            while occupied:
                index = (occupied & -occupied).bit_length() - 1
                if self._slot_start_ms(level, index) > until_ms:
                    return candidates
                candidates.append([*self._slots[level << GROUP_BITS | index]])
                occupied &= occupied - 1
        return candidates

    def _insert(self, timer: Timer) -> None:
        """Puts a timer that is due after now into its slot."""
        due_ms = timer.due_ms
        shift = ((due_ms ^ self._now_ms).bit_length() - 1) & SHIFT_MASK
        index = (due_ms >> shift) & INDEX_MASK
        slot = self._slots[shift << SHIFT_TO_SLOT | index]
        if not slot:
            self._occupied[shift >> 3] |= 1 << index
        slot[timer] = None

    def _slot_start_ms(self, level: int, index: int) -> int:
        shift = level * GROUP_BITS
        high_bits = self._now_ms >> (shift + GROUP_BITS) << (shift + GROUP_BITS)
        return high_bits | index << shift

    def _take_due_slots(self, now_ms: int, due: list[Timer]) -> dict[Timer, None]:
        """Moves every slot that ends by now_ms to `due`; returns the one that now_ms falls into."""
        for level in range(LEVELS):
            while occupied := self._occupied[level]:
                index = (occupied & -occupied).bit_length() - 1
                start_ms = self._slot_start_ms(level, index)
                if start_ms > now_ms:
                    self._quiet_until_ms = start_ms
                    return {}
                slot = self._slots.pop(level << GROUP_BITS | index)
                self._occupied[level] = occupied & (occupied - 1)
                if start_ms + (1 << level * GROUP_BITS) - 1 > now_ms:
                    return slot  # everything after this slot lies after now_ms
                due.extend(slot)
        self._quiet_until_ms = DUE_MS_MAX
        return {}
