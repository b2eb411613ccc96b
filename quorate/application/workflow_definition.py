"""Turns a `Flow` and the input of one run into the steps of the HTTP API."""

from collections.abc import Iterator, Mapping
from typing import Any

from msgspec import UNSET, Raw

from ..clients.job_request_builder import job_request
from ..clients.payloads import encode_payload, with_items
from ..errors import PayloadInvalid
from ..wire.schedule_logical_time import PLACEHOLDER
from .computed_limit_keys import options_for_later
from .run_inputs import check_field, parameter_names
from .step_inputs import Place
from .workflow_steps import BuiltInStep, SubWorkflowStep, TaskStep, WaitStep
lazy from .run_inputs import RunInput
lazy from .tasks import Task
lazy from .workflow_functions import Flow

Wire = dict[str, Any]


def places_of(flow: Flow) -> list[Place]:
    return [Place(flow, step) for step in flow.steps.values()]


def _all_places(flow: Flow) -> Iterator[Place]:
    for place in places_of(flow):
        yield from place.with_inner()


def root_tasks(flow: Flow) -> list[Task[Any]]:
    return [each.task for each in _all_places(flow) if each.is_root and each.task is not None]


def input_names(flow: Flow) -> set[str]:
    """Returns the parameters that take a field of the run's input, if it has one."""
    names = {name for task in root_tasks(flow) for name in task.signature().names}
    for place in _all_places(flow):
        if (binding := place.binding) is not None:
            names.update(binding.open)
        elif callable(event := place.step.fields.get("wait_for", {}).get("event")):
            names.update(parameter_names(event))
    return names


def required_inputs(flow: Flow) -> dict[str, Task[Any]]:
    """Returns the parameters of later steps that only the run's input can fill, with their
    tasks."""
    return {
        name: place.task
        for place in _all_places(flow)
        if place.task is not None and (binding := place.binding) is not None
        for name in binding.missing(place.task, {})
    }


def unfilled_parameters(flow: Flow, positional: int, names: list[str]) -> list[str]:
    """Returns those of the names that are required parameters, unless that many positional
    arguments fill them."""
    if not names:
        return []
    signatures = [task.signature() for task in root_tasks(flow)]
    required = {*required_inputs(flow), *(name for each in signatures for name in each.needed)}
    for each in signatures:
        is_whole_payload = positional == 1 and each.needs_names and not each.takes_object
        required.difference_update(each.names if is_whole_payload else each.names[:positional])
    return [name for name in names if name in required]


