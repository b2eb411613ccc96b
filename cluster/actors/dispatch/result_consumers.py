"""Finds the jobs whose results go to other jobs. A worker refuses such a result if JSON changes it,
because the other job would compute with the changed value."""

from __future__ import annotations

from collections.abc import Sequence

from cluster.machine.durable.child_call_table import CALLS
from cluster.machine.jobs.links.notify_dependents_of_job_end import JobWatcher
from cluster.machine.jobs.links.tables import CALLBACKS
from cluster.machine.state import State
from cluster.machine.workflows.table import WORKFLOWS, Workflow

GRAPHS_CACHED = 256


class ResultConsumers:
    """A consumer is a later step, a calling function, an `on_success` job or a step's undo."""

    def __init__(self) -> None:
        self._steps_by_graph: dict[tuple[int, int], set[int]] = {}

    def consumed(self, state: State, job_ids: Sequence[int]) -> set[int]:
        """Return the ids of the jobs that have a consumer."""
        watched = state.tables.watched
        if not watched.has_any(job_ids):
            return set()
        return {
            job_id
            for job_id in job_ids
            for watcher in watched.of(job_id)
            if self._consumes(state, watcher)
        }

    def _consumes(self, state: State, watcher: JobWatcher) -> bool:
        if watcher.kind == CALLBACKS:
            return state.tables.callbacks.get(watcher.id).on_success is not None
        if watcher.kind == WORKFLOWS:
            flow = state.tables.workflows.by_id.get(watcher.id)
            return flow is not None and watcher.place in self._consumed_steps(flow)
        return watcher.kind == CALLS

    def _consumed_steps(self, flow: Workflow) -> set[int]:
        graph = flow.id, flow.replaced_graphs
        if graph not in self._steps_by_graph:
            if len(self._steps_by_graph) >= GRAPHS_CACHED:
                self._steps_by_graph.clear()
            steps = {index for index, plan in enumerate(flow.plans) if plan.undo}
            steps.update(source for plan in flow.plans for source in plan.data_sources())
            self._steps_by_graph[graph] = steps
        return self._steps_by_graph[graph]
