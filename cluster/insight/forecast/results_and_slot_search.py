"""Runs the simulation, builds the forecast's result, and finds how many more slots would suffice.

It runs in the forked child. Each candidate number of slots needs another simulation.
"""

import time
from collections import defaultdict, deque
from collections.abc import Callable, Container, Iterable, Iterator
from math import inf
from typing import Any

from msgspec import Struct

from cluster.insight.forecast.child_job_wait_model import ASSUMED_WAIT_NOTE, UNLINKED_CHILDREN_NOTE
from cluster.insight.forecast.dependency_graph import TrackedRun
from cluster.insight.forecast.discrete_time_model import (
    ModelInput,
    ModelOutput,
    QueueProjection,
    run_model,
)
from cluster.insight.forecast.simulation_input import ForecastInput

SEARCH_CPU_S = 2.0  # CPU time limit of the search for more slots
SEARCH_TIMEOUT_S = 10.0  # wall time limit on a busy machine; the whole request times out at 20 s
SLOT_FACTOR_MAX = 20  # search up to this multiple of the current slots
GROWTH_WINDOW_DIVISOR = 4  # growth is measured over the last quarter of the horizon
# widens the margin, as a few days miss the longest run times; calibrated by simulation
TAIL_MARGIN_FACTOR = 1.8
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


Goal = Callable[[ModelOutput], bool]


def run_forecast(forecast_input: ForecastInput, now_ms: int) -> ForecastResult:
    """Runs the simulation and returns a self-contained result."""
    model_input = forecast_input.model_input
    slot_search, uncertainties = _SlotSearch(model_input), Uncertainties(forecast_input)
    simulation = slot_search.baseline
    queues = [
        _queue_result(forecast_input, name, projection, now_ms, slot_search, uncertainties)
        for name, projection in sorted(simulation.queues.items())
    ]
    runs = [
        _run_result(forecast_input, group, simulation, now_ms, slot_search, uncertainties)
        for group in _grouped(forecast_input.tracked_runs)
    ]
    pools: dict[str, tuple[int, int]] = {}
    for pool in model_input.pools:
        if pool.name:
            workers, slots = pools.get(pool.name, (0, 0))
            pools[pool.name] = workers + pool.workers, slots + pool.slots
    return ForecastResult(
        at_ms=now_ms,
        horizon_ms=model_input.horizon_ms,
        queues=queues,
        runs=runs,
        pools=pools,
        knows_day=forecast_input.knows_day,
        is_cut=forecast_input.is_cut,
        workers_change=any(pool.changes for pool in model_input.pools),
    )


def _queue_result(
    forecast_input: ForecastInput,
    name: str,
    projection: QueueProjection,
    now_ms: int,
    slot_search: _SlotSearch,
    uncertainties: Uncertainties,
) -> QueueResult:
    backlog, hours = projection.waits, forecast_input.model_input.horizon_ms / HOUR_MS
    window = len(backlog) // GROWTH_WINDOW_DIVISOR
    growth = (backlog[-1] - backlog[-1 - window]) / (hours * window / (len(backlog) - 1))
    top_gate = projection.gate_counts.most_common(1)
    result = QueueResult(
        queue=name,
        waiting=forecast_input.waiting[name],
        empty_ms=None if projection.empty_ms is None else now_ms + projection.empty_ms,
        most=projection.peak,
        most_ms=now_ms + projection.most_ms,
        waits=backlog,
        growth=growth if backlog[-1] else 0.0,
        held_by=top_gate[0][0] if top_gate and projection.peak else "",
        unknown=uncertainties.affecting(projection.empty_ms, (name,)),
        unlike=forecast_input.unusual_arrivals.get(name),
        delayed=_delayed(
            forecast_input.later.get(name, {}), forecast_input.model_input.horizon_ms, len(backlog)
        ),
        sample_warnings=uncertainties.small_sample_warnings(projection.empty_ms, (name,)),
    )
    if projection.empty_ms is None and projection.waiting:
        result.more_slots = slot_search.find(name, lambda a: a.queues[name].empty_ms is not None)
    return result


def _delayed(jobs_by_due_ms: dict[float, int], horizon_ms: float, count: int) -> list[int]:
    remaining, counts = sum(jobs_by_due_ms.values()), []
    due = deque(sorted(jobs_by_due_ms.items()))
    for step in range(count):
        while due and due[0][0] <= step * horizon_ms / (count - 1):
            remaining -= due.popleft()[1]
        counts.append(remaining)
    return counts


def _is_late(tracked_run: TrackedRun, simulation: ModelOutput, horizon_ms: float) -> bool | None:
    """Returns whether a run misses its deadline, or None if that is unknown or it has no
    deadline."""
    ended_ms = simulation.ended_ms[tracked_run.part]
    if tracked_run.due_ms is None or tracked_run.waits_for:
        return None
    if tracked_run.part in simulation.skipped:
        return False
    if ended_ms is None:
        return True if tracked_run.due_ms <= horizon_ms else None
    return ended_ms > tracked_run.due_ms


