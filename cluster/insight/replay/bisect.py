"""Finds the log entry at which a condition became true, and the operator actions before it.

Snapshots are few and expensive to load. The search first finds the two snapshots between which the
condition began, and then replays that interval entry by entry.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterator
from functools import cache
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from cluster.machine import views
from cluster.machine.ids_after_restore import IDS_APART
from cluster.machine.jobs.created_by_tag import split_tags
from cluster.machine.shared_value_types import JobSpec
from cluster.machine.state import State

from .condition_language import NamedResource, OldestJobCondition, parse_condition, similar_names
from .operator_actions import CLUSTER, ActionCollector, OperatorAction
from .recorded_log import RecordedLog, StartingState, Step, replay

MINUTE_MS = 60_000
MINUTES_KEPT = 10
TOP_SUBMITTERS = 3

SUSPECTS = 10


class SubmitterCount(NamedTuple):
    """The number of jobs that one submitter sent for a task. `by` is a person, a schedule or the
    cluster, and is empty without access control."""

    by: str
    task: str
    jobs: int


class Arrivals:
    """Counts who submitted jobs to a queue or task in the last ten minutes of a replay."""

    def __init__(self, state: State, about: NamedResource) -> None:
        self._state = state
        self._about = about
        self._next_id = state.next_job_id
        self._minutes: deque[tuple[int, Counter[tuple[str, str]]]] = deque(maxlen=MINUTES_KEPT)

    def take(self) -> None:
        """Counts the jobs created by the entry that was just applied."""
        first, self._next_id = self._next_id, self._state.next_job_id
        # A restore, or joining a group of cells, skips millions of ids without creating jobs.
        if not 0 < self._next_id - first < IDS_APART:
            return
        minute = self._state.now_ms // MINUTE_MS
        if not self._minutes or self._minutes[-1][0] != minute:
            self._minutes.append((minute, Counter()))
        for spec, jobs, schedule in _specs(self._state, first, self._next_id):
            if self._about.has(spec):
                by = split_tags(spec)[1] or self._by_itself(schedule)
                self._minutes[-1][1][by, spec.name] += jobs

    def _by_itself(self, schedule: str) -> str:
        """Names the submitter of jobs without an author, such as schedule runs and workflow
        steps."""
        if schedule:
            return f"schedule {schedule}"
        return CLUSTER if views.access_activation(self._state) is not None else ""

    def top_submitters(self) -> list[SubmitterCount]:
        """Returns the top submitters of the last minutes, largest first."""
        since = self._state.now_ms // MINUTE_MS - MINUTES_KEPT
        total: Counter[tuple[str, str]] = Counter()
        for minute, counts in self._minutes:
            if minute > since:
                total.update(counts)
        return [
            SubmitterCount(by, task, jobs) for (by, task), jobs in total.most_common(TOP_SUBMITTERS)
        ]


def _specs(state: State, job_id: int, end: int) -> Iterator[tuple[JobSpec, int, str]]:
    """Yields (spec, count, schedule id) for the live jobs with ids from `job_id` to before
    `end`."""
    jobs = state.tables.jobs
    while job_id < end:
        entry, count = jobs.find(job_id), 1
        if entry is not None:
            count = min(entry.end, end) - job_id
            yield (
                entry.spec_row.spec,
                count,
                entry.extra.schedule_id if entry.extra is not None else "",
            )
        job_id += count


class Range(NamedTuple):
    """A time range in epoch milliseconds. `to_ms` may be infinite."""

    from_ms: float
    to_ms: float


class BisectResult(Struct, frozen=True):
    """The result of a search that found when the condition last became true: at log entry `index`,
    or in the idle time before it.

    `did` are the related operator actions in that entry, and `before` the earlier ones, newest
    first. The condition became true `times` times in this snapshot interval, first at `first_ms`.
    """

    index: int
    at_ms: int
    did: list[OperatorAction]
    before: list[OperatorAction]
    arrived: list[SubmitterCount]
    times: int
    first_ms: int


class NotFound(Struct, frozen=True):
    """The condition never changed to true. `already_ms` is the start of the search if it held from
    then, or else 0. `before` are related actions, newest first. `similar_names` suggests names if
    the condition's name does not exist at the end of the log."""

    already_ms: int = 0
    before: list[OperatorAction] = []
    similar_names: list[str] = []


class _Interval(NamedTuple):
    """The log from one snapshot to the next, or to the end."""

    start: StartingState
    following: StartingState | None


