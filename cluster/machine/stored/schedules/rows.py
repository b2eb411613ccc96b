"""The stored values of schedules and calendars."""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from operator import attrgetter
from typing import Annotated, Any

from msgspec import Meta, Struct
from msgspec.structs import replace

from cluster.machine.base.schedule_timing_types import Ms, TimingPlan
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.lifecycle import COMPLETED, FAILED, RUNNING
from cluster.machine.stored.jobs.rows import JobChanges, JobSpec
from cluster.machine.stored.workflows.commands import SubmitWorkflow
from cluster.machine.stored.workflows.rows import StepPlan
from cluster.timerwheel import Timer
from quorate.wire.parsing.size_limits import STEPS_MAX
from quorate.wire.schedule_logical_time import LogicalTime

SKIPS_MAX = 1_000  # the reasons that a backfill keeps for skipped occurrences

INPUTS_MAX = 100  # upstream schedules and steps per interval
UNSETTLED_MAX = 100  # late intervals beyond a ledger's capacity; older ones merge into a range
SETTLED_MAX = 100  # ranges beyond a ledger's capacity; older ones merge, and lose their status
SHORTEST_DAY_MS, LONGEST_DAY_MS = 23 * 3_600_000, 25 * 3_600_000

MISSING = -1  # the state of an interval without a run
TRIGGERED = "triggered"
# Reasons for a missing interval, besides those of the schedule's events.
WAITING, IN_BACKFILL, SUPERSEDED = "waiting", "backfill", "superseded"
CHANGED, UNRECORDED, FORGOTTEN = "changed", "unrecorded", "forgotten"
SKIPPED_OLD_DATE = "skipped"  # A trimmed interval loses its earlier reason.
UNKNOWN_EVENT = "*"  # in the assumed inputs of a trimmed interval

by_time = attrgetter("nominal_ms")

BACKFILL_NOMINALS_MAX = 10_000

CALENDAR_DAYS_MAX = 10_000


class ManualRun(Struct, array_like=True, frozen=True, gc=False):
    """A manually triggered run of a schedule that has not started yet."""

    nominal_ms: int
    changes: JobChanges


class BackfillRuns(Struct, array_like=True, gc=False):
    """The options of a backfill from level 12 on, and the outcomes of its runs. `starts`
    maps the nominal times that have not started to the starts of their data intervals."""

    first_ms: int
    last_ms: int
    starts: dict[int, int]
    max_parallel: int = 0  # 0: the backfill's overlap policy decides
    newest_first: bool = False
    skip_succeeded: bool = False
    active: dict[int, None] = {}  # the ids of the runs that have not ended
    succeeded: int = 0
    failed: int = 0
    cancelled: int = 0
    is_stopped: bool = False
    timezone: str = ""  # the schedule's zone when the backfill began, which all its runs get
    skips: dict[int, str] = {}  # the reasons for the first SKIPS_MAX skipped nominal times

    def count_end(self, run_id: int, outcome: int) -> None:
        """Count the end of a run, if it is an active run of this backfill."""
        if run_id not in self.active:
            return
        del self.active[run_id]
        if outcome == lifecycle.COMPLETED:
            self.succeeded += 1
        elif outcome == lifecycle.FAILED:
            self.failed += 1
        else:
            self.cancelled += 1


class Backfill(Struct, gc=False):
    """A backfill of a schedule's past occurrences. Each tick takes occurrences from `waiting`.
    Those in `buffer` were taken and wait for a run to end. `finished_ms` is 0 while the backfill is
    active."""

    id: int
    overlap: str
    per_minute: int
    note: str
    created_ms: int
    total: int
    waiting: array[int]
    buffer: array[int]
    launched: int = 0
    skipped: int = 0
    finished_ms: int = 0
    next_ms: int = 0  # the next tick
    timer: Timer | None = None
    runs: BackfillRuns | None = None

    @property
    def max_parallel(self) -> int:
        return 0 if self.runs is None else self.runs.max_parallel

    def count_skip(self, nominal_ms: int, reason: str) -> None:
        self.skipped += 1
        if self.runs is not None and len(self.runs.skips) < SKIPS_MAX:
            self.runs.skips[nominal_ms] = reason


