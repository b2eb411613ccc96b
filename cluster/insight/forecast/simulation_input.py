"""Builds the forecast's input: all waiting, running and expected jobs, counted by kind.

It runs in a forked child, so it may be slow but must not change anything outside the process.
"""

from __future__ import annotations

from bisect import bisect, bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from itertools import accumulate, pairwise

from msgspec import Struct

from cluster.history.hourly_and_daily_totals import HOUR_MS
from cluster.insight.forecast.arrival_prediction import HOUR, STEP_MS, Lane
from cluster.insight.forecast.child_job_discovery import RunTraces
from cluster.insight.forecast.child_job_wait_model import ChildWaits
from cluster.insight.forecast.dependency_graph import Parts, TrackedRun
from cluster.insight.forecast.discrete_time_model import JobCohort, ModelInput, Running
from cluster.insight.forecast.excluded_queues_and_tasks import leaves_out
from cluster.insight.forecast.historical_job_statistics import RunStatistics
from cluster.insight.forecast.job_classification import JobKinds
from cluster.insight.forecast.key_and_lock_grouping import PLAIN, Apart
from cluster.insight.forecast.worker_pools import ForecastPools
from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.keys.limit_key_table import KeyRow
from cluster.machine.jobs.storage.waiting_job_ranges import QueueEntry, all_spans, part_of
from cluster.machine.state import State
from cluster.machine.tables import Job, SpecRow

DRAWS_MAX = 16  # samples per group of jobs that arrive together
GOLDEN = (5**0.5 - 1) / 2  # its multiples form a low-discrepancy sequence

# time buckets over the horizon; jobs due in the same bucket are counted together
TIME_BUCKETS = 1_440
PARTS = 4  # batches into which a step's arrivals are split, unless they come in a burst


class JobMix:
    """The distribution of job kinds in each queue and task. Sampling it predicts the keys, locks
    and priorities of future jobs, which the history's totals do not record."""

    def __init__(self) -> None:
        self._seen: defaultdict[Lane, Counter[int]] = defaultdict(Counter)
        self._new: defaultdict[Lane, Counter[int]] = defaultdict(Counter)
        self._sums: dict[Lane, tuple[list[int], list[int]]] = {}
        self._drawn = 0

    def add_existing(self, lane: Lane, kind: int, jobs: int, due_ms: float) -> None:
        """Records existing jobs of a kind. `draw` prefers those that became due in the last hour,
        because an old backlog is less representative."""
        self._seen[lane][kind] += jobs
        if -HOUR_MS < due_ms <= 0:
            self._new[lane][kind] += jobs

    def draw(self, lane: Lane, jobs: int) -> Iterator[tuple[int, int]]:
        """Yields (kind, count) for `jobs` new jobs, or nothing if the lane has no existing jobs."""
        if lane not in self._seen:
            return
        if lane not in self._sums:
            seen = self._new.get(lane) or self._seen[lane]
            self._sums[lane] = [*seen], [*accumulate(seen.values())]
        kinds, sums = self._sums[lane]
        draws = min(jobs, DRAWS_MAX) if len(kinds) > 1 else 1
        for draw in range(draws):
            self._drawn += 1
            at = bisect(sums, self._drawn * GOLDEN % 1 * sums[-1])
            yield kinds[at], jobs // draws + (draw < jobs % draws)


class ForecastInput(Struct):
    """The simulation's input (`outlook`) and the facts needed to explain its result.

    * `unlike`: (actual, expected) arrivals for queues whose last hour differs from the day before.
    * `unknown`: tasks without a known run time, by queue.
    * `steady_queues`: queues with continuous arrivals but too little history to predict them.
    * `doubts_ms`: the time from which a pool's size is unknown.
    * `small_samples`: the number of known runs for lanes that have too few.
    * `waiting`: the number of due jobs by queue.
    """

    outlook: ModelInput
    named: list[TrackedRun]
    knows_day: bool
    unlike: dict[str, tuple[int, int]]
    unknown: dict[str, set[str]]
    later: dict[str, dict[float, int]]  # existing jobs that are not due yet, by queue and time
    is_cut: bool
    steady: set[str]
    doubts_ms: dict[int, float]
    small_samples: dict[tuple[str, str], int]
    waiting: Counter[str]


