"""Finds the log entry at which a condition became true, and the operator actions before it.

Snapshots are few and expensive to load. The search first finds the two snapshots between which the
condition began, and then replays that interval entry by entry.
"""

from collections import Counter, deque
from collections.abc import Iterator
from functools import cache
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from cluster.machine import views
from cluster.machine.reducers.nodes.ids_after_restore import ID_SKIP_UNIT
from cluster.machine.state import State
from cluster.machine.stored.jobs.rows import JobSpec

from .condition_language import NamedResource, OldestJobCondition, parse_condition, similar_names
from .operator_actions import CLUSTER_ACTOR, ActionCollector, OperatorAction
from .recorded_log import AppliedEntry, RecordedLog, StartingState, replay

MINUTE_MS = 60_000
MINUTES_KEPT = 10
TOP_SUBMITTERS = 3

ACTIONS_MAX = 10


class SubmitterCount(NamedTuple):
    """The number of jobs that one submitter sent for a task. `by` is a person, a schedule or the
    cluster, and is empty without access control."""

    by: str
    task: str
    jobs: int


class SubmissionCounter:
    """Counts who submitted jobs to a queue or task in the last ten minutes of a replay."""

    def __init__(self, state: State, resource: NamedResource) -> None:
        self._state = state
        self._resource = resource
        self._next_id = state.next_job_id
        self._minutes: deque[tuple[int, Counter[tuple[str, str]]]] = deque(maxlen=MINUTES_KEPT)

    def count_entry(self) -> None:
        """Counts the jobs created by the entry that was just applied."""
        first, self._next_id = self._next_id, self._state.next_job_id
        # A restore, or joining a group of cells, skips millions of ids without creating jobs.
        if not 0 < self._next_id - first < ID_SKIP_UNIT:
            return
        minute = self._state.now_ms // MINUTE_MS
        if not self._minutes or self._minutes[-1][0] != minute:
            self._minutes.append((minute, Counter()))
        for spec, jobs, schedule in _specs(self._state, first, self._next_id):
            if self._resource.matches(spec):
                submitter = spec.created_by or self._implicit_submitter(schedule)
                self._minutes[-1][1][submitter, spec.name] += jobs

    def _implicit_submitter(self, schedule: str) -> str:
        """Names the submitter of jobs without an author, such as schedule runs and workflow
        steps."""
        if schedule:
            return f"schedule {schedule}"
        return CLUSTER_ACTOR if views.access_activation(self._state) is not None else ""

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


class TimeRange(NamedTuple):
    """A time range in epoch milliseconds. `to_ms` may be infinite."""

    from_ms: float
    to_ms: float


class BisectResult(Struct, frozen=True):
    """The result of a search that found when the condition last became true: at log entry `index`,
    or in the idle time before it.

    `did` are the related operator actions in that entry, and `before_entry` the earlier ones,
    newest first. The condition became true `times` times in this snapshot interval, first at
    `first_ms`.
    """

    index: int
    at_ms: int
    did: list[OperatorAction]
    before: list[OperatorAction]
    arrived: list[SubmitterCount]
    times: int
    first_ms: int


class BisectNotFound(Struct, frozen=True):
    """The condition never changed to true. `already_ms` is the start of the search if it held from
    then, or else 0. `before_entry` are related actions, newest first. `similar_names` suggests
    names if the condition's name does not exist at the end of the log."""

    already_ms: int = 0
    before: list[OperatorAction] = []
    similar_names: list[str] = []


class _Interval(NamedTuple):
    """The log from one snapshot to the next, or to the end."""

    start: StartingState
    following: StartingState | None


def bisect_log(
    recorded_log: RecordedLog, text: str, time_range: TimeRange
) -> BisectResult | BisectNotFound:
    """Finds the last time that the condition `text` became true. Raises BackupError and
    ConditionError."""
    starts = [each for each in recorded_log.starts if each.at_ms <= time_range.to_ms]
    first = sum(each.at_ms <= time_range.from_ms for each in starts) or 1
    starts = starts[first - 1 :] or recorded_log.starts[:1]
    intervals = [_Interval(*each) for each in zip(starts, [*starts[1:], None], strict=True)]
    state = intervals[-1].start.load()
    if len(intervals) > 1 and parse_condition(text).holds(state):
        position = _find_interval(intervals, text)
        if position is not None:
            return _search(
                recorded_log,
                text,
                intervals[position],
                intervals[position].start.load(),
                time_range,
            )
        # a schedule may have existed only between two snapshots
        if parse_condition(text).about.kind != "schedule":
            del intervals[1:-1]
    result = _search(recorded_log, text, intervals[-1], state, time_range)
    for interval in intervals[-2::-1]:
        if isinstance(result, BisectResult):
            break
        earlier = _search(recorded_log, text, interval, interval.start.load(), time_range)
        if isinstance(earlier, BisectNotFound):  # the last interval has the most complete actions
            earlier = replace(result, already_ms=earlier.already_ms)
        result = earlier
    return result