def _grouped(tracked_runs: list[TrackedRun]) -> list[list[TrackedRun]]:
    """Groups the runs by schedule and the workflows by name."""
    groups = defaultdict[tuple[Any, ...], list[TrackedRun]](list)
    for each in tracked_runs:
        groups[each.what, each.name, each.queues, each.waits_for].append(each)
    return [*groups.values()]


def _run_to_report(
    group: list[TrackedRun], simulation: ModelOutput, horizon_ms: float
) -> TrackedRun:
    """Picks the run to report. For a schedule, it is the first late run, or else the next run. For
    workflows, it is the last to finish, preferring late ones."""
    late = [each for each in group if _is_late(each, simulation, horizon_ms)] or group
    if late[0].what == "schedule":
        return late[0]
    ended_ms = simulation.ended_ms
    return max(late, key=lambda each: inf if (at := ended_ms[each.part]) is None else at)


def _run_result(
    forecast_input: ForecastInput,
    group: list[TrackedRun],
    simulation: ModelOutput,
    now_ms: int,
    slot_search: _SlotSearch,
    uncertainties: Uncertainties,
) -> RunResult:
    horizon_ms = forecast_input.model_input.horizon_ms
    tracked_run = _run_to_report(group, simulation, horizon_ms)
    ended_ms = simulation.ended_ms[tracked_run.part]
    is_late = _is_late(tracked_run, simulation, horizon_ms)
    queues = (*sorted(tracked_run.needs), *tracked_run.queues)
    # Uncounted children make "in time" uncertain. Children that it may not wait for make "late"
    # uncertain.
    is_uncertain = (
        is_late is None
        or (ASSUMED_WAIT_NOTE if is_late else UNLINKED_CHILDREN_NOTE) in tracked_run.guesses
    )
    result = RunResult(
        what=tracked_run.what,
        name=tracked_run.name,
        queues=tracked_run.queues,
        start_ms=now_ms + tracked_run.start_ms,
        end_ms=None if ended_ms is None or tracked_run.waits_for else now_ms + ended_ms,
        due_ms=None if tracked_run.due_ms is None else now_ms + tracked_run.due_ms,
        in_time=None if is_uncertain else not is_late,
        waits_for=tracked_run.waits_for,
        unknown=uncertainties.affecting(ended_ms, queues),
        workflows=len(group) if tracked_run.what == "workflow" else 0,
        sample_warnings=uncertainties.small_sample_warnings(ended_ms, queues),
        needs=tracked_run.needs,
        guesses=[*tracked_run.guesses],
    )
    if result.end_ms is not None:
        result.late_ms = result.end_ms + TAIL_MARGIN_FACTOR * simulation.later_ms[tracked_run.part]
    for queue in queues if is_late else ():
        result.more_slots = slot_search.find(
            queue, lambda a: _is_late(tracked_run, a, horizon_ms) is False
        )
        if result.more_slots:
            break
    return result


