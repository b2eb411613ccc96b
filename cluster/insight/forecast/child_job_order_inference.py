"""Infers from a schedule's recent runs which child jobs a run waits for, and in what order.

The cluster is not told that a job waits. A run is assumed to have waited for children that all
finished before it did.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from cluster.insight.forecast.arrival_prediction import Lane
from cluster.insight.forecast.child_job_discovery import ChildJobStats, RunTrace, maker_of
from cluster.machine.state import State
from cluster.machine.workflows.table import Workflow

SOON_MS, SOON_PART = 1_000, 0.1  # a run that ends this soon after some jobs waited for them
BEFORE_MAX = 20  # predecessors kept per stage, the latest ones

Source = tuple[str, str]  # (queue, task) for jobs, or ("", name) for workflows


class Stage(NamedTuple):
    """A group of similar child jobs that became due `gap_ms` after the stages in `after` finished.
    `made` is the number of jobs or workflows of this source that the run submitted."""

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
        """The stage's duration with unlimited slots, given that its jobs become due gradually."""
        child_stats = self.children
        busy = min(child_stats.busy_ms / max(child_stats.open_ms, 1), 1.0)
        return (
            busy * (child_stats.last_end_ms - child_stats.first_due_ms) if self.is_gradual else 0.0
        )


class RunPattern(NamedTuple):
    """The pattern of a schedule's runs, from the run that began at `start_ms` and continued for
    `tail_ms` after its last stage. `left_alone` are the children that it does not wait for.
    `has_unlinked_children` means that jobs not marked as its children finished with every run."""

    stages: Sequence[Stage] = ()
    start_ms: int = 0
    tail_ms: float = 0.0
    is_sure: bool = False
    left_alone: frozenset[Source] = frozenset()
    has_unlinked_children: bool = False


class TracedJobs:
    """The jobs of a trace, split into the run's children (`own`) and others (`unlinked_children`).
    `counts` says which lanes can hold children."""

    def __init__(self, state: State, trace: RunTrace, counts: Callable[[Lane], bool]) -> None:
        self.own = defaultdict[tuple[Source, Lane, str], ChildJobStats](ChildJobStats)
        self.unlinked_children = defaultdict[Lane, ChildJobStats](ChildJobStats)
        self.deeper = set[Lane]()
        self.flows = defaultdict[Source, set[int]](set)
        self.jobs = defaultdict[Source, int](int)
        self.only_calls = True
        for origin, child_stats in trace.broods.items():
            if not counts(origin.lane):
                continue
            flow = state.tables.workflows.by_id.get(origin.workflow)
            maker = maker_of_workflow(flow) if flow is not None else 0
            if flow is not None and maker == trace.job_id:
                source = source_of(flow)
                self.flows[source].add(flow.id)
            elif origin.is_own:
                source = origin.lane
                self.jobs[source] += child_stats.jobs
            else:
                if maker not in trace.others:
                    self.unlinked_children[origin.lane].add(child_stats)
                    if origin.is_deeper or maker > trace.job_id:
                        self.deeper.add(origin.lane)
                continue
            self.own[source, origin.lane, origin.step].add(child_stats)
            self.only_calls &= origin.is_called

    def made(self, source: Source) -> int:
        return len(self.flows[source]) + self.jobs[source]


def source_of(flow: Workflow) -> Source:
    return "", flow.name


def maker_of_workflow(flow: Workflow) -> int:
    """Returns the id of a workflow's parent job, or 0. A tenant's key has the tenant prefix."""
    queue = next((plan.spec.queue for plan in flow.plans if plan.has_job), "")
    return maker_of(flow.key) or maker_of(flow.key.removeprefix(queue.partition(".")[0] + "."))


def routine_of(
    state: State,
    traces: Sequence[RunTrace],
    counts: Callable[[Lane], bool],
    alive: Iterable[Source],
) -> RunPattern:
    """Derives the pattern from the newest trace. `alive` are the sources of these runs' unfinished
    children."""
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
                Stage(source, lane, child_stats, work.made(source), after, max(gap_ms, 0))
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
