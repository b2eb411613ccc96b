"""Extends each forecast run of a schedule by the child jobs and workflows that it waits for.

Existing children count as they are, and future ones are modelled on the last run. The run itself
holds a slot only until it submits its first child, because a suspended job holds no slot.
"""

from __future__ import annotations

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
from cluster.insight.forecast.dependency_graph import PARTS_MAX, Parts, TrackedRun
from cluster.insight.forecast.discrete_time_model import Part
from cluster.insight.forecast.excluded_queues_and_tasks import LeftOut, leaves_out
from cluster.insight.forecast.job_classification import JobKinds
from cluster.machine.jobs import lifecycle
from cluster.machine.state import State
from cluster.machine.tables import Job
from cluster.machine.workflows.table import Workflow

RUNS_MAX = 50  # future runs per schedule whose stages are modelled

IF_IT_WAITS = "if it waits for the jobs that it submits, which its last runs do not show"
UNLINKED_CHILDREN = (
    "it seems to wait for jobs that are not counted, as their keys do not begin with its id, so it "
    "may take longer"
)
NEVER = "none of its last runs has completed, so it may take longer than they did"
UNREAD = "there was no time to look up whether its last runs waited for other jobs"


class ChildWaits:
    """Adds to a forecast the child jobs that runs of schedules wait for, so that a run ends after
    its children. `parts` must otherwise be complete.

    `waiting` has the ids of the parent jobs, which count only through their parts. `usual` has the
    predicted arrivals of the children in `stages`, so that the daily pattern does not count them
    again.
    """

    def __init__(
        self,
        state: State,
        kinds: JobKinds,
        parts: Parts,
        now_ms: int,
        without: AbstractSet[LeftOut],
    ) -> None:
        self._state, self._kinds, self._parts = state, kinds, parts
        self._now_ms, self._without = now_ms, without
        self.waiting: set[int] = set()
        self.stages: set[int] = set()
        self.usual: list[tuple[Lane, float, int]] = []

    def read(self, traces: RunTraces) -> None:
        runs, omitted = defaultdict[str, list[TrackedRun]](list), set[int]()
        for each in self._parts.named:
            if each.what == "schedule":
                runs[each.name].append(each)
        for name, named in runs.items():
            pattern = self._pattern_of(named[0], traces)
            for place, run in enumerate(named):
                if pattern.has_unlinked_children:
                    run.guesses += (UNLINKED_CHILDREN,)
                if traces.lacks(name):
                    run.guesses += (UNREAD,)
                elif not traces.ended.get(name, True):
                    run.guesses += (NEVER,)
                if run.job_id:
                    self._read_live(run, pattern, traces)
                elif not pattern.stages:
                    continue
                elif place < RUNS_MAX and (not place or len(self._parts.all) < PARTS_MAX // 2):
                    self._read_coming(run, pattern)
                else:  # omit the run: without its stages, its end is unknown
                    omitted.add(id(run))
        self._parts.named = [each for each in self._parts.named if id(each) not in omitted]

    def _pattern_of(self, run: TrackedRun, traces: RunTraces) -> RunPattern:
        ended = traces.ended.get(run.name, ())
        if not ended:
            return RunPattern()
        alive = {source for trace in ended for source in self._live_children(run, trace.job_id)}
        return run_pattern_of(self._state, ended, lambda lane: self._counts(run, lane), alive)

    def _counts(self, run: TrackedRun, lane: Lane) -> bool:
        """Returns whether a lane can hold the run's children: it is not excluded and has the same
        tenant. Another tenant's key could start with the same id."""
        tenants = map(self._kinds.tenant_of, (run.queues[0], lane[0]))
        return len({*tenants}) == 1 and not leaves_out(self._without, lane)

    # -- what is there ---------------------------------------------------------------------------

    @cached_property
    def _by_parent(self) -> Mapping[int, list[int]]:
        """Live jobs and workflows, by the parent job id that their keys start with."""
        tables, found = self._state.tables, defaultdict[int, list[int]](list)
        flows = tables.workflows.by_id
        for key, record in tables.uniques.items():
            if (
                not record.expires_ms
                and record.job_id not in flows
                and (parent_id := parent_id_of(key))
            ):
                found[parent_id].append(record.job_id)
        for flow_id in self._parts.workflows:
            found[parent_id_of_workflow(flows[flow_id])].append(flow_id)
        return found

    def _live_children(self, run: TrackedRun, job_id: int) -> dict[Source, list[int]]:
        """Returns the live descendants of a job, grouped by (queue, task) or by workflow name."""
        tables, found = self._state.tables, defaultdict[Source, list[int]](list)
        parent_ids, known, counts = [job_id], {job_id}, dict[Lane, bool]()
        for parent_id in parent_ids:
            for each in (*self._by_parent.get(parent_id, ()), *tables.callers.open_of(parent_id)):
                if each <= parent_id or each in known:  # an older job cannot be its child
                    continue
                known.add(each)
                if (flow := self._parts.workflows.get(each)) is not None:
                    if all(self._counts(run, (queue, "")) for queue in flow.queues):
                        found[source_of(tables.workflows.by_id[each])].append(each)
                elif (job := tables.jobs.find(each)) is not None:
                    lane = job.spec_row.lane
                    if lane not in counts:
                        counts[lane] = self._counts(run, lane)
                    if counts[lane]:
                        found[lane].append(each)
                        parent_ids.append(each)
        return found

    def _read_live(self, run: TrackedRun, pattern: RunPattern, traces: RunTraces) -> None:
        tables, parts = self._state.tables, self._parts
        job = tables.jobs[run.job_id]
        living = self._live_children(run, job.id)
        for source in pattern.left_alone:
            living.pop(source, None)
        if not living and not pattern.stages:
            return
        own, after = parts.all[run.part], list[int]()
        if not job.attempt:
            self.waiting.add(job.id)
            after = [parts.add(Part(due_ms=max(job.run_at_ms - self._now_ms, 0), is_prompt=True))]
            self._read_head(run, pattern, after[0])
            own.after, own.lasts_ms = self._stages(run, pattern, after), pattern.tail_ms
            return
        there = {source: [*self._watch(run, source, ids)] for source, ids in living.items()}
        after = [part for some in there.values() for part in some]
        called = {*tables.callers.open_of(job.id)}
        is_sure = pattern.is_sure or all(map(called.issuperset, living.values()))
        if pattern.stages:
            self.waiting.add(job.id)
            made, idle_ms = self._progress(run, job, living, traces)
            after += self._stages(run, pattern, (), there, made, idle_ms)
            own.lasts_ms = pattern.tail_ms if after else max(pattern.tail_ms - idle_ms, 0)
            own.after = tuple(after)
        else:
            run.part = parts.add(Part((run.part, *after)))
            run.guesses += () if is_sure else (IF_IT_WAITS,)

    def _watch(self, run: TrackedRun, source: Source, ids: list[int]) -> Iterator[int]:
        """Makes the forecast track the end of these child jobs or workflows of a schedule's run.
        Yields the indexes of the tracked groups (parts) that contain them."""
        parts = self._parts
        if source[0]:
            run.needs = tuple({*run.needs, source[0]})
            found = parts.watch_all(ids)
        else:
            found = set()
            for flow in map(parts.workflows.__getitem__, ids):
                run.needs = tuple({*run.needs, *flow.queues})
                run.waits_for = run.waits_for or (flow.waits_for and "its workflow is held up")
                found.add(flow.part)
                for step in parts.all[flow.part].after:
                    parts.all[step].is_prompt = True
        for number in found - {run.part}:
            # A job that depends on the run begins only when that has ended.
            if run.part not in parts.all[number].after:
                parts.all[number].is_prompt = True
                yield number

    def _progress(
        self, run: TrackedRun, job: Job, living: Mapping[Source, list[int]], traces: RunTraces
    ) -> tuple[Counter[Source], float]:
        """Returns how many children the run has submitted, and how long it has had no live
        child."""
        made = Counter({source: len(ids) for source, ids in living.items()})
        trace, last_ms = traces.live.get(run.name), job.started_ms
        if trace is not None and trace.job_id == job.id:
            work = TracedJobs(self._state, trace, lambda lane: self._counts(run, lane))
            made.update(work.jobs)
            for source, ids in work.flows.items():
                made[source] += len(ids.difference(living.get(source, ())))
            last_ms = max([each.last_end_ms for each in work.own.values()], default=last_ms)
        is_idle = not living and (job.state == lifecycle.RUNNING or bool(made))
        return made, self._now_ms - last_ms if is_idle else 0.0

    # -- what is to come -------------------------------------------------------------------------

    def _read_coming(self, run: TrackedRun, pattern: RunPattern) -> None:
        self._read_head(run, pattern, run.part)
        after = self._stages(run, pattern, [run.part])
        run.part = self._parts.add(Part(after, lasts_ms=pattern.tail_ms))

    def _read_head(self, run: TrackedRun, pattern: RunPattern, number: int) -> None:
        """Models the first phase of a run, before it submits a child."""
        spec, part = self._state.tables.schedules[run.name].spec, self._parts.all[number]
        kind = self._kinds.of(spec.queue, spec.name, spec.priority)
        part.lots, part.is_prompt = (
            ((self._kinds.with_fixed_run_time(kind, _head_ms(pattern)), 1),),
            True,
        )

    def _stages(
        self, run: TrackedRun, pattern: RunPattern, head: Sequence[int],
        there: Mapping[Source, list[int]] = {}, made: Mapping[Source, int] = {},
        idle_ms: float = 0.0,
    ) -> tuple[int, ...]:  # fmt: skip
        """Adds to the forecast the child jobs that a schedule's run has yet to submit, going by its
        last run. Returns the indexes of the tracked groups of jobs (parts) that the run waits
        for."""
        add, ends = self._parts.add, list[tuple[int, ...]]()
        begun = [stage for stage in pattern.stages if made.get(stage.source)]
        over = max((max(stage.after, default=-1) for stage in begun), default=-1)
        for place, stage in enumerate(pattern.stages):
            count, own = made.get(stage.source, 0), tuple(there.get(stage.source, ()))
            left = 1 - count / stage.made if not count or _submits_gradually(stage) else 0.0
            jobs = round(stage.children.jobs * left)
            if jobs <= 0 or (place <= over and stage.source[0]):
                ends.append(own)
                continue
            after = tuple({part for each in stage.after for part in ends[each]})
            gap_ms = 0.0 if count else stage.gap_ms
            if not after:
                after, gap_ms = tuple(head), gap_ms - (_head_ms(pattern) if head else idle_ms)
            begin = (add(Part(after, lasts_ms=max(gap_ms, 0.0), is_prompt=True)),)
            cohorts = ((self._kinds.typical_kind(*stage.lane), jobs),)
            work = add(Part(begin, cohorts, max(run.start_ms, 0.0), is_prompt=True))
            least = add(Part(begin, lasts_ms=stage.least_ms * left, is_prompt=True))
            ends.append((*own, work, least))
            self.stages.add(work)
            self._expect(run, pattern, stage)
            run.needs = tuple({*run.needs, stage.lane[0]})
        run.guesses += () if pattern.is_sure else (IF_IT_WAITS,)
        return tuple({*head, *(part for some in ends for part in some)})

    def _expect(self, run: TrackedRun, pattern: RunPattern, stage: Stage) -> None:
        child_stats = stage.children
        first_ms = run.start_ms + child_stats.first_due_ms - pattern.start_ms
        count = (child_stats.last_due_ms - child_stats.first_due_ms) // STEP_MS + 1
        for step in range(count):
            self.usual.append(
                (stage.lane, first_ms + step * STEP_MS, -(-child_stats.jobs // count))
            )


def _head_ms(pattern: RunPattern) -> float:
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

SOON_MS, SOON_PART = 1_000, 0.1  # a run that ends this soon after some jobs waited for them
BEFORE_MAX = 20  # predecessors kept per stage, the latest ones

Source = tuple[str, str]  # (queue, task) for jobs, or ("", name) for workflows


class Stage(NamedTuple):
    """One phase of a schedule's run: similar child jobs that became due `gap_ms` after the stages
    in `after` finished. `made` is the number of such jobs or workflows that the run submitted."""

    source: Source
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
    def least_ms(self) -> float:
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
    `left_alone` are the children that it does not wait for. `has_unlinked_children` means that jobs
    not marked as its children finished with every run.
    """

    stages: Sequence[Stage] = ()
    start_ms: int = 0
    tail_ms: float = 0.0
    is_sure: bool = False
    left_alone: frozenset[Source] = frozenset()
    has_unlinked_children: bool = False


class TracedJobs:
    """The jobs that were submitted after a schedule's run began, split into the run's children
    (`own`) and others (`unlinked_children`). `counts` says which lanes can hold children."""

    def __init__(self, state: State, trace: RunTrace, counts: Callable[[Lane], bool]) -> None:
        self.own = defaultdict[tuple[Source, Lane, str], ChildJobStats](ChildJobStats)
        self.unlinked_children = defaultdict[Lane, ChildJobStats](ChildJobStats)
        self.deeper = set[Lane]()
        self.flows = defaultdict[Source, set[int]](set)
        self.jobs = defaultdict[Source, int](int)
        self.only_calls = True
        for origin, child_stats in trace.children.items():
            if not counts(origin.lane):
                continue
            flow = state.tables.workflows.by_id.get(origin.workflow)
            parent_id = parent_id_of_workflow(flow) if flow is not None else 0
            if flow is not None and parent_id == trace.job_id:
                source = source_of(flow)
                self.flows[source].add(flow.id)
            elif origin.is_own:
                source = origin.lane
                self.jobs[source] += child_stats.jobs
            else:
                if parent_id not in trace.others:
                    self.unlinked_children[origin.lane].add(child_stats)
                    if origin.is_deeper or parent_id > trace.job_id:
                        self.deeper.add(origin.lane)
                continue
            self.own[source, origin.lane, origin.step].add(child_stats)
            self.only_calls &= origin.is_called

    def created_count(self, source: Source) -> int:
        return len(self.flows[source]) + self.jobs[source]


def source_of(flow: Workflow) -> Source:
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
    counts: Callable[[Lane], bool],
    alive: Iterable[Source],
) -> RunPattern:
    """Infers from a schedule's recent runs which child jobs a run waits for, and in what order.
    `alive` has the (queue, task) pairs and workflow names of these runs' unfinished children."""
    works = [TracedJobs(state, trace, counts) for trace in traces]
    left_alone = frozenset(alive).union(
        source
        for trace, work in zip(traces, works, strict=True)
        for (source, _, _), child_stats in work.own.items()
        if child_stats.last_end_ms > trace.end_ms
    )
    with_them = [
        {
            lane
            for lane, child_stats in work.unlinked_children.items()
            if _ends_with(trace, child_stats.last_end_ms)
        }
        for trace, work in zip(traces, works, strict=True)
    ]
    trace, work, stages = traces[0], works[0], list[Stage]()
    for (source, lane, _), child_stats in sorted(
        work.own.items(), key=lambda at: at[1].last_end_ms
    ):
        if source not in left_alone:
            ends_ms = [each.children.last_end_ms for each in stages]
            before = bisect_right(ends_ms, child_stats.first_due_ms)
            gap_ms = child_stats.first_due_ms - (ends_ms[before - 1] if before else trace.start_ms)
            after = tuple(range(before)[-BEFORE_MAX:])
            stages.append(
                Stage(source, lane, child_stats, work.created_count(source), after, max(gap_ms, 0))
            )
    last_ms = stages[-1].children.last_end_ms if stages else trace.end_ms
    is_sure = bool(stages) and (work.only_calls or _ends_with(trace, last_ms))
    unlinked = set.intersection(*with_them) if len(traces) > 1 else set()
    # its children explain its end, but they may wait for their own
    if stages and _ends_with(trace, last_ms):
        unlinked &= work.deeper
    tail_ms = trace.end_ms - last_ms
    return RunPattern(stages, trace.start_ms, tail_ms, is_sure, left_alone, bool(unlinked))


def _ends_with(trace: RunTrace, end_ms: int) -> bool:
    soon_ms = max(SOON_MS, SOON_PART * (trace.end_ms - trace.start_ms))
    return 0 <= trace.end_ms - end_ms <= soon_ms
