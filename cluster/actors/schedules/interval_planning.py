"""Divides the time that a schedule's ledger does not cover into intervals, using its plan.

The state machine knows neither cron nor time zones, so the leader does this for launches and
resumes, and the API does it for lists and backfills. New intervals join the recorded ones without a
gap or an overlap, even if those were recorded under another plan.
"""

from collections.abc import Sequence
from datetime import date
from itertools import pairwise

from msgspec.structs import replace

from cluster.machine import views
from cluster.machine.base.schedule_timing_types import Gap, MissedRange, TimingPlan
from cluster.machine.reducers.ledgers.capacity import ledger_capacity
from cluster.machine.reducers.ledgers.updates import ledger_of
from cluster.machine.state import State
from cluster.machine.stored.schedules.rows import (
    CHANGED,
    FORGOTTEN,
    SHORTEST_DAY_MS,
    UNRECORDED,
    Interval,
    ScheduleRow,
    by_time,
    without,
)
from cluster.machine.stored.schedules.tables.ledgers import SAME_DATE_MS
from cluster.policy.timing import Occurrence, interval_start, walk_in_steps
from cluster.policy.timing.catchup import PAUSED
from cluster.policy.timing.occurrence_iterator import Steps
from quorate.wire.parsing.cron.zones import load_zone
from quorate.wire.schedule_logical_time import local_time

RECORDED_MAX = 500  # More missing occurrences in a row are recorded as one range.
STEPS_MAX = 200_000
HOUR_MS = 3_600_000
OMITTED = frozenset(("gap", "holiday", "blackout", "window", "excluded"))  # These end no interval.


def counting_backwards(plan: TimingPlan) -> TimingPlan:
    """Return the plan with occurrences before the anchors of its `every` triggers too."""
    triggers = (
        replace(each, anchor_ms=each.anchor_ms % each.every_ms) if each.every_ms else each
        for each in plan.triggers
    )
    return replace(plan, triggers=tuple(triggers))


def day_of(nominal_ms: int, timezone: str) -> int:
    """Return the local date in days since 1970."""
    return (local_time(nominal_ms, timezone).date() - date(1970, 1, 1)).days


