"""Finds the jobs whose results go to other jobs. A worker refuses such a result if it would arrive
changed, because the other job would compute with the changed value."""

from collections.abc import Sequence
from enum import IntFlag

from msgspec.structs import replace

from cluster.machine.reducers.workflows.which_failures_are_handled import fails_regardless_of
from cluster.machine.state import State
from cluster.machine.stored.durable.tables.child_calls import CALLS
from cluster.machine.stored.jobs.rows import JobWatcher
from cluster.machine.stored.jobs.tables.links import CALLBACKS
from cluster.machine.stored.workflows.rows import StepPlan, Workflow
from cluster.machine.stored.workflows.tables.workflows import WORKFLOWS
from quorate.wire.contracts import FitCheck

GRAPHS_CACHED = 256


class ResultUse(IntFlag):
    """What depends on a job's result, and whether the job depends on other results."""

    NOTHING = 0
    STARTS_UNDOS = 1  # Its refusal would undo a workflow's steps, or run a caller's error handler.
    FEEDS_JSON = 2  # Another job gets only the JSON of the result.
    READS_RESULTS = 4  # The job is a step that receives results, in a workflow with undos.
    GIVES_ITEMS = 8  # Unless the result is a list, a map step fails and starts undos.
    FEEDS_TYPES = 16  # Another job gets the result with its types.

    def added_to(self, fit: FitCheck | None) -> FitCheck | None:
        if self is ResultUse.NOTHING:
            return fit
        return replace(
            fit or FitCheck(),
            feeds_job=ResultUse.FEEDS_JSON in self or ResultUse.FEEDS_TYPES in self,
            feeds_with_types=ResultUse.FEEDS_TYPES in self and ResultUse.FEEDS_JSON not in self,
            starts_undos=ResultUse.STARTS_UNDOS in self,
            stops_for_input=ResultUse.READS_RESULTS in self,
            needs_list=ResultUse.GIVES_ITEMS in self,
        )


class ResultConsumers:
    """A consumer is a later step, a calling function, an `on_success` job or a step's undo."""

    def __init__(self) -> None:
        self._uses_by_graph: dict[tuple[int, int], dict[int, ResultUse]] = {}

    def uses(self, state: State, job_ids: Sequence[int]) -> dict[int, ResultUse]:
        """Return the jobs on whose results anything depends."""
        watched = state.tables.watched
        if not watched.has_any(job_ids):
            return {}
        uses: dict[int, ResultUse] = {}
        for job_id in job_ids:
            for watcher in watched.of(job_id):
                if use := self._use(state, watcher, job_id):
                    uses[job_id] = use | uses[job_id] if job_id in uses else use
        return uses

    def _use(self, state: State, watcher: JobWatcher, job_id: int) -> ResultUse:
        if watcher.kind == WORKFLOWS:
            flow = state.tables.workflows.by_id.get(watcher.id)
            if flow is None:
                return ResultUse.NOTHING
            use = self._uses_of_steps(flow).get(watcher.place, ResultUse.NOTHING)
            is_teardown = use and flow.plans[watcher.place].teardown_of is not None
            if is_teardown and fails_regardless_of(state, flow, watcher.place):
                return use & ~ResultUse.STARTS_UNDOS  # The undos are due already.
            return use
        if watcher.kind == CALLS:
            called = state.tables.callers.get(watcher.id).calls[job_id]
            return ResultUse.STARTS_UNDOS if called.reads_json else _feeding(called.takes_types)
        if watcher.kind == CALLBACKS and state.tables.callbacks.get(watcher.id).on_success:
            return ResultUse.FEEDS_TYPES
        return ResultUse.NOTHING

    def _uses_of_steps(self, flow: Workflow) -> dict[int, ResultUse]:
        graph = flow.id, flow.replaced_graphs
        if graph not in self._uses_by_graph:
            if len(self._uses_by_graph) >= GRAPHS_CACHED:
                self._uses_by_graph.clear()
            self._uses_by_graph[graph] = _derive_uses(flow)
        return self._uses_by_graph[graph]


def _feeding(has_types: bool) -> ResultUse:
    return ResultUse.FEEDS_TYPES if has_types else ResultUse.FEEDS_JSON


def _derive_uses(flow: Workflow) -> dict[int, ResultUse]:
    feeding = {index for index, plan in enumerate(flow.plans) if plan.undo}
    uses: dict[int, ResultUse] = {}
    if feeding:
        reading = ResultUse.STARTS_UNDOS | ResultUse.READS_RESULTS
        for index, plan in enumerate(flow.plans):
            uses[index] = reading if plan.data_sources() else ResultUse.STARTS_UNDOS
            if plan.each is not None and _always_maps(plan) and not flow.plans[plan.each].is_group:
                uses[plan.each] |= ResultUse.GIVES_ITEMS
    feeding.update(source for plan in flow.plans for source in plan.data_sources())
    # A run that an earlier release stored may not say where its payloads have their inputs.
    has_types = all(plan.type_texts for plan in flow.plans if plan.inputs)
    for index in feeding:
        uses[index] = uses.get(index, ResultUse.NOTHING) | _feeding(has_types)
    return uses


def _always_maps(plan: StepPlan) -> bool:
    """A map step with a condition or another dependency may be skipped, and then needs no list."""
    is_unconditional = all(edge.step == plan.each and edge.when is None for edge in plan.after)
    return is_unconditional and {*plan.data_sources()} == {plan.each}
