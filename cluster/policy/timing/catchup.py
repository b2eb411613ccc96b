"""Decides whether each due occurrence is launched on time, caught up late, or recorded as missed.

The plan limits the catch-up, so an outage causes no flood of runs. All other occurrences are
counted and recorded with a reason. Counting a month of missed minutes is slow, so `decide_catchup`
is a generator, and its caller lets other tasks run between two steps.
"""

from collections import deque
from collections.abc import Generator
from itertools import islice
from typing import NamedTuple

from cluster.machine.base.schedule_timing_types import Gap, MissedRange, TimingPlan
from cluster.policy.timing.occurrence_iterator import (
    Occurrence,
    OmittedInstant,
    iter_instants,
    may_omit,
    next_occurrence,
    search_in_steps,
    walk_in_steps,
)
from cluster.policy.timing.skip_or_move_on_holidays import Calendars

RECORDS_MAX = 100  # Beyond this number, occurrences merge into the last record of their reason.

ON_TIME_MS = 60_000  # a failover is not a missed run
COUNTED_MAX = 100_000  # Occurrences beyond this number are recorded as uncounted.
INTERVALS_MIN = 1_000  # Fewer missed intervals than this are counted one by one.
PROBE_MS = 2 * ON_TIME_MS

TOO_OLD, CATCHUP_SKIP, MERGED, BOUND = "too_old", "catchup_skip", "merged", "bound"
PAUSED, UNCOUNTED = "paused", "uncounted"

Steps = Generator[None]
MissedRow = tuple[str, int, int, int]  # reason, first, last, how many
DROP_REASONS = {"skip": CATCHUP_SKIP, "one": MERGED, "all": BOUND}


class MissedRecords:
    """Compresses missed occurrences into a few records of reason, first, last and count, by merging
    consecutive ones that have the same reason."""

    __slots__ = ("_last_index_by_reason", "_rows")

    def __init__(self) -> None:
        self._rows: list[tuple[str, int, int, int]] = []
        self._last_index_by_reason: dict[str, int] = {}

    def add(self, reason: str, first_ms: int, last_ms: int, count: int = 1) -> None:
        """Add a range of occurrences, which must be later than all that were added before."""
        rows = self._rows
        index = len(rows) - 1
        if index >= 0 and rows[index][0] != reason:
            index = self._last_index_by_reason.get(reason, -1) if index + 1 >= RECORDS_MAX else -1
        if index >= 0:
            _, start_ms, _, previous_count = rows[index]
            rows[index] = (reason, start_ms, last_ms, previous_count + count)
        else:
            self._last_index_by_reason[reason] = len(rows)
            rows.append((reason, first_ms, last_ms, count))

    def take(self) -> list[tuple[str, int, int, int]]:
        """Remove and return all records of missed occurrences."""
        rows, self._rows = self._rows, []
        self._last_index_by_reason = {}
        return rows

    def all(self) -> list[MissedRange]:
        return [MissedRange(*row) for row in self._rows]


class CatchupDecision(NamedTuple):
    """What a schedule does with its due occurrences: `launches` start on time, `late` ones are
    caught up, and `missed` ones are only recorded. The first two are ascending nominal times, and
    `starts` has the start of the data interval for each of `late` and `launches`."""

    launches: list[int]
    late: list[int]
    missed: list[MissedRange]
    next: Occurrence | None
    starts: tuple[int, ...] = ()
    gaps: tuple[Gap, ...] = ()  # the intervals to record as missing


def decide_catchup(
    plan: TimingPlan,
    schedule_id: str,
    due: tuple[int, int],
    now_ms: int,
    calendars: Calendars,
    accounted_ms: int = 0,
    counted_max: int = COUNTED_MAX,
) -> Generator[None, None, CatchupDecision]:
    """Decide about all occurrences from `due` (nominal time, fire time) up to `now_ms`.

    Instants that the plan omits between `accounted_ms` and the newest due occurrence are recorded
    too. With `accounted_ms` 0, the time before `due` is ignored. Yields between steps, and returns
    the decision.
    """
    if not may_omit(plan) and due[1] >= now_ms - ON_TIME_MS:
        # The common case, which is cheap: schedules with the same expression share a cached result.
        next_run = next_occurrence(plan, schedule_id, due[0], calendars)
        if next_run is None or next_run.fire_ms > now_ms:
            return CatchupDecision([due[0]], [], [], next_run)
    builder = _DecisionBuilder(plan, schedule_id, now_ms, calendars, counted_max)
    if accounted_ms and may_omit(plan):
        yield from builder.record_omitted_between(accounted_ms, due[0])
    builder.add_occurrence(*due)
    next_run = yield from builder.process_due(due[0])
    builder.finish()
    return CatchupDecision(builder.launches, builder.late, builder.records.all(), next_run)