class _SlotSearch:
    """Searches for the fewest additional slots that meet a goal, within a time limit. Simulations
    are cached across searches. `baseline` is the result without additional slots."""

    def __init__(self, model_input: ModelInput) -> None:
        self._input = model_input
        self._cache: defaultdict[int, dict[int, ModelOutput]] = defaultdict(dict)
        self._cpu_deadline_s = time.thread_time() + SEARCH_CPU_S
        self._wall_deadline_s = time.monotonic() + SEARCH_TIMEOUT_S
        self.baseline = run_model(model_input)

    def _simulate_with(self, pool: int, slots: int) -> ModelOutput | None:
        if not slots:
            return self.baseline
        cached = self._cache[pool]
        if slots not in cached:
            if (
                time.thread_time() > self._cpu_deadline_s
                or time.monotonic() > self._wall_deadline_s
            ):
                return None
            cached[slots] = run_model(self._input, {pool: slots})
        return cached[slots]

    def find(self, queue: str, meets_goal: Goal) -> int | None:
        """Returns the additional slots with which `meets_goal` holds; None if none help or time ran
        out."""
        kinds = [kind for kind in self._input.kinds if kind.queue == queue and kind.pools]
        if not kinds:
            return None
        pool = kinds[0].pools[0]
        slots_max = max(SLOT_FACTOR_MAX * self._input.pools[pool].slots, SLOT_FACTOR_MAX)
        best = self._simulate_with(pool, slots_max)
        if best is None or not meets_goal(best):
            return None
        low, high = 0, 1
        while high < slots_max:
            trial = self._simulate_with(pool, high)
            if trial is None:
                return None
            if meets_goal(trial):
                break
            low, high = high, high * 2
        high = min(high, slots_max)
        while high - low > max(high // 50, 1):
            middle = (low + high) // 2
            trial = self._simulate_with(pool, middle)
            if trial is None:
                return high
            low, high = (low, middle) if meets_goal(trial) else (middle, high)
        return high


# -- uncertainty warnings --------------------------------------------------------------------------
# Explains why a finish time cannot be predicted, or warns that it is based on few runs.

UNKNOWN_ARRIVALS_NOTE = (
    "there is less than a day of history, so the number of future jobs is unknown"
)
UNKNOWN_WORKERS_NOTE = (
    "the set of workers changed during the last two days, so the number of future workers is "
    "unknown"
)
UNKNOWN_RUN_TIME_NOTE = (
    "the run time of {task} is not known yet: a job is counted about half a minute after it ends"
)
NAMED_MAX = 3  # tasks with few runs that one warning names


class Uncertainties:
    """Collects the reasons why a queue's forecast may be wrong, such as unknown run times or pool
    sizes, each with the time from which it applies."""

    def __init__(self, forecast_input: ForecastInput) -> None:
        self._first_ms: dict[str, dict[str, float]] = {}
        for queue in forecast_input.steady:
            self._add(queue, UNKNOWN_ARRIVALS_NOTE, 0.0)
        if forecast_input.uncertain_from_ms:
            for kind in forecast_input.model_input.kinds:
                for pool in forecast_input.uncertain_from_ms.keys() & set(kind.pools):
                    self._add(
                        kind.queue, UNKNOWN_WORKERS_NOTE, forecast_input.uncertain_from_ms[pool]
                    )
        if any(forecast_input.unknown.values()):
            unknown = {
                (queue, task) for queue, tasks in forecast_input.unknown.items() for task in tasks
            }
            for queue, task, due_ms in _due_jobs(forecast_input, unknown):
                self._add(queue, UNKNOWN_RUN_TIME_NOTE.format(task=task), due_ms)
        self._sample_sizes = forecast_input.small_samples
        self._small_sample_ms: dict[str, dict[str, float]] = {}
        for queue, task, due_ms in (
            _due_jobs(forecast_input, forecast_input.small_samples)
            if forecast_input.small_samples
            else ()
        ):
            firsts = self._small_sample_ms.setdefault(queue, {})
            firsts[task] = min(due_ms, firsts.get(task, due_ms))

    def _add(self, queue: str, text: str, from_ms: float) -> None:
        firsts = self._first_ms.setdefault(queue, {})
        firsts[text] = min(from_ms, firsts.get(text, from_ms))

    def affecting(self, end_ms: float | None, queues: Iterable[str]) -> list[str]:
        """Returns the uncertainties of these queues that affect a finish at `end_ms`."""
        texts = {
            text
            for queue in queues
            for text, first_ms in self._first_ms.get(queue, {}).items()
            if end_ms is None or first_ms <= end_ms
        }
        return sorted(texts)

    def small_sample_warnings(self, end_ms: float | None, queues: Iterable[str]) -> list[str]:
        """Returns a warning that names the tasks with too few runs that affect a finish at
        `end_ms`."""
        samples = {
            (self._sample_sizes[queue, task], task)
            for queue in queues
            for task, first_ms in self._small_sample_ms.get(queue, {}).items()
            if end_ms is None or first_ms <= end_ms
        }
        phrases = [
            f"{runs:,} run{'s' if runs > 1 else ''} of {task}"
            for runs, task in sorted(samples)[:NAMED_MAX]
        ]
        return [f"the estimate is based on only {', '.join(phrases)}"] if phrases else []


def _due_jobs(
    forecast_input: ForecastInput, wanted_lanes: Container[tuple[str, str]]
) -> Iterator[tuple[str, str, float]]:
    """Yields (queue, task, due time) for the jobs in the `wanted_lanes` lanes. Omits waiting jobs
    that are paused or that no worker accepts, because they hold no slot."""
    model_input = forecast_input.model_input
    lanes = {
        kind_index: (kind.queue, kind.task)
        for kind_index, kind in enumerate(model_input.kinds)
        if (kind.queue, kind.task) in wanted_lanes
    }
    due = [(each.kind, each.due_ms) for each in model_input.cohorts]
    due += [(kind, part.due_ms) for part in model_input.parts for kind, _ in part.cohorts]
    due = [
        (kind_index, due_ms) for kind_index, due_ms in due if not model_input.kinds[kind_index].gate
    ]
    due += [(each.kind, 0.0) for each in model_input.running]
    for kind_index, due_ms in due:
        if kind_index in lanes:
            yield *lanes[kind_index], due_ms
