"""Binds the parameters of a step's function to its item and to the results of earlier steps."""

from __future__ import annotations

import typing
from collections import abc
from typing import TYPE_CHECKING, Any

from msgspec import UNSET

from ..errors import TaskDefinitionError
from .item_results import streamed_type
from .payload_binding import is_ended_job, union_members

if TYPE_CHECKING:
    from .workflow_functions import Flow, TaskStep

ITEM = {"$item": True}
LIST_TYPES = (list, tuple, set, frozenset, abc.Sequence, abc.MutableSequence, abc.Collection)


def named_inputs(flow: Flow, step: TaskStep) -> list[str]:
    """Returns the parameters that receive the result of the step that they are named after."""
    signature = step.task.signature()
    if step.fields["each"] is None:
        return [n for n in signature.names if n in flow.steps] if step.fields["after"] else []
    earlier = [*flow.steps][: [*flow.steps].index(step.id)]
    item = item_parameter(signature.names, earlier, step.fields["each"])
    named = [name for name in signature.names if name != item and name in earlier]
    # If further arguments are required, each item is an object with all the arguments.
    return named if {item, *named}.issuperset(signature.needed) else []


def item_parameter(names: abc.Sequence[str], steps: abc.Container[str], source: object) -> str:
    """Returns the parameter that receives the item: the first that names no other step."""
    return next((name for name in names if name == source or name not in steps), (*names, "")[0])


def bound_payload(flow: Flow, step: TaskStep) -> Any:
    """Returns the payload of a step that has parameters and is no root step. UNSET selects the
    server's default payload. Raises TaskDefinitionError."""
    signature, hints = step.task.signature(), typing.get_type_hints(step.task.function)
    if step.task.batch is not None:  # Each job gives one entry of the function's list.
        hints = {name: (*typing.get_args(hint), Any)[0] for name, hint in hints.items()}
    names, after = signature.names, step.fields["after"]
    references = {
        name: _reference(flow, step, name, hints.get(name)) for name in named_inputs(flow, step)
    }
    if step.fields["each"] is not None:
        if not references:
            return signature.handed(ITEM)
        return {next(name for name in names if name not in references): ITEM, **references}
    has_one_result = len(after) == 1 and after[0].on == "success"
    # Without references, the default payload of such a step is an object, perhaps with `job`.
    if references or not (has_one_result or signature.is_ambiguous_alone):
        for name in signature.needed:
            if name not in (references or ("job",)):
                raise TaskDefinitionError(
                    f"step {step.id} of {flow.name} gets no value for its parameter {name}: name "
                    "the parameter after an earlier step, or give it a default"
                )
    if references:
        return references if signature.is_named else references[names[0]]
    if not has_one_result:
        return {} if signature.asks_for_nothing else UNSET
    if "as" in (reference := _reference(flow, step, after[0].step, hints.get(names[0]))):
        return {names[0]: reference} if signature.is_named else reference
    return signature.handed({"$output": after[0].step})


def _reference(flow: Flow, step: TaskStep, source: str, hint: Any) -> dict[str, str]:
    if all(edge.step != source for edge in step.fields["after"]) and source not in step.ancestors:
        raise TaskDefinitionError(
            f"step {step.id} of {flow.name} has a parameter that is named after step {source}, but "
            f"does not wait for that step: add {source} to after=, or rename the parameter"
        )
    if is_ended_job(hint):
        return {"$outcome": source}
    is_fan_out = flow.steps[source].fields.get("each") is not None
    if streamed_type(hint) is not None:
        if not is_fan_out:
            raise TaskDefinitionError(
                f"step {step.id} of {flow.name} takes Results from step {source}, which has no "
                "each=: annotate the parameter with the type that this step returns"
            )
        return {"$output": source, "as": "stream"}
    if is_fan_out and all((typing.get_origin(t) or t) in LIST_TYPES for t in union_members(hint)):
        return {"$output": source, "as": "list"}
    return {"$output": source}
