"""A discrete-time simulation that predicts when waiting work will start and finish.

`run_model` takes a `ModelInput` and returns a `ModelOutput`. The model tracks the jobs of each
`JobKind` in bulk instead of single jobs, so a million jobs cost no more than a thousand.
"""

import math
from bisect import bisect_right
from collections import Counter, deque
from collections.abc import Iterator, Sequence
from heapq import heapify, heappop, heapreplace
from itertools import accumulate

from msgspec import Struct

from cluster.insight.forecast.overlap_model import LimitedRun, OverlapModel

# -- model input -----------------------------------------------------------------------------------
# The input of a forecast. Its objects refer to each other by their index in the `ModelInput`
# lists.
#
# Times are in milliseconds from the start of the forecast, and negative for the past.

ENDLESS = math.inf


class ModelPool(Struct, frozen=True):
    """Workers that take the same jobs. `changes` lists future slot counts as (time, slots)."""

    name: str
    slots: int
    workers: int = 0
    changes: tuple[tuple[float, float], ...] = ()


class ModelLimit(Struct, frozen=True):
    """A concurrency or rate limit. `jobs` may run at once, and one may start every `interval_ms`,
    with a burst allowance of `tolerance_ms`. `gate` names the dispatcher's gate for it."""

    gate: str
    jobs: float = ENDLESS
    interval_ms: float = 0.0
    tolerance_ms: float = 0.0
    free_ms: float = 0.0  # Earlier starts have used up the rate until then.


class ModelShare(Struct, frozen=True):
    """The weight of a tenant or queue in fair sharing."""

    weight: int = 1


class JobKind(Struct, frozen=True):
    """A class of jobs that the dispatcher treats identically.

    `runs_ms` are equally likely run times. `gate`, if set, blocks the jobs for the whole forecast.
    The fraction `again` of the attempts is retried after `pause_ms`.
    """

    queue: str
    task: str
    priority: float
    runs_ms: tuple[float, ...]
    pools: tuple[int, ...] = ()
    limits: tuple[tuple[int, int], ...] = ()  # (limit, cost of one start)
    gate: str = ""
    tenant: int = -1  # index in `ModelInput.shares`; -1: no fair sharing
    share: int = -1
    again: float = 0.0
    pause_ms: float = 0.0


class JobCohort(Struct, frozen=True):
    """A number of jobs of one kind that become due at the same time."""

    kind: int
    jobs: int
    due_ms: float
    part: int = -1


class RunningCohort(Struct, frozen=True):
    """Jobs that have run for `ran_ms` and need another `left_ms`. `pool` is -1 if their worker is
    gone."""

    kind: int
    pool: int
    left_ms: float
    jobs: int = 1
    part: int = -1
    ran_ms: float = 0.0


class DependencyNode(Struct):
    """A group of jobs whose overall end is forecast: a run of a schedule, or a step of a workflow.

    Its `cohorts` become due when all parts in `after` have ended, and not before `due_ms`. `jobs`
    counts its jobs that already wait or run. If `is_prompt` is true, dependent parts start in the
    same simulation step. Otherwise a chain of short parts would seem to take minutes.
    """

    after: tuple[int, ...] = ()
    cohorts: tuple[tuple[int, int], ...] = ()  # (kind, number of jobs)
    due_ms: float = 0.0
    lasts_ms: float = 0.0  # the duration of a part that only waits
    jobs: int = 0
    is_prompt: bool = False
    limited_run: LimitedRun | None = None


class ModelInput(Struct):
    """The complete input of a forecast, which covers the next `horizon_ms`."""

    horizon_ms: float
    kinds: list[JobKind]
    pools: list[ModelPool]
    limits: list[ModelLimit]
    cohorts: list[JobCohort]
    running: list[RunningCohort]
    parts: list[DependencyNode]
    shares: list[ModelShare]


# -- completion time -------------------------------------------------------------------------------
# Estimates when the last of many jobs ends, from the distribution of their run times.
#
# Simulating run times in a fixed order would be too optimistic, because a long job may start late.

SEARCH_ITERATIONS = 24  # iterations of the binary search
TAIL_SAMPLES = (
    4  # The tail is extrapolated from this many of the longest run times, and those before them.
)
GROWTH_MAX = 4.0
MEAN_QUANTILE = 0.57  # the quantile near the mean; means of consecutive steps add up
P90 = 0.9
P90_DEVIATIONS = 1.28  # standard deviations to the 90th percentile


