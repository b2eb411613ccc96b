"""Extends each forecast run of a schedule by the child jobs and workflows that it waits for.

Existing children count as they are, and future ones are modelled on the last run. The run itself
holds a slot only until it submits its first child, because a suspended job holds no slot.
"""

from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from functools import cached_property
from typing import NamedTuple

from cluster.insight.forecast.arrival_prediction import STEP_MS, Lane
from cluster.insight.forecast.child_job_discovery import (
    ChildJobStats,
    RunTrace,
    RunTraces,
    parent_id_of,
)
from cluster.insight.forecast.dependency_graph import PARTS_MAX, DependencyGraph, TrackedRun
from cluster.insight.forecast.discrete_time_model import DependencyNode
from cluster.insight.forecast.excluded_queues_and_tasks import Exclusion, is_excluded
from cluster.insight.forecast.job_classification import JobKinds
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.workflows.rows import Workflow
from cluster.machine.tables import Job

RUNS_MAX = 50  # future runs per schedule whose stages are modelled

ASSUMED_WAIT_NOTE = "if it waits for the jobs that it submits, which its last runs do not show"
UNLINKED_CHILDREN_NOTE = (
    "it seems to wait for jobs that are not counted, as their keys do not begin with its id, so it "
    "may take longer"
)
NEVER_COMPLETED_NOTE = "none of its last runs has completed, so it may take longer than they did"
UNREAD_NOTE = "there was no time to look up whether its last runs waited for other jobs"


