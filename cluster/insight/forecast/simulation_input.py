"""Builds the forecast's input: all waiting, running and expected jobs, counted by kind.

It runs in a forked child, so it may be slow but must not change anything outside the process.
"""

from bisect import bisect, bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from itertools import accumulate, pairwise

from msgspec import Struct

from cluster.history.hourly_and_daily_totals import HOUR_MS
from cluster.insight.forecast.arrival_prediction import STEP_MS, STEPS_PER_HOUR, Lane
from cluster.insight.forecast.child_job_discovery import RunTraces
from cluster.insight.forecast.child_job_wait_model import ChildWaitModel
from cluster.insight.forecast.dependency_graph import DependencyGraph, TrackedRun
from cluster.insight.forecast.discrete_time_model import JobCohort, ModelInput, RunningCohort
from cluster.insight.forecast.excluded_queues_and_tasks import is_excluded
from cluster.insight.forecast.historical_job_statistics import RunStatistics
from cluster.insight.forecast.job_classification import JobKinds
from cluster.insight.forecast.key_and_lock_grouping import (
    NO_CONSTRAINTS,
    Constraints,
    with_budget_wait,
)
from cluster.insight.forecast.worker_pools import ForecastPools
from cluster.machine.reducers.jobs.storage.waiting_job_ranges import QueueEntry, all_spans, sub_span
from cluster.machine.reducers.limits.budgets import budget_checks, holding, holding_budgets
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.tables.limit_keys import KeyRow
from cluster.machine.tables import Job, SpecRow

DRAWS_MAX = 16  # samples per group of jobs that arrive together
GOLDEN_RATIO = (5**0.5 - 1) / 2  # its multiples form a low-discrepancy sequence

# time buckets over the horizon; jobs due in the same bucket are counted together
TIME_BUCKETS = 1_440
ARRIVAL_BATCHES = 4  # batches into which a step's arrivals are split, unless they come in a burst


class JobMix:
    """The distribution of job kinds in each queue and task. Sampling it predicts the keys, locks
    and priorities of future jobs, which the history's totals do not record."""

    def __init__(self) -> None:
        self._existing: defaultdict[Lane, Counter[int]] = defaultdict(Counter)
        self._recent: defaultdict[Lane, Counter[int]] = defaultdict(Counter)
        self._cumulative: dict[Lane, tuple[list[int], list[int]]] = {}
        self._drawn = 0

    def add_existing(self, lane: Lane, kind: int, jobs: int, due_ms: float) -> None:
        """Records existing jobs of a kind. `draw` prefers those that became due in the last hour,
        because an old backlog is less representative."""
        self._existing[lane][kind] += jobs
        if -HOUR_MS < due_ms <= 0:
            self._recent[lane][kind] += jobs

    def draw(self, lane: Lane, jobs: int) -> Iterator[tuple[int, int]]:
        """Yields (kind, count) for `jobs` new jobs, or nothing if the lane has no existing jobs."""
        if lane not in self._existing:
            return
        if lane not in self._cumulative:
            kind_counts = self._recent.get(lane) or self._existing[lane]
            self._cumulative[lane] = [*kind_counts], [*accumulate(kind_counts.values())]
        kinds, cumulative = self._cumulative[lane]
        draws = min(jobs, DRAWS_MAX) if len(kinds) > 1 else 1
        for draw in range(draws):
            self._drawn += 1
            position = bisect(cumulative, self._drawn * GOLDEN_RATIO % 1 * cumulative[-1])
            yield kinds[position], jobs // draws + (draw < jobs % draws)


class ForecastInput(Struct):
    """The simulation's input (`model_input`) and the facts needed to explain its result.

    * `unusual_arrivals`: (actual, expected) arrivals for queues whose last hour differs from the
      day before.
    * `unknown`: tasks without a known run time, by queue.
    * `steady_queues`: queues with continuous arrivals but too little history to predict them.
    * `uncertain_from_ms`: the time from which a pool's size is unknown.
    * `small_samples`: the number of known runs for lanes that have too few.
    * `waiting`: the number of due jobs by queue.
    """

    model_input: ModelInput
    tracked_runs: list[TrackedRun]
    knows_day: bool
    unusual_arrivals: dict[str, tuple[int, int]]
    unknown: dict[str, set[str]]
    later: dict[str, dict[float, int]]  # jobs that are neither due nor asleep, by queue and time
    is_cut: bool
    steady: set[str]
    uncertain_from_ms: dict[int, float]
    small_samples: dict[tuple[str, str], int]
    waiting: Counter[str]


