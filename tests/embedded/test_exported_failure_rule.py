"""The copy of a lost workflow keeps the failure rule with which the workflow was stored."""

from cluster.machine.commands import RaiseLevel
from cluster.machine.feature_level_support import OLDEST_SERVED_LEVEL
from cluster.machine.imports.commands import Origin, StoredWorkflow
from cluster.machine.shared_value_types import JobSpec
from cluster.machine.state import State
from cluster.machine.workflows.commands import Edge, StepPlan, SubmitWorkflow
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
