"""Runs the simulation, builds the forecast's result, and finds how many more slots would suffice.

It runs in the forked child. Each candidate number of slots needs another simulation.
"""

from __future__ import annotations

import time
from collections import defaultdict, deque
from collections.abc import Callable, Container, Iterable, Iterator
from math import inf
from typing import Any

from msgspec import Struct

from cluster.insight.forecast.child_job_wait_model import IF_IT_WAITS, UNLINKED_CHILDREN
from cluster.insight.forecast.dependency_graph import TrackedRun
from cluster.insight.forecast.discrete_time_model import Answer, ModelInput, QueueProjection, run
from cluster.insight.forecast.simulation_input import ForecastInput

SEARCH_S = 2.0  # CPU time limit of the search for more slots
SEARCH_TIMEOUT_S = 10.0  # wall time limit on a busy machine; the whole request times out at 20 s
MORE_MAX = 20  # search up to this multiple of the current slots
LAST_PART = 4  # growth is measured over the last quarter of the horizon
# widens the margin, as a few days miss the longest run times; calibrated by simulation
UNSEEN = 1.8
HOUR_MS = 3_600_000


class QueueResult(Struct, array_like=True):
    """The forecast for one queue. Times are epoch ms. `waits` is the backlog at even intervals up
    to the horizon. `unknown` lists the reasons why the time until empty cannot be predicted."""

    queue: str
    waiting: int
    empty_ms: float | None
    most: int
    most_ms: float
    waits: list[int]
    growth: float  # jobs per hour near the horizon, if a backlog remains
    held_by: str
    more_slots: int | None = None
    unknown: list[str] = []
    unlike: tuple[int, int] | None = None
    delayed: list[int] = []  # existing jobs that are not due yet, at the same intervals
    left: int = 0  # backlog at the horizon
    sample_warnings: list[str] = []  # a warning if the estimate is based on few runs


class RunResult(Struct, array_like=True):
    what: str
    name: str
    queues: tuple[str, ...]
    start_ms: float
    end_ms: float | None
    due_ms: float | None
    in_time: bool | None
    waits_for: str
    more_slots: int | None = None
    unknown: list[str] = []
    late_ms: float | None = None  # 90th percentile of the finish time
    workflows: int = 0  # number with this name; the last to finish is reported
    sample_warnings: list[str] = []
    needs: tuple[str, ...] = ()  # queues of its child jobs
    guesses: list[str] = []  # assumptions about its child jobs


class ForecastResult(Struct, array_like=True):
    at_ms: int
    horizon_ms: float
    queues: list[QueueResult]
    runs: list[RunResult]
    pools: dict[str, tuple[int, int]]  # (workers, slots) of the pools that the caller may see
    knows_day: bool
    is_cut: bool
    waiting: list[int] = []  # in all queues, due or not, at even steps
    workers_change: bool = False  # the number of workers usually changes within the horizon


Fits = Callable[[Answer], bool]


def run_forecast(forecast_input: ForecastInput, now_ms: int) -> ForecastResult:
    """Runs the simulation and returns a self-contained result."""
    outlook = forecast_input.outlook
    more, uncertainties = _SlotSearch(outlook), Uncertainties(forecast_input)
    answer = more.answer
    queues = [
        _queue(forecast_input, name, course, now_ms, more, uncertainties)
        for name, course in sorted(answer.queues.items())
    ]
    runs = [
        _run(forecast_input, group, answer, now_ms, more, uncertainties)
        for group in _grouped(forecast_input.named)
    ]
    pools: dict[str, tuple[int, int]] = {}
    for pool in outlook.pools:
        if pool.name:
            workers, slots = pools.get(pool.name, (0, 0))
            pools[pool.name] = workers + pool.workers, slots + pool.slots
    return ForecastResult(
        now_ms, outlook.horizon_ms, queues, runs, pools, forecast_input.knows_day,
        forecast_input.is_cut,
        workers_change=any(pool.changes for pool in outlook.pools),
    )  # fmt: skip


def _queue(
    forecast_input: ForecastInput,
    name: str,
    course: QueueProjection,
    now_ms: int,
    more: _SlotSearch,
    uncertainties: Uncertainties,
) -> QueueResult:
    waits, hours = course.waits, forecast_input.outlook.horizon_ms / HOUR_MS
    back = len(waits) // LAST_PART
    growth = (waits[-1] - waits[-1 - back]) / (hours * back / (len(waits) - 1))
    held = course.held.most_common(1)
    result = QueueResult(
        name, forecast_input.waiting[name],
        None if course.empty_ms is None else now_ms + course.empty_ms,
        course.most, now_ms + course.most_ms, waits, growth if waits[-1] else 0.0,
        held[0][0] if held and course.most else "",
        unknown=uncertainties.before(course.empty_ms, (name,)),
        unlike=forecast_input.unlike.get(name),
        delayed=_delayed(
            forecast_input.later.get(name, {}), forecast_input.outlook.horizon_ms, len(waits)
        ),
        sample_warnings=uncertainties.small_sample_warnings(course.empty_ms, (name,)),
    )  # fmt: skip
    if course.empty_ms is None and course.waiting:
        result.more_slots = more.find(name, lambda a: a.queues[name].empty_ms is not None)
    return result


