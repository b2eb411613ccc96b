"""Refuses a submission whose key is held by a run of another workflow.

Unlike the key of a job, the stored key of a workflow does not include a name.

A run belongs to another workflow if it has another name, or the tasks of another application. Two
chains, or two groups, are the same workflow if they have the same set of tasks. Once the cluster no
longer keeps the run, its application is not compared.
"""

from collections.abc import Iterable

from cluster.machine.reducers.applications.assigned_contracts import lane_application
from cluster.machine.reducers.workflows.unique_keys import full_name, name_of_ended
from cluster.machine.reducers.workflows.views import end_of_key
from cluster.machine.state import State
from cluster.machine.stored.workflows.commands import SubmitWorkflow
from cluster.machine.stored.workflows.rows import StepPlan
from cluster.services.base.errors import ProblemError


def require_same_workflow(state: State, command: SubmitWorkflow, holder_id: int) -> None:
    """Raises ProblemError. The caller must be allowed to read the key's holder."""
    if difference := _difference(state, command, holder_id):
        detail = (
            f"Run {holder_id} {difference} has this key, so nothing was submitted. All workflows "
            "share their keys. Use another key, for example one that includes the workflow's name."
        )
        raise ProblemError("conflict", detail, pointer="/key")


def _difference(state: State, command: SubmitWorkflow, holder_id: int) -> str:
    """A new release may change a workflow's steps, so they count only if the name is unknown."""
    flow = state.tables.workflows.by_id.get(holder_id)
    name = name_of_ended(state, command.key) if flow is None else full_name(flow.name, flow.plans)
    if name not in ("", full_name(command.name, command.steps)):
        return f"of the workflow {name}"
    if flow is None and name:  # It was pruned.
        return ""
    if flow is None:  # It has ended under release 0.7.0 or earlier.
        final_steps = {step_id for step_id, _ in end_of_key(state, command.key)[1]}
        step_ids = {plan.id for plan in command.steps}
        return "with other final steps" if _differ(final_steps, step_ids) else ""
    if _differ(_applications(state, flow.plans), _applications(state, command.steps)):
        return "of another application"
    return ""


def _differ(held: set[str], submitted: set[str]) -> bool:
    return bool(held and submitted) and held.isdisjoint(submitted)


def _applications(state: State, plans: Iterable[StepPlan]) -> set[str]:
    return {lane_application(state, plan.spec) for plan in plans if plan.has_job} - {""}
