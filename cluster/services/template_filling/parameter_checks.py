"""Checks the values for a template's parameters against the tasks that get them."""

from collections.abc import Iterator, Mapping
from typing import Any

from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.services.base.decoding import escape_pointer_segment
from cluster.services.base.name_validation import validation_error
from cluster.services.jobs.argument_checks import named_misfit, payload_misfit, versions_of_task
from quorate.wire.question_answer_validation import SchemaViolation
from quorate.wire.template_parameters import fill_parameters, find_placeholders
from quorate.wire.templates import TemplateContent, kind_of

UNKNOWN = {"$quorate_unknown": True}  # No check refuses this.


async def require_fitting_parameters(
    node: NodeParts, content: TemplateContent, given: Mapping[str, Any]
) -> None:
    """Raises ProblemError for a given value that a task cannot read. The message quotes the value,
    so defaults, which the caller may not be allowed to see, are not checked."""
    if not given or not node.raft.state.tables.applications.by_name:
        return
    values = dict.fromkeys(content.parameters, UNKNOWN) | dict(given)
    defaults = {name: each.default for name, each in content.parameters.items()}
    slicer = TimeSlicer(node.clock)
    for job in _jobs_in(getattr(content, kind_of(content))):
        await slicer.step()
        task, queue = fill_parameters([job.get("name"), job.get("queue")], defaults | dict(given))
        if not isinstance(task, str) or not isinstance(queue, str | None):
            continue
        payload = fill_parameters(job["payload"], values)
        if (misfit := _misfit(node, task, queue, payload, has_inputs=_has_inputs(job))) is None:
            continue
        for name, path in find_placeholders(job["payload"]):
            place = "".join(f"/{escape_pointer_segment(str(step))}" for step in path)
            if name in given and f"{misfit.pointer}/".startswith(f"{place}/"):
                pointer = f"/parameters/{name}{misfit.pointer.removeprefix(place)}"
                detail = f"the task {task} cannot read the parameter {name}: {misfit.text}"
                raise validation_error(pointer, detail)


def _jobs_in(definition: Any) -> Iterator[dict[str, Any]]:
    pending = [definition]
    for each in pending:
        if isinstance(each, list):
            pending += each
        elif isinstance(each, dict):
            pending += [each.get("steps"), each.get("workflow")]
            if "payload" in each:
                yield each


def _has_inputs(step: dict[str, Any]) -> bool:
    return bool(step.get("after")) or step.get("each") is not None


def _misfit(
    node: NodeParts, task: str, queue: str | None, payload: Any, *, has_inputs: bool
) -> SchemaViolation | None:
    """The payload of a step that also gets results has only some of the arguments, by name."""
    versions = versions_of_task(node, task, queue)
    if not has_inputs:
        misfits = [payload_misfit(each, payload, checks_names=False) for each in versions]
    elif isinstance(payload, dict):
        misfits = [named_misfit(each, payload) for each in versions]
    else:
        return None
    return misfits[0] if misfits and all(misfits) else None