class Waiting(Struct, gc=False):
    """The runs that a schedule cannot start yet: late, buffered, manual and backfilled ones."""

    late: array[int]
    buffer: array[int]
    manual: list[ManualRun]
    backfills: dict[int, Backfill]


def nominal_times(values: Iterable[int] = ()) -> array[int]:
    """Return nominal times as a compact array, because thousands of schedules may each have
    many."""
    return array("q", values)


def new_waiting() -> Waiting:
    return Waiting(nominal_times(), nominal_times(), [], {})


class ScheduleEvent(Struct, array_like=True, frozen=True, gc=False):
    """An entry in a schedule's event history, repeated `count` times. Times are epoch milliseconds.

    `kind` is one of:

    * launched, late, triggered, backfilled: a run starts
    * skipped, missed, merged: a run does not start, for `reason`
    * buffered, catchup: runs wait
    * cancelled_other, replanned, changed, paused, resumed, ended, deleted
    * backfill_started, backfill_stopped, backfill_finished
    """

    at_ms: int
    kind: str
    nominal_ms: int = 0
    last_ms: int = 0  # the last nominal time when `count` is more than one
    count: int = 1
    reason: str = ""
    job_id: int = 0


class ScheduleRow(Struct, gc=False):
    """A schedule. `next_fire_ms` is when the next occurrence is due, or 0 if there is none or
    the schedule is paused. `next_nominal_ms` is the planned time that identifies that
    occurrence.

    Every occurrence up to `accounted_ms` was launched or recorded as not run. `version` grows
    with each new definition. A schedule with a fire time and no timer is due: see
    `State.due_schedules`.
    """

    id: str
    spec: JobSpec
    payload: bytes
    cron: str
    every_ms: int
    next_fire_ms: int
    created_ms: int
    queue_timeout_ms: int = 0
    total_timeout_ms: int = 0
    paused: bool = False
    note: str = ""
    last_fire_ms: int = 0
    last_job_id: int = 0
    run_count: int = 0
    skipped_count: int = 0
    timer: Timer | None = None
    plan: TimingPlan = TimingPlan(())
    overlap: str = "allow_all"
    max_executions: int = 0
    executions: int = 0  # launched by plan, on time or late
    version: int = 1
    changed_ms: int = 0
    ended: str = ""  # the reason why the schedule has ended
    next_nominal_ms: int = 0
    last_nominal_ms: int = 0
    accounted_ms: int = 0
    next_backfill_id: int = 1
    waiting: Waiting | None = None
    recent: array[int] | None = None  # the outcomes of the latest runs
    events: list[ScheduleEvent] | None = None
    # Pairs of first and last nominal time that already ran while the clock was ahead.
    ran_ahead: array[int] | None = None
    # The starts of the data intervals of late, buffered and manual runs, by nominal time.
    starts: dict[int, int] | None = None
    # The time zones of those of these runs that were planned before the schedule's zone changed.
    zones: dict[int, str] | None = None


USES_MAX = 2 * INPUTS_MAX  # upstream schedules and steps of all trimmed intervals
NOT_DROPPED = frozenset((WAITING, IN_BACKFILL, SUPERSEDED, UNRECORDED, "paused", "ran_ahead"))
MAY_HAVE_RUN = frozenset((SUPERSEDED, UNRECORDED, FORGOTTEN, "ran_ahead"))


