"""The ledger of a schedule: its data intervals in order, each with its latest run or with the
reason why it has none.

An interval keeps its bounds when the schedule's timing changes, and the next interval starts where
the last one ended. Lists, alerts, sensors and backfills read it, and `ledger_updates` writes it.

From feature level 14 on, a pipeline's ledger still knows the intervals that it has *trimmed*. The
late ones are `unsettled`. The others are `settled`, and merge into ranges whose inputs are known
only as `uses`. A change of an input moves the affected part of a range back to `unsettled`.

Invariant: intervals do not overlap, unless they were recorded below feature level 13. Time that no
interval covers is a *hole*, such as the months between a backfill and the schedule's creation.

The current timing divides settled ranges into dates, even if they ran under an earlier timing.
Beyond 100 late dates, the oldest merge into one range with an estimated count. When a run is
superseded, the dead letters of its undos and teardowns stay until they are purged, but cannot be
replayed.

Missing dates are not late if they lie before the schedule's creation, or if the schedule was
removed from the code. The status `superseded` marks the rest of an interval that a backfill with
the current timing has replaced in part. A skipped date keeps its status, and a new run ends the
skip.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from operator import attrgetter
from typing import TYPE_CHECKING, Any

from msgspec import Struct
from msgspec.structs import replace

from cluster.machine.base.feature_levels import LEVEL_14, LEVEL_15
from cluster.machine.base.snapshot_record_splitting import DictRecords, chunks_by_weight
from cluster.machine.base.tenant_row_quotas import TenantUsage, prefix_owner
from cluster.machine.jobs.lifecycle import COMPLETED, FAILED, RUNNING
from cluster.machine.schedules.event_index import EventIndex
from quorate.wire.schedule_logical_time import LogicalTime

if TYPE_CHECKING:
    from cluster.machine.state import State
    from cluster.machine.time.correct_one_timestamp import ClockCorrection

# When the schedules with `keep_runs` have INTERVALS_MAX intervals, each is cut to an equal share,
# unless its tenant has at most INTERVALS_SHARE.
INTERVALS_MAX, INTERVALS_SHARE, SHARE_MIN = 1_000_000, 20_000, 10
# The other schedules divide DEFAULT_TOTAL intervals equally, within these bounds for each.
DEFAULT_TOTAL, DEFAULT_MIN, DEFAULT_MAX = 200_000, 2, 100
SUPERSEDED_MAX = 10  # ids of earlier runs per interval
INPUTS_MAX = 100  # upstream schedules and steps per interval
INPUT_RUNS_MAX = 31  # ids of upstream runs per input
UNSETTLED_MAX = 100  # late intervals beyond a ledger's capacity; older ones merge into a range
SETTLED_MAX = 100  # ranges beyond a ledger's capacity; older ones merge, and lose their status
USES_MAX = 2 * INPUTS_MAX  # upstream schedules and steps of all trimmed intervals
ENCODED_BYTES = 90  # of an interval in a snapshot
SHORTEST_DAY_MS, LONGEST_DAY_MS = 23 * 3_600_000, 25 * 3_600_000
SAME_DATE_MS = 3 * LONGEST_DAY_MS  # Times with one date are closer than this, in any two zones.

MISSING = -1  # the state of an interval without a run
TRIGGERED = "triggered"
# Reasons for a missing interval, besides those of the schedule's events.
WAITING, IN_BACKFILL, SUPERSEDED = "waiting", "backfill", "superseded"
CHANGED, UNRECORDED, FORGOTTEN = "changed", "unrecorded", "forgotten"
NOT_DROPPED = frozenset((WAITING, IN_BACKFILL, SUPERSEDED, UNRECORDED, "paused", "ran_ahead"))
MAY_HAVE_RUN = frozenset((SUPERSEDED, UNRECORDED, FORGOTTEN, "ran_ahead"))
SKIPPED_OLD_DATE = "skipped"  # A trimmed interval loses its earlier reason.
UNKNOWN_EVENT = "*"  # in the assumed inputs of a trimmed interval

by_time = attrgetter("nominal_ms")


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


class Ledgers:
    """The table of ledgers, by schedule id. A schedule gets its row when it first needs one."""

    section = "schedule_ledgers"
    record = list[Ledger]

    def __init__(self) -> None:
        self.by_id: dict[str, Ledger] = {}
        self.usage = TenantUsage()
        # By upstream schedule and its user: the earliest start and the latest end of an input,
        # relative to the nominal time of its user. It only narrows a search, so it never shrinks.
        self._reach: dict[str, dict[str, tuple[int, int]]] = {}
        self.awaiting = EventIndex()  # of unmet waits
        self.sending = EventIndex()

    def __len__(self) -> int:
        return len(self.by_id)

    def put(self, ledger: Ledger) -> None:
        self.by_id[ledger.schedule_id] = ledger
        self.usage.add(prefix_owner(ledger.schedule_id), ledger.counted)
        for each in (*ledger.unsettled, *ledger.intervals):
            if each.extra is not None:
                self.index_inputs(ledger, each)
        self.awaiting.reset(ledger.schedule_id, ledger.awaited_events())
        self.sending.reset(ledger.schedule_id, ledger.sent_events())
        for use in ledger.uses:
            self._reach.setdefault(use.schedule_id, {}).setdefault(ledger.schedule_id, (0, 0))

    def drop(self, schedule_id: str) -> None:
        if (ledger := self.by_id.pop(schedule_id, None)) is not None:
            self.usage.add(prefix_owner(schedule_id), -ledger.counted)
            self.awaiting.reset(schedule_id)
            self.sending.reset(schedule_id)
            for upstream_id in [key for key, users in self._reach.items() if schedule_id in users]:
                del self._reach[upstream_id][schedule_id]
                if not self._reach[upstream_id]:
                    del self._reach[upstream_id]

    def index_inputs(self, ledger: Ledger, interval: Interval) -> None:
        """Let `possible_users` find this interval. Call this after its inputs have grown."""
        for each in interval.facts.dependencies:
            users = self._reach.setdefault(each.schedule_id, {})
            start, end = each.from_ms - interval.nominal_ms, each.until_ms - interval.nominal_ms
            earliest, latest = users.get(ledger.schedule_id, (start, end))
            users[ledger.schedule_id] = min(earliest, start), max(latest, end)

    def has_users(self, schedule_id: str) -> bool:
        return schedule_id in self._reach

    def readers(self, schedule_id: str) -> list[Ledger]:
        """Return the ledgers that may have used this schedule."""
        return [self.by_id[user_id] for user_id in sorted(self._reach.get(schedule_id, ()))]

    def possible_users(self, schedule_id: str, used: Interval) -> Iterator[tuple[Ledger, Interval]]:
        """Yield the intervals of all schedules that may have this interval among their inputs."""
        for user_id, (earliest, latest) in sorted(self._reach.get(schedule_id, {}).items()):
            ledger = self.by_id[user_id]
            recent = ledger.between(used.begin_ms - latest, used.nominal_ms - earliest)
            for each in (*ledger.unsettled, *recent):
                yield ledger, each

    def depends_on_past(self, schedule_id: str) -> bool:
        return schedule_id in self.by_id and self.by_id[schedule_id].depends_on_past

    def records_in_parts(self) -> DictRecords:
        return DictRecords([self.by_id], lambda rows: chunks_by_weight(rows.values(), _bytes))

    def records(self) -> Iterator[object]:
        return iter(self.records_in_parts())

    def load(self, record: list[Ledger]) -> None:
        texts: dict[str, str] = {}  # A decoder makes a new string for each interval.
        for ledger in record:
            for each in ledger.intervals:
                each.timezone = texts.setdefault(each.timezone, each.timezone)
                each.kind = texts.setdefault(each.kind, each.kind)
            self.put(ledger)

    def set_back(self, shift: ClockCorrection) -> None:
        """Remove the intervals that have not ended yet. Their runs saw no complete data, so they
        stay only as unplanned runs."""
        for ledger in self.by_id.values():
            for each in (*ledger.settled, *ledger.unsettled, *ledger.intervals, *ledger.unplanned):
                each.started_ms = shift.correct_past(each.started_ms)
                each.ended_ms = shift.correct_past(each.ended_ms)
                if each.extra is not None:
                    each.note(
                        succeeded_ms=shift.correct_past(each.extra.succeeded_ms),
                        reopened_ms=shift.correct_past(each.extra.reopened_ms),
                    )
            at = ledger.position(shift.to_ms + 1)
            early = [each for each in ledger.intervals[at:] if each.run_id]
            del ledger.intervals[at:]
            ledger.unplanned = tuple(sorted((*ledger.unplanned, *early), key=by_time))
            ledger.unsettled = tuple(e for e in ledger.unsettled if e.nominal_ms <= shift.to_ms)
            ledger.settled = tuple(
                each.part(0, shift.to_ms) for each in ledger.settled if each.begin_ms < shift.to_ms
            )
            ledger.fresh_ms = shift.correct_past(ledger.fresh_ms)
            ledger.forgotten_ms = min(ledger.forgotten_ms, shift.to_ms)
            ledger.success_ms = min(ledger.success_ms, shift.to_ms)
            if ledger.last_failure is not None and ledger.last_failure.nominal_ms > shift.to_ms:
                ledger.failures, ledger.last_failure = 0, None

    def check(self) -> None:
        for ledger in self.by_id.values():
            name, times = f"ledger {ledger.schedule_id}", [*map(by_time, ledger.intervals)]
            assert times == sorted({*times}), f"{name}: unordered intervals"
            assert len(times) <= (ledger.keep or DEFAULT_MAX), f"{name}: too many intervals"
            for each in ledger.intervals:
                assert (each.state == MISSING) == (not each.run_id), f"{name}: wrong state"
            for one, other in pairwise(sorted((*ledger.settled, *ledger.unsettled), key=by_time)):
                assert one.nominal_ms <= other.begin_ms, f"{name}: trimmed intervals overlap"
        total = sum(ledger.counted for ledger in self.by_id.values())
        assert total == self.usage.total, "wrong count of intervals"


def _pass_zone_on(trimmed: Interval, later: Interval) -> None:
    if later.start_ms == trimmed.nominal_ms and not later.is_range:
        later.note(start_timezone=trimmed.timezone)


def _ran_or_was_due(state: State, ledger: Ledger, interval: Interval) -> bool:
    """Return False for an old interval that a backfill has only reserved."""
    row = state.tables.schedules.get(ledger.schedule_id)
    due_from_ms = max(ledger.forgotten_ms + 1, 0 if row is None else row.created_ms)
    return interval.run_id > 0 or interval.nominal_ms >= due_from_ms


def _size(ledger: Ledger) -> int:
    return len(ledger.intervals) + len(ledger.unplanned)


def _bytes(ledgers: Sequence[Ledger]) -> int:
    return ENCODED_BYTES * sum(
        _size(each) + len(each.unsettled) + len(each.settled) + len(each.uses) for each in ledgers
    )


def ledger_capacity(state: State, ledger: Ledger) -> int:
    """Return how many intervals the ledger may keep. It may keep as many unplanned runs."""
    if not ledger.keep:
        return min(max(DEFAULT_TOTAL // len(state.tables.schedules), DEFAULT_MIN), DEFAULT_MAX)
    owner, added = prefix_owner(ledger.schedule_id), _size(ledger) - ledger.counted
    if state.tables.ledgers.usage.has_room(
        state, owner, added, limit=INTERVALS_MAX, share=INTERVALS_SHARE
    ):
        return ledger.keep
    share = max(INTERVALS_MAX // len(state.tables.run_index), SHARE_MIN)
    return min(ledger.keep, max(share, len(ledger.intervals) - 2 * added))  # shrinks gradually


def trim_ledger(state: State, ledger: Ledger) -> None:
    """Forget the oldest intervals beyond the capacity. Call this after a ledger has grown."""
    capacity = ledger_capacity(state, ledger)
    intervals = ledger.intervals
    while len(intervals) > capacity:
        oldest = intervals.pop(0)
        if intervals and intervals[0].timezone != oldest.timezone and state.level >= LEVEL_15:
            _pass_zone_on(oldest, intervals[0])
        if ledger.keep and state.level >= LEVEL_14 and _ran_or_was_due(state, ledger, oldest):
            ledger.record_trimmed(oldest)
        ledger.forgotten_ms = max(ledger.forgotten_ms, oldest.nominal_ms)
        ledger.forget(oldest)
    if ledger.unplanned:
        for oldest in ledger.unplanned[:-capacity]:
            ledger.forget(oldest)
        ledger.unplanned = ledger.unplanned[-capacity:]
    if ledger.keep or ledger.counted:
        size = _size(ledger) if ledger.keep else 0
        state.tables.ledgers.usage.add(prefix_owner(ledger.schedule_id), size - ledger.counted)
        ledger.counted = size
