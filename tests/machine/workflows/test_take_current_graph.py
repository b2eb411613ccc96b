"""A run may start between the leader's decision to give it another graph, and that command."""

import pytest
from machine_workflows import tell

from cluster.machine import commands as c
from cluster.machine.base.feature_levels import LEVEL_15
from cluster.machine.invariants import check_invariants
from cluster.machine.state import State
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.machine.stored.workflows.commands import SubmitWorkflow, TakeCurrentGraph
from cluster.machine.stored.workflows.rows import Edge, StepPlan

FETCH = StepPlan("fetch", JobSpec("fetch"), (b"1",))
OLD, NEW = ((FETCH, StepPlan(each, JobSpec(each), (b"1",), (), (Edge(0),))) for each in "ab")


@pytest.mark.parametrize("progress", range(3))
def test_only_an_unstarted_run_takes_the_graph(progress: int) -> None:
    state = State()
    tell(state, c.RaiseLevel(LEVEL_15), c.RegisterWorker(WorkerSpec("w", 9, ("*",), ())))
    tell(state, SubmitWorkflow("sales", OLD))
    (flow,) = state.tables.workflows.by_id.values()
    ids = [flow.steps[0].job_id]
    earlier = [c.AssignJobs(1, ids), c.CompleteJobs(1, ids, [1], None)][:progress]
    tell(state, *earlier, TakeCurrentGraph(flow.id, NEW))
    assert flow.plans == (OLD if progress else NEW)
    check_invariants(state)
