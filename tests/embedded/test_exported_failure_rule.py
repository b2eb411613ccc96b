"""The copy of a lost workflow keeps the failure rule with which the workflow was stored."""

from cluster.machine.commands import RaiseLevel
from cluster.machine.feature_level_support import OLDEST_SERVED_LEVEL
from cluster.machine.state import State
from cluster.machine.stored.imports.commands import Origin, StoredWorkflow
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.workflows.commands import SubmitWorkflow
from cluster.machine.stored.workflows.rows import Edge, StepPlan
from cluster.recovery.export import workflow_request
from tests.machine_driver import tell


def test_the_copy_of_a_workflow_without_a_stored_rule_states_the_implicit_one() -> None:
    pay = StepPlan("pay", JobSpec("pay"), (b"1",))
    fallback = StepPlan("invoice", JobSpec("invoice"), (b"1",), after=(Edge(0, "failure"),))
    state = State()
    tell(state, RaiseLevel(OLDEST_SERVED_LEVEL), SubmitWorkflow("order", (pay, fallback)))
    (flow,) = state.tables.workflows.by_id.values()
    request = workflow_request(
        state, StoredWorkflow(Origin(flow.id, "default"), flow), "k", lambda text: text
    )
    assert request is not None
    assert request["failure_rule"] == "implicit"