class Input(Struct, array_like=True, frozen=True, gc=False):
    """The intervals of another schedule that a run has used: those that overlap the time from
    `from_ms` to `until_ms`. `step` is set if the run has waited for only that step, and
    `event` if it has received that event."""

    schedule_id: str
    from_ms: int
    until_ms: int
    step: str = ""
    run_ids: tuple[int, ...] = ()
    event: str = ""

    @property
    def key(self) -> tuple[str, str, str]:
        return self.schedule_id, self.step, self.event

    def includes(self, schedule_id: str, interval: Interval) -> bool:
        return schedule_id == self.schedule_id and interval.overlaps(self.from_ms, self.until_ms)

    def covers(self, other: Input) -> bool:
        is_within = self.from_ms <= other.from_ms and other.until_ms <= self.until_ms
        return is_within and self.schedule_id == other.schedule_id and self.step in ("", other.step)


class UnmetWait(Struct, array_like=True, frozen=True, gc=False):
    """A wait that has not got its data: of a sensor in the job `job_id`, or of a step for `event`.
    The `source` of an event is unknown until a date sends it. See `unmet_waits`."""

    source: Input | None = None
    job_id: int = 0
    event: str = ""
    is_dated: bool = False  # The name of the event had a placeholder.
    was_sent: bool = False  # The event has since come from outside the pipelines.

    @property
    def is_assumed(self) -> bool:
        """Whether it stands for a sensor in a step that was marked before its start."""
        return not (self.event or self.job_id)

    def is_same_as(self, other: UnmetWait) -> bool:
        return self.event == other.event if self.event else self.source == other.source


class EventRecord(Struct, array_like=True, frozen=True, gc=False):
    """An event that a date has sent, with the sending step if it is known. See `sent_events`."""

    name: str
    step: str
    payload: bytes
    types: str = ""

    @property
    def size(self) -> int:
        return len(self.name) + len(self.payload) + len(self.types)


class TrimmedUse(Struct, array_like=True, frozen=True, gc=False):
    """Sums up one kind of input of the trimmed intervals from `from_ms` to `until_ms`. No input
    started before its interval's start plus `start_offset_ms`, or ended after its interval's end
    plus `end_offset_ms`."""

    schedule_id: str
    step: str
    is_event: bool
    from_ms: int
    until_ms: int
    start_offset_ms: int
    end_offset_ms: int

    @property
    def key(self) -> tuple[str, str, bool]:
        return self.schedule_id, self.step, self.is_event

    def time_of_users(self, used: Interval) -> tuple[int, int]:
        """Return a time that every trimmed interval overlaps which may have used this one."""
        from_ms = used.begin_ms - self.end_offset_ms
        until_ms = max(used.nominal_ms - self.start_offset_ms, from_ms + 1)
        return max(from_ms, self.from_ms), min(until_ms, self.until_ms)


class IntervalFacts(Struct, array_like=True, frozen=True, gc=False):
    """What only some intervals have, from feature level 14 on. See also `lineage`."""

    succeeded_ms: int = 0  # the first success, once the interval has been repeated
    reopened_ms: int = 0  # when its run was last retried or rerun
    is_repair: bool = False  # It needed a repair when its run began or was reopened.
    is_skipped: bool = False  # An operator has accepted it as it is.
    inputs: tuple[Input, ...] = ()
    stale_by: LogicalTime | None = None  # an input that has changed; the date itself for an event
    triggered_ms: int = 0  # when a run with the same date was last triggered
    is_partial: bool = False  # A triggered run may have overwritten its data.
    merged: int = 0  # how many late intervals a FORGOTTEN range stands for
    # From feature level 15 on:
    unmet: tuple[UnmetWait, ...] = ()
    sent: tuple[EventRecord, ...] = ()
    start_timezone: str = ""  # the zone of the previous interval, if that is another one

    @property
    def dependencies(self) -> tuple[Input, ...]:
        """The inputs, and the known sources of the unmet waits."""
        return (*self.inputs, *(each.source for each in self.unmet if each.source is not None))


NO_FACTS = IntervalFacts()


