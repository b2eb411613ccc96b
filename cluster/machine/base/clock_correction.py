"""Computes the corrected value of a single timestamp when replicated time is set back."""

from typing import NamedTuple

from cluster.machine.base.forward_jumps import ForwardJump

SECOND_MS = 1_000


def is_user_chosen(at_ms: int) -> bool:
    """Guess whether a timestamp is an absolute time that a user chose, which is assumed for whole
    seconds. One delay in a thousand also ends on a whole second; that job runs late rather than
    early."""
    return at_ms % SECOND_MS == 0


def mark_as_computed(at_ms: int) -> int:
    """Add a millisecond to a computed timestamp that falls on a whole second, so that
    `is_user_chosen` is false for it. A job that waits for other jobs then gets its full timeout
    when its turn comes."""
    return at_ms + 1 if at_ms and is_user_chosen(at_ms) else at_ms


class ClockCorrection(NamedTuple):
    """A correction of the clock from `from_ms` back to `to_ms`. According to `jumps`, the clock has
    been wrong since `since_ms`. The timestamp 0 means none and is never changed."""

    from_ms: int
    to_ms: int
    since_ms: int = 0
    jumps: tuple[ForwardJump, ...] = ()

    def correct_past(self, at_ms: int) -> int:
        """Correct the timestamp of a past event. It moves back only if it now lies in the
        future."""
        return self._shift_back(at_ms) if at_ms > self.to_ms else at_ms

    def correct_due(self, due_ms: int, decided_ms: int) -> int:
        """Correct a due time that was decided at `decided_ms`. It moves back if the clock was wrong
        then."""
        return self._shift_back(due_ms) if due_ms and decided_ms > self.to_ms else due_ms

    def _shift_back(self, at_ms: int) -> int:
        return max(at_ms - (self.from_ms - self.to_ms), 1)