class IntervalPlanner:
    """Plans the intervals of one schedule. Its methods yield between steps, and change nothing."""

    def __init__(
        self,
        state: State,
        row: ScheduleRow,
        plan: TimingPlan | None = None,
        recorded_max: int = RECORDED_MAX,
    ) -> None:
        self.row, self.ledger = row, ledger_of(state, row)
        self._plan = plan or row.plan
        self._calendars = views.calendar_days(state)
        self._recorded_max = min(ledger_capacity(state, self.ledger), recorded_max)

    def _midnight(self, day: int) -> int:
        return load_zone(self._plan.timezone).instant_s(day * 86_400) * 1000

    def _previous(self, nominal_ms: int) -> Steps[int]:
        return interval_start(self._plan, self.row.id, nominal_ms, self._calendars)

    def _occurrences(self, from_ms: int, until_ms: int, count_max: int) -> Steps[list[int]]:
        """Return the occurrences in [from_ms, until_ms), but at most one more than `count_max`."""
        found: list[int] = []
        if from_ms < until_ms:
            instants = walk_in_steps(
                self._plan, self.row.id, from_ms - 1, self._calendars, skip_omitted=True
            )
            for _, each in zip(range(STEPS_MAX), instants, strict=False):
                if len(found) > count_max or (each is not None and each.nominal_ms >= until_ms):
                    break
                if isinstance(each, Occurrence):
                    found.append(each.nominal_ms)
                yield
        return found

    def _is_daily(self, day: int) -> Steps[bool]:
        """Return whether the plan has at most one occurrence on this date."""
        found = yield from self._occurrences(self._midnight(day), self._midnight(day + 1), 1)
        return len(found) <= 1

    def _free_from(self, earlier: Interval | None) -> Steps[int]:
        """Return the earliest nominal time of the interval after this one. A daily schedule has one
        interval per date, because tasks commonly replace their date's rows."""
        if earlier is None:
            return 0
        day, from_ms = day_of(earlier.nominal_ms, earlier.timezone), earlier.nominal_ms + 1
        is_daily = yield from self._is_daily(day)
        return max(from_ms, self._midnight(day + 1)) if is_daily else from_ms

    def _end_of_overtaken_date(self, earlier: Interval | None) -> Steps[int]:
        """Return an end for the interval after this one, if a change of the time zone has left its
        date without an occurrence. Otherwise return 0. The interval keeps its date, and ends with
        that day."""
        if earlier is None or earlier.timezone == self._plan.timezone or not self.ledger.keep:
            return 0
        day = day_of(earlier.nominal_ms, earlier.timezone) + 1
        until_ms = self._midnight(day + 1)
        found = yield from self._occurrences(self._midnight(day), until_ms, 1)
        if len(found) != 1 or found[0] > earlier.nominal_ms:
            return 0
        ends = (until_ms - HOUR_MS, until_ms - 1_000)
        return next((end_ms for end_ms in ends if end_ms > earlier.nominal_ms), 0)

    def has_passed_date(self, nominal_ms: int) -> Steps[bool]:
        """Return whether a change of the time zone gives a daily pipeline's occurrence an earlier
        date than the last interval has. Its run would overwrite that earlier date."""
        last, day = self._last(), day_of(nominal_ms, self._plan.timezone)
        if last is None or not self.ledger.keep or day >= day_of(last.nominal_ms, last.timezone):
            return False
        return nominal_ms > last.nominal_ms and (yield from self._is_daily(day))

    def between(
        self,
        earlier: Interval | None,
        later: Interval | None,
        times: range,
        count_max: int,
        reason: str = UNRECORDED,
    ) -> Steps[list[Interval]]:
        """Return the intervals of the hole between two neighbours, as far as their nominal times
        are in `times`. More than `count_max` are returned as one range."""
        free_ms, until_ms, edge = (yield from self._free_from(earlier)), times.stop, list[int]()
        if later is not None:
            until_ms = min(until_ms, later.begin_ms + 1)
            is_planned = earlier is not None or later.start_ms >= self._plan.start_ms
            if later.begin_ms == later.start_ms and is_planned:
                day = day_of(later.start_ms, later.start_zone)
                is_daily = yield from self._is_daily(day)
                until_ms = min(until_ms, later.start_ms, *[self._midnight(day)] * is_daily)
                edge = [later.start_ms] if later.start_ms in times else []
        ends = yield from self._occurrences(max(free_ms, times.start), until_ms, count_max)
        overtaken_ms = yield from self._end_of_overtaken_date(earlier)
        if overtaken_ms and times.start <= overtaken_ms < until_ms:
            ends.insert(0, overtaken_ms)
        if not (ends or edge):
            return []
        start_ms = yield from self._previous(ends[0] if ends else until_ms)
        if earlier is not None and (start_ms < free_ms or start_ms >= until_ms):
            start_ms = earlier.nominal_ms
        if is_range := len(ends) > count_max:
            until_ms = min(until_ms, self._plan.end_ms or until_ms)
            ends = [] if edge else [(yield from self._previous(until_ms))]
        found = [
            Interval(end_ms, begin_ms, self._plan.timezone, reason=reason, is_range=is_range)
            for begin_ms, end_ms in pairwise((start_ms, *ends, *edge))
        ]
        if edge and later is not None:
            found[-1].timezone = later.start_zone
        return found

    def divide(self, whole: Interval, times: range, count_max: int) -> Steps[list[Interval]]:
        """Return the intervals that a range stands for, like `between`."""
        earlier = Interval(whole.start_ms, 0, whole.timezone)
        later = Interval(whole.nominal_ms + 1, whole.nominal_ms, whole.timezone)
        parts = yield from self.between(earlier, later, times, count_max, whole.reason)
        return [replace(each, state=whole.state, extra=whole.extra) for each in parts]

    def widened(self, part: Interval) -> Steps[Interval]:
        """Return a part of a trimmed range, extended to whole intervals of the plan."""
        start_ms = min(part.begin_ms, (yield from self._previous(part.begin_ms + 1)))
        until_ms = max(self.ledger.forgotten_ms, part.nominal_ms)
        ends = yield from self._occurrences(part.nominal_ms, until_ms, 0)
        end_ms = ends[0] if ends else until_ms
        for other in self.ledger.overlapping(start_ms, end_ms):
            if other.nominal_ms <= part.begin_ms and not other.is_trimmed_range:
                start_ms = max(start_ms, other.nominal_ms)
            elif other.begin_ms >= part.nominal_ms and not other.is_trimmed_range:
                end_ms = min(end_ms, other.begin_ms)
        return replace(part, start_ms=start_ms, nominal_ms=end_ms, timezone=self._plan.timezone)

    def trimmed_parts(self, from_ms: int, until_ms: int) -> Steps[list[Interval]]:
        """Return the parts of the trimmed ranges whose dates end in [from_ms, until_ms)."""
        if until_ms <= self.ledger.forgotten_ms:
            until_ms = yield from self._previous(until_ms)
        if 0 < from_ms <= self.ledger.forgotten_ms:
            from_ms = yield from self._previous(from_ms)
        return self.ledger.trimmed_parts(from_ms, until_ms)

    def unsettled(self, times: range, count_max: int) -> Steps[list[Interval]]:
        """Return the unsettled intervals. A stale range is replaced by its dates in `times`."""
        found = dict[int, Interval]()
        for each in self.ledger.unsettled:
            dates = [each]
            if each.is_trimmed_range and each.is_stale:
                whole = yield from self.widened(each)
                dates = yield from self.divide(whole, times, count_max)
            found.update((one.nominal_ms, one) for one in dates)
        return sorted(found.values(), key=by_time)

    def settled(self, times: range, count_max: int) -> Steps[list[Interval]]:
        """Return the trimmed dates in `times` that are known to have succeeded or been skipped."""
        known = [each for each in self.ledger.settled if each.reason != FORGOTTEN]
        for each in self.ledger.unsettled:
            if each.is_trimmed_range and each.is_stale:
                known = without(known, (yield from self.widened(each)))
        found = list[Interval]()
        for each in known:
            if each.overlaps(times.start - 1, times.stop):
                found += yield from self.divide(each, times, count_max)
        return found

    def daily_interval_at(self, now_ms: int) -> Steps[Interval | None]:
        """Return the recorded interval that has today's date, if the schedule is daily or was
        daily then. After a change of the time zone, that need not be the last interval."""
        today = day_of(now_ms, self._plan.timezone)
        is_daily = yield from self._is_daily(today)
        for each in reversed(self.ledger.between(now_ms - SAME_DATE_MS, now_ms + 1)):
            is_long = each.nominal_ms - each.begin_ms >= SHORTEST_DAY_MS
            was_daily = is_long and each.nominal_ms <= self.row.changed_ms
            is_whole_date = (is_daily or was_daily) and not each.is_range
            if is_whole_date and day_of(each.nominal_ms, each.timezone) == today:
                return each
            yield
        return None

    def holes(self, times: range) -> list[tuple[Interval | None, Interval | None]]:
        """Return the neighbours of each hole that may reach into `times`."""
        first, last = map(self.ledger.position, (times.start, times.stop))
        padded = [None, *self.ledger.intervals, None][first : last + 2]
        return [
            (earlier, later)
            for earlier, later in pairwise(padded)
            if earlier is None or later is None or earlier.nominal_ms < later.begin_ms
        ]

    def paused(self, now_ms: int) -> Steps[list[Interval]]:
        """Return the intervals that have ended during the current pause, and have no record."""
        row, found = self.row, list[Interval]()
        since_ms = max(row.created_ms, row.last_nominal_ms, self.ledger.forgotten_ms)
        times = range(since_ms + 1, now_ms + 1)
        for earlier, later in self.holes(times):
            found += yield from self.between(earlier, later, times, self._recorded_max, PAUSED)
        return found

    def _last(self) -> Interval | None:
        return self.ledger.intervals[-1] if self.ledger.intervals else None

    def passed_over(self) -> Steps[list[Interval]]:
        """Return the intervals of the dates between the last interval and the next occurrence. A
        change of the timing can leave such dates without a run."""
        row, last = self.row, self._last()
        if last is None or not row.created_ms <= last.nominal_ms < row.accounted_ms:
            return []
        times, reason = range(last.nominal_ms + 1, row.accounted_ms + 1), UNRECORDED
        if row.changed_ms >= last.nominal_ms and row.next_nominal_ms:
            from_ms = self._midnight(day_of(last.nominal_ms, last.timezone) + 1)
            until_ms = self._midnight(day_of(row.next_nominal_ms, self._plan.timezone))
            times, reason = range(from_ms, min(until_ms, times.stop)), CHANGED
        found = yield from self.between(last, None, times, self._recorded_max, reason)
        if found:
            found[0].start_ms = last.nominal_ms
        return found

    def not_yet_recorded(self, now_ms: int) -> Steps[list[Interval]]:
        """Return the missing intervals that the next resume or launch will record."""
        return self.paused(now_ms) if self.row.paused else self.passed_over()

    def before_launch(
        self, missed: Sequence[MissedRange], first_ms: int
    ) -> Steps[tuple[list[Interval], int]]:
        """Return the missing intervals to record, and the interval start of the first launch.
        `first_ms` is the nominal time of that launch, or 0 if nothing is launched."""
        found, last = (yield from self.passed_over()), self._last()
        if last is not None and not found:
            end_ms = yield from self._end_of_overtaken_date(last)
            if 0 < end_ms < max([first_ms, *(each.last_ms for each in missed)]):
                found = [Interval(end_ms, last.nominal_ms, self._plan.timezone, reason=CHANGED)]
        for each in missed:
            if each.reason not in OMITTED:
                last = found[-1] if found else self._last()
                times, room = (
                    range(each.first_ms, each.last_ms + 1),
                    self._recorded_max - len(found),
                )
                more = yield from self.between(last, None, times, max(room, 1), each.reason)
                if more and last is not None and last.nominal_ms >= self.row.created_ms:
                    more[0].start_ms = last.nominal_ms
                found += more
        if not first_ms:
            return found, 0
        return found, (yield from self._start(found[-1] if found else self._last(), first_ms))

    def _start(self, last: Interval | None, nominal_ms: int) -> Steps[int]:
        start_ms = yield from self._previous(nominal_ms)
        if last is None or start_ms == last.nominal_ms or nominal_ms <= last.nominal_ms:
            return start_ms
        free_ms = yield from self._free_from(last)
        day = day_of(nominal_ms, self._plan.timezone)
        before = self.ledger.find(last.start_ms)
        follows_other_date = before is not None and day_of(before.nominal_ms, before.timezone) < day
        is_first_of_date = 0 < last.start_ms < self._midnight(day) or follows_other_date
        if nominal_ms < free_ms and is_first_of_date and not last.is_range:
            return last.start_ms  # A daily schedule runs its date again, at a later time.
        is_adjacent = start_ms < free_ms or last.nominal_ms >= self.row.created_ms
        return last.nominal_ms if is_adjacent else start_ms


def gaps_of(missing: Sequence[Interval]) -> tuple[Gap, ...]:
    """Return missing intervals in the compact form that commands carry."""
    gaps: list[Gap] = []
    for each in missing:
        key = each.reason, each.start_ms, each.is_range
        if not gaps or (gaps[-1].reason, gaps[-1].bounds[-1], gaps[-1].is_range) != key:
            gaps.append(Gap(each.reason, [each.start_ms], each.is_range))
        gaps[-1].bounds.append(each.nominal_ms)
    return tuple(gaps)