class _InputBuilder:
    def __init__(
        self,
        state: State,
        statistics: RunStatistics,
        pools: ForecastPools,
        now_ms: int,
        horizon_ms: float,
        exclusions: frozenset[tuple[str, str]],
    ) -> None:
        self._state, self._statistics, self._pools = state, statistics, pools
        self._now_ms, self._horizon_ms, self._exclusions = now_ms, horizon_ms, exclusions
        self.kinds = JobKinds(state, pools, statistics, now_ms)
        self.parts = DependencyGraph(state, self.kinds, now_ms, horizon_ms)
        self._child_waits = ChildWaitModel(state, self.kinds, self.parts, now_ms, exclusions)
        self._bucket_ms = max(horizon_ms / TIME_BUCKETS, 1.0)
        self._specs: dict[int, SpecRow] = {}
        self._constraints: dict[tuple[Lane, int], Constraints] = {}
        self._excluded_specs: set[int] = set()
        # keyed by (spec, constraints, part, time bucket)
        self._waiting: Counter[tuple[int, Constraints, int, int]] = Counter()
        self._retries: Counter[tuple[int, int]] = Counter()  # the retries among them
        self._running: list[tuple[Job, Constraints]] = []
        # known future jobs, by step
        self._known_arrivals: defaultdict[Lane, Counter[int]] = defaultdict(Counter)
        self._dependent: Counter[Lane] = Counter()  # jobs that wait for other jobs
        tables = state.tables
        job_keys = tables.job_keys
        keys_matter = bool(
            tables.limits.keys
            or tables.limits.has_keys_in_code
            or tables.breakers.open
            or job_keys.sets_with_requirements
        )
        self._keys_by_job = job_keys.jobs if keys_matter else {}
        self._locks_by_job = tables.lock_queues.by_job
        self._mix = JobMix()
        self.cohorts: list[JobCohort] = []
        self.due: Counter[str] = Counter()
        self.not_yet_due: dict[str, dict[float, int]] = defaultdict(Counter)

    def read(self, priorities: Mapping[Lane, int], traces: RunTraces) -> None:
        parts, tables = self.parts, self._state.tables
        for spec in tables.specs:
            self.kinds.learn_priority(spec.queue, spec.name, spec.priority)
        parts.read_schedules(self._exclusions)
        parts.read_workflows()
        parts.read_dependents()
        for lane, priority in priorities.items():
            self.kinds.learn_priority(*lane, priority)
        self._child_waits.read(traces)
        self._excluded_specs = {
            id(row)
            for row in tables.specs.values()
            if self._exclusions and is_excluded(self._exclusions, row.lane)
        }
        self._read_rows([*tables.jobs.all_rows()])
        boundaries = sorted(
            {
                *parts.boundaries(),
                *self._locks_by_job,
                *(job_id + 1 for job_id in self._locks_by_job),
            }
        )
        for span in all_spans(self._state):
            if id(span.spec_row) not in self._excluded_specs:
                inside = boundaries[
                    bisect_right(boundaries, span.id) : bisect_left(boundaries, span.end)
                ]
                for start, end in pairwise([span.id, *inside, span.end]):
                    self._read_span(sub_span(span, start, end))

    # -- jobs ------------------------------------------------------------------------------------

    def _constraints_of(self, lane: Lane, job_id: int, row: KeyRow | None) -> Constraints:
        lock_request = self._locks_by_job.get(job_id)
        if lock_request is None:
            if row is None:
                return NO_CONSTRAINTS
            at = lane, id(row)  # jobs with the same keys share a row
            if at not in self._constraints:
                self._constraints[at] = self.kinds.limited_keys(lane, row.asks), row.wants, ()
            return self._constraints[at]
        key_costs = self.kinds.limited_keys(lane, row.asks) if row is not None else ()
        return key_costs, row.wants if row is not None else None, lock_request.locks

    def _read_rows(self, jobs: list[Job]) -> None:
        """Counts jobs that have rows. There may be millions, so ordinary jobs are counted in
        bulk."""
        special = [self._keys_by_job, self._locks_by_job, self.parts.part_by_job]
        if any(special) or self.parts.has_ranges:
            keys_by_job, locks_by_job, find = self._keys_by_job, self._locks_by_job, self.parts.find
            plain = list[Job]()
            for job in jobs:
                if job.id in keys_by_job or job.id in locks_by_job or find(job.id) >= 0:
                    self._read_job(job)
                else:
                    plain.append(job)
            jobs = plain
        running, bucket_ms = lifecycle.RUNNING, self._bucket_ms
        self._running += [(job, NO_CONSTRAINTS) for job in jobs if job.state == running]
        self._specs.update({id(job.spec_row): job.spec_row for job in jobs})
        now_ms = self._now_ms
        counts = Counter(
            [
                (
                    id(job.spec_row),
                    (job.run_at_ms - now_ms) // bucket_ms
                    or job.run_at_ms > now_ms,  # as in `_bucket_of`
                    job.attempt > 0,
                )
                for job in jobs
                if job.state != running and job.run_at_ms != lifecycle.BLOCKED_DUE_MS
            ]
        )
        for (spec_id, bucket, is_retry), count in counts.items():
            if spec_id not in self._excluded_specs:
                self._waiting[spec_id, NO_CONSTRAINTS, -1, int(bucket)] += count
                self._retries[spec_id, int(bucket)] += count * is_retry

    def _read_job(self, job: Job) -> None:
        if job.id in self._child_waits.waiting:
            return
        spec, constraints = (
            job.spec_row,
            self._constraints_of(job.spec_row.lane, job.id, self._keys_by_job.get(job.id)),
        )
        if job.state == lifecycle.RUNNING:
            self._running.append((job, constraints))
        elif id(spec) not in self._excluded_specs:
            budgets = holding_budgets(self._state, spec.lane, job.id)
            constraints = with_budget_wait(constraints, budgets)
            self._count_waiting(spec, constraints, job.id, job.run_at_ms, 1)

    def _read_span(self, span: QueueEntry) -> None:
        """Counts a range of jobs that differ at most in their keys. Working by range
        keeps one workflow or lock from forcing a per-job pass over a million others."""
        by_keys: Mapping[KeyRow | None, int] = {None: span.count()}
        if self._keys_by_job:
            by_keys = Counter(map(self._keys_by_job.get, span.ids()))
        for row, jobs in by_keys.items():
            if jobs:
                constraints = self._constraints_of(span.spec_row.lane, span.id, row)
                if row is not None and self._state.tables.limits.budget_calendars:
                    checks = budget_checks(self._state, span.spec_row.lane, row.keys.keys)
                    constraints = with_budget_wait(constraints, holding(checks))
                self._count_waiting(
                    span.spec_row,
                    constraints,
                    span.id,
                    span.run_at_ms,
                    jobs,
                )

    def _count_waiting(
        self, spec: SpecRow, constraints: Constraints, job_id: int, due_ms: int, jobs: int
    ) -> None:
        part = self.parts.find(job_id)
        if due_ms == lifecycle.BLOCKED_DUE_MS:
            if not constraints[2] or self._state.tables.dependents.of(job_id) is not None:
                return  # already counted in a part that waits for other jobs
            due_ms = self._now_ms  # it is waiting for a lock
        self._specs[id(spec)] = spec
        self._waiting[id(spec), constraints, part, self._bucket_of(due_ms)] += jobs

    def _bucket_of(self, due_ms: int) -> int:
        """A job that is due in a few seconds goes into the next bucket, because it is not waiting
        yet."""
        return int((due_ms - self._now_ms) // self._bucket_ms or due_ms > self._now_ms)

    def _discount_sleeping_functions(self) -> None:
        """A suspended function needs a slot when it resumes, but is no backlog until then."""
        tables = self._state.tables
        for queue in tables.queues.values():
            for job in tables.jobs.rows_of(queue.suspended):
                is_omitted = (
                    job.id in self._child_waits.waiting or id(job.spec_row) in self._excluded_specs
                )
                if not is_omitted and self._now_ms < job.run_at_ms != lifecycle.BLOCKED_DUE_MS:
                    due_ms = self._bucket_of(job.run_at_ms) * self._bucket_ms
                    self.not_yet_due[queue.name][due_ms] -= 1

    def _group_constraints(self) -> None:
        """Replaces rare keys and locks with their groups in all counts."""
        job_counts = Counter(constraints for _, constraints in self._running)
        for (_, constraints, _, _), jobs in self._waiting.items():
            job_counts[constraints] += jobs
        if grouped := self.kinds.join(job_counts):
            waiting, self._waiting = self._waiting, Counter()
            for (spec_id, constraints, part, bucket), jobs in waiting.items():
                self._waiting[spec_id, grouped[constraints], part, bucket] += jobs
            self._running = [(job, grouped[constraints]) for job, constraints in self._running]

    def build_cohorts(self) -> list[RunningCohort]:
        """Converts the counted jobs into simulation input by kind, and returns the running jobs."""
        self._group_constraints()
        for (spec_id, constraints, part, bucket), jobs in self._waiting.items():
            spec = self._specs[spec_id]
            kind = self.kinds.of(*spec.lane, spec.spec.priority, constraints)
            due_ms = bucket * self._bucket_ms
            first_attempts = jobs - (
                self._retries[spec_id, bucket] if constraints == NO_CONSTRAINTS and part < 0 else 0
            )
            self._record_first_attempts(spec.lane, kind, first_attempts, due_ms)
            if part >= 0:
                self.parts.all[part].jobs += jobs
            self.cohorts.append(JobCohort(kind, jobs, due_ms, part))
            if bucket > 0:
                self._count_arrivals(spec.lane, due_ms, jobs)
                self.not_yet_due[spec.lane[0]][due_ms] += jobs
            else:
                self.due[spec.lane[0]] += jobs
        self._discount_sleeping_functions()
        busy, running = Counter[int](), list[RunningCohort]()
        for job, constraints in self._running:
            if id(job.spec_row) in self._excluded_specs:
                continue
            kind = self.kinds.of(*job.spec_row.lane, job.spec_row.spec.priority, constraints)
            is_first = job.attempt <= self._state.first_attempt(job.id)
            arrived_ms = job.run_at_ms if is_first else job.created_ms
            self._record_first_attempts(job.spec_row.lane, kind, 1, arrived_ms - self._now_ms)
            pool = self._pools.pool_by_worker.get(job.worker_id, -1)
            if pool >= 0 and busy[pool] >= self._pools.pools[pool].slots:
                # The scenario has fewer workers, so this job starts again.
                self.cohorts.append(
                    JobCohort(kind, 1, job.run_at_ms - self._now_ms, self._add_to_part(job))
                )
            else:
                running.append(self._running_job(job, kind, pool))
            busy[pool] += 1
        return running

    def _record_first_attempts(self, lane: Lane, kind: int, jobs: int, due_ms: float) -> None:
        """Records existing first attempts as evidence for the kinds and times of future
        arrivals."""
        if jobs > 0:
            self._mix.add_existing(lane, kind, jobs, due_ms)
            if due_ms <= 0:
                self._statistics.arrivals.add(lane, {int(self._now_ms + due_ms) // STEP_MS: jobs})

    def _add_to_part(self, job: Job) -> int:
        part = self.parts.find(job.id)
        if part >= 0:
            self.parts.all[part].jobs += 1
        return part

    def _running_job(self, job: Job, kind: int, pool: int) -> RunningCohort:
        runs_ms, ran_ms = self.kinds.all[kind].runs_ms, self._now_ms - job.started_ms
        longer = [each for each in runs_ms if each > ran_ms]
        # A job that has outlasted all known run times is assumed to end soon.
        remaining_ms = longer[job.id % len(longer)] - ran_ms if longer else self._bucket_ms
        remaining_ms = min(remaining_ms, job.spec_row.spec.timeout_ms)
        return RunningCohort(
            kind=kind,
            pool=pool,
            left_ms=remaining_ms,
            jobs=1,
            part=self._add_to_part(job),
            ran_ms=max(ran_ms, 0.0),
        )

    # -- what will come --------------------------------------------------------------------------

    def _count_arrivals(self, lane: Lane, due_ms: float, jobs: int) -> None:
        self._known_arrivals[lane][int(self._now_ms + due_ms) // STEP_MS] += jobs

    def expect(self) -> None:
        """Adds the jobs that the daily pattern predicts, minus those already known to be coming."""
        for arrival in self._child_waits.predicted_arrivals:
            self._count_arrivals(*arrival)
        for part_index, part in enumerate(self.parts.all):
            for kind, jobs in (
                part.cohorts if part_index not in self._child_waits.stage_parts else ()
            ):
                spec = self.kinds.all[kind]
                if part.after:
                    self._dependent[spec.queue, spec.task] += jobs
                else:
                    self._count_arrivals((spec.queue, spec.task), part.due_ms, jobs)
        for kind, first_ms, every_ms, part_index in self.parts.extrapolated_runs:
            spec, at_ms = self.kinds.all[kind], first_ms
            step_ms = max(every_ms, self._bucket_ms)
            while at_ms < self._horizon_ms:
                jobs = max(round(step_ms / every_ms), 1)
                self.cohorts.append(JobCohort(kind, jobs, at_ms, part_index))
                self._count_arrivals((spec.queue, spec.task), at_ms, jobs)
                at_ms += step_ms
        arrivals = self._statistics.arrivals
        for lane in [*arrivals.lanes()] if arrivals.has_full_day else ():
            if not is_excluded(self._exclusions, lane):
                self._predict_lane(lane)

    def _predict_lane(self, lane: Lane) -> None:
        arrivals, known, carry = (
            self._statistics.arrivals,
            self._known_arrivals.get(lane, Counter()),
            0.5,
        )
        current_step, early_jobs = arrivals.now, arrivals.early_burst(lane)
        for step in range(current_step, int(self._now_ms + self._horizon_ms) // STEP_MS + 1):
            is_burst = arrivals.is_burst(lane, step)
            existing = known[step] + (
                arrivals.count_between(lane, current_step) if step == current_step else 0
            )
            predicted = max(arrivals.expected(lane, step) - existing, 0.0)
            if is_burst and step < current_step + STEPS_PER_HOUR:
                predicted, early_jobs = (
                    max(predicted - early_jobs, 0.0),
                    max(early_jobs - predicted, 0.0),
                )
            if is_burst and (dependent_jobs := min(self._dependent[lane], int(predicted))):
                predicted -= dependent_jobs  # the next step of a workflow that runs every day
                self._dependent[lane] -= dependent_jobs
            carry += predicted
            if carry < 1:
                continue
            batches = 1 if is_burst else min(int(carry), ARRIVAL_BATCHES)
            for batch in range(batches):
                due_ms = step * STEP_MS - self._now_ms + batch * STEP_MS / batches
                jobs = int(carry) // batches + (batch < int(carry) % batches)
                self._add_cohorts(lane, jobs, max(due_ms, 0.0))
            carry %= 1

    def _add_cohorts(self, lane: Lane, jobs: int, due_ms: float) -> None:
        draws = [*self._mix.draw(lane, jobs)] or [(self.kinds.typical_kind(*lane), jobs)]
        self.cohorts += [JobCohort(kind, count, due_ms) for kind, count in draws]

    def steady_queues(self) -> set[str]:
        """Returns the queues with continuous recent arrivals that do not come from schedules."""
        scheduled_lanes = {
            (row.spec.queue, row.spec.name) for row in self._state.tables.schedules.values()
        }
        scheduled_lanes.update(lane for lane, _, _ in self._child_waits.predicted_arrivals)
        arrivals = self._statistics.arrivals
        return {
            lane[0]
            for lane in arrivals.lanes()
            if lane not in scheduled_lanes and arrivals.is_steady(lane)
        }


def build_input(
    state: State,
    statistics: RunStatistics,
    pools: ForecastPools,
    now_ms: int,
    horizon_ms: float,
    exclusions: frozenset[tuple[str, str]],
    priorities: Mapping[Lane, int],
    traces: RunTraces,
) -> ForecastInput:
    """Builds the forecast's input. `priorities` apply to future jobs."""
    builder = _InputBuilder(
        state=state,
        statistics=statistics,
        pools=pools,
        now_ms=now_ms,
        horizon_ms=horizon_ms,
        exclusions=exclusions,
    )
    builder.read(priorities, traces)
    running = builder.build_cohorts()
    builder.expect()
    kinds, parts = builder.kinds, builder.parts
    model_input = ModelInput(
        horizon_ms=horizon_ms,
        kinds=kinds.all,
        pools=pools.pools,
        limits=kinds.limits,
        cohorts=builder.cohorts,
        running=running,
        parts=parts.all,
        shares=kinds.shares,
    )
    has_full_day = statistics.arrivals.has_full_day
    unusual_arrivals = dict(statistics.arrivals.unusual_queues()) if has_full_day else {}
    return ForecastInput(
        model_input=model_input,
        tracked_runs=parts.tracked_runs,
        knows_day=has_full_day,
        unusual_arrivals=unusual_arrivals,
        unknown=kinds.unknown_tasks,
        later=builder.not_yet_due,
        is_cut=parts.is_truncated,
        steady=set() if has_full_day else builder.steady_queues(),
        uncertain_from_ms=pools.uncertain_from_ms,
        small_samples=kinds.small_samples,
        waiting=builder.due,
    )
