"""The history's retention policy, and the record of how far disk pressure has shortened it."""

import sqlite3
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple, Self

from cluster.settings import Settings
from cluster.settings.retention_rules import OUTCOMES, RetentionRule, parse_rule
from cluster.vitals.budgets import MIB, Budgets

DAY_MS = 86_400_000
# Callers read results from the history, so it keeps this much even if its budget is 0.
FLOOR_BYTES, FLOOR_DIVISOR = 32 * MIB, 16

MIGRATION = """
ALTER TABLE progress ADD COLUMN successes_dropped_ms INTEGER NOT NULL DEFAULT 0;
ALTER TABLE progress ADD COLUMN failures_dropped_ms INTEGER NOT NULL DEFAULT 0
"""


def drops_for_space(settings: Settings) -> bool:
    """Return whether any finished job may be dropped before its retention ends."""
    if settings.history_when_full is not None:
        return settings.history_when_full == "drop"
    rules = map(parse_rule, settings.history_retention_rules)
    return bool(settings.history_retention_days) or any(rule.retention_ms for rule in rules)


@dataclass(frozen=True)
class Retention:
    """What a history keeps. A duration of 0 is forever. `is_needed` tells from a job's workflow tag
    whether unfinished work will read the job's result, and is called from another thread."""

    default_ms: int = 0
    rules: tuple[RetentionRule, ...] = ()
    budgets: Budgets = field(default_factory=Budgets)
    drops_for_space: bool = True
    is_needed: Callable[[str], bool] = field(default=lambda tag: False)
    overrides_forever: bool = False  # Jobs that are kept forever are dropped for space too.

    @classmethod
    def of(cls, settings: Settings, budgets: Budgets, is_needed: Callable[[str], bool]) -> Self:
        return cls(
            default_ms=round(settings.history_retention_days * DAY_MS),
            rules=tuple(map(parse_rule, settings.history_retention_rules)),
            budgets=budgets,
            drops_for_space=drops_for_space(settings),
            is_needed=is_needed,
            overrides_forever=settings.history_when_full == "drop",
        )

    @property
    def durations_ms(self) -> list[int]:
        """All durations that occur, in ascending order."""
        return sorted({self.default_ms, *(rule.retention_ms for rule in self.rules)})

    @property
    def longest_ms(self) -> int:
        durations = self.durations_ms
        return durations[-1] if durations[0] else 0

    @property
    def protects_some(self) -> bool:
        """Whether some jobs are kept forever, and stay when others are dropped for space."""
        return not self.longest_ms and not self.overrides_forever

    def may_drop(self, queue: str, status: str) -> bool:
        """Return whether such jobs may go early, if the history drops jobs for space."""
        return self.overrides_forever or self.duration_ms(queue, status) > 0

    @property
    def floor_bytes(self) -> int:
        return min(FLOOR_BYTES, self.budgets.disk.volume // FLOOR_DIVISOR)

    def duration_ms(self, queue: str, status: str) -> int:
        """Return how long such jobs are kept. The first rule that matches decides."""
        matching = (rule.retention_ms for rule in self.rules if rule.covers(queue, status))
        return next(matching, self.default_ms)

    def shortest_ms(self, queue: str, prefix: str, status: str) -> int:
        """Return the shortest retention of the jobs with this status in this queue, or else in the
        queues with this prefix. An empty value matches all jobs, and 0 is forever."""
        outcomes = (status,) if status else OUTCOMES
        if queue:
            durations = [self.duration_ms(queue, outcome) for outcome in outcomes]
        else:
            durations = [ms for outcome in outcomes for ms in self._durations_ms(prefix, outcome)]
        return min(filter(None, durations), default=0)

    def _durations_ms(self, prefix: str, status: str) -> Iterator[int]:
        """Yield the durations that can apply to such jobs in the queues with this prefix."""
        for rule in self.rules:
            if rule.outcome in ("*", status) and rule.may_cover(prefix):
                yield rule.retention_ms
                if rule.queues in ("*", f"{prefix}*"):
                    return
        yield self.default_ms

    def cutoff_ms(self, now_ms: int) -> int:
        """Return the time before which every finished job has expired, or 0."""
        return now_ms - self.longest_ms if self.longest_ms else 0

    def reached_ms(self, dropped: Dropped, now_ms: int) -> tuple[int, int]:
        """Return how far back successes and failures are complete. 0 means as far as configured."""

        def reached(dropped_ms: int, *, is_failure: bool) -> int:
            durations = [
                rule.retention_ms
                for rule in self.rules
                if rule.outcome == "*" or (rule.outcome == "failed") == is_failure
            ] + [self.default_ms]
            age_ms = max(now_ms - dropped_ms, 1)
            return age_ms if dropped_ms and (0 in durations or age_ms < max(durations)) else 0

        return (
            reached(dropped.successes_ms, is_failure=False),
            reached(dropped.failures_ms, is_failure=True),
        )


class Dropped(NamedTuple):
    """The finish times of the newest jobs that were dropped for space, or 0. Cancelled and skipped
    jobs count as successes."""

    successes_ms: int = 0
    failures_ms: int = 0

    @classmethod
    def read(cls, db: sqlite3.Connection) -> Dropped:
        sql = "SELECT successes_dropped_ms, failures_dropped_ms FROM progress"
        return cls(*db.execute(sql).fetchone())

    def record(self, db: sqlite3.Connection) -> None:
        """Advance the stored times in the open transaction."""
        if any(self):
            db.execute(
                "UPDATE progress SET successes_dropped_ms = max(successes_dropped_ms, ?),"
                " failures_dropped_ms = max(failures_dropped_ms, ?), pruned_ms = max(pruned_ms, ?)",
                (*self, max(self) + 1),
            )
