"""Decides whether each due occurrence is launched on time, caught up late, or recorded as missed.

The plan limits the catch-up, so an outage causes no flood of runs. All other occurrences are
counted and recorded with a reason. Counting a month of missed minutes is slow, so `decide` is a
generator, and its caller lets other tasks run between two steps.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Generator
from itertools import islice
from typing import NamedTuple

from cluster.policy.timing.occurrence_iterator import (
    Occurrence,
    Omitted,
    may_omit,
    next_occurrence,
    search,
    walk,
    walk_in_steps,
)
from cluster.policy.timing.skip_or_move_on_holidays import Calendars
from cluster.schedule_timing_types import Missed, Plan

RECORDS_MAX = 100  # Beyond this number, occurrences merge into the last record of their reason.

ON_TIME_MS = 60_000  # a failover is not a missed run
COUNTED_MAX = 100_000  # Occurrences beyond this number are recorded as uncounted.
INTERVALS_MIN = 1_000  # Fewer missed intervals than this are counted one by one.
PROBE_MS = 2 * ON_TIME_MS

TOO_OLD, CATCHUP_SKIP, MERGED, BOUND = "too_old", "catchup_skip", "merged", "bound"
PAUSED, UNCOUNTED = "paused", "uncounted"

Steps = Generator[None, None, None]
Row = tuple[str, int, int, int]  # reason, first, last, how many
DROPPED = {"skip": CATCHUP_SKIP, "one": MERGED, "all": BOUND}


class Records:
    """Compresses missed occurrences into a few records of reason, first, last and count, by merging
    consecutive ones that have the same reason."""

    __slots__ = ("_of_reason", "_rows")

    def __init__(self) -> None:
        self._rows: list[tuple[str, int, int, int]] = []
        self._of_reason: dict[str, int] = {}

    def add(self, reason: str, first_ms: int, last_ms: int, count: int = 1) -> None:
        """Add a range of occurrences, which must be later than all that were added before."""
        rows = self._rows
        place = len(rows) - 1
        if place >= 0 and rows[place][0] != reason:
            place = self._of_reason.get(reason, -1) if place + 1 >= RECORDS_MAX else -1
        if place >= 0:
            _, start_ms, _, before = rows[place]
            rows[place] = (reason, start_ms, last_ms, before + count)
        else:
            self._of_reason[reason] = len(rows)
            rows.append((reason, first_ms, last_ms, count))

    def take(self) -> list[tuple[str, int, int, int]]:
        """Remove and return all records of missed occurrences."""
        rows, self._rows = self._rows, []
        self._of_reason = {}
        return rows

    def all(self) -> list[Missed]:
        return [Missed(*row) for row in self._rows]


class Decision(NamedTuple):
    """What a schedule does with its due occurrences: `launches` start on time, `late` ones are
    caught up, and `missed` ones are only recorded. The first two are ascending nominal times, and
    `starts` has the start of the data interval for each of `late` and `launches`."""

    launches: list[int]
    late: list[int]
    missed: list[Missed]
    next: Occurrence | None
    starts: tuple[int, ...] = ()


def decide(
    plan: Plan,
    schedule_id: str,
    due: tuple[int, int],
    now_ms: int,
    calendars: Calendars,
    accounted_ms: int = 0,
    counted_max: int = COUNTED_MAX,
) -> Generator[None, None, Decision]:
    """Decide about all occurrences from `due` (nominal time, fire time) up to `now_ms`.

    Instants that the plan omits between `accounted_ms` and the newest due occurrence are recorded
    too. With `accounted_ms` 0, the time before `due` is ignored. Yields between steps, and returns
    the decision.
    """
    if not may_omit(plan) and due[1] >= now_ms - ON_TIME_MS:
        # The common case, which is cheap: schedules with the same expression share a cached result.
        following = next_occurrence(plan, schedule_id, due[0], calendars)
        if following is None or following.fire_ms > now_ms:
            return Decision([due[0]], [], [], following)
    case = _DecisionBuilder(plan, schedule_id, now_ms, calendars, counted_max)
    if accounted_ms and may_omit(plan):
        yield from case.omitted_between(accounted_ms, due[0])
    case.occurs(*due)
    following = yield from case.walk_on(due[0])
    case.finish()
    return Decision(case.launches, case.late, case.records.all(), following)


def skip_paused_occurrences(
    plan: Plan,
    schedule_id: str,
    accounted_ms: int,
    now_ms: int,
    calendars: Calendars,
    counted_max: int = COUNTED_MAX,
) -> Generator[None, None, Decision]:
    """Record all occurrences up to `now_ms` as missed during a pause, and find the next one.

    Nothing is launched. Yields between steps, like `decide`.
    """
    case = _DecisionBuilder(plan, schedule_id, now_ms, calendars, counted_max)
    case.pause()
    following = yield from case.walk_on(accounted_ms)
    return Decision([], [], case.records.all(), following)


def is_interval(plan: Plan) -> bool:
    """Return whether the plan is a plain interval, whose occurrences can be counted by division."""
    plain = not (may_omit(plan) or plan.windows or plan.calendars)
    return plain and len(plan.triggers) == 1 and plan.triggers[0].every_ms > 0


class _DecisionBuilder:
    """Accumulates one `Decision`. Late occurrences are queued, oldest first and with the omitted
    instants between them, until enough newer ones displace them under the catch-up limit."""

    def __init__(
        self, plan: Plan, schedule_id: str, now_ms: int, calendars: Calendars, counted_max: int
    ) -> None:
        self.launches: list[int] = []
        self.late: list[int] = []
        self.records = Records()
        self._plan = plan
        self._id = schedule_id
        self._now_ms = now_ms
        self._calendars = calendars
        self._counted_max = counted_max
        self._catchup_limit = {"skip": 0, "one": 1, "all": plan.catchup_max}[plan.catchup]
        self._dropped = DROPPED[plan.catchup]
        self._oldest_ms = now_ms - plan.catchup_window_ms
        self._on_time_ms = now_ms - ON_TIME_MS
        self._waiting: deque[Row] = deque()  # a row without a reason is one occurrence
        self._waiting_runs = 0

    def pause(self) -> None:
        """Treat every occurrence as missed because of a pause."""
        self._catchup_limit, self._dropped, self._oldest_ms = 0, PAUSED, 0
        self._on_time_ms = self._now_ms + 1

    # -- recording -------------------------------------------------------------------------------

    def occurs(self, nominal_ms: int, fire_ms: int) -> None:
        """Classify the next due occurrence as on time, too old, or a candidate for catch-up."""
        if fire_ms >= self._on_time_ms:
            self._flush(0 if self._plan.catchup == "one" else self._catchup_limit)
            self.launches.append(nominal_ms)
        elif nominal_ms < self._oldest_ms:
            self._omit((TOO_OLD, nominal_ms, nominal_ms, 1))
        else:
            self._waiting.append(("", nominal_ms, nominal_ms, 1))
            self._waiting_runs += 1
            self._shed(self._catchup_limit)

    def finish(self) -> None:
        """Finish the decision after the last due occurrence."""
        self._flush(self._catchup_limit)

    def _omit(self, row: Row) -> None:
        if self._waiting:
            self._waiting.append(row)
        else:
            self.records.add(*row)

    def _take(self, ahead: Records) -> None:
        for row in ahead.take():
            self._omit(row)

    def _flush(self, kept: int) -> None:
        """Mark the newest `kept` late occurrences for catch-up, and record the others as missed."""
        self._shed(kept)
        for row in self._waiting:
            if row[0]:
                self.records.add(*row)
            else:
                self.late.append(row[1])
        self._waiting.clear()
        self._waiting_runs = 0

    def _shed(self, kept: int) -> None:
        """Record the oldest queued occurrences as missed, until only `kept` remain."""
        waiting = self._waiting
        while waiting and (self._waiting_runs > kept or waiting[0][0]):
            reason, *where = waiting.popleft()
            self._waiting_runs -= not reason
            self.records.add(reason or self._dropped, *where)

    # -- walking ---------------------------------------------------------------------------------

    def omitted_between(self, after_ms: int, before_ms: int) -> Steps:
        """Record the instants that the plan omits between two times."""
        coming = walk_in_steps(self._plan, self._id, after_ms, self._calendars)
        for steps, what in enumerate(coming):
            if what is None:
                yield
                continue
            if what.nominal_ms >= before_ms:
                return
            if steps >= self._counted_max:
                self.records.add(UNCOUNTED, what.nominal_ms, before_ms - 1)
                return
            if isinstance(what, Omitted):
                self.records.add(what.reason, what.nominal_ms, what.nominal_ms)
            yield

    def walk_on(self, after_ms: int) -> Generator[None, None, Occurrence | None]:
        """Process the due occurrences after `after_ms`, and return the first that is not due."""
        if is_interval(self._plan):
            after_ms = self._divide(after_ms)
        steps, ahead = 0, Records()  # omitted, but perhaps in the future
        while True:
            for what in walk_in_steps(self._plan, self._id, after_ms, self._calendars):
                yield
                if what is None:
                    continue
                if isinstance(what, Omitted):
                    ahead.add(what.reason, what.nominal_ms, what.nominal_ms)
                    if what.nominal_ms > self._now_ms:
                        return (yield from self._search(what.nominal_ms, ahead))
                elif what.fire_ms > self._now_ms:
                    return what
                else:
                    self._take(ahead)
                    self.occurs(what.nominal_ms, what.fire_ms)
                steps += what.nominal_ms <= self._now_ms
                if steps == self._counted_max:
                    steps += 1  # Leap only once.
                    break
            else:
                self._take(ahead)
                return None
            self._take(ahead)
            after_ms = yield from self._leap(what.nominal_ms)

    def _search(self, after_ms: int, ahead: Records) -> Generator[None, None, Occurrence | None]:
        """Find the next occurrence once nothing more is due.

        Future omitted instants are skipped, because the next launch records them. If no occurrence
        is left, they are recorded now.
        """
        following = yield from search(self._plan, self._id, after_ms, self._calendars)
        if following is None:
            omitted = walk(self._plan, self._id, after_ms, self._calendars)
            for what in islice(omitted, self._counted_max):
                if isinstance(what, Omitted):
                    ahead.add(what.reason, what.nominal_ms, what.nominal_ms)
                yield
            self._take(ahead)
        return following

    def _divide(self, after_ms: int) -> int:
        """Count an interval's missed occurrences by division, except for the newest ones. Return
        the time up to which they are counted."""
        plan, trigger = self._plan, self._plan.triggers[0]
        every_ms = trigger.every_ms
        newest_ms = min(self._on_time_ms, self._now_ms) - plan.jitter_ms
        newest_ms = min(newest_ms, plan.end_ms) if plan.end_ms else newest_ms
        count = (newest_ms - after_ms) // every_ms - self._catchup_limit - 1
        if count < INTERVALS_MIN or (after_ms - trigger.anchor_ms) % every_ms:
            return after_ms
        self._shed(0)
        too_old = min(max(-(-(self._oldest_ms - after_ms) // every_ms) - 1, 0), count)
        edge_ms, last_ms = after_ms + too_old * every_ms, after_ms + count * every_ms
        if too_old:
            self.records.add(TOO_OLD, after_ms + every_ms, edge_ms, too_old)
        if count > too_old:
            self.records.add(self._dropped, edge_ms + every_ms, last_ms, count - too_old)
        return last_ms

    def _leap(self, after_ms: int) -> Generator[None, None, int]:
        """Skip occurrences that are too many to count, and return the time from which to continue.

        The search goes backwards from now until enough occurrences for the catch-up are left. The
        skipped range is recorded as uncounted.
        """
        first = next(iter(walk(self._plan, self._id, after_ms, self._calendars)), None)
        back_ms = PROBE_MS + self._plan.jitter_ms
        while first is not None and (start_ms := self._now_ms - back_ms) >= first.nominal_ms:
            runs = steps = 0
            for what in walk_in_steps(self._plan, self._id, start_ms, self._calendars):
                yield
                if what is None:
                    continue
                steps += 1
                runs += isinstance(what, Occurrence)
                if what.nominal_ms > self._now_ms or steps > self._counted_max:
                    break
            if runs > self._catchup_limit or steps > self._counted_max:
                self._shed(0)
                self.records.add(UNCOUNTED, first.nominal_ms, start_ms)
                return start_ms
            back_ms *= 4
        return after_ms