class StartedCohort(Struct):
    """A number of jobs that started at time `at`, with sorted, equally likely run times.

    `relative_variance` is the variance of a job's total time, including retries, divided by its
    squared mean.
    """

    at: float
    jobs: int
    runs: Sequence[float]
    varies: float = 0.0


def last_end(started: Sequence[StartedCohort], probability: float = MEAN_QUANTILE) -> float:
    """Return the time by which all jobs have ended with probability `probability`."""
    low = min(each.at + each.runs[0] for each in started)
    high = max(
        each.at + 2 * each.runs[-1] + _Tail(each.runs).max_excess(each.jobs) for each in started
    )
    for _ in range(SEARCH_ITERATIONS):
        middle = (low + high) / 2
        log_probability = sum(
            each.jobs * _log_ended(each.runs, middle - each.at) for each in started
        )
        if log_probability < math.log(probability):
            low = middle
        else:
            high = middle
    return low


def p90_delay(started: Sequence[StartedCohort]) -> float:
    """Return how much later than expected (`last_end`) the last of these jobs ends at the 90th
    percentile. This includes the uncertain start of jobs that waited for the others."""
    tail_delay = last_end(started, P90) - last_end(started)
    jobs = sum(each.jobs for each in started)
    variance = sum(each.varies * each.jobs for each in started) / jobs**2
    start_spread = max(each.at for each in started) - min(each.at for each in started)
    return math.hypot(tail_delay, P90_DEVIATIONS * start_spread * variance**0.5)


def relative_variance_of(runs: Sequence[float], retry_fraction: float) -> float:
    """Return the variance of a job's total run time, including retries, divided by its squared
    mean. `retry_fraction` is the fraction of attempts that are retried."""
    mean = sum(runs) / len(runs)
    return (1 - retry_fraction) * sum((run / mean - 1) ** 2 for run in runs) / len(
        runs
    ) + retry_fraction