def find(record: RecordedLog, text: str, wanted: Range) -> BisectResult | NotFound:
    """Finds the last time that the condition `text` became true. Raises BackupError and
    ConditionError."""
    starts = [each for each in record.starts if each.at_ms <= wanted.to_ms]
    first = sum(each.at_ms <= wanted.from_ms for each in starts) or 1
    starts = starts[first - 1 :] or record.starts[:1]
    intervals = [_Interval(*each) for each in zip(starts, [*starts[1:], None], strict=True)]
    state = intervals[-1].start.load()
    if len(intervals) > 1 and parse_condition(text).holds(state):
        place = _last_began(intervals, text)
        if place is not None:
            return _search(record, text, intervals[place], intervals[place].start.load(), wanted)
        # a schedule may have existed only between two snapshots
        if parse_condition(text).about.kind != "schedule":
            del intervals[1:-1]
    found = _search(record, text, intervals[-1], state, wanted)
    for interval in intervals[-2::-1]:
        if isinstance(found, BisectResult):
            break
        earlier = _search(record, text, interval, interval.start.load(), wanted)
        if isinstance(earlier, NotFound):  # the last interval has the most complete actions
            earlier = replace(found, already_ms=earlier.already_ms)
        found = earlier
    return found


def _last_began(intervals: list[_Interval], text: str) -> int | None:
    """Returns the interval in which the condition became true, given that it holds at the last
    snapshot.

    Searches backwards exponentially and then bisects. If that finds no snapshot where the condition
    is false, checks all of them. Returns None if it holds in every snapshot.
    """

    @cache
    def holds(place: int) -> bool:
        return parse_condition(text).holds(intervals[place].start.load())

    high, step = len(intervals) - 1, 1
    while holds(low := max(high - step, 0)):
        if not low:
            between = range(len(intervals) - 2, 0, -1)
            return next((place for place in between if not holds(place)), None)
        high, step = low, 2 * step
    while high - low > 1:
        middle = (low + high) // 2
        high, low = (middle, low) if holds(middle) else (high, middle)
    return low


class _Watch:
    """Evaluates a condition during a replay and remembers when it last became true."""

    def __init__(self, text: str, state: State, wanted: Range) -> None:
        self._condition = parse_condition(text)
        self._state = state
        self._wanted = wanted
        self._acts, self._arrivals = ActionCollector(state), Arrivals(state, self._condition.about)
        self._found: BisectResult | NotFound = NotFound()
        self._holds: bool | None = None

    def begin(self, at_ms: int) -> None:
        """Evaluates the condition for the first time, as the baseline for changes."""
        self._holds = self._condition.holds(self._state) or self._waited_until(at_ms) is not None
        self._found = NotFound(at_ms if self._holds else 0)

    def before(self, step: Step) -> None:
        """Checks, before an entry is applied, whether the searched time range began or the
        condition became true in the idle time since the previous entry."""
        from_ms, to_ms = self._wanted
        if step.batch.now_ms >= from_ms:
            if self._holds is None:
                self.begin(round(from_ms))
            at_ms = None if self._holds else self._waited_until(min(step.batch.now_ms, to_ms))
            if at_ms is not None:
                self._began(step.index, max(at_ms, self._state.now_ms), [])
        self._acts.observe(step)

    def after(self, step: Step) -> None:
        did = self._acts.take(step)
        self._arrivals.take()
        if self._holds is None:
            return
        if not self._condition.holds(self._state):
            self._holds = False
        elif not self._holds:
            self._began(step.index, self._state.now_ms, did)

    def _waited_until(self, now_ms: float) -> int | None:
        """Returns when an `oldest` condition became true; no other kind changes between entries."""
        if not isinstance(self._condition, OldestJobCondition):
            return None
        return self._condition.since_ms(self._state, round(now_ms))

    def _began(self, index: int, at_ms: int, did: list[OperatorAction]) -> None:
        about, last = self._condition.about, self._found
        times, first_ms = (
            (last.times + 1, last.first_ms) if isinstance(last, BisectResult) else (1, at_ms)
        )
        before = [act for act in self._acts.actions_affecting(about, SUSPECTS) if act not in did]
        did = [act for act in did if act.affects(about)]
        self._found = BisectResult(
            index, at_ms, did, before, self._arrivals.top_submitters(), times, first_ms
        )
        self._holds = True

    def result(self) -> BisectResult | NotFound:
        if isinstance(self._found, BisectResult):
            return self._found
        about = self._condition.about
        before = self._acts.actions_affecting(about, SUSPECTS)
        return replace(
            self._found,
            before=before,
            similar_names=[] if before else similar_names(self._state, about),
        )


def _search(
    record: RecordedLog, text: str, interval: _Interval, state: State, wanted: Range
) -> BisectResult | NotFound:
    watch = _Watch(text, state, wanted)
    if max(state.now_ms, interval.start.at_ms) >= wanted.from_ms:
        watch.begin(interval.start.at_ms)
    for step in replay(record, interval.start, state, watch.before, interval.following):
        if step.batch.now_ms > wanted.to_ms:
            break
        watch.after(step)
    return watch.result()
