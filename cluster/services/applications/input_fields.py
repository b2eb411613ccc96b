"""Carries the fields of a run's input over to the later steps of another graph."""

from collections.abc import Sequence

from msgspec import Raw, json
from msgspec.structs import replace

from cluster.actors.applications.outdated_graphs import origins_of
from cluster.actors.applications.step_payloads import input_fields, named_arguments
from cluster.actors.node_parts import NodeParts
from cluster.machine.reducers.workflows.outline import input_names
from cluster.machine.stored.applications.rows import Parameter, Version
from cluster.machine.stored.workflows.rows import (
    REFS_WITHOUT_STEP,
    StepPlan,
    Workflow,
    input_ref,
    parse_ref,
)
from quorate.wire.contracts import Contract
from quorate.wire.parsing.encoded_attributes import NAMED_ARGUMENTS, NO_PAYLOAD
from quorate.wire.workflow_graphs import INPUT_NOTE, SOURCE_NOTE


class InputFields:
    """The input of a run, and the version whose graph the run is to get."""

    def __init__(self, node: NodeParts, flow: Workflow, version: Version) -> None:
        self._flow = flow
        self._version = version
        self._decrypt = node.data_keys.decrypt if node.data_keys.is_on else bytes
        self._old = {plan.id: plan for plan in flow.plans}
        self._origins = origins_of(
            node.raft.state, node.registry.code_fit, flow, version.application
        )
        self._names = {name for plan in flow.plans for name in self._names_in(plan)}

    def _is_fixed(self, plan: StepPlan, arguments: dict[str, Raw], version: Version) -> bool:
        """Returns whether the code gives the step its whole payload."""
        code = version.outline.graphs.get(self._flow.name, {}).get(plan.id)
        return bool(code and code.payload) and not (plan.items or SOURCE_NOTE in arguments)

    def _given(self, plan: StepPlan) -> dict[str, Raw]:
        """Returns what a step of the run has got from the input, with its note."""
        arguments = named_arguments(plan, self._decrypt) if plan.has_job else None
        if not arguments or any(self._is_fixed(plan, arguments, each) for each in self._origins):
            return {}
        return input_fields(arguments, arguments.keys() - {SOURCE_NOTE})

    def _names_in(self, plan: StepPlan) -> set[str]:
        lone = Contract.parse(plan.spec.contract).names
        if lone and not plan.after:
            return set() if self._decrypt(plan.texts[0]) == NO_PAYLOAD else {*lone}
        return self._given(plan).keys() - {INPUT_NOTE}

    def added_to(self, plans: Sequence[StepPlan], plan: StepPlan) -> StepPlan | None:
        """Returns the step with its fields, or None if it would miss one."""
        task = self._version.outline.tasks.get(plan.spec.name)
        if task is None or not plan.has_job or not (plan.after or plan.is_group):
            return plan
        declared = named_arguments(plan, bytes)
        if self._is_fixed(plan, declared or {}, self._version):
            return plan
        old = self._old.get(plan.id)
        given = {} if old is None else self._given(old)
        # A bare result or item goes to the first parameter.
        is_bare = declared is None or not declared.keys() & {each.name for each in task.parameters}
        later = task.parameters[1:] if is_bare and plan.inputs else task.parameters
        filled = {*given, *(declared or ())}
        unfilled = [each for each in later if each.name in self._names - filled]
        if not all(self._had_parameter(old, each) for each in unfilled):
            return None
        given = input_fields(given, {each.name for each in task.parameters} - {*(declared or ())})
        if old is None or not given:
            return plan
        if is_bare and plan.inputs:
            return self._with_payload_of(old, plans, plan)
        fields = json.encode(given)[1:-1] + (b"," if declared else b"")
        start = NAMED_ARGUMENTS + fields + plan.texts[0][1:].lstrip()
        return replace(plan, texts=(start, *plan.texts[1:]))

    def _had_parameter(self, old: StepPlan | None, parameter: Parameter) -> bool:
        """A step that has not got a field for such a parameter keeps doing without it."""
        if old is None:
            return False
        tasks = filter(None, (each.outline.tasks.get(old.spec.name) for each in self._origins))
        return all(parameter.name in [each.name for each in task.parameters] for task in tasks)

    def _with_payload_of(
        self, old: StepPlan, plans: Sequence[StepPlan], plan: StepPlan
    ) -> StepPlan | None:
        """Gives a step its namesake's whole payload, which says where the result goes."""
        names = {each.name for each in self._version.outline.tasks[plan.spec.name].parameters}
        arguments = named_arguments(old, self._decrypt) or {}
        if input_names(self._flow.plans, old) != input_names(plans, plan):
            return None
        if not arguments.keys() <= {*names, INPUT_NOTE}:
            return None
        indexes = {each.id: index for index, each in enumerate(plans)}

        def moved(ref: int) -> int:
            step, form = parse_ref(ref)
            return input_ref(indexes[self._flow.plans[step].id], form)

        inputs = tuple(ref if ref in REFS_WITHOUT_STEP else moved(ref) for ref in old.inputs)
        texts = tuple(map(self._decrypt, old.texts))
        return replace(plan, texts=texts, inputs=inputs, type_texts=old.type_texts)