def _delayed(later: dict[float, int], horizon_ms: float, count: int) -> list[int]:
    left, found = sum(later.values()), []
    due = deque(sorted(later.items()))
    for step in range(count):
        while due and due[0][0] <= step * horizon_ms / (count - 1):
            left -= due.popleft()[1]
        found.append(left)
    return found


def _is_late(each: TrackedRun, answer: Answer, horizon_ms: float) -> bool | None:
    """Returns whether a run misses its deadline, or None if that is unknown or it has no
    deadline."""
    ended_ms = answer.ended_ms[each.part]
    if each.due_ms is None or each.waits_for:
        return None
    if ended_ms is None:
        return True if each.due_ms <= horizon_ms else None
    return ended_ms > each.due_ms


def _grouped(named: list[TrackedRun]) -> list[list[TrackedRun]]:
    """Groups the runs by schedule and the workflows by name."""
    found = defaultdict[tuple[Any, ...], list[TrackedRun]](list)
    for each in named:
        found[each.what, each.name, each.queues, each.waits_for].append(each)
    return [*found.values()]


def _first(group: list[TrackedRun], answer: Answer, horizon_ms: float) -> TrackedRun:
    """Picks the run to report. For a schedule, it is the first late run, or else the next run. For
    workflows, it is the last to finish, preferring late ones."""
    late = [each for each in group if _is_late(each, answer, horizon_ms)] or group
    if late[0].what == "schedule":
        return late[0]
    ended_ms = answer.ended_ms
    return max(late, key=lambda each: inf if (at := ended_ms[each.part]) is None else at)


def _run(
    forecast_input: ForecastInput,
    group: list[TrackedRun],
    answer: Answer,
    now_ms: int,
    more: _SlotSearch,
    uncertainties: Uncertainties,
) -> RunResult:
    horizon_ms = forecast_input.outlook.horizon_ms
    each = _first(group, answer, horizon_ms)
    ended_ms = answer.ended_ms[each.part]
    is_late = _is_late(each, answer, horizon_ms)
    queues = (*sorted(each.needs), *each.queues)
    # Uncounted children make "in time" uncertain. Children that it may not wait for make "late"
    # uncertain.
    is_open = is_late is None or (IF_IT_WAITS if is_late else UNLINKED_CHILDREN) in each.guesses
    result = RunResult(
        each.what, each.name, each.queues, now_ms + each.start_ms,
        None if ended_ms is None or each.waits_for else now_ms + ended_ms,
        None if each.due_ms is None else now_ms + each.due_ms,
        None if is_open else not is_late, each.waits_for,
        unknown=uncertainties.before(ended_ms, queues),
        workflows=len(group) if each.what == "workflow" else 0,
        sample_warnings=uncertainties.small_sample_warnings(ended_ms, queues),
        needs=each.needs, guesses=[*each.guesses],
    )  # fmt: skip
    if result.end_ms is not None:
        result.late_ms = result.end_ms + UNSEEN * answer.later_ms[each.part]
    for queue in queues if is_late else ():
        result.more_slots = more.find(queue, lambda a: _is_late(each, a, horizon_ms) is False)
        if result.more_slots:
            break
    return result


