"""Builds the dependency graph of *parts*: groups of jobs whose finish time the forecast tracks.

Parts model runs of schedules, workflow steps, and jobs that depend on other jobs.
"""

from bisect import bisect_right
from collections.abc import Container
from typing import Literal

import msgspec
from msgspec import Struct

from cluster.insight.forecast.discrete_time_model import ENDLESS, DependencyNode
from cluster.insight.forecast.job_classification import JobKinds
from cluster.insight.forecast.overlap_model import LimitedRun
from cluster.machine import views
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.schedules.rows import ScheduleRow
from cluster.machine.stored.workflows.rows import Step, StepPlan, Workflow
from cluster.policy.timing import TimingError, next_occurrence

PARTS_MAX = 20_000
RUNS_MAX = 5_000  # fire times computed exactly, over all schedules
RUNS_MIN = 2  # per schedule
KEEPS_ALL_RUNS = ("allow_all", "buffer_all")


class TrackedRun(Struct):
    """A schedule run or workflow whose finish time is reported. Times are milliseconds from now.

    `due_ms` is its deadline, and `queues` are the queues that it uses. `waits_for` says why its end
    cannot be predicted. A schedule run also has a `job_id` once launched, the queues of its
    children in `needs`, and assumptions about them in `guesses`.
    """

    what: Literal["schedule", "workflow"]
    name: str
    queues: tuple[str, ...]
    part: int
    start_ms: float
    due_ms: float | None = None
    waits_for: str = ""
    job_id: int = 0
    needs: tuple[str, ...] = ()
    guesses: tuple[str, ...] = ()