class Interval(Struct, array_like=True, gc=False):
    """The data interval that ends at `nominal_ms`, and its latest run.

    `start_ms` is 0 if it is unknown. `timezone` is the zone in which the interval got its date.
    `state` is a job state or MISSING. `kind` is the kind of the launch, and `count` the number of
    runs so far. `reason` says why the interval is missing, or names the step that has failed.
    """

    nominal_ms: int
    start_ms: int
    timezone: str
    state: int = MISSING
    run_id: int = 0
    kind: str = ""
    started_ms: int = 0
    count: int = 0
    is_workflow: bool = False
    backfill_id: int = 0
    ended_ms: int = 0
    reason: str = ""
    superseded: tuple[int, ...] = ()
    was_reopened: bool = False
    had_failed: bool = False  # The run repairs a failure, which counts until a run succeeds.
    is_range: bool = False  # It stands for more missing occurrences than were worth listing.
    extra: IntervalFacts | None = None

    @property
    def facts(self) -> IntervalFacts:
        return self.extra or NO_FACTS

    def note(self, **facts: Any) -> None:
        self.extra = replace(self.facts, **facts)

    def end_event_wait(self, name: str) -> None:
        if self.facts.unmet:
            self.note(unmet=tuple(each for each in self.facts.unmet if each.event != name))

    @property
    def start_zone(self) -> str:
        return self.facts.start_timezone or self.timezone

    @property
    def first_success_ms(self) -> int:
        """When the interval first succeeded, or 0."""
        return self.facts.succeeded_ms or (self.ended_ms if self.state == COMPLETED else 0)

    @property
    def is_stale(self) -> bool:
        """Whether its data is outdated or overwritten, and nobody has accepted that."""
        facts = self.facts
        return (facts.stale_by is not None or facts.is_partial) and not facts.is_skipped

    @property
    def is_in_line(self) -> bool:
        """Whether it has no run yet, but will get one."""
        return self.state == MISSING and self.reason in (WAITING, IN_BACKFILL)

    @property
    def needs_repair(self) -> bool:
        """Whether it lacks the right data, and will not get it unless somebody acts."""
        if self.state == RUNNING or self.is_in_line or self.facts.is_skipped:
            return False
        return self.state != COMPLETED or self.is_stale

    @property
    def is_skippable(self) -> bool:
        """A stopped backfill leaves its intervals in line, so those can be skipped too."""
        return self.needs_repair or (self.is_in_line and not self.facts.is_skipped)

    @property
    def begin_ms(self) -> int:
        """The start, for comparisons. An empty interval counts as its last millisecond."""
        return self.start_ms if 0 < self.start_ms < self.nominal_ms else self.nominal_ms - 1

    @property
    def is_trimmed_range(self) -> bool:
        """Whether it stands for trimmed intervals that may have run."""
        return self.is_range and (self.state == COMPLETED or self.reason == FORGOTTEN)

    @property
    def may_have_data(self) -> bool:
        return self.run_id > 0 or self.is_trimmed_range

    @property
    def never_ran(self) -> bool:
        """Whether it has no run, and its reason rules out an earlier run."""
        return self.state == MISSING and self.reason not in MAY_HAVE_RUN

    @property
    def was_passed_over(self) -> bool:
        """Whether it was skipped without a success, and so has no data."""
        return self.facts.is_skipped and self.state != COMPLETED

    def overlaps(self, from_ms: int, until_ms: int) -> bool:
        return max(self.begin_ms, from_ms) < min(self.nominal_ms, until_ms)

    def part(self, from_ms: int, until_ms: int) -> Interval:
        """Return a copy that is cut to this time, which it must overlap."""
        start_ms, nominal_ms = max(self.begin_ms, from_ms), min(self.nominal_ms, until_ms)
        part = replace(self, start_ms=start_ms, nominal_ms=nominal_ms)
        if self.facts.merged:
            length_ms = self.nominal_ms - self.begin_ms
            rounded = (self.facts.merged * (nominal_ms - start_ms) + length_ms // 2) // length_ms
            part.note(merged=max(rounded, 1))
        return part


def without(intervals: Iterable[Interval], cut: Interval) -> list[Interval]:
    """Return what remains of these intervals outside the time of `cut`."""
    kept = []
    for each in intervals:
        if not each.overlaps(cut.begin_ms, cut.nominal_ms):
            kept.append(each)
            continue
        if each.begin_ms < cut.begin_ms:
            kept.append(each.part(each.begin_ms, cut.begin_ms))
        if each.nominal_ms > cut.nominal_ms:
            kept.append(each.part(cut.nominal_ms, each.nominal_ms))
    return kept


def _joined(intervals: Iterable[Interval], new: Interval) -> list[Interval]:
    """Return the intervals with a new range, which absorbs adjacent ranges of the same status."""

    def status(each: Interval) -> tuple[object, ...]:
        marks = each.facts.stale_by is not None, each.facts.is_partial, each.facts.is_skipped
        return each.is_range, each.state, each.reason, marks

    kept = []
    for each in intervals:
        is_adjacent = each.nominal_ms == new.begin_ms or each.begin_ms == new.nominal_ms
        if is_adjacent and status(each) == status(new):
            new.start_ms = min(each.begin_ms, new.begin_ms)
            new.nominal_ms = max(each.nominal_ms, new.nominal_ms)
            if each.facts.merged:
                new.note(merged=new.facts.merged + each.facts.merged)
        else:
            kept.append(each)
    return sorted((*kept, new), key=by_time)


def _merged(intervals: Sequence[Interval]) -> Interval:
    """Return a range from the first to the last of these intervals, whose status is unknown."""
    first, last = intervals[0], intervals[-1]
    return Interval(last.nominal_ms, first.begin_ms, last.timezone, reason=FORGOTTEN, is_range=True)


class Ledger(Struct, array_like=True, gc=False):
    """The intervals of one schedule, oldest first. `keep` is its `keep_runs`, or 0."""

    schedule_id: str
    intervals: list[Interval]
    keep: int = 0
    depends_on_past: bool = False
    unplanned: tuple[Interval, ...] = ()  # runs that stand for no interval, such as triggered ones
    fresh_ms: int = 0  # the last success, not counting repairs of old dates
    counted: int = 0  # its part of the tenant's usage
    # The summary of what was forgotten, so that alerts do not depend on the ledger's size: the
    # newest nominal time, the newest one that succeeded, and the failures after that one.
    forgotten_ms: int = 0
    success_ms: int = 0
    failures: int = 0
    last_failure: Interval | None = None
    max_active_runs: int = 0  # The overlap policy applies from this many runs on; 0: one.
    # A pipeline's intervals that lacked the right data when they were trimmed, oldest first. Each
    # stays here until a run of it succeeds or an operator skips it.
    unsettled: tuple[Interval, ...] = ()
    settled: tuple[Interval, ...] = ()  # the other trimmed intervals, as ranges, oldest first
    uses: tuple[TrimmedUse, ...] = ()

    def position(self, nominal_ms: int) -> int:
        """Return the number of intervals that end before this time."""
        return bisect_left(self.intervals, nominal_ms, key=by_time)

    def between(self, from_ms: int, until_ms: int) -> list[Interval]:
        """Return the intervals with nominal times in [from_ms, until_ms)."""
        return self.intervals[self.position(from_ms) : self.position(until_ms)]

    def overlapping(self, from_ms: int, until_ms: int) -> list[Interval]:
        """Return the intervals that share some time with [from_ms, until_ms), including the
        unsettled ones."""
        found = self.intervals[self.position(from_ms + 1) : self.position(until_ms) + 1]
        return [each for each in (*self.unsettled, *found) if each.overlaps(from_ms, until_ms)]

    def trimmed_parts(self, from_ms: int, until_ms: int) -> list[Interval]:
        """Return copies of the trimmed ranges that may have data, cut to this time."""
        return [
            each.part(from_ms, until_ms)
            for each in (*self.settled, *self.unsettled)
            if each.is_trimmed_range and each.overlaps(from_ms, until_ms)
        ]

    def covering(self, nominal_ms: int) -> Interval | None:
        """Return the interval that contains the last moment before this time."""
        at, intervals = self.position(nominal_ms), self.intervals
        is_found = at < len(intervals) and intervals[at].begin_ms < nominal_ms
        return intervals[at] if is_found else None

    def find(self, nominal_ms: int) -> Interval | None:
        found = self.covering(nominal_ms)
        return found if found is not None and found.nominal_ms == nominal_ms else None

    def recorded_at(self, nominal_ms: int) -> Interval | None:
        """Like `covering`, but also search the unsettled intervals."""
        old = (each for each in self.unsettled if each.begin_ms < nominal_ms <= each.nominal_ms)
        return self.covering(nominal_ms) or next(old, None)

    def find_date(self, nominal_ms: int) -> Interval | None:
        """Like `find`, but also search the unsettled intervals."""
        old = (e for e in self.unsettled if e.nominal_ms == nominal_ms and not e.is_range)
        return self.find(nominal_ms) or next(old, None)

    def zone_at(self, nominal_ms: int) -> str:
        """Return the time zone of the interval that ends or starts at this time, or ""."""
        at = self.position(nominal_ms)
        for each in self.intervals[at : at + 1]:
            if nominal_ms in (each.nominal_ms, each.start_ms):
                return each.timezone if nominal_ms == each.nominal_ms else each.start_zone
        return ""

    def awaited_events(self) -> Iterator[str]:
        for each in (*self.unsettled, *self.intervals):
            if each.extra is not None:
                yield from (wait.event for wait in each.extra.unmet if wait.event)

    def sent_events(self) -> Iterator[str]:
        for each in (*self.unsettled, *self.intervals):
            if each.extra is not None:
                yield from (record.name for record in each.extra.sent)

    def find_run(self, run_id: int, nominal_ms: int) -> Interval | None:
        if self.intervals and self.intervals[-1].run_id == run_id:
            return self.intervals[-1]
        found = self.recorded_at(nominal_ms)
        if found is not None and found.run_id == run_id:
            return found
        at = bisect_left(self.unplanned, nominal_ms, key=by_time)
        return next((each for each in self.unplanned[at:] if each.run_id == run_id), None)

    def overlapped_by(self, new: Interval) -> slice:
        """Return the positions of the intervals that `new` would replace."""
        intervals, end = self.intervals, self.position(new.nominal_ms)
        if end < len(intervals) and intervals[end].begin_ms < new.nominal_ms:
            old, end = intervals[end], end + 1
            if (old.start_ms, old.nominal_ms) == (new.start_ms, new.nominal_ms):
                return slice(end - 1, end)
        return slice(bisect_right(intervals, new.begin_ms, key=by_time), end)

    def is_superseded(self, run_id: int, nominal_ms: int) -> bool:
        """Return whether a later run has written this run's date. A triggered run has the date of
        the interval before it or around it. A triggered job may have its own payload, so only a
        backfill supersedes it."""
        found, run = self.covering(nominal_ms), self.find_run(run_id, nominal_ms)
        if run is not None and run.kind == TRIGGERED:
            at = self.position(nominal_ms)
            return any(
                each.run_id > run_id and (run.is_workflow or each.backfill_id)
                for each in self.intervals[max(at - 1, 0) : at + 1]
                if each is found or nominal_ms - LONGEST_DAY_MS < each.nominal_ms < nominal_ms
            )
        if found is None or run is not None:
            return False
        return run_id in found.superseded or (found.nominal_ms == nominal_ms and found.run_id > 0)

    def unfinished_before(self, interval: Interval) -> Interval | None:
        """Return the previous interval unless it has succeeded or was skipped. A hole counts as
        missing."""
        at = self.position(interval.nominal_ms)
        if not at or self.intervals[at - 1].nominal_ms < interval.start_ms:
            start_ms = interval.start_ms
            for each in (*self.unsettled, *self.settled):
                if each.overlaps(start_ms - 1, start_ms):
                    is_finished = each.state == COMPLETED or each in self.settled
                    return None if is_finished else each.part(0, start_ms)
        if not at:  # Only the summary knows the intervals that were trimmed below level 14.
            failure = self.last_failure
            return failure if failure and failure.nominal_ms < interval.nominal_ms else None
        previous = self.intervals[at - 1]
        if previous.nominal_ms < interval.start_ms:
            return Interval(
                interval.start_ms, previous.nominal_ms, interval.timezone, reason=UNRECORDED
            )
        return None if previous.state == COMPLETED or previous.facts.is_skipped else previous

    def is_failure(self, interval: Interval) -> bool:
        """Return whether an interval counts in `failures` and `had_failed`. The rule is part of
        feature level 13. Alerts judge the intervals that the ledger still has by their lateness."""
        if interval.state != MISSING:
            return interval.state == FAILED or (interval.had_failed and interval.state != COMPLETED)
        is_long = interval.nominal_ms - interval.begin_ms >= SHORTEST_DAY_MS
        return interval.reason not in NOT_DROPPED and (is_long or self.keep > 0)

    def forget(self, interval: Interval) -> None:
        """Add an interval that the ledger does not keep to the summary."""
        nominal_ms, failure = interval.nominal_ms, self.last_failure
        if nominal_ms <= self.success_ms or interval.was_passed_over:
            return
        if interval.state == COMPLETED:
            if not self.keep or interval.kind != TRIGGERED:
                self.success_ms = nominal_ms
            if failure is not None and failure.nominal_ms <= self.success_ms:
                self.failures, self.last_failure = 0, None
        elif self.is_failure(interval) or (self.depends_on_past and interval.kind != TRIGGERED):
            self.failures += failure is None or failure.nominal_ms != nominal_ms
            # With `depends_on_past`, the oldest one matters, because it holds back all others.
            if failure is None or (nominal_ms <= failure.nominal_ms) == self.depends_on_past:
                self.last_failure = interval

    def recount_failures(self) -> None:
        """Remove the skipped intervals from the summary, unless only the summary knows its
        failure."""
        if (failure := self.last_failure) is None:
            return
        trimmed = (*self.settled, *self.unsettled)
        if any(each.overlaps(failure.begin_ms, failure.nominal_ms) for each in trimmed):
            self.failures, self.last_failure = 0, None
            for each in self.unsettled:
                self.forget(replace(each))

    def take_trimmed(self, cut: Interval) -> list[Interval]:
        """Remove the time of an interval from the trimmed ones, and return what was there."""
        taken = [
            each.part(cut.begin_ms, cut.nominal_ms) if each.is_range else each
            for each in (*self.settled, *self.unsettled)
            if each.overlaps(cut.begin_ms, cut.nominal_ms)
        ]
        if taken:
            self.settled = tuple(without(self.settled, cut))
            self.unsettled = tuple(without(self.unsettled, cut))
        return taken

    def record_trimmed(self, interval: Interval) -> None:
        """Let an interval beyond the capacity replace the trimmed time that it covers."""
        self.take_trimmed(interval)
        self._record_uses(interval)
        if interval.state == RUNNING or interval.is_skippable:
            self._add_unsettled(replace(interval))
        else:
            self._add_settled(interval)

    def _record_uses(self, user: Interval) -> None:
        uses = {each.key: each for each in self.uses}
        for used in user.facts.dependencies:
            new = TrimmedUse(
                used.schedule_id,
                used.step,
                is_event=bool(used.event),
                from_ms=user.begin_ms,
                until_ms=user.nominal_ms,
                start_offset_ms=used.from_ms - user.begin_ms,
                end_offset_ms=used.until_ms - user.nominal_ms,
            )
            old = uses.pop(new.key, new)
            uses[new.key] = replace(
                new,
                from_ms=min(old.from_ms, new.from_ms),
                until_ms=max(old.until_ms, new.until_ms),
                start_offset_ms=min(old.start_offset_ms, new.start_offset_ms),
                end_offset_ms=max(old.end_offset_ms, new.end_offset_ms),
            )
        self.uses = tuple(uses.values())[-USES_MAX:]

    def assumed_inputs(self, trimmed: Interval) -> tuple[Input, ...]:
        """Return inputs that include those which a trimmed interval had."""
        return tuple(
            Input(
                each.schedule_id,
                trimmed.begin_ms + each.start_offset_ms,
                trimmed.nominal_ms + each.end_offset_ms,
                each.step,
                event=UNKNOWN_EVENT if each.is_event else "",
            )
            for each in self.uses
            if trimmed.overlaps(each.from_ms, each.until_ms)
        )

    def _add_unsettled(self, new: Interval) -> None:
        if new.is_trimmed_range:
            self.unsettled = tuple(_joined(self.unsettled, new))
        else:
            self.unsettled = tuple(sorted((*self.unsettled, new), key=by_time))
        idle = [each for each in self.unsettled if each.state != RUNNING]
        if new.is_skippable and len(idle) > UNSETTLED_MAX:  # A repair must not merge its own dates.
            # The date that holds back the others stays apart, so that it can be skipped alone.
            first = 1 if self.depends_on_past and not idle[0].is_range else 0
            oldest = idle[first : first + len(idle) - UNSETTLED_MAX + 1]
            merged = _merged(oldest)
            merged.note(
                merged=sum(each.facts.merged or 1 for each in oldest),
                stale_by=next((each.facts.stale_by for each in oldest if each.is_stale), None),
            )
            self.take_trimmed(merged)
            self.unsettled = tuple(sorted((*self.unsettled, merged), key=by_time))

    def _add_settled(self, interval: Interval) -> None:
        new = _merged([interval])
        if interval.state == COMPLETED:
            new.state, new.reason, new.ended_ms = COMPLETED, "", interval.ended_ms
        elif interval.reason != FORGOTTEN:
            new.reason = SKIPPED_OLD_DATE
        if interval.facts.is_skipped and new.reason != FORGOTTEN:
            facts = interval.facts
            new.note(is_skipped=True, stale_by=facts.stale_by, is_partial=facts.is_partial)
        settled = _joined(self.settled, new)
        if len(settled) > SETTLED_MAX:
            # Invariant: no range contains an unsettled interval.
            for at, pair in enumerate(pairwise(settled)):
                merged = _merged(pair)
                if not any(e.overlaps(merged.begin_ms, merged.nominal_ms) for e in self.unsettled):
                    settled[at : at + 2] = [merged]
                    break
        self.settled = tuple(settled)


class Omissions(Struct, array_like=True, frozen=True, gc=False):
    """Says which job options of a schedule follow the declaration of its task: all except `given`.

    `given` has paths such as `queue` and `on_success/queue`. `tenant` and `queues` are those of the
    API key that stored the schedule. `has_defaults` is true if some options may come from a
    declaration.
    """

    given: tuple[str, ...] = ()
    tenant: str = ""
    queues: tuple[str, ...] = ()
    has_defaults: bool = False


class ScheduledWorkflow(Struct, array_like=True, frozen=True, gc=False):
    """The workflow that a schedule starts. The schedule's spec has its name, and the schedule's
    payload has the request from which the leader built it: the workflow's definition, or the
    parameters of `template`. `digest` identifies the steps before encryption."""

    steps: Annotated[tuple[StepPlan, ...], Meta(min_length=1, max_length=STEPS_MAX)]
    timeout_ms: Ms = 0
    digest: int = 0
    template: str = ""  # as the request named it
    template_version: str = ""  # a number or a tag; empty: the active version

    def __post_init__(self) -> None:
        SubmitWorkflow("", self.steps)  # checks the order of the steps
