"""Records forward jumps (leaps) of replicated time, during which nothing ran on time.

Time jumps when the cluster is idle between timers, after an outage, and when clocks go wrong. When
time is set back, the jumps show what ran while the clock was wrong.
"""

from collections.abc import Iterator, Sequence
from itertools import starmap
from operator import sub

JUMP_MIN_MS = 60_000  # an occurrence that is less late than this counts as on time
JUMPS_MAX = 100  # the shortest are dropped first, and then count as normal time

ForwardJump = tuple[int, int]  # the last timestamp before the jump and the first after it


def with_jump(
    jumps: Sequence[ForwardJump], before_ms: int, after_ms: int
) -> tuple[ForwardJump, ...]:
    """Return the jumps with a new one appended, dropping the shortest if there are too many."""
    extended = [*jumps, (before_ms, after_ms)]
    if len(extended) > JUMPS_MAX:
        lengths_ms = [*starmap(sub, extended)]  # negative
        del extended[lengths_ms.index(max(lengths_ms))]
    return tuple(extended)


def jump_spanning(jumps: Sequence[ForwardJump], now_ms: int) -> ForwardJump | None:
    """Return the recorded jump that spans this timestamp, or None."""
    spanning = (jump for jump in jumps if 0 < jump[0] <= now_ms < jump[1])
    return next(spanning, None)


def jumps_until(jumps: Sequence[ForwardJump], now_ms: int) -> tuple[tuple[ForwardJump, ...], int]:
    """Prepare setting time back to `now_ms`. Return the forward jumps that end by then, and the
    time at which the clock went wrong: the start of the jump over `now_ms`, or else `now_ms`."""
    kept = tuple(jump for jump in jumps if jump[1] <= now_ms)
    spanning = jump_spanning(jumps, now_ms)
    return kept, spanning[0] if spanning is not None else now_ms


def intervals_without_jumps(
    jumps: Sequence[ForwardJump], after_ms: int, until_ms: int
) -> Iterator[ForwardJump]:
    """Yield the first and last timestamp of each part of (after, until] that no jump skipped."""
    first_ms = after_ms + 1
    for before_ms, next_ms in jumps:
        # An occurrence shortly before the end of a jump was still launched as on time.
        if next_ms - JUMP_MIN_MS > first_ms:
            if first_ms <= min(before_ms, until_ms):
                yield first_ms, min(before_ms, until_ms)
            first_ms = next_ms - JUMP_MIN_MS
    if first_ms <= until_ms:
        yield first_ms, until_ms
