"""Finds the steps of a run that differ from a graph, although the code is the run's own.

* The payload has fields of the run's input.
* The run was stored with the bindings of Quorate 0.8.0, and keeps them. That release passed the
  summary of a fan-out to a parameter without an annotation, passed no outcome to one, bound no
  result beside an item of unknown type, and ignored `join="ended"` without `after`.
"""

from msgspec.structs import replace

from cluster.actors.applications.graph_differences import Decrypt, Graph, step_code
from cluster.actors.applications.step_payloads import declared_forms
from cluster.machine.reducers.workflows.step_contracts import declared_task
from cluster.machine.state import State
from cluster.machine.stored.applications.rows import StepCode, Version
from cluster.machine.stored.workflows.rows import StepPlan, Workflow
from quorate.wire.workflow_graphs import input_name


def is_equivalent(
    state: State, version: Version, flow: Workflow, graph: Graph, index: int, decrypt: Decrypt
) -> bool:
    """Return whether a version may run a step that differs from its graph."""
    plan = flow.plans[index]
    code = graph.get(plan.id)
    task = version.outline.tasks.get(plan.spec.name) or declared_task(
        state, version.name, plan.spec.name
    )
    if code is None or task is None or not plan.has_job:
        return False
    names = {each.name for each in task.parameters}
    if code.payload and any(
        _with_payload(flow, plan, text, decrypt) == code
        for text in declared_forms(plan, decrypt, names)
    ):
        return True
    run = step_code(flow.plans, plan, decrypt, is_fixed=bool(code.payload))
    if not is_rebound(run, code, names):
        return False
    origin = _origin_of(state, version.application, flow, plan, decrypt)
    before = None if origin is None else declared_task(state, origin.name, plan.spec.name)
    return before is None or before.parameters == task.parameters


def _with_payload(flow: Workflow, plan: StepPlan, text: bytes, decrypt: Decrypt) -> StepCode:
    plain = replace(plan, texts=(text,), items=decrypt(plan.items))
    return step_code(flow.plans, plain, bytes, is_fixed=True)


def _origin_of(
    state: State, application: str, flow: Workflow, plan: StepPlan, decrypt: Decrypt
) -> Version | None:
    """Return the stored version for which the step was most likely written."""
    run = step_code(flow.plans, plan, decrypt, is_fixed=False)
    declaring = [
        each
        for each in state.tables.versions.of(application)
        if (code := each.outline.graphs.get(flow.name, {}).get(plan.id))
        and replace(code, payload="") == run
    ]
    earlier = [each for each in declaring if each.created_ms <= flow.created_ms]
    return max(earlier or declaring, key=lambda each: each.rank, default=None)


def is_rebound(old: StepCode, new: StepCode, parameters: set[str]) -> bool:
    """Return whether two steps differ only as 0.8.0 and later releases bind the same function."""
    if (old.task, old.conditions) != (new.task, new.conditions) or old == new:
        return False
    if old.inputs == new.inputs and old.payload != new.payload:
        return False

    def is_named(step_id: str) -> bool:
        return step_id.rpartition(".")[2] in parameters

    added_edges = {*new.after} - {*old.after}
    for step_id, on in {*old.after} - {*new.after}:
        if on != "success" or not is_named(step_id) or (step_id, "ended") not in added_edges:
            return False
        added_edges.remove((step_id, "ended"))
    added = {*new.inputs} - {*old.inputs}
    for source in {*old.inputs} - {*new.inputs}:
        if not (forms := {each for each in added if _is_later_form(source, each, new)}):
            return False
        added -= forms
    sources = [*(step_id for step_id, _ in added_edges), *(each.split()[0] for each in added)]
    has_items = bool(new.payload) or any(n.endswith(input_name("", "each")) for n in old.inputs)
    return not sources or (has_items and all(map(is_named, sources)))


def _is_later_form(source: str, name: str, code: StepCode) -> bool:
    if name == input_name(source, "outcome"):
        return (source, "failure") in code.after
    return name.endswith(input_name("", "list")) and name.startswith((f"{source} ", f"{source}."))