class _Reader:
    def __init__(
        self,
        state: State,
        usual: RunStatistics,
        force: ForecastPools,
        now_ms: int,
        horizon_ms: float,
        without: frozenset[tuple[str, str]],
    ) -> None:
        self._state, self._usual, self._force = state, usual, force
        self._now_ms, self._horizon_ms, self._without = now_ms, horizon_ms, without
        self.kinds = JobKinds(state, force, usual, now_ms)
        self.parts = Parts(state, self.kinds, now_ms, horizon_ms)
        self._awaiting = ChildWaits(state, self.kinds, self.parts, now_ms, without)
        self._bucket_ms = max(horizon_ms / TIME_BUCKETS, 1.0)
        self._specs: dict[int, SpecRow] = {}
        self._constraints: dict[int, Apart] = {}
        self._left_out: set[int] = set()
        # keyed by (spec, constraints, part, time bucket)
        self._waiting: Counter[tuple[int, Apart, int, int]] = Counter()
        self._retries: Counter[tuple[int, int]] = Counter()  # the retries among them
        self._running: list[tuple[Job, Apart]] = []
        # known future jobs, by step
        self._known: defaultdict[Lane, Counter[int]] = defaultdict(Counter)
        self._dependent: Counter[Lane] = Counter()  # jobs that wait for other jobs
        tables = state.tables
        keyed = tables.job_keys
        matters = bool(tables.limits.keys or tables.breakers.open or keyed.placed)
        self._keyed = keyed.jobs if matters else {}
        self._locks_by_job = tables.lock_queues.by_job
        self._mix = JobMix()
        self.lots: list[JobCohort] = []
        self.due: Counter[str] = Counter()
        self.later: dict[str, dict[float, int]] = {}

    def read(self, priorities: Mapping[Lane, int], traces: RunTraces) -> None:
        parts, tables = self.parts, self._state.tables
        for spec in tables.specs:
            self.kinds.learn_priority(spec.queue, spec.name, spec.priority)
        parts.read_schedules(self._without)
        parts.read_workflows()
        parts.read_dependents()
        for lane, priority in priorities.items():
            self.kinds.learn_priority(*lane, priority)
        self._awaiting.read(traces)
        self._left_out = {
            id(row)
            for row in tables.specs.values()
            if self._without and leaves_out(self._without, row.lane)
        }
        self._read_rows([*tables.jobs.all_rows()])
        edges = sorted(
            {*parts.edges(), *self._locks_by_job, *(job_id + 1 for job_id in self._locks_by_job)}
        )
        for span in all_spans(self._state):
            if id(span.spec_row) not in self._left_out:
                inside = edges[bisect_right(edges, span.id) : bisect_left(edges, span.end)]
                for start, end in pairwise([span.id, *inside, span.end]):
                    self._read_span(part_of(span, start, end))

    # -- jobs ------------------------------------------------------------------------------------

    def _constraints_of(self, job_id: int, row: KeyRow | None) -> Apart:
        turn = self._locks_by_job.get(job_id)
        if turn is None:
            if row is None:
                return PLAIN
            if id(row) not in self._constraints:  # jobs with the same keys share a row
                self._constraints[id(row)] = self.kinds.relevant(row.asks), row.wants, ()
            return self._constraints[id(row)]
        asks = self.kinds.relevant(row.asks) if row is not None else ()
        return asks, row.wants if row is not None else None, turn.locks

    def _read_rows(self, jobs: list[Job]) -> None:
        """Counts jobs that have rows. There may be millions, so ordinary jobs are counted in
        bulk."""
        special = [self._keyed, self._locks_by_job, self.parts.of_job]
        if any(special) or self.parts.has_ranges:
            keyed, locks_by_job, find = self._keyed, self._locks_by_job, self.parts.find
            plain = list[Job]()
            for job in jobs:
                if job.id in keyed or job.id in locks_by_job or find(job.id) >= 0:
                    self._read_job(job)
                else:
                    plain.append(job)
            jobs = plain
        running, bucket_ms = lifecycle.RUNNING, self._bucket_ms
        self._running += [(job, PLAIN) for job in jobs if job.state == running]
        self._specs.update({id(job.spec_row): job.spec_row for job in jobs})
        now_ms = self._now_ms
        counts = Counter(
            [
                (
                    id(job.spec_row),
                    (job.run_at_ms - now_ms) // bucket_ms
                    or job.run_at_ms > now_ms,  # as in `_wait`
                    job.attempt > 0,
                )
                for job in jobs
                if job.state != running and job.run_at_ms != lifecycle.FOR_JOBS_MS
            ]
        )
        for (spec_id, bucket, is_again), count in counts.items():
            if spec_id not in self._left_out:
                self._waiting[spec_id, PLAIN, -1, int(bucket)] += count
                self._retries[spec_id, int(bucket)] += count * is_again

    def _read_job(self, job: Job) -> None:
        if job.id in self._awaiting.waiting:
            return
        spec, apart = job.spec_row, self._constraints_of(job.id, self._keyed.get(job.id))
        if job.state == lifecycle.RUNNING:
            self._running.append((job, apart))
        elif id(spec) not in self._left_out:
            self._wait(spec, apart, job.id, job.run_at_ms, 1)

    def _read_span(self, span: QueueEntry) -> None:
        """Counts a range of jobs that differ at most in their keys. Working by range
        keeps one workflow or lock from forcing a per-job pass over a million others."""
        by_keys: Mapping[KeyRow | None, int] = {None: span.count()}
        if self._keyed:
            by_keys = Counter(map(self._keyed.get, span.ids()))
        for row, jobs in by_keys.items():
            if jobs:
                self._wait(
                    span.spec_row, self._constraints_of(span.id, row), span.id, span.run_at_ms, jobs
                )

    def _wait(self, spec: SpecRow, apart: Apart, job_id: int, due_ms: int, jobs: int) -> None:
        part = self.parts.find(job_id)
        if due_ms == lifecycle.FOR_JOBS_MS:
            if not apart[2] or self._state.tables.dependents.of(job_id) is not None:
                return  # already counted in a part that waits for other jobs
            due_ms = self._now_ms  # it is waiting for a lock
        self._specs[id(spec)] = spec
        # A job that is due in a few seconds goes into the next bucket, because it is not waiting
        # yet.
        bucket = int((due_ms - self._now_ms) // self._bucket_ms or due_ms > self._now_ms)
        self._waiting[id(spec), apart, part, bucket] += jobs

    def _join(self) -> None:
        """Replaces rare keys and locks with their groups in all counts."""
        asked = Counter(apart for _, apart in self._running)
        for (_, apart, _, _), jobs in self._waiting.items():
            asked[apart] += jobs
        if joined := self.kinds.join(asked):
            waiting, self._waiting = self._waiting, Counter()
            for (spec_id, apart, part, bucket), jobs in waiting.items():
                self._waiting[spec_id, joined[apart], part, bucket] += jobs
            self._running = [(job, joined[apart]) for job, apart in self._running]

    def count(self) -> list[Running]:
        """Converts the counted jobs into simulation input by kind, and returns the running jobs."""
        self._join()
        for (spec_id, apart, part, bucket), jobs in self._waiting.items():
            spec = self._specs[spec_id]
            kind = self.kinds.of(*spec.lane, spec.spec.priority, apart)
            due_ms = bucket * self._bucket_ms
            new = jobs - (self._retries[spec_id, bucket] if apart == PLAIN and part < 0 else 0)
            self._see_new(spec.lane, kind, new, due_ms)
            if part >= 0:
                self.parts.all[part].jobs += jobs
            self.lots.append(JobCohort(kind, jobs, due_ms, part))
            if bucket > 0:
                self._count_arrivals(spec.lane, due_ms, jobs)
                later = self.later.setdefault(spec.lane[0], {})
                later[due_ms] = later.get(due_ms, 0) + jobs
            else:
                self.due[spec.lane[0]] += jobs
        busy, found = Counter[int](), list[Running]()
        for job, apart in self._running:
            if id(job.spec_row) in self._left_out:
                continue
            kind = self.kinds.of(*job.spec_row.lane, job.spec_row.spec.priority, apart)
            is_first = job.attempt <= self._state.first_attempt(job.id)
            came_ms = job.run_at_ms if is_first else job.created_ms
            self._see_new(job.spec_row.lane, kind, 1, came_ms - self._now_ms)
            pool = self._force.of_worker.get(job.worker_id, -1)
            if pool >= 0 and busy[pool] >= self._force.pools[pool].slots:
                # The scenario has fewer workers, so this job starts again.
                self.lots.append(JobCohort(kind, 1, job.run_at_ms - self._now_ms, self._part(job)))
            else:
                found.append(self._run(job, kind, pool))
            busy[pool] += 1
        return found

    def _see_new(self, lane: Lane, kind: int, jobs: int, due_ms: float) -> None:
        """Records existing first attempts as evidence for the kinds and times of future
        arrivals."""
        if jobs > 0:
            self._mix.add_existing(lane, kind, jobs, due_ms)
            if due_ms <= 0:
                self._usual.arrivals.add(lane, {int(self._now_ms + due_ms) // STEP_MS: jobs})

    def _part(self, job: Job) -> int:
        part = self.parts.find(job.id)
        if part >= 0:
            self.parts.all[part].jobs += 1
        return part

    def _run(self, job: Job, kind: int, pool: int) -> Running:
        runs_ms, ran_ms = self.kinds.all[kind].runs_ms, self._now_ms - job.started_ms
        longer = [each for each in runs_ms if each > ran_ms]
        # A job that has outlasted all known run times is assumed to end soon.
        left_ms = longer[job.id % len(longer)] - ran_ms if longer else self._bucket_ms
        left_ms = min(left_ms, job.spec_row.spec.timeout_ms)
        return Running(kind, pool, left_ms, 1, self._part(job), max(ran_ms, 0.0))

    # -- what will come --------------------------------------------------------------------------

    def _count_arrivals(self, lane: Lane, due_ms: float, jobs: int) -> None:
        self._known[lane][int(self._now_ms + due_ms) // STEP_MS] += jobs

    def expect(self) -> None:
        """Adds the jobs that the daily pattern predicts, minus those already known to be coming."""
        for usual in self._awaiting.usual:
            self._count_arrivals(*usual)
        for number, part in enumerate(self.parts.all):
            for kind, jobs in part.lots if number not in self._awaiting.stages else ():
                spec = self.kinds.all[kind]
                if part.after:
                    self._dependent[spec.queue, spec.task] += jobs
                else:
                    self._count_arrivals((spec.queue, spec.task), part.due_ms, jobs)
        for kind, first_ms, every_ms in self.parts.more:
            spec, at_ms = self.kinds.all[kind], first_ms
            step_ms = max(every_ms, self._bucket_ms)
            while at_ms < self._horizon_ms:
                jobs = max(round(step_ms / every_ms), 1)
                self.lots.append(JobCohort(kind, jobs, at_ms))
                self._count_arrivals((spec.queue, spec.task), at_ms, jobs)
                at_ms += step_ms
        arrivals = self._usual.arrivals
        for lane in [*arrivals.lanes()] if arrivals.knows_day else ():
            if not leaves_out(self._without, lane):
                self._expect_lane(lane)

    def _expect_lane(self, lane: Lane) -> None:
        arrivals, known, rest = self._usual.arrivals, self._known.get(lane, Counter()), 0.5
        now, early = arrivals.now, arrivals.early_burst(lane)
        for step in range(now, int(self._now_ms + self._horizon_ms) // STEP_MS + 1):
            is_burst = arrivals.is_burst(lane, step)
            there = known[step] + (arrivals.count_between(lane, now) if step == now else 0)
            left = max(arrivals.expected(lane, step) - there, 0.0)
            if is_burst and step < now + HOUR:
                left, early = max(left - early, 0.0), max(early - left, 0.0)
            if is_burst and (behind := min(self._dependent[lane], int(left))):
                left -= behind  # the next step of a workflow that runs every day
                self._dependent[lane] -= behind
            rest += left
            if rest < 1:
                continue
            parts = 1 if is_burst else min(int(rest), PARTS)
            for part in range(parts):
                due_ms = step * STEP_MS - self._now_ms + part * STEP_MS / parts
                jobs = int(rest) // parts + (part < int(rest) % parts)
                self._add_new(lane, jobs, max(due_ms, 0.0))
            rest %= 1

    def _add_new(self, lane: Lane, jobs: int, due_ms: float) -> None:
        some = [*self._mix.draw(lane, jobs)] or [(self.kinds.typical_kind(*lane), jobs)]
        self.lots += [JobCohort(kind, count, due_ms) for kind, count in some]

    def steady_queues(self) -> set[str]:
        """Returns the queues with continuous recent arrivals that do not come from schedules."""
        planned = {(row.spec.queue, row.spec.name) for row in self._state.tables.schedules.values()}
        planned.update(lane for lane, _, _ in self._awaiting.usual)
        arrivals = self._usual.arrivals
        return {
            lane[0] for lane in arrivals.lanes() if lane not in planned and arrivals.is_steady(lane)
        }


def build_input(
    state: State,
    usual: RunStatistics,
    force: ForecastPools,
    now_ms: int,
    horizon_ms: float,
    without: frozenset[tuple[str, str]],
    priorities: Mapping[Lane, int],
    traces: RunTraces,
) -> ForecastInput:
    """Builds the forecast's input. `priorities` apply to future jobs."""
    reader = _Reader(state, usual, force, now_ms, horizon_ms, without)
    reader.read(priorities, traces)
    running = reader.count()
    reader.expect()
    kinds, parts = reader.kinds, reader.parts
    outlook = ModelInput(
        horizon_ms, kinds.all, force.pools, kinds.limits, reader.lots, running, parts.all,
        kinds.shares,
    )  # fmt: skip
    knows_day = usual.arrivals.knows_day
    unlike = dict(usual.arrivals.unusual_queues()) if knows_day else {}
    return ForecastInput(
        outlook, parts.named, knows_day, unlike, kinds.unknown, reader.later, parts.is_cut,
        set() if knows_day else reader.steady_queues(), force.doubts_ms, kinds.small_samples,
        reader.due,
    )  # fmt: skip