def _find_interval(intervals: list[_Interval], text: str) -> int | None:
    """Returns the interval in which the condition became true, given that it holds at the last
    snapshot.

    Searches backwards exponentially and then bisects. If that finds no snapshot where the condition
    is false, checks all of them. Returns None if it holds in every snapshot.
    """

    @cache
    def holds(position: int) -> bool:
        return parse_condition(text).holds(intervals[position].start.load())

    high, step = len(intervals) - 1, 1
    while holds(low := max(high - step, 0)):
        if not low:
            between = range(len(intervals) - 2, 0, -1)
            return next((position for position in between if not holds(position)), None)
        high, step = low, 2 * step
    while high - low > 1:
        middle = (low + high) // 2
        high, low = (middle, low) if holds(middle) else (high, middle)
    return low


class _ConditionWatch:
    """Evaluates a condition during a replay and remembers when it last became true."""

    def __init__(self, text: str, state: State, time_range: TimeRange) -> None:
        self._condition = parse_condition(text)
        self._state = state
        self._time_range = time_range
        self._actions, self._submissions = (
            ActionCollector(state),
            SubmissionCounter(state, self._condition.about),
        )
        self._result: BisectResult | BisectNotFound = BisectNotFound()
        self._holds: bool | None = None

    def begin(self, at_ms: int) -> None:
        """Evaluates the condition for the first time, as the baseline for changes."""
        self._holds = (
            self._condition.holds(self._state) or self._wait_exceeded_ms(at_ms) is not None
        )
        self._result = BisectNotFound(at_ms if self._holds else 0)

    def before_entry(self, step: AppliedEntry) -> None:
        """Checks, before an entry is applied, whether the searched time range began or the
        condition became true in the idle time since the previous entry."""
        from_ms, to_ms = self._time_range
        if step.batch.now_ms >= from_ms:
            if self._holds is None:
                self.begin(round(from_ms))
            at_ms = None if self._holds else self._wait_exceeded_ms(min(step.batch.now_ms, to_ms))
            if at_ms is not None:
                self._record_onset(step.index, max(at_ms, self._state.now_ms), [])
        self._actions.observe(step)

    def after_entry(self, step: AppliedEntry) -> None:
        entry_actions = self._actions.collect(step)
        self._submissions.count_entry()
        if self._holds is None:
            return
        if not self._condition.holds(self._state):
            self._holds = False
        elif not self._holds:
            self._record_onset(step.index, self._state.now_ms, entry_actions)

    def _wait_exceeded_ms(self, now_ms: float) -> int | None:
        """Returns when an `oldest` condition became true; no other kind changes between entries."""
        if not isinstance(self._condition, OldestJobCondition):
            return None
        return self._condition.since_ms(self._state, round(now_ms))

    def _record_onset(self, index: int, at_ms: int, entry_actions: list[OperatorAction]) -> None:
        resource, previous = self._condition.about, self._result
        times, first_ms = (
            (previous.times + 1, previous.first_ms)
            if isinstance(previous, BisectResult)
            else (1, at_ms)
        )
        earlier_actions = [
            action
            for action in self._actions.actions_affecting(resource, ACTIONS_MAX)
            if action not in entry_actions
        ]
        entry_actions = [action for action in entry_actions if action.affects(resource)]
        self._result = BisectResult(
            index=index,
            at_ms=at_ms,
            did=entry_actions,
            before=earlier_actions,
            arrived=self._submissions.top_submitters(),
            times=times,
            first_ms=first_ms,
        )
        self._holds = True

    def result(self) -> BisectResult | BisectNotFound:
        if isinstance(self._result, BisectResult):
            return self._result
        resource = self._condition.about
        earlier_actions = self._actions.actions_affecting(resource, ACTIONS_MAX)
        return replace(
            self._result,
            before=earlier_actions,
            similar_names=[] if earlier_actions else similar_names(self._state, resource),
        )


def _search(
    recorded_log: RecordedLog, text: str, interval: _Interval, state: State, time_range: TimeRange
) -> BisectResult | BisectNotFound:
    watch = _ConditionWatch(text, state, time_range)
    if max(state.now_ms, interval.start.at_ms) >= time_range.from_ms:
        watch.begin(interval.start.at_ms)
    for step in replay(recorded_log, interval.start, state, watch.before_entry, interval.following):
        if step.batch.now_ms > time_range.to_ms:
            break
        watch.after_entry(step)
    return watch.result()