class _SlotSearch:
    """Searches for the fewest additional slots that meet a goal, within a time limit. Simulations
    are cached across searches. `answer` is the result without additional slots."""

    def __init__(self, outlook: ModelInput) -> None:
        self._outlook = outlook
        self._known: defaultdict[int, dict[int, Answer]] = defaultdict(dict)
        self._end_s = time.thread_time() + SEARCH_S
        self._late_s = time.monotonic() + SEARCH_TIMEOUT_S
        self.answer = run(outlook)

    def _simulate_with(self, pool: int, slots: int) -> Answer | None:
        if not slots:
            return self.answer
        known = self._known[pool]
        if slots not in known:
            if time.thread_time() > self._end_s or time.monotonic() > self._late_s:
                return None
            known[slots] = run(self._outlook, {pool: slots})
        return known[slots]

    def find(self, queue: str, fits: Fits) -> int | None:
        """Returns the additional slots with which `fits` holds; None if none help or time ran
        out."""
        kinds = [kind for kind in self._outlook.kinds if kind.queue == queue and kind.pools]
        if not kinds:
            return None
        pool = kinds[0].pools[0]
        most = max(MORE_MAX * self._outlook.pools[pool].slots, MORE_MAX)
        best = self._simulate_with(pool, most)
        if best is None or not fits(best):
            return None
        low, high = 0, 1
        while high < most:
            found = self._simulate_with(pool, high)
            if found is None:
                return None
            if fits(found):
                break
            low, high = high, high * 2
        high = min(high, most)
        while high - low > max(high // 50, 1):
            middle = (low + high) // 2
            found = self._simulate_with(pool, middle)
            if found is None:
                return high
            low, high = (low, middle) if fits(found) else (middle, high)
        return high


# -- uncertainty warnings --------------------------------------------------------------------------
# Explains why a finish time cannot be predicted, or warns that it is based on few runs.

COMING = "there is less than a day of history, so the number of future jobs is unknown"
WORKERS = (
    "the set of workers changed during the last two days, so the number of future workers is "
    "unknown"
)
NO_RUN_TIME = (
    "the run time of {task} is not known yet: a job is counted about half a minute after it ends"
)
NAMED_MAX = 3  # tasks with few runs that one warning names


class Uncertainties:
    """Collects the reasons why a queue's forecast may be wrong, such as unknown run times or pool
    sizes, each with the time from which it applies."""

    def __init__(self, forecast_input: ForecastInput) -> None:
        self._first_ms: dict[str, dict[str, float]] = {}
        for queue in forecast_input.steady:
            self._add(queue, COMING, 0.0)
        if forecast_input.doubts_ms:
            for kind in forecast_input.outlook.kinds:
                for pool in forecast_input.doubts_ms.keys() & set(kind.pools):
                    self._add(kind.queue, WORKERS, forecast_input.doubts_ms[pool])
        if any(forecast_input.unknown.values()):
            unknown = {
                (queue, task) for queue, tasks in forecast_input.unknown.items() for task in tasks
            }
            for queue, task, due_ms in _due(forecast_input, unknown):
                self._add(queue, NO_RUN_TIME.format(task=task), due_ms)
        self._runs = forecast_input.small_samples
        self._small_sample_ms: dict[str, dict[str, float]] = {}
        for queue, task, due_ms in (
            _due(forecast_input, forecast_input.small_samples)
            if forecast_input.small_samples
            else ()
        ):
            firsts = self._small_sample_ms.setdefault(queue, {})
            firsts[task] = min(due_ms, firsts.get(task, due_ms))

    def _add(self, queue: str, text: str, from_ms: float) -> None:
        firsts = self._first_ms.setdefault(queue, {})
        firsts[text] = min(from_ms, firsts.get(text, from_ms))

    def before(self, end_ms: float | None, queues: Iterable[str]) -> list[str]:
        """Returns the uncertainties of these queues that affect a finish at `end_ms`."""
        found = {
            text
            for queue in queues
            for text, first_ms in self._first_ms.get(queue, {}).items()
            if end_ms is None or first_ms <= end_ms
        }
        return sorted(found)

    def small_sample_warnings(self, end_ms: float | None, queues: Iterable[str]) -> list[str]:
        """Returns a warning that names the tasks with too few runs that affect a finish at
        `end_ms`."""
        found = {
            (self._runs[queue, task], task)
            for queue in queues
            for task, first_ms in self._small_sample_ms.get(queue, {}).items()
            if end_ms is None or first_ms <= end_ms
        }
        named = [
            f"{runs:,} run{'s' if runs > 1 else ''} of {task}"
            for runs, task in sorted(found)[:NAMED_MAX]
        ]
        return [f"the estimate rests on only {', '.join(named)}"] if named else []


def _due(
    forecast_input: ForecastInput, wanted: Container[tuple[str, str]]
) -> Iterator[tuple[str, str, float]]:
    """Yields (queue, task, due time) for the jobs in the `wanted` lanes. Omits waiting jobs that
    are paused or that no worker accepts, because they hold no slot."""
    outlook = forecast_input.outlook
    lanes = {
        number: (kind.queue, kind.task)
        for number, kind in enumerate(outlook.kinds)
        if (kind.queue, kind.task) in wanted
    }
    due = [(each.kind, each.due_ms) for each in outlook.lots]
    due += [(kind, part.due_ms) for part in outlook.parts for kind, _ in part.lots]
    due = [(number, due_ms) for number, due_ms in due if not outlook.kinds[number].gate]
    due += [(each.kind, 0.0) for each in outlook.running]
    for number, due_ms in due:
        if number in lanes:
            yield *lanes[number], due_ms