def skip_paused_occurrences(
    plan: TimingPlan,
    schedule_id: str,
    accounted_ms: int,
    now_ms: int,
    calendars: Calendars,
    counted_max: int = COUNTED_MAX,
) -> Generator[None, None, CatchupDecision]:
    """Record all occurrences up to `now_ms` as missed during a pause, and find the next one.

    Nothing is launched. Yields between steps, like `decide_catchup`.
    """
    builder = _DecisionBuilder(plan, schedule_id, now_ms, calendars, counted_max)
    builder.pause()
    next_run = yield from builder.process_due(accounted_ms)
    return CatchupDecision([], [], builder.records.all(), next_run)


def is_interval(plan: TimingPlan) -> bool:
    """Return whether the plan is a plain interval, whose occurrences can be counted by division."""
    plain = not (may_omit(plan) or plan.windows or plan.calendars)
    return plain and len(plan.triggers) == 1 and plan.triggers[0].every_ms > 0


class _DecisionBuilder:
    """Accumulates one `CatchupDecision`. Late occurrences are queued, oldest first and with the
    omitted instants between them, until enough newer ones displace them under the catch-up
    limit."""

    def __init__(
        self,
        plan: TimingPlan,
        schedule_id: str,
        now_ms: int,
        calendars: Calendars,
        counted_max: int,
    ) -> None:
        self.launches: list[int] = []
        self.late: list[int] = []
        self.records = MissedRecords()
        self._plan = plan
        self._id = schedule_id
        self._now_ms = now_ms
        self._calendars = calendars
        self._counted_max = counted_max
        self._catchup_limit = {"skip": 0, "one": 1, "all": plan.catchup_max}[plan.catchup]
        self._drop_reason = DROP_REASONS[plan.catchup]
        self._oldest_ms = now_ms - plan.catchup_window_ms
        self._on_time_ms = now_ms - ON_TIME_MS
        self._waiting: deque[MissedRow] = deque()  # a row without a reason is one occurrence
        self._waiting_runs = 0

    def pause(self) -> None:
        """Treat every occurrence as missed because of a pause."""
        self._catchup_limit, self._drop_reason, self._oldest_ms = 0, PAUSED, 0
        self._on_time_ms = self._now_ms + 1

    # -- recording -------------------------------------------------------------------------------

    def add_occurrence(self, nominal_ms: int, fire_ms: int) -> None:
        """Classify the next due occurrence as on time, too old, or a candidate for catch-up."""
        if fire_ms >= self._on_time_ms:
            self._flush(0 if self._plan.catchup == "one" else self._catchup_limit)
            self.launches.append(nominal_ms)
        elif nominal_ms < self._oldest_ms:
            self._omit((TOO_OLD, nominal_ms, nominal_ms, 1))
        else:
            self._waiting.append(("", nominal_ms, nominal_ms, 1))
            self._waiting_runs += 1
            self._drop_oldest(self._catchup_limit)

    def finish(self) -> None:
        """Finish the decision after the last due occurrence."""
        self._flush(self._catchup_limit)

    def _omit(self, row: MissedRow) -> None:
        if self._waiting:
            self._waiting.append(row)
        else:
            self.records.add(*row)

    def _record_omitted(self, pending_omissions: MissedRecords) -> None:
        for row in pending_omissions.take():
            self._omit(row)

    def _flush(self, keep_count: int) -> None:
        """Mark the newest `keep_count` late occurrences for catch-up, and record the others as
        missed."""
        self._drop_oldest(keep_count)
        for row in self._waiting:
            if row[0]:
                self.records.add(*row)
            else:
                self.late.append(row[1])
        self._waiting.clear()
        self._waiting_runs = 0

    def _drop_oldest(self, keep_count: int) -> None:
        """Record the oldest queued occurrences as missed, until only `keep_count` remain."""
        waiting = self._waiting
        while waiting and (self._waiting_runs > keep_count or waiting[0][0]):
            reason, *span = waiting.popleft()
            self._waiting_runs -= not reason
            self.records.add(reason or self._drop_reason, *span)

    # -- walking ---------------------------------------------------------------------------------

    def record_omitted_between(self, after_ms: int, before_ms: int) -> Steps:
        """Record the instants that the plan omits between two times."""
        instants = walk_in_steps(self._plan, self._id, after_ms, self._calendars)
        for steps, instant in enumerate(instants):
            if instant is None:
                yield
                continue
            if instant.nominal_ms >= before_ms:
                return
            if steps >= self._counted_max:
                self.records.add(UNCOUNTED, instant.nominal_ms, before_ms - 1)
                return
            if isinstance(instant, OmittedInstant):
                self.records.add(instant.reason, instant.nominal_ms, instant.nominal_ms)
            yield

    def process_due(self, after_ms: int) -> Generator[None, None, Occurrence | None]:
        """Process the due occurrences after `after_ms`, and return the first that is not due."""
        if is_interval(self._plan):
            after_ms = self._count_by_division(after_ms)
        steps, pending_omissions = 0, MissedRecords()  # omitted, but perhaps in the future
        while True:
            for instant in walk_in_steps(self._plan, self._id, after_ms, self._calendars):
                yield
                if instant is None:
                    continue
                if isinstance(instant, OmittedInstant):
                    pending_omissions.add(instant.reason, instant.nominal_ms, instant.nominal_ms)
                    if instant.nominal_ms > self._now_ms:
                        return (yield from self._find_next(instant.nominal_ms, pending_omissions))
                elif instant.fire_ms > self._now_ms:
                    return instant
                else:
                    self._record_omitted(pending_omissions)
                    self.add_occurrence(instant.nominal_ms, instant.fire_ms)
                steps += instant.nominal_ms <= self._now_ms
                if steps == self._counted_max:
                    steps += 1  # Leap only once.
                    break
            else:
                self._record_omitted(pending_omissions)
                return None
            self._record_omitted(pending_omissions)
            after_ms = yield from self._skip_uncounted(instant.nominal_ms)

    def _find_next(
        self, after_ms: int, pending_omissions: MissedRecords
    ) -> Generator[None, None, Occurrence | None]:
        """Find the next occurrence once nothing more is due.

        Future omitted instants are skipped, because the next launch records them. If no occurrence
        is left, they are recorded now.
        """
        next_run = yield from search_in_steps(self._plan, self._id, after_ms, self._calendars)
        if next_run is None:
            omitted = iter_instants(self._plan, self._id, after_ms, self._calendars)
            for instant in islice(omitted, self._counted_max):
                if isinstance(instant, OmittedInstant):
                    pending_omissions.add(instant.reason, instant.nominal_ms, instant.nominal_ms)
                yield
            self._record_omitted(pending_omissions)
        return next_run

    def _count_by_division(self, after_ms: int) -> int:
        """Count an interval's missed occurrences by division, except for the newest ones. Return
        the time up to which they are counted."""
        plan, trigger = self._plan, self._plan.triggers[0]
        every_ms = trigger.every_ms
        newest_ms = min(self._on_time_ms, self._now_ms) - plan.jitter_ms
        newest_ms = min(newest_ms, plan.end_ms) if plan.end_ms else newest_ms
        count = (newest_ms - after_ms) // every_ms - self._catchup_limit - 1
        if count < INTERVALS_MIN or (after_ms - trigger.anchor_ms) % every_ms:
            return after_ms
        self._drop_oldest(0)
        too_old = min(max(-(-(self._oldest_ms - after_ms) // every_ms) - 1, 0), count)
        edge_ms, last_ms = after_ms + too_old * every_ms, after_ms + count * every_ms
        if too_old:
            self.records.add(TOO_OLD, after_ms + every_ms, edge_ms, too_old)
        if count > too_old:
            self.records.add(self._drop_reason, edge_ms + every_ms, last_ms, count - too_old)
        return last_ms

    def _skip_uncounted(self, after_ms: int) -> Generator[None, None, int]:
        """Skip occurrences that are too many to count, and return the time from which to continue.

        The search goes backwards from now until enough occurrences for the catch-up are left. The
        skipped range is recorded as uncounted.
        """
        first = next(iter(iter_instants(self._plan, self._id, after_ms, self._calendars)), None)
        lookback_ms = PROBE_MS + self._plan.jitter_ms
        while first is not None and (start_ms := self._now_ms - lookback_ms) >= first.nominal_ms:
            runs = steps = 0
            for instant in walk_in_steps(self._plan, self._id, start_ms, self._calendars):
                yield
                if instant is None:
                    continue
                steps += 1
                runs += isinstance(instant, Occurrence)
                if instant.nominal_ms > self._now_ms or steps > self._counted_max:
                    break
            if runs > self._catchup_limit or steps > self._counted_max:
                self._drop_oldest(0)
                self.records.add(UNCOUNTED, first.nominal_ms, start_ms)
                return start_ms
            lookback_ms *= 4
        return after_ms
