"""Remembers past pauses and open circuit breakers, to explain why a job started late.

Each node derives these intervals from the log, because the state holds only current pauses.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import NamedTuple, Protocol

from cluster.machine.effects import Effects, EffectsListener
from cluster.machine.state import State
from cluster.machine.stored.limits.rows import Limit, LimitSubject
from cluster.machine.stored.queues.rows import Control

PAUSE_INTERVALS_MAX = 1_000  # the newest intervals are kept


class PauseInterval(NamedTuple):
    """An interval in which `subject` was paused or its circuit breaker was open. No job started in
    it, except for a breaker's probe."""

    subject: LimitSubject
    from_ms: int
    until_ms: int
    note: str


class Replica(Protocol):
    """The part of the replicated state machine that this projection subscribes to."""

    state: State

    def on_effects(self, listener: EffectsListener, *kinds: str) -> None: ...
    def on_restored(self, listener: Callable[[State], None]) -> None: ...


class PauseIntervals:
    """Intervals that ended up to `known_from_ms` may be missing."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self.known_from_ms = 0
        self._active: dict[LimitSubject, tuple[int, str]] = {}
        self._ended: deque[PauseInterval] = deque(maxlen=PAUSE_INTERVALS_MAX)
        replica.on_effects(self._on_effects, "controls_changed", "limits_changed", "places_freed")
        replica.on_restored(self._load)

    def _load(self, state: State) -> None:
        """Reloads the current pauses after a snapshot. Intervals that ended in between are
        unknown."""
        tables = state.tables
        self.known_from_ms = state.now_ms
        self._active.clear()
        self._observe_rows(tables.controls.rows(), tables.limits.rows())
        for breaker in tables.breakers.open.values():
            self._observe(breaker.subject, breaker.opened_ms, breaker.note)

    def _on_effects(self, effects: Effects, index: int) -> None:
        self._observe_rows(effects.controls_changed, effects.limits_changed)
        breakers = self._replica.state.tables.breakers
        if not (self._active or breakers.open):
            return
        for subject in effects.places_freed:
            if isinstance(subject, LimitSubject) and subject.kind == "breaker":
                row = breakers.open.get(subject)
                self._observe(subject, *((row.opened_ms, row.note) if row is not None else (0, "")))

    def _observe_rows(self, controls: Iterable[Control], limits: Iterable[Limit]) -> None:
        for control in controls:
            self._observe(LimitSubject(control.kind, control.name), control.paused_ms, control.note)
        for limit in limits:
            if limit.kind == "key":  # pauses of queues and tasks are controls
                self._observe(limit.subject, limit.paused_ms, limit.note)

    def _observe(self, subject: LimitSubject, since_ms: int, note: str) -> None:
        if since_ms:
            self._active[subject] = since_ms, note
        elif (pause := self._active.pop(subject, None)) is not None:
            if len(self._ended) == PAUSE_INTERVALS_MAX:
                self.known_from_ms = max(self.known_from_ms, self._ended[0].until_ms)
            self._ended.append(
                PauseInterval(subject, pause[0], self._replica.state.now_ms, pause[1])
            )

    def between(
        self, subjects: Collection[LimitSubject], from_ms: int, until_ms: int
    ) -> Iterator[PauseInterval]:
        """Yields the intervals of these subjects that ended in the given period, latest first."""
        for interval in reversed(self._ended):
            if from_ms < interval.until_ms <= until_ms and interval.subject in subjects:
                yield interval