def two_attempts_distribution(runs: Sequence[float]) -> list[float]:
    """Return the distribution of the total time of two attempts, with as many samples as `runs`."""
    sums = sorted(first + second for first in runs for second in runs)
    return sums[len(runs) // 2 :: len(runs)]


def _log_ended(runs: Sequence[float], elapsed: float) -> float:
    """Return the logarithm of the fraction of jobs that have ended after this time."""
    count = len(runs)
    position = bisect_right(runs, elapsed)
    if position == count:
        return math.log1p(-_Tail(runs).survival(elapsed) / (2 * count))
    if not position:
        return -math.inf
    before, following = runs[position - 1], runs[position]
    fraction = (elapsed - before) / (following - before)
    return math.log((position - 0.5 + fraction) / count)


class _Tail:
    """Extrapolates the distribution of run times beyond the longest sample.

    The gap between the longest samples shows how much longer a run gets when it is nine times
    rarer. Each further factor of nine adds that time again, or more if the tail is heavy.
    """

    def __init__(self, runs: Sequence[float]) -> None:
        count = len(runs)
        tail_count = min(TAIL_SAMPLES, count - 1)
        self._longest_sample, self._log_rarity = runs[-1], math.log(2 * tail_count + 1)
        self._step, self._growth = runs[-1] - runs[-1 - tail_count], 1.0
        earlier_count = ((2 * tail_count + 1) ** 2 - 1) // 2  # more common by the same factor
        if self._step and earlier_count < count:
            earlier_gap = runs[-1 - tail_count] - runs[-1 - earlier_count]
            self._growth = min(max(self._step / max(earlier_gap, 1e-9), 1.0), GROWTH_MAX)

    def survival(self, elapsed: float) -> float:
        """Return the fraction of the runs beyond the longest sample that also take longer than
        `elapsed`."""
        if not self._step:
            return 0.0
        steps, growth = (elapsed - self._longest_sample) / self._step, self._growth
        if growth > 1:
            steps = math.log1p(steps * (1 - 1 / growth)) / math.log(growth)
        return math.exp(-steps * self._log_rarity)

    def max_excess(self, jobs: int) -> float:
        """Return a practical upper bound on how far the slowest of this many jobs exceeds the
        longest sampled run time."""
        if not self._step:
            return 0.0
        steps, growth = math.log(10 * (jobs + 1)) / self._log_rarity, self._growth
        return self._step * (steps if growth == 1 else (growth**steps - 1) / (1 - 1 / growth))


# -- simulation ------------------------------------------------------------------------------------
# The simulation loop of a forecast, which advances a `ModelInput` in fixed time steps.
#
# A step is about a thousandth of the horizon, and may contain many short jobs or a small part of a
# long one. So slots are fractional: a job that takes a step and a half occupies one slot, then half
# of one. An unused fraction is credited to the kind that could have used it, so rounding loses
# nothing.

STEPS_MAX, STEPS_MIN = 1_440, 240
WORK_MAX = 250_000  # budget for steps times kinds, which takes a second or two
SAMPLES = 96  # samples of each queue's backlog
# With fair sharing, one turn takes at most 1/FAIR_SHARE_DIVISOR of the free slots.
FAIR_SHARE_DIVISOR = 8


EPSILON = 1e-9
LATEST_STEP_WEIGHT = 0.2  # The weight of the latest step in the moving average of starts.
URGENT_MAX = 0.9  # cap on the fraction of freed slots that more urgent jobs take
URGENT_POWER = 1.3  # fitted to simulations of single jobs, with even and bursty arrivals


class QueueProjection(Struct):
    """The forecast for one queue. `waits` is its backlog at SAMPLES times and at the end.

    `empty_ms` is when the queue is first empty or, if it started empty, when it is empty again.
    """

    waiting: int = 0
    began: int = 0  # the initial backlog
    empty_ms: float | None = None
    peak: int = 0
    most_ms: float = 0.0
    waits: list[int] = []
    gate_counts: Counter[str] = Counter()  # by gate: steps in which it blocked the first job


class ModelOutput(Struct):
    """The result of a forecast. `ended_ms` is the end of each part, or None if it is beyond the
    horizon. With 90% probability a part ends at most `later_ms` after that, as far as the run times
    of its own jobs decide."""

    queues: dict[str, QueueProjection]
    ended_ms: list[float | None]
    later_ms: list[float]
    skipped: set[int] = set()  # the last parts of the runs that an overlap policy drops


class _ShareUsage:
    """The weighted usage of a tenant or queue in fair sharing. It stays 0 for `NO_SHARE`."""

    __slots__ = ("inverse_weight", "usage")

    def __init__(self, weight: float) -> None:
        self.usage, self.inverse_weight = 0.0, 1 / weight


NO_SHARE = _ShareUsage(ENDLESS)


class _KindQueue:
    """The simulated queue of the waiting jobs of one kind."""

    __slots__ = (
        "carried_retries",
        "cohorts",
        "credit",
        "first_step_load",
        "kind",
        "limits",
        "next_run_time",
        "number",
        "pools",
        "queue",
        "relative_variance",
        "retry_delay",
        "runs",
        "share",
        "sorted_runs",
        "tenant",
        "two_attempt_runs",
    )

    def __init__(self, kind: JobKind, kind_index: int, step_ms: float) -> None:
        self.kind, self.number = kind, kind_index
        self.runs = [max(run_ms / step_ms, EPSILON) for run_ms in kind.runs_ms]
        self.sorted_runs = sorted(self.runs)
        self.relative_variance = relative_variance_of(self.runs, kind.again)
        self.two_attempt_runs: list[float] = []  # computed when a job of a part is first retried
        # The mean fraction of a slot that a job uses in its first step.
        self.first_step_load = sum(min(run, 1.0) for run in self.runs) / len(self.runs)
        self.next_run_time = 0  # index of the next run time
        self.credit = 0.0
        self.carried_retries = kind.again  # fractional retries carried over to later attempts
        self.retry_delay = kind.pause_ms / step_ms
        # Each lot is [due time, jobs, part, run time of the previous attempt].
        self.cohorts: deque[list[float]] = deque()
        self.limits: list[tuple[SlotCapacity, int]] = []
        self.pools: list[SlotCapacity] = []
        self.queue = QueueProjection()
        self.tenant = self.share = NO_SHARE

    def draw(self, jobs: int) -> list[tuple[float, int]]:
        """Return (run time, count) pairs for this many jobs, cycling through the samples."""
        runs, count = self.runs, len(self.runs)
        full_cycles, remainder = divmod(jobs, count)
        draws = [(run, full_cycles) for run in runs] if full_cycles else []
        for position in range(self.next_run_time, self.next_run_time + remainder):
            draws.append((runs[position % count], 1))
        self.next_run_time = (self.next_run_time + remainder) % count
        return draws

    def end_distribution(self, at: float, jobs: int, ran: float) -> StartedCohort:
        """Return the distribution of the end times of jobs that start at `at`. For retries, `ran`
        is the duration of the failed attempt. Any job could have been the one to fail, so both
        attempts' run times count as uncertain."""
        if not ran:
            return StartedCohort(at, jobs, self.sorted_runs, self.relative_variance)
        self.two_attempt_runs = self.two_attempt_runs or two_attempts_distribution(self.sorted_runs)
        return StartedCohort(at - ran, jobs, self.two_attempt_runs, self.relative_variance)

    def running_distribution(self, ran: float, remaining: float) -> StartedCohort:
        """Return the distribution of the remaining run time of jobs that have already run for
        `ran`. Its number of jobs is 0, and the caller adds to it."""
        longer = [run - ran for run in self.sorted_runs if run > ran > 0]
        return StartedCohort(0.0, 0, longer or [remaining], self.relative_variance)

    def count_retries(self, attempts: int) -> int:
        """Return how many of these attempts are retried."""
        self.carried_retries += attempts * self.kind.again
        retries = int(self.carried_retries + EPSILON)
        self.carried_retries -= retries
        return retries


def run_model(model_input: ModelInput, extra_slots: dict[int, int] | None = None) -> ModelOutput:
    """Run a forecast. `extra_slots` adds slots to pools, by index, and may be negative."""
    return _Simulation(model_input, extra_slots or {}).run()


class _Simulation:
    def __init__(self, model_input: ModelInput, extra_slots: dict[int, int]) -> None:
        self._input = model_input
        self._steps = max(min(WORK_MAX // (len(model_input.kinds) + 1), STEPS_MAX), STEPS_MIN)
        self._step_ms = model_input.horizon_ms / self._steps
        self._queues: dict[str, QueueProjection] = {}
        steps, step_ms = self._steps, self._step_ms
        self._pools = [
            SlotCapacity(max(pool.slots + extra_slots.get(pool_index, 0), 0), steps)
            for pool_index, pool in enumerate(model_input.pools)
        ]
        for capacity, pool in zip(self._pools, model_input.pools, strict=True):
            previous_slots = float(pool.slots)
            for at_ms, slots in pool.changes:
                capacity.changes[min(max(int(at_ms / step_ms), 0), steps)] += slots - previous_slots
                previous_slots = slots
        self._peak_slots = [
            max(accumulate(each.changes, initial=each.free)) for each in self._pools
        ]
        self._limits = [SlotCapacity.of(limit, steps, step_ms) for limit in model_input.limits]
        self._has_rate_limits = any(limit.interval for limit in self._limits)
        self._shares = [_ShareUsage(each.weight) for each in model_input.shares]
        self._kind_queues = [
            self._new_kind_queue(kind, kind_index)
            for kind_index, kind in enumerate(model_input.kinds)
        ]
        self._waiting: set[int] = set()  # indexes of the kinds with waiting jobs
        self._due_by_step: list[list[tuple[float, int, int, int, float]]] = [
            [] for _ in range(steps)
        ]
        self._ending_by_step: list[list[int]] = [[] for _ in range(steps + 1)]  # parts by end step
        # The jobs of each part that have not started their final attempt.
        self._unstarted = [
            each.jobs + sum(jobs for _, jobs in each.cohorts) for each in model_input.parts
        ]
        self._open_dependencies = [len(each.after) for each in model_input.parts]
        self._dependents: dict[int, list[int]] = {}
        self._last_end = [0.0] * len(model_input.parts)
        self._earliest_end = [0.0] * len(model_input.parts)  # earliest end that the slots allow
        self._ended_ms: list[float | None] = [None] * len(model_input.parts)
        self._p90_delays = [0.0] * len(model_input.parts)
        self._started_jobs: dict[int, list[StartedCohort]] = {}  # started jobs, by part
        self._running: dict[
            tuple[int, int, int], StartedCohort
        ] = {}  # by part, kind and start time
        self._overlap = OverlapModel(step_ms, self._known_end)
        self._skipped: set[int] = set()

    def _new_kind_queue(self, kind: JobKind, kind_index: int) -> _KindQueue:
        kind_queue = _KindQueue(kind, kind_index, self._step_ms)
        kind_queue.pools = [self._pools[each] for each in kind.pools]
        kind_queue.limits = [(self._limits[each], cost) for each, cost in kind.limits]
        kind_queue.queue = self._queues.setdefault(
            kind.queue, QueueProjection(waits=[], gate_counts=Counter())
        )
        kind_queue.tenant, kind_queue.share = (
            self._shares[each] if each >= 0 else NO_SHARE for each in (kind.tenant, kind.share)
        )
        return kind_queue

    def run(self) -> ModelOutput:
        model_input, steps, step_ms = self._input, self._steps, self._step_ms
        for part_index, part in enumerate(model_input.parts):
            if part.limited_run is not None and part.limited_run.is_launched:
                self._overlap.add_launched(part.limited_run)
            for dependency in part.after:
                self._dependents.setdefault(dependency, []).append(part_index)
            if not part.after:  # Do this first, because a part without jobs left would end at once.
                self._begin_part(part_index, part, 0)
        for each in model_input.running:
            self._resume_running(each)
        for cohort in model_input.cohorts:
            due = cohort.due_ms / step_ms
            self._set_earliest_end(cohort.part, cohort.kind, cohort.jobs, max(due, 0.0))
            if cohort.jobs and due < steps:
                self._due_by_step[max(int(due), 0)].append(
                    (due, cohort.kind, cohort.jobs, cohort.part, 0.0)
                )
        sample_interval = steps / SAMPLES
        sampled = 0
        for step in range(steps):
            self._run_step(step)
            if step >= sampled * sample_interval:
                sampled += 1
                for queue in self._queues.values():
                    queue.waits.append(queue.waiting)
        for queue in self._queues.values():
            queue.waits.append(queue.waiting)
        return ModelOutput(
            self._queues,
            self._ended_ms,
            [each * step_ms for each in self._p90_delays],
            self._skipped,
        )

    def _resume_running(self, running: RunningCohort) -> None:
        kind_queue, remaining = (
            self._kind_queues[running.kind],
            max(running.left_ms / self._step_ms, 0.0),
        )
        capacities = [limit for limit, _ in kind_queue.limits]
        capacities += [self._pools[running.pool]] if running.pool >= 0 else []
        for capacity in capacities:
            capacity.free -= running.jobs
        self._occupy(capacities, 0, remaining, running.jobs, 0)
        ended = self._end_attempts(kind_queue, running.part, running.jobs, 0.0, remaining, 0)
        if running.part >= 0 and ended:
            ran = running.ran_ms / self._step_ms
            if (group := (running.part, running.kind, int(ran))) not in self._running:
                distribution = self._running[group] = kind_queue.running_distribution(
                    ran, remaining
                )
                self._started_jobs.setdefault(running.part, []).append(distribution)
            self._running[group].jobs += ended
        self._end_jobs(running.part, ended, remaining, 0)

    # -- a step ----------------------------------------------------------------------------------

    def _run_step(self, step: int) -> None:
        for capacities in (self._pools, self._limits):
            for each in capacities:
                each.free += each.changes[step]
        queues = self._admit(step)
        if not step:
            for queue in self._queues.values():
                queue.began = queue.peak = queue.waiting
        self._start_jobs(step)
        while self._ending_by_step[step]:
            queues += self._admit(step)
            self._start_jobs(step)
        for pool in self._pools if self._has_rate_limits else ():
            pool.update_start_rate()
        at_ms = step * self._step_ms
        for queue in queues:
            if queue.waiting > queue.peak:
                queue.peak, queue.most_ms = queue.waiting, at_ms
                if not queue.began:
                    queue.empty_ms = None
            elif not queue.waiting and queue.empty_ms is None:
                queue.empty_ms = at_ms

    def _admit(self, step: int) -> list[QueueProjection]:
        """Begin a simulation step: finish the tracked runs and workflow steps (parts) that end in
        it, and enqueue the jobs that become due. Return the queues with a backlog."""
        for part in self._ending_by_step[step]:  # The list grows during the loop.
            self._finish_part(part, step)
        for due, kind, jobs, part, ran in self._due_jobs(step):
            kind_queue = self._kind_queues[kind]
            kind_queue.cohorts.append([due, jobs, part, ran])
            kind_queue.queue.waiting += jobs
            self._waiting.add(kind)
        self._ending_by_step[step], self._due_by_step[step] = [], []
        return [self._kind_queues[kind_index].queue for kind_index in self._waiting]

    def _due_jobs(self, step: int) -> Iterator[tuple[float, int, int, int, float]]:
        """Yield the jobs that become due, without the runs that an overlap policy holds back."""
        for cohort in sorted(self._due_by_step[step]):
            due, kind, jobs, part, ran = cohort
            run = self._input.parts[part].limited_run if part >= 0 else None
            if run is None or run.is_launched or ran:
                yield cohort
                continue
            run_times = self._kind_queues[kind].runs
            jobs, due = self._overlap.admit(run, due, jobs, sum(run_times) / len(run_times))
            if not jobs:
                self._skipped.add(run.end_part)
            elif due < step + 1:
                if run.every_ms:
                    self._unstarted[part] += jobs
                yield due, kind, jobs, part, ran
            elif due < self._steps:
                self._due_by_step[step + 1].append((due, kind, jobs, part, ran))

    def _known_end(self, part: int) -> float:
        is_open = self._unstarted[part] or self._open_dependencies[part]
        return math.inf if is_open else self._last_end[part]

    def _start_jobs(self, step: int) -> None:
        """Start waiting jobs in the dispatcher's order: by the tenant's fair share, then priority,
        the queue's fair share, and age."""
        kind_queues = self._kind_queues
        heap = [
            self._dispatch_order(kind_queues[kind_index])
            for kind_index in self._waiting
            if not self._is_gated(kind_index)
        ]
        heapify(heap)
        while heap:
            kind_queue = kind_queues[heap[0][-1]]
            if not self._start_oldest(kind_queue, step):
                heappop(heap)
            elif kind_queue.cohorts:
                heapreplace(heap, self._dispatch_order(kind_queue))
            else:
                kind_queue.credit = 0.0
                self._waiting.discard(kind_queue.number)
                heappop(heap)

    def _is_gated(self, kind_index: int) -> bool:
        kind_queue = self._kind_queues[kind_index]
        if kind_queue.kind.gate:
            kind_queue.queue.gate_counts[kind_queue.kind.gate] += 1
        return bool(kind_queue.kind.gate)

    @staticmethod
    def _dispatch_order(kind_queue: _KindQueue) -> tuple[float, float, float, float, int]:
        priority, due = kind_queue.kind.priority, kind_queue.cohorts[0][0]
        return kind_queue.tenant.usage, priority, kind_queue.share.usage, due, kind_queue.number

    def _start_oldest(self, kind_queue: _KindQueue, step: int) -> bool:
        """Start as many of the oldest waiting jobs of one kind as slots and limits allow. Return
        False if no more of that kind can start in this simulation step."""
        cohort = kind_queue.cohorts[0]
        jobs, free_slots, gate = int(cohort[1]), ENDLESS, ""
        slot_wait = self._slot_wait(kind_queue) if self._has_rate_limits else 0.0
        for limit, cost in kind_queue.limits:
            if limit.free < free_slots:
                free_slots, gate = limit.free, limit.gate
            if (starts := limit.starts(step, cost, slot_wait)) < jobs:
                jobs, gate = int(starts), limit.gate
        if free_slots <= EPSILON or not jobs:
            kind_queue.queue.gate_counts[gate] += 1
            return False
        pool = next((each for each in kind_queue.pools if each.free > EPSILON), None)
        if pool is None:
            return False
        free_slots = min(free_slots, pool.free)
        if kind_queue.kind.tenant >= 0 or kind_queue.kind.share >= 0:
            free_slots = min(free_slots, max(free_slots / FAIR_SHARE_DIVISOR, 1.0))
        budget = free_slots + kind_queue.credit
        affordable_jobs = int(budget / kind_queue.first_step_load + EPSILON)
        if affordable_jobs < jobs:
            jobs, slots_used = affordable_jobs, free_slots
            kind_queue.credit = budget - affordable_jobs * kind_queue.first_step_load
        else:
            slots_used = max(jobs * kind_queue.first_step_load - kind_queue.credit, 0.0)
            kind_queue.credit = 0.0
        capacities = [pool, *(limit for limit, _ in kind_queue.limits)]
        for capacity in capacities:
            capacity.free -= slots_used
            capacity.changes[step + 1] += slots_used
        if jobs:
            pool.step_starts[kind_queue.kind.priority, kind_queue.number] += jobs
            for limit, cost in kind_queue.limits:
                limit.record_starts(step, jobs, cost, slot_wait)
            self._record_starts(kind_queue, capacities, jobs, step)
        return True

    @staticmethod
    def _slot_wait(kind_queue: _KindQueue) -> float:
        """Return how long a job waits for a slot once its rate limit lets it start."""
        rate_key = kind_queue.kind.priority, kind_queue.number
        return min((each.wait(rate_key) for each in kind_queue.pools), default=0.0)

    def _record_starts(
        self, kind_queue: _KindQueue, capacities: list[SlotCapacity], jobs: int, step: int
    ) -> None:
        cohort = kind_queue.cohorts[0]
        part, busy_time = int(cohort[2]), 0.0
        for duration, count in kind_queue.draw(jobs):
            busy_time += duration * count
            if duration > 1:
                self._occupy(capacities, step + 1, duration - 1, count, count)
            # A job that has just become due starts at its due time.
            start_time = cohort[0] if cohort[0] > step - 1 else step
            ended = self._end_attempts(kind_queue, part, count, start_time, duration, step)
            if part >= 0 and ended:
                distribution, distributions = (
                    kind_queue.end_distribution(start_time, ended, cohort[3]),
                    self._started_jobs.setdefault(part, []),
                )
                if (
                    distributions
                    and distributions[-1].at == distribution.at
                    and distributions[-1].runs is distribution.runs
                ):
                    distributions[-1].jobs += ended  # Merging speeds up `last_end`.
                else:
                    distributions.append(distribution)
                self._end_jobs(part, ended, start_time + duration, step)
        for share_usage in (kind_queue.tenant, kind_queue.share):
            share_usage.usage += busy_time * share_usage.inverse_weight
        kind_queue.queue.waiting -= jobs
        cohort[1] -= jobs
        if not cohort[1]:
            kind_queue.cohorts.popleft()

    def _occupy(
        self, capacities: list[SlotCapacity], step: int, duration: float, jobs: int, to_deduct: int
    ) -> None:
        """Schedule the release of the slots and concurrency that jobs hold for `duration`
        simulation steps from `step` on. `to_deduct` is the capacity that still has to be deducted
        at
        `step`."""
        whole = int(duration)
        first, second = min(step + whole, self._steps), min(step + whole + 1, self._steps)
        fraction = duration - whole
        for capacity in capacities:
            changes = capacity.changes
            changes[min(step, self._steps)] -= to_deduct
            changes[first] += jobs * (1 - fraction)
            changes[second] += jobs * fraction

    def _end_attempts(
        self, kind_queue: _KindQueue, part: int, jobs: int, at: float, duration: float, step: int
    ) -> int:
        """Schedule the retries among these attempts, and return how many attempts are final."""
        if retries := kind_queue.count_retries(jobs) if kind_queue.kind.again else 0:
            due = max(at + duration + kind_queue.retry_delay, step + 1)
            if due < self._steps:
                self._due_by_step[int(due)].append(
                    (due, kind_queue.number, retries, part, duration)
                )
        return jobs - retries

    # -- parts -----------------------------------------------------------------------------------

    def _end_jobs(self, part: int, jobs: int, at: float, step: int) -> None:
        """Record that some jobs of a tracked group (a part) end at `at`. Once all its jobs have
        started, schedule the group's end.

        That end comes from the distribution and not from the drawn run times, because any of the
        jobs may run longest.
        """
        if part < 0:
            return
        self._unstarted[part] -= jobs
        self._last_end[part] = max(self._last_end[part], at)
        if self._unstarted[part] or self._open_dependencies[part]:
            return
        started = self._started_jobs.pop(part, None)
        if (run := self._input.parts[part].limited_run) is not None and run.every_ms:
            return  # The ends of extrapolated runs are not reported.
        if started:
            self._p90_delays[part] = math.hypot(self._p90_delays[part], p90_delay(started))
            self._last_end[part] = last_end(started)
        end_time = self._last_end[part] = max(self._last_end[part], self._earliest_end[part])
        if end_time < self._steps:
            delay = not self._input.parts[part].is_prompt
            self._ending_by_step[max(int(end_time), step) + delay].append(part)

    def _set_earliest_end(self, part: int, kind: int, jobs: int, due: float) -> None:
        """Set the earliest time at which a group of jobs (a part) can end: its due time, plus its
        total run time divided by the slots. A time step starts all its jobs at once, so the
        simulation alone would end the part too early."""
        if part >= 0 and self._input.parts[part].is_prompt:
            kind_queue = self._kind_queues[kind]
            slots = sum(self._peak_slots[each] for each in kind_queue.kind.pools)
            if 0 < slots < jobs:
                duration = jobs * sum(kind_queue.runs) / len(kind_queue.runs) / slots
                self._earliest_end[part] = max(self._earliest_end[part], due + duration)

    def _finish_part(self, part_index: int, step: int) -> None:
        """Record the end time of a tracked group of jobs (a part), such as a workflow step, and
        begin the groups that waited only for it."""
        self._ended_ms[part_index] = self._last_end[part_index] * self._step_ms
        for dependent in self._dependents.get(part_index, ()):
            self._open_dependencies[dependent] -= 1
            self._last_end[dependent] = max(self._last_end[dependent], self._last_end[part_index])
            self._p90_delays[dependent] = max(
                self._p90_delays[dependent], self._p90_delays[part_index]
            )
            if not self._open_dependencies[dependent]:
                self._begin_part(dependent, self._input.parts[dependent], step)

    def _begin_part(self, part_index: int, part: DependencyNode, step: int) -> None:
        """Make the jobs of a tracked group (a part) due once its dependencies have ended. A part
        without jobs only waits for its `lasts_ms`."""
        due = max(part.due_ms / self._step_ms, self._last_end[part_index], 0.0)
        for kind, jobs in part.cohorts:
            self._set_earliest_end(part_index, kind, jobs, due)
            if due < self._steps:
                self._due_by_step[max(int(due), step)].append((due, kind, jobs, part_index, 0.0))
        if not self._unstarted[part_index]:
            self._end_jobs(part_index, 0, due + part.lasts_ms / self._step_ms, step)


class SlotCapacity:
    """The simulated capacity of one worker pool, or of one concurrency or rate limit. `free` is how
    many more jobs may run, and `changes` is how that number changes in each time step."""

    __slots__ = (
        "changes",
        "free",
        "gate",
        "interval",
        "next_start",
        "rate_by_priority",
        "start_rate",
        "step_starts",
        "tolerance",
    )

    def __init__(self, slots: float, steps: int) -> None:
        self.free = slots
        self.changes = [0.0] * (steps + 1)
        self.gate = ""
        self.interval = self.tolerance = self.next_start = 0.0
        # By priority and kind: the starts in this step (`step_starts`), and their moving average
        # (`start_rate`).
        self.step_starts: Counter[tuple[float, int]] = Counter()
        self.start_rate: dict[tuple[float, int], float] = {}  # empty while some slots are free
        self.rate_by_priority: dict[
            float, float
        ] = {}  # `start_rate` summed by priority, as a cache

    @classmethod
    def of(cls, limit: ModelLimit, steps: int, step_ms: float) -> SlotCapacity:
        capacity = cls(limit.jobs, steps)
        capacity.gate = limit.gate
        capacity.interval, capacity.tolerance = (
            limit.interval_ms / step_ms,
            limit.tolerance_ms / step_ms,
        )
        capacity.next_start = limit.free_ms / step_ms
        return capacity

    def _start_interval(self, cost: int, slot_wait: float) -> float:
        """Return the time between two starts under this rate limit, if each job waits `slot_wait`
        for a slot. That wait is made up only within the burst allowance."""
        interval = self.interval * cost
        return interval + max(slot_wait - max(self.tolerance - interval, 0.0), 0.0)

    def starts(self, step: int, cost: int, slot_wait: float) -> float:
        """Return how many jobs this rate limit lets start in a simulation step, if each waits
        `slot_wait` for a slot."""
        if not self.interval or not cost:
            return ENDLESS
        time_available = step + 1 + self.tolerance - max(self.next_start, step)
        return max(time_available // self._start_interval(cost, slot_wait), 0.0)

    def record_starts(self, step: int, jobs: int, cost: int, slot_wait: float) -> None:
        if self.interval and cost:
            self.next_start = (
                max(self.next_start, step) + self._start_interval(cost, slot_wait) * jobs
            )

    def update_start_rate(self) -> None:
        """Update the moving average of job starts per simulation step in this pool, at the end of a
        step. While all slots are busy, it measures how often a slot frees up, from which `wait`
        estimates the wait for a slot. It is reset when a slot is free."""
        self.rate_by_priority = {}
        if self.free > EPSILON:
            self.start_rate = {}
        else:
            for rate_key in self.start_rate.keys() | self.step_starts.keys():
                jobs = self.step_starts[rate_key]
                previous_rate = self.start_rate.get(rate_key, jobs)
                rate = self.start_rate[rate_key] = (
                    previous_rate + (jobs - previous_rate) * LATEST_STEP_WEIGHT
                )
                self.rate_by_priority[rate_key[0]] = (
                    self.rate_by_priority.get(rate_key[0], 0.0) + rate
                )
        self.step_starts.clear()

    def wait(self, rate_key: tuple[float, int]) -> float:
        """Estimate how long a rate-limited job waits for a slot in this pool, if only more urgent
        jobs can overtake it.

        Slots that jobs of its own kind free do not count, because they are taken before the rate
        limit allows its start.
        """
        release_rate = sum(self.rate_by_priority.values()) - self.start_rate.get(rate_key, 0.0)
        if release_rate <= 0:
            return 0.0
        urgent_rate = sum(
            jobs for priority, jobs in self.rate_by_priority.items() if priority < rate_key[0]
        )
        available_fraction: float = (
            1 - min(urgent_rate / release_rate, URGENT_MAX)
        ) ** URGENT_POWER
        return 1 / (release_rate * available_fraction)