class Definition:
    """A workflow with the input of one run. Raises TypeError for an impossible call."""

    def __init__(self, flow: Flow, run_input: RunInput) -> None:
        self._flow = flow
        self._input = run_input
        self._roots = root_tasks(flow)
        self._fields = run_input.fields(self._roots)

    def check_input(self) -> None:
        """Raises PayloadInvalid unless the input fits every step."""
        places = [*_all_places(self._flow)]
        takes_all = any(each.is_root and _is_open_built_in(each) for each in places)
        if self._input.keywords and not takes_all:
            for name in self._input.untaken(self._roots, input_names(self._flow)):
                if name == "on_conflict":
                    raise PayloadInvalid(
                        f"workflow {self._flow.name} has no option on_conflict. Submissions with "
                        "the same key= share one run. To replace that run, cancel it first"
                    )
                raise PayloadInvalid(
                    f"no step of workflow {self._flow.name} takes the argument {name}. Leave it "
                    "out, or add a parameter of that name to a step"
                )
        for task in self._roots:
            task.request(self._input.of(task), {})
        for place in places:
            if place.task is None:
                continue
            if (binding := place.binding) is None:
                self._require_argument(place, place.task)
                continue
            if name := binding.shadowed(place.task, self._fields):
                self._refuse_shadowed(place, name, binding.unnamed_source)
            for name in binding.missing(place.task, self._fields):
                raise _no_value(place, name)
            for name, value in binding.taken(place.task, self._fields).items():
                check_field(place.task, name, value)

    def _require_argument(self, place: Place, task: Task[Any]) -> None:
        """A lone parameter without an annotation would accept the missing payload as None."""
        signature = task.signature()
        if not (self._input.is_call and signature.needed) or self._input.of(task) is not UNSET:
            return
        if signature.parameters[0].annotation is Any:
            raise _no_value(place, signature.needed[0])

    def _refuse_shadowed(self, place: Place, name: str, source: str) -> None:
        """Refuses a keyword that the step would not get. An input without keywords may only happen
        to share the name, as in a pipeline whose steps all call their parameter `data`."""
        if self._input.is_call and name in self._input.keywords:
            raise PayloadInvalid(
                f"the parameter {name} of step {place.step.id} of {place.flow.name} gets the "
                f"result of step {source}, although the run has an argument {name}. To get the "
                f"argument, add a parameter {source} before it. To get the result, rename it to "
                f"{source}"
            )

    def steps(self) -> list[Wire]:
        return self._steps(self._flow, places_of(self._flow))

    def steps_to_submit(self, metadata: Mapping[str, str] | None) -> list[Wire]:
        """Returns the steps with what only a submission adds to them."""
        steps = self.steps()
        for place, wire in _paired(places_of(self._flow), steps):
            if isinstance(place.step, WaitStep):
                if _has_constant_name(place.step):
                    wire["wait_for"]["new_only"] = True
            elif metadata:
                wire["metadata"] = {**wire.get("metadata", {}), **metadata}
            if place.is_root and isinstance(place.step, TaskStep) and place.step.payload is UNSET:
                _add_contract(place.step.task, wire)
        return steps

    def _steps(self, flow: Flow, places: list[Place]) -> list[Wire]:
        flow._warn_of_undeclared_handlers()
        return [{**self._step(place), "id": place.step.id} for place in places]

    def _step(self, place: Place) -> Wire:
        step = place.step
        if isinstance(step, SubWorkflowStep):
            return {**step.fields, "id": step.id, "workflow": self._steps(step.inner, place.inner)}
        fields = {name: value for name, value in step.fields.items() if value not in (None, [])}
        fields |= {"each": []} if step.fields.get("each") == [] else {}
        if isinstance(step, BuiltInStep):
            given = self._input.whole if place.is_root and step.payload is UNSET else step.payload
            request = job_request(step.task_name, with_items(given), step.options).to_step()
            return {**request, **fields}
        if not isinstance(step, TaskStep):
            wait_for = dict(step.fields["wait_for"])
            if callable(wait_for.get("event")):
                wait_for["event"] = self._input.event_name(wait_for["event"], self._fields)
            return {**step.fields, "id": step.id, "wait_for": wait_for}
        request = job_request(step.task.name, UNSET, options_for_later(step.task)).to_step()
        wire = {**request, **fields, "id": step.id}
        payload, types = self._payload(place, step)
        if payload is not UNSET:
            wire["payload"] = payload
        if types:
            wire["payload_types"] = types
        if (undo := step.undo_request()) is not None:
            wire["undo"] = undo
        return wire

    def _payload(self, place: Place, step: TaskStep) -> tuple[Any, str]:
        """Returns the payload of a task's step and its types. UNSET selects the server's default
        payload."""
        task = step.task
        payload = step.payload
        if (binding := place.binding) is not None:
            payload = binding.payload(task, self._fields)
        elif place.task is not None:
            payload = self._input.of(task)
            if isinstance(payload, Raw):
                return payload, self._input.types_for(task)
        elif payload is UNSET:
            payload = None
        has_dependencies = step.fields["after"] or step.fields["each"] is not None
        has_dependencies = has_dependencies or "on_workflow_failure" in step.fields
        if payload is None and not has_dependencies:
            return task.signature().payload_for_none(task.name), ""
        if payload is UNSET or isinstance(payload, Raw):
            return payload, ""
        payload, types = task._payload_and_types(payload)
        return payload if has_dependencies else task.signature().given(payload), types


def _no_value(place: Place, name: str) -> PayloadInvalid:
    return PayloadInvalid(
        f"step {place.step.id} of {place.flow.name} gets no value for its parameter {name}. Submit "
        f"the workflow with {name}=..., or name the parameter after an earlier step"
    )


def _is_open_built_in(place: Place) -> bool:
    return isinstance(place.step, BuiltInStep) and place.step.payload is UNSET


def _paired(places: list[Place], steps: list[Wire]) -> Iterator[tuple[Place, Wire]]:
    """Yields each step that is no workflow, with its definition."""
    for place, wire in zip(places, steps, strict=True):
        if isinstance(place.step, SubWorkflowStep):
            yield from _paired(place.inner, wire["workflow"])
        else:
            yield place, wire


def _has_constant_name(step: WaitStep) -> bool:
    """Returns whether the event of an earlier run could release the wait."""
    wait = step.fields["wait_for"]
    event = None if wait.get("consume") else wait.get("event")
    return isinstance(event, str) and not PLACEHOLDER.search(event.encode())


def _add_contract(task: Task[Any], wire: Wire) -> None:
    if not task._job_contract:
        return
    wire["contract"] = task._job_contract
    if wire.get("payload") is not None:
        text = encode_payload(with_items(wire["payload"]))
        wire["payload"] = Raw(task.signature().marked(text))
