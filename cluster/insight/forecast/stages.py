"""What a run of a schedule waits for, in which order, as its last runs show it.

Nobody tells the cluster that a job waits. It has, if all of its work had ended before it did.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from cluster.insight.forecast.arrivals import Lane
from cluster.insight.forecast.offspring import Brood, Trace, maker_of
from cluster.machine.state import State
from cluster.machine.workflows.table import Workflow

SOON_MS, SOON_PART = 1_000, 0.1  # who ends so soon after some jobs has waited for them
BEFORE_MAX = 20  # stages that one is taken to follow, the latest

Source = tuple[str, str]  # the lane of jobs, or no queue and the name of workflows


class Stage(NamedTuple):
    """Like jobs that came `gap_ms` after the stages in `after` had ended. `made`: how many jobs or
    workflows of its source the run submitted."""

    source: Source
    lane: Lane
    brood: Brood
    made: int
    after: tuple[int, ...]
    gap_ms: float

    @property
    def is_gradual(self) -> bool:
        """Whether some came only when others had ended."""
        return self.brood.last_due_ms >= self.brood.first_end_ms

    @property
    def least_ms(self) -> float:
        """What it takes with any number of slots, as no more of them were due at a time."""
        brood = self.brood
        busy = min(brood.busy_ms / max(brood.open_ms, 1), 1.0)
        return busy * (brood.last_end_ms - brood.first_due_ms) if self.is_gradual else 0.0


class Routine(NamedTuple):
    """Of the run that began at `start_ms`, and went on for `tail_ms` after its last stage.
    `left_alone` is what it submits and does not wait for. `has_strangers`: jobs that nothing marks
    as its own came and ended with each run."""

    stages: Sequence[Stage] = ()
    start_ms: int = 0
    tail_ms: float = 0.0
    is_sure: bool = False
    left_alone: frozenset[Source] = frozenset()
    has_strangers: bool = False


class Work:
    """The jobs of a trace, by whose they are. `counts` says which lanes may be the run's."""

    def __init__(self, state: State, trace: Trace, counts: Callable[[Lane], bool]) -> None:
        self.own = defaultdict[tuple[Source, Lane, str], Brood](Brood)
        self.strangers = defaultdict[Lane, Brood](Brood)
        self.deeper = set[Lane]()
        self.flows = defaultdict[Source, set[int]](set)
        self.jobs = defaultdict[Source, int](int)
        self.only_calls = True
        for origin, brood in trace.broods.items():
            if not counts(origin.lane):
                continue
            flow = state.tables.workflows.by_id.get(origin.workflow)
            maker = maker_of_workflow(flow) if flow is not None else 0
            if flow is not None and maker == trace.job_id:
                source = source_of(flow)
                self.flows[source].add(flow.id)
            elif origin.is_own:
                source = origin.lane
                self.jobs[source] += brood.jobs
            else:
                if maker not in trace.others:
                    self.strangers[origin.lane].add(brood)
                    if origin.is_deeper or maker > trace.job_id:
                        self.deeper.add(origin.lane)
                continue
            self.own[source, origin.lane, origin.step].add(brood)
            self.only_calls &= origin.is_called

    def made(self, source: Source) -> int:
        return len(self.flows[source]) + self.jobs[source]


def source_of(flow: Workflow) -> Source:
    return "", flow.name


def maker_of_workflow(flow: Workflow) -> int:
    """The key of a tenant's workflow begins as its queues do."""
    queue = next((plan.spec.queue for plan in flow.plans if plan.has_job), "")
    return maker_of(flow.key) or maker_of(flow.key.removeprefix(queue.partition(".")[0] + "."))


def routine_of(
    state: State, traces: Sequence[Trace], counts: Callable[[Lane], bool], alive: Iterable[Source]
) -> Routine:
    """By the newest of these runs. `alive` is what they have submitted and is not over yet."""
    works = [Work(state, trace, counts) for trace in traces]
    left_alone = frozenset(alive).union(
        source
        for trace, work in zip(traces, works, strict=True)
        for (source, _, _), brood in work.own.items()
        if brood.last_end_ms > trace.end_ms
    )
    with_them = [
        {lane for lane, brood in work.strangers.items() if _ends_with(trace, brood.last_end_ms)}
        for trace, work in zip(traces, works, strict=True)
    ]
    trace, work, stages = traces[0], works[0], list[Stage]()
    for (source, lane, _), brood in sorted(work.own.items(), key=lambda at: at[1].last_end_ms):
        if source not in left_alone:
            ends_ms = [each.brood.last_end_ms for each in stages]
            before = bisect_right(ends_ms, brood.first_due_ms)
            gap_ms = brood.first_due_ms - (ends_ms[before - 1] if before else trace.start_ms)
            after = tuple(range(before)[-BEFORE_MAX:])
            stages.append(Stage(source, lane, brood, work.made(source), after, max(gap_ms, 0)))
    last_ms = stages[-1].brood.last_end_ms if stages else trace.end_ms
    is_sure = bool(stages) and (work.only_calls or _ends_with(trace, last_ms))
    strangers = set.intersection(*with_them) if len(traces) > 1 else set()
    if stages and _ends_with(trace, last_ms):  # its own jobs explain its end, but may wait, too
        strangers &= work.deeper
    tail_ms = trace.end_ms - last_ms
    return Routine(stages, trace.start_ms, tail_ms, is_sure, left_alone, bool(strangers))


def _ends_with(trace: Trace, end_ms: int) -> bool:
    soon_ms = max(SOON_MS, SOON_PART * (trace.end_ms - trace.start_ms))
    return 0 <= trace.end_ms - end_ms <= soon_ms
