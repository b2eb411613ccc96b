"""How far replicated time is set back, and what that makes of one moment."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from cluster.machine.time.leaps import Leap

if TYPE_CHECKING:
    from cluster.machine.jobs.storage.rows import JobExtra
    from cluster.machine.model import Attempt

SECOND_MS = 1_000


def is_named(at_ms: int) -> bool:
    """Whether somebody named this moment: people and calendars name whole seconds, and one delay in
    a thousand ends on one. Late is better than early for what cannot be told apart."""
    return at_ms % SECOND_MS == 0


def unnamed(at_ms: int) -> int:
    """The end of a time that somebody gave, so that it does not look like a moment: who waits for
    others has that time once it is its turn."""
    return at_ms + 1 if at_ms and is_named(at_ms) else at_ms


class Shift(NamedTuple):
    """From the wrong time back to the right one. Time was wrong since `since_ms`, as far as the
    leaps that led to `from_ms` tell. 0 stands for no moment and stays."""

    from_ms: int
    to_ms: int
    since_ms: int = 0
    leaps: tuple[Leap, ...] = ()

    def past(self, at_ms: int) -> int:
        """Something happened then: while time was wrong, if that is in the future now."""
        return self._back(at_ms) if at_ms > self.to_ms else at_ms

    def due(self, due_ms: int, said_ms: int) -> int:
        """Something is due then, as was said at `said_ms`."""
        return self._back(due_ms) if due_ms and said_ms > self.to_ms else due_ms

    def _back(self, at_ms: int) -> int:
        return max(at_ms - (self.from_ms - self.to_ms), 1)


def set_extra_back(extra: JobExtra, created_ms: int, waits_since_ms: int, shift: Shift) -> None:
    if not is_named(extra.expires_at_ms):
        extra.expires_at_ms = shift.due(extra.expires_at_ms, waits_since_ms)
    extra.deadline_ms = shift.due(extra.deadline_ms, created_ms)
    extra.stop_by_ms = shift.due(extra.stop_by_ms, shift.from_ms)
    if extra.attempts is not None:
        extra.attempts = _attempts(extra.attempts, shift)


def _attempts(attempts: Iterable[Attempt], shift: Shift) -> list[Attempt]:
    return [
        replace(each, started_ms=shift.past(each.started_ms), ended_ms=shift.past(each.ended_ms))
        for each in attempts
    ]