class DependencyGraph:
    """The dependency graph of the groups of jobs (parts) whose finish times the forecast tracks,
    such as schedule runs and workflow steps. `part_by_job` maps individually tracked jobs to their
    parts."""

    def __init__(self, state: State, kinds: JobKinds, now_ms: int, horizon_ms: float) -> None:
        self._state, self._kinds = state, kinds
        self._now_ms, self._horizon_ms = now_ms, horizon_ms
        self.all: list[DependencyNode] = []
        self.tracked_runs: list[TrackedRun] = []
        self.workflows: dict[int, TrackedRun] = {}  # by id
        self.part_by_job: dict[int, int] = {}
        self._ranges: list[tuple[int, int, int]] = []  # (first id, end id, part)
        # (kind, first time, interval, shared part or -1) of runs that are not tracked
        self.extrapolated_runs: list[tuple[int, float, float, int]] = []
        self.is_truncated = False  # True if PARTS_MAX was reached

    def add(self, part: DependencyNode) -> int:
        self.all.append(part)
        return len(self.all) - 1

    @property
    def has_ranges(self) -> bool:
        """Whether any jobs are tracked by id range instead of individually in `part_by_job`."""
        return bool(self._ranges)

    def boundaries(self) -> set[int]:
        """Returns the job ids at which a tracked job or range begins or ends. All jobs between two
        of them belong to the same part, so a block can be counted range by range."""
        range_boundaries = (edge for first, end, _ in self._ranges for edge in (first, end))
        return {*self.part_by_job, *(job_id + 1 for job_id in self.part_by_job), *range_boundaries}

    def _in_range(self, job_id: int) -> int:
        position = bisect_right(self._ranges, (job_id, ENDLESS, 0))
        if position and job_id < self._ranges[position - 1][1]:
            return self._ranges[position - 1][2]
        return -1

    def find(self, job_id: int) -> int:
        """Returns the index of the tracked group (part) that contains a job, or -1 if the job's
        finish time is not tracked."""
        part_index = self.part_by_job.get(job_id, -1)
        return part_index if part_index >= 0 or not self._ranges else self._in_range(job_id)

    def _track(self, job_id: int) -> int:
        """Starts tracking a job's finish time if necessary, and returns the index of its group
        (part)."""
        part_index = self.find(job_id)
        if part_index < 0:
            part_index = self.part_by_job[job_id] = self.add(DependencyNode())
        return part_index

    def track_all(self, job_ids: list[int]) -> set[int]:
        """Tracks the finish times of these jobs, and returns the indexes of their groups (parts).
        Jobs that were not tracked yet share one new part."""
        parts = {job_id: self.find(job_id) for job_id in sorted(job_ids)}
        part_indexes, ranges = {*parts.values()} - {-1}, list[list[int]]()
        for job_id in (job_id for job_id, part in parts.items() if part < 0):
            if ranges and ranges[-1][1] == job_id:
                ranges[-1][1] += 1
            else:
                ranges.append([job_id, job_id + 1])
        if ranges:
            part_indexes.add(part_index := self.add(DependencyNode()))
            self._ranges += [(first, end, part_index) for first, end in ranges]
            self._ranges.sort()
        return part_indexes

    # -- schedules -------------------------------------------------------------------------------

    def read_schedules(self, exclusions: Container[tuple[str, str]]) -> None:
        tables = self._state.tables
        count = len(tables.schedules)
        runs_max = max(RUNS_MAX // max(count, 1), RUNS_MIN)
        for row in tables.schedules.values():
            if ("schedule", row.id) in exclusions or ("queue", row.spec.queue) in exclusions:
                continue
            if row.id in tables.schedule_workflows.by_id:
                continue  # A workflow enters the forecast when it has started.
            self._kinds.learn_priority(row.spec.queue, row.spec.name, row.spec.priority)
            if len(self.all) >= PARTS_MAX:
                self.is_truncated = True
                return
            self._read_schedule(row, runs_max)

    def _read_schedule(self, row: ScheduleRow, runs_max: int) -> None:
        spec, now_ms = row.spec, self._now_ms
        kind = self._kinds.of(spec.queue, spec.name, spec.priority)
        fires_ms = self._fires_ms(row, runs_max)
        if row.last_job_id and self._state.tables.jobs.get(row.last_job_id) is not None:
            next_ms = fires_ms[0] - now_ms if fires_ms else None
            self._track_run(row, self._track(row.last_job_id), row.last_fire_ms - now_ms, next_ms)
            self.tracked_runs[-1].job_id = row.last_job_id
            if run := self._limit_overlap(row, self.tracked_runs[-1].part):
                run.is_launched = True
        for position, fire_ms in enumerate(fires_ms):
            due_ms = fire_ms - now_ms
            if due_ms >= self._horizon_ms:
                return
            part = self.add(DependencyNode(cohorts=((kind, 1),), due_ms=due_ms))
            next_ms = fires_ms[position + 1] - now_ms if position + 1 < len(fires_ms) else None
            self._track_run(row, part, due_ms, next_ms)
            # A run that replaces the active one adds as much work as a run that waits for it.
            if (run := self._limit_overlap(row, part)) and row.overlap != "skip":
                run.waits_until_ms = self._horizon_ms if next_ms is None else next_ms
        if len(fires_ms) > runs_max:  # extrapolate further runs at the same rate
            every_ms = max((fires_ms[-1] - fires_ms[0]) / runs_max, 1.0)
            part = -1 if row.overlap in KEEPS_ALL_RUNS else self.add(DependencyNode())
            if run := self._limit_overlap(row, part):
                run.every_ms = every_ms
            self.extrapolated_runs.append((kind, fires_ms[-1] - now_ms + every_ms, every_ms, part))

    def _limit_overlap(self, row: ScheduleRow, part: int) -> LimitedRun | None:
        """Subjects a run to its schedule's overlap policy, unless that policy keeps all runs."""
        if row.overlap in KEEPS_ALL_RUNS:
            return None
        ledger = self._state.tables.ledgers.by_id.get(row.id)
        active_max = 1 if ledger is None else max(ledger.max_active_runs, 1)
        run = self.all[part].limited_run = LimitedRun(row.id, active_max, part)
        return run

    def extend_run(self, run: TrackedRun, end: DependencyNode) -> None:
        """Lets a schedule's run end with a later part."""
        limited_run = self.all[run.part].limited_run
        run.part = self.add(end)
        if limited_run is not None:
            limited_run.end_part = run.part

    def _fires_ms(self, row: ScheduleRow, runs_max: int) -> list[int]:
        """Returns a schedule's next fire times, through the first one after the end of the
        forecast, and at most `runs_max` + 1."""
        if row.paused or not row.next_fire_ms:
            return []
        end_ms, fire_times = self._now_ms + self._horizon_ms, [row.next_fire_ms]
        calendars, at_ms = views.calendar_days(self._state), row.next_nominal_ms or fire_times[0]
        remaining_runs = row.max_executions - row.executions if row.max_executions else runs_max + 1
        while fire_times[-1] < end_ms and len(fire_times) <= min(runs_max, remaining_runs - 1):
            try:
                occurrence = next_occurrence(row.plan, row.id, at_ms, calendars)
            except TimingError:
                break
            if occurrence is None:
                break
            at_ms = occurrence.nominal_ms
            fire_times.append(occurrence.fire_ms)
        return fire_times

    def _track_run(self, row: ScheduleRow, part: int, at_ms: float, next_ms: float | None) -> None:
        due_ms = at_ms + row.total_timeout_ms if row.total_timeout_ms else next_ms
        self.tracked_runs.append(
            TrackedRun(
                what="schedule",
                name=row.id,
                queues=(row.spec.queue,),
                part=part,
                start_ms=at_ms,
                due_ms=due_ms,
            )
        )

    # -- workflows -------------------------------------------------------------------------------

    def read_workflows(self) -> None:
        for flow in self._state.tables.workflows.by_id.values():
            if flow.state == lifecycle.RUNNING:
                if len(self.all) + len(flow.steps) > PARTS_MAX:
                    self.is_truncated = True
                    break
                self._read_workflow(flow)
        self._ranges.sort()

    def _read_workflow(self, flow: Workflow) -> None:
        part_indexes = [self.add(DependencyNode()) for _ in flow.steps]
        waits_for = (
            "it is paused" if flow.paused_ms else "it is being undone" if flow.undoes else ""
        )
        for plan, step, part_index in zip(flow.plans, flow.steps, part_indexes, strict=True):
            part = self.all[part_index]
            if step.is_over:
                continue
            part.after = tuple(part_indexes[edge.step] for edge in plan.after)
            on_failure = [edge.on == "failure" for edge in plan.after]
            if on_failure and all(on_failure):
                continue  # assume no failure, so this step is skipped
            if plan.wait is not None:
                event = self._read_wait(plan, step, part)
                waits_for = waits_for or event
            elif plan.has_job:
                self._read_step(plan, step, part_index)
            if step.state == lifecycle.RUNNING:
                part.after = ()
        queues = tuple(sorted({plan.spec.queue for plan in flow.plans if plan.has_job}))
        workflow_part = self.add(DependencyNode(after=tuple(part_indexes)))
        due_ms = flow.deadline_ms - self._now_ms if flow.deadline_ms else None
        start_ms = flow.created_ms - self._now_ms
        name = flow.name or str(flow.id)
        self.workflows[flow.id] = TrackedRun(
            what="workflow",
            name=name,
            queues=queues,
            part=workflow_part,
            start_ms=start_ms,
            due_ms=due_ms,
            waits_for=waits_for,
        )
        self.tracked_runs.append(self.workflows[flow.id])

    def _read_wait(self, plan: StepPlan, step: Step, part: DependencyNode) -> str:
        wait = plan.wait
        assert wait is not None
        if step.state == lifecycle.RUNNING and step.due_ms:
            part.due_ms = step.due_ms - self._now_ms
        elif wait.until_ms:
            part.due_ms = wait.until_ms - self._now_ms
        else:
            part.lasts_ms = wait.limit_ms
        return f"it waits for the event {wait.event}" if wait.event else ""

    def _read_step(self, plan: StepPlan, step: Step, part_index: int) -> None:
        spec, part = plan.spec, self.all[part_index]
        if step.job_id:
            self.part_by_job[step.job_id] = part_index
        for first, (count, _) in step.runs.items():
            self._ranges.append((first, first + count, part_index))
        jobs = step.unstarted_items
        if step.state == lifecycle.SCHEDULED:
            jobs = jobs or (len(msgspec.json.decode(plan.items)) if plan.items else 1)
        if jobs:
            kind = self._kinds.of(spec.queue, spec.name, spec.priority)
            part.cohorts = ((kind, jobs),)

    # -- jobs behind others ----------------------------------------------------------------------

    def read_dependents(self) -> None:
        """Adds a part for each group of dependent jobs. Dependencies are older, so their parts
        already exist."""
        jobs = self._state.tables.jobs
        for row in self._state.tables.dependents.rows():
            if len(self.all) >= PARTS_MAX:
                self.is_truncated = True
                return
            first = jobs.get(row.first)
            if first is None:
                continue
            spec = first.spec_row.spec
            kind = self._kinds.of(spec.queue, spec.name, spec.priority)
            after = tuple(self._track(each) for each in row.open if each in jobs)
            due_ms = row.run_at_ms - self._now_ms if row.run_at_ms else 0.0
            part_index = self.add(DependencyNode(after, ((kind, row.count),), due_ms))
            existing_part = self.find(row.first)
            if existing_part >= 0:  # a workflow step that also depends on jobs outside the workflow
                self.all[existing_part].after = (*self.all[existing_part].after, part_index)
            else:
                self._ranges.append((row.first, row.first + row.count, part_index))
                self._ranges.sort()