class ChildWaitModel:
    """Adds to a forecast the child jobs that runs of schedules wait for, so that a run ends after
    its children. `parts` must otherwise be complete.

    `waiting` has the ids of the parent jobs, which count only through their parts.
    `predicted_arrivals` has the predicted arrivals of the children in `stage_parts`, so that the
    daily pattern does not count them again.
    """

    def __init__(
        self,
        state: State,
        kinds: JobKinds,
        parts: DependencyGraph,
        now_ms: int,
        exclusions: AbstractSet[Exclusion],
    ) -> None:
        self._state, self._kinds, self._parts = state, kinds, parts
        self._now_ms, self._exclusions = now_ms, exclusions
        self.waiting: set[int] = set()
        self.stage_parts: set[int] = set()
        self.predicted_arrivals: list[tuple[Lane, float, int]] = []

    def read(self, traces: RunTraces) -> None:
        runs, omitted = defaultdict[str, list[TrackedRun]](list), set[int]()
        for each in self._parts.tracked_runs:
            if each.what == "schedule":
                runs[each.name].append(each)
        for name, schedule_runs in runs.items():
            pattern = self._pattern_of(schedule_runs[0], traces)
            for position, run in enumerate(schedule_runs):
                if pattern.has_unlinked_children:
                    run.guesses += (UNLINKED_CHILDREN_NOTE,)
                if traces.is_unread(name):
                    run.guesses += (UNREAD_NOTE,)
                elif not traces.ended.get(name, True):
                    run.guesses += (NEVER_COMPLETED_NOTE,)
                if run.job_id:
                    self._model_live_run(run, pattern, traces)
                elif not pattern.stages:
                    continue
                elif position < RUNS_MAX and (
                    not position or len(self._parts.all) < PARTS_MAX // 2
                ):
                    self._model_future_run(run, pattern)
                else:  # omit the run: without its stages, its end is unknown
                    omitted.add(id(run))
        self._parts.tracked_runs = [
            each for each in self._parts.tracked_runs if id(each) not in omitted
        ]

    def _pattern_of(self, run: TrackedRun, traces: RunTraces) -> RunPattern:
        ended = traces.ended.get(run.name, ())
        if not ended:
            return RunPattern()
        live_sources = {
            source for trace in ended for source in self._live_children(run, trace.job_id)
        }
        return run_pattern_of(
            self._state, ended, lambda lane: self._may_hold_children(run, lane), live_sources
        )

    def _may_hold_children(self, run: TrackedRun, lane: Lane) -> bool:
        """Returns whether a lane can hold the run's children: it is not excluded and has the same
        tenant. Another tenant's key could start with the same id."""
        tenants = map(self._kinds.tenant_of, (run.queues[0], lane[0]))
        return len({*tenants}) == 1 and not is_excluded(self._exclusions, lane)

    # -- what is there ---------------------------------------------------------------------------

    @cached_property
    def _by_parent(self) -> Mapping[int, list[int]]:
        """Live jobs and workflows, by the parent job id that their keys start with."""
        tables, children = self._state.tables, defaultdict[int, list[int]](list)
        workflows = tables.workflows.by_id
        for key, record in tables.uniques.plain.items():
            if (
                not record.expires_ms
                and record.job_id not in workflows
                and (parent_id := parent_id_of(key))
            ):
                children[parent_id].append(record.job_id)
        for flow_id in self._parts.workflows:
            children[parent_id_of_workflow(workflows[flow_id])].append(flow_id)
        return children

    def _live_children(self, run: TrackedRun, job_id: int) -> dict[ChildKey, list[int]]:
        """Returns the live descendants of a job, grouped by (queue, task) or by workflow name."""
        tables, descendants = self._state.tables, defaultdict[ChildKey, list[int]](list)
        parent_ids, visited, is_eligible = [job_id], {job_id}, dict[Lane, bool]()
        for parent_id in parent_ids:
            for child_id in (
                *self._by_parent.get(parent_id, ()),
                *tables.callers.open_calls(parent_id),
            ):
                if child_id <= parent_id or child_id in visited:  # an older job cannot be its child
                    continue
                visited.add(child_id)
                if (flow := self._parts.workflows.get(child_id)) is not None:
                    if all(self._may_hold_children(run, (queue, "")) for queue in flow.queues):
                        descendants[source_of(tables.workflows.by_id[child_id])].append(child_id)
                elif (job := tables.jobs.find(child_id)) is not None:
                    lane = job.spec_row.lane
                    if lane not in is_eligible:
                        is_eligible[lane] = self._may_hold_children(run, lane)
                    if is_eligible[lane]:
                        descendants[lane].append(child_id)
                        parent_ids.append(child_id)
        return descendants

    def _model_live_run(self, run: TrackedRun, pattern: RunPattern, traces: RunTraces) -> None:
        tables, parts = self._state.tables, self._parts
        job = tables.jobs[run.job_id]
        live_children = self._live_children(run, job.id)
        for source in pattern.not_awaited:
            live_children.pop(source, None)
        if not live_children and not pattern.stages:
            return
        run_part, after = parts.all[run.part], list[int]()
        if not job.attempt:
            self.waiting.add(job.id)
            after = [
                parts.add(
                    DependencyNode(due_ms=max(job.run_at_ms - self._now_ms, 0), is_prompt=True)
                )
            ]
            self._model_first_phase(run, pattern, after[0])
            run_part.after, run_part.lasts_ms = (
                self._add_stages(run, pattern, after),
                pattern.tail_ms,
            )
            return
        existing_parts = {
            source: [*self._track_children(run, source, ids)]
            for source, ids in live_children.items()
        }
        after = [part for source_parts in existing_parts.values() for part in source_parts]
        called = {*tables.callers.open_calls(job.id)}
        is_wait_certain = pattern.is_wait_certain or all(
            map(called.issuperset, live_children.values())
        )
        if pattern.stages:
            self.waiting.add(job.id)
            submitted, idle_ms = self._progress(run, job, live_children, traces)
            after += self._add_stages(run, pattern, (), existing_parts, submitted, idle_ms)
            run_part.lasts_ms = pattern.tail_ms if after else max(pattern.tail_ms - idle_ms, 0)
            run_part.after = tuple(after)
        else:
            parts.extend_run(run, DependencyNode((run.part, *after)))
            run.guesses += () if is_wait_certain else (ASSUMED_WAIT_NOTE,)

    def _track_children(self, run: TrackedRun, source: ChildKey, ids: list[int]) -> Iterator[int]:
        """Makes the forecast track the end of these child jobs or workflows of a schedule's run.
        Yields the indexes of the tracked groups (parts) that contain them."""
        parts = self._parts
        if source[0]:
            run.needs = tuple({*run.needs, source[0]})
            part_indexes = parts.track_all(ids)
        else:
            part_indexes = set()
            for flow in map(parts.workflows.__getitem__, ids):
                run.needs = tuple({*run.needs, *flow.queues})
                run.waits_for = run.waits_for or (flow.waits_for and "its workflow is held up")
                part_indexes.add(flow.part)
                for step in parts.all[flow.part].after:
                    parts.all[step].is_prompt = True
        for part_index in part_indexes - {run.part}:
            # A job that depends on the run begins only when that has ended.
            if run.part not in parts.all[part_index].after:
                parts.all[part_index].is_prompt = True
                yield part_index

    def _progress(
        self,
        run: TrackedRun,
        job: Job,
        live_children: Mapping[ChildKey, list[int]],
        traces: RunTraces,
    ) -> tuple[Counter[ChildKey], float]:
        """Returns how many children the run has submitted, and how long it has had no live
        child."""
        submitted = Counter({source: len(ids) for source, ids in live_children.items()})
        trace, last_ms = traces.live.get(run.name), job.started_ms
        if trace is not None and trace.job_id == job.id:
            traced = TracedJobs(self._state, trace, lambda lane: self._may_hold_children(run, lane))
            submitted.update(traced.jobs)
            for source, ids in traced.workflow_ids.items():
                submitted[source] += len(ids.difference(live_children.get(source, ())))
            last_ms = max([each.last_end_ms for each in traced.own.values()], default=last_ms)
        is_idle = not live_children and (job.state == lifecycle.RUNNING or bool(submitted))
        return submitted, self._now_ms - last_ms if is_idle else 0.0

    # -- what is to come -------------------------------------------------------------------------

    def _model_future_run(self, run: TrackedRun, pattern: RunPattern) -> None:
        self._model_first_phase(run, pattern, run.part)
        after = self._add_stages(run, pattern, [run.part])
        self._parts.extend_run(run, DependencyNode(after, lasts_ms=pattern.tail_ms))

    def _model_first_phase(self, run: TrackedRun, pattern: RunPattern, part_index: int) -> None:
        """Models the first phase of a run, before it submits a child."""
        spec, part = self._state.tables.schedules[run.name].spec, self._parts.all[part_index]
        kind = self._kinds.of(spec.queue, spec.name, spec.priority)
        part.cohorts, part.is_prompt = (
            ((self._kinds.with_fixed_run_time(kind, _first_phase_ms(pattern)), 1),),
            True,
        )

    def _add_stages(
        self,
        run: TrackedRun,
        pattern: RunPattern,
        head: Sequence[int],
        existing_parts: Mapping[ChildKey, list[int]] = {},
        submitted: Mapping[ChildKey, int] = {},
        idle_ms: float = 0.0,
    ) -> tuple[int, ...]:
        """Adds to the forecast the child jobs that a schedule's run has yet to submit, going by its
        last run. Returns the indexes of the tracked groups of jobs (parts) that the run waits
        for."""
        add, ends = self._parts.add, list[tuple[int, ...]]()
        started_stages = [stage for stage in pattern.stages if submitted.get(stage.source)]
        last_finished_stage = max(
            (max(stage.after, default=-1) for stage in started_stages), default=-1
        )
        for position, stage in enumerate(pattern.stages):
            count, live_parts = (
                submitted.get(stage.source, 0),
                tuple(existing_parts.get(stage.source, ())),
            )
            remaining_fraction = (
                1 - count / stage.made if not count or _submits_gradually(stage) else 0.0
            )
            jobs = round(stage.children.jobs * remaining_fraction)
            if jobs <= 0 or (position <= last_finished_stage and stage.source[0]):
                ends.append(live_parts)
                continue
            after = tuple({part for each in stage.after for part in ends[each]})
            gap_ms = 0.0 if count else stage.gap_ms
            if not after:
                after, gap_ms = (
                    tuple(head),
                    gap_ms - (_first_phase_ms(pattern) if head else idle_ms),
                )
            gap_parts = (add(DependencyNode(after, lasts_ms=max(gap_ms, 0.0), is_prompt=True)),)
            cohorts = ((self._kinds.typical_kind(*stage.lane), jobs),)
            jobs_part = add(
                DependencyNode(gap_parts, cohorts, max(run.start_ms, 0.0), is_prompt=True)
            )
            min_duration_part = add(
                DependencyNode(
                    gap_parts, lasts_ms=stage.min_duration_ms * remaining_fraction, is_prompt=True
                )
            )
            ends.append((*live_parts, jobs_part, min_duration_part))
            self.stage_parts.add(jobs_part)
            self._predict_arrivals(run, pattern, stage)
            run.needs = tuple({*run.needs, stage.lane[0]})
        run.guesses += () if pattern.is_wait_certain else (ASSUMED_WAIT_NOTE,)
        return tuple({*head, *(part for stage_ends in ends for part in stage_ends)})

    def _predict_arrivals(self, run: TrackedRun, pattern: RunPattern, stage: Stage) -> None:
        child_stats = stage.children
        first_ms = run.start_ms + child_stats.first_due_ms - pattern.start_ms
        count = (child_stats.last_due_ms - child_stats.first_due_ms) // STEP_MS + 1
        for step in range(count):
            self.predicted_arrivals.append(
                (stage.lane, first_ms + step * STEP_MS, -(-child_stats.jobs // count))
            )


def _first_phase_ms(pattern: RunPattern) -> float:
    return min((stage.gap_ms for stage in pattern.stages if not stage.after), default=0.0)


def _submits_gradually(stage: Stage) -> bool:
    """Returns whether the last run submitted this group of child jobs gradually, so that more are
    expected after the first ones."""
    return stage.is_gradual and stage.made > 1


# -- child job order inference ---------------------------------------------------------------------
# Infers from a schedule's recent runs which child jobs a run waits for, and in what order.
#
# The cluster is not told that a job waits. A run is assumed to have waited for children that all
# finished before it did.

SOON_MS, SOON_FRACTION = 1_000, 0.1  # a run that ends this soon after some jobs waited for them
PREDECESSORS_MAX = 20  # predecessors kept per stage, the latest ones

ChildKey = tuple[str, str]  # (queue, task) for jobs, or ("", name) for workflows


class Stage(NamedTuple):
    """One phase of a schedule's run: similar child jobs that became due `gap_ms` after the stages
    in `after` finished. `made` is the number of such jobs or workflows that the run submitted."""

    source: ChildKey
    lane: Lane
    children: ChildJobStats
    made: int
    after: tuple[int, ...]
    gap_ms: float

    @property
    def is_gradual(self) -> bool:
        """Whether some jobs became due only after others had finished."""
        return self.children.last_due_ms >= self.children.first_end_ms

    @property
    def min_duration_ms(self) -> float:
        """The shortest time that these child jobs take even with unlimited slots, because the
        parent submits them gradually. It is 0 if the parent does not."""
        child_stats = self.children
        busy = min(child_stats.busy_ms / max(child_stats.open_ms, 1), 1.0)
        return (
            busy * (child_stats.last_end_ms - child_stats.first_due_ms) if self.is_gradual else 0.0
        )


class RunPattern(NamedTuple):
    """Describes which child jobs a schedule's runs submit and wait for, as learned from the last
    run.

    That run began at `start_ms` and continued for `tail_ms` after its last stage of children.
    `not_awaited` are the children that it does not wait for. `has_unlinked_children` means that
    jobs not marked as its children finished with every run.
    """

    stages: Sequence[Stage] = ()
    start_ms: int = 0
    tail_ms: float = 0.0
    is_wait_certain: bool = False
    not_awaited: frozenset[ChildKey] = frozenset()
    has_unlinked_children: bool = False


class TracedJobs:
    """Statistics of the jobs that were submitted after a schedule's run began. `own` has the run's
    known children. `unlinked_children` has jobs that may be its children, but do not link to it."""

    def __init__(
        self, state: State, trace: RunTrace, may_hold_children: Callable[[Lane], bool]
    ) -> None:
        self.own = defaultdict[tuple[ChildKey, Lane, str], ChildJobStats](ChildJobStats)
        self.unlinked_children = defaultdict[Lane, ChildJobStats](ChildJobStats)
        self.descendant_lanes = set[Lane]()
        self.workflow_ids = defaultdict[ChildKey, set[int]](set)
        self.jobs = defaultdict[ChildKey, int](int)
        self.only_calls = True
        for origin, child_stats in trace.children.items():
            if not may_hold_children(origin.lane):
                continue
            flow = state.tables.workflows.by_id.get(origin.workflow)
            parent_id = parent_id_of_workflow(flow) if flow is not None else 0
            if flow is not None and parent_id == trace.job_id:
                source = source_of(flow)
                self.workflow_ids[source].add(flow.id)
            elif origin.is_own:
                source = origin.lane
                self.jobs[source] += child_stats.jobs
            else:
                if parent_id not in trace.concurrent_runs:
                    self.unlinked_children[origin.lane].add(child_stats)
                    if origin.has_later_parent or parent_id > trace.job_id:
                        self.descendant_lanes.add(origin.lane)
                continue
            self.own[source, origin.lane, origin.step].add(child_stats)
            self.only_calls &= origin.is_called

    def created_count(self, source: ChildKey) -> int:
        return len(self.workflow_ids[source]) + self.jobs[source]


def source_of(flow: Workflow) -> ChildKey:
    return "", flow.name


def parent_id_of_workflow(flow: Workflow) -> int:
    """Returns the id of a workflow's parent job, or 0. A tenant's key has the tenant prefix."""
    queue = next((plan.spec.queue for plan in flow.plans if plan.has_job), "")
    return parent_id_of(flow.key) or parent_id_of(
        flow.key.removeprefix(queue.partition(".")[0] + ".")
    )


def run_pattern_of(
    state: State,
    traces: Sequence[RunTrace],
    may_hold_children: Callable[[Lane], bool],
    live_sources: Iterable[ChildKey],
) -> RunPattern:
    """Infers from a schedule's recent runs which child jobs a run waits for, and in what order.
    `live_sources` has the (queue, task) pairs and workflow names of these runs' unfinished
    children."""
    traced_runs = [TracedJobs(state, trace, may_hold_children) for trace in traces]
    not_awaited = frozenset(live_sources).union(
        source
        for trace, traced in zip(traces, traced_runs, strict=True)
        for (source, _, _), child_stats in traced.own.items()
        if child_stats.last_end_ms > trace.end_ms
    )
    lanes_ending_with_run = [
        {
            lane
            for lane, child_stats in traced.unlinked_children.items()
            if _ends_with(trace, child_stats.last_end_ms)
        }
        for trace, traced in zip(traces, traced_runs, strict=True)
    ]
    trace, traced, stages = traces[0], traced_runs[0], list[Stage]()
    for (source, lane, _), child_stats in sorted(
        traced.own.items(), key=lambda item: item[1].last_end_ms
    ):
        if source not in not_awaited:
            ends_ms = [each.children.last_end_ms for each in stages]
            predecessor_count = bisect_right(ends_ms, child_stats.first_due_ms)
            gap_ms = child_stats.first_due_ms - (
                ends_ms[predecessor_count - 1] if predecessor_count else trace.start_ms
            )
            after = tuple(range(predecessor_count)[-PREDECESSORS_MAX:])
            stages.append(
                Stage(
                    source=source,
                    lane=lane,
                    children=child_stats,
                    made=traced.created_count(source),
                    after=after,
                    gap_ms=max(gap_ms, 0),
                )
            )
    last_ms = stages[-1].children.last_end_ms if stages else trace.end_ms
    is_wait_certain = bool(stages) and (traced.only_calls or _ends_with(trace, last_ms))
    unlinked = set.intersection(*lanes_ending_with_run) if len(traces) > 1 else set()
    # its children explain its end, but they may wait for their own
    if stages and _ends_with(trace, last_ms):
        unlinked &= traced.descendant_lanes
    tail_ms = trace.end_ms - last_ms
    return RunPattern(
        stages=stages,
        start_ms=trace.start_ms,
        tail_ms=tail_ms,
        is_wait_certain=is_wait_certain,
        not_awaited=not_awaited,
        has_unlinked_children=bool(unlinked),
    )


def _ends_with(trace: RunTrace, end_ms: int) -> bool:
    soon_ms = max(SOON_MS, SOON_FRACTION * (trace.end_ms - trace.start_ms))
    return 0 <= trace.end_ms - end_ms <= soon_ms
