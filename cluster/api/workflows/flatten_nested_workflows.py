"""Flattens nested workflows into one graph.

The steps of a sub-workflow `load` get ids such as `load.a` and `load.b`. Its root steps inherit the
dependencies of `load`. `load` itself becomes a step that runs no job, waits for all of them, and
takes its outcome from them. Cancellation, retry and undo therefore need not know about nesting.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar

from msgspec import UNSET, Raw, UnsetType
from msgspec.structs import replace

from cluster.api.errors import require_rules
from cluster.api.jobs.name_validation import refuse
from cluster.machine.base.yielding_generators import Steps
from quorate.wire.parsing.nesting_depth import NESTED_MAX
from quorate.wire.parsing.size_limits import STEPS_MAX
from quorate.wire.workflows import AfterRequest, StepRequest, UndoRequest, WorkflowRequest

_NAMED = re.compile(rb'(\{\s*"\$(?:output|outcome)"\s*:\s*")([A-Za-z0-9_.-]+)("\s*\})')
Job = TypeVar("Job", StepRequest, UndoRequest)
Substitute = Callable[[Any], Any]  # Adds the task's declared options to a step or an undo.


class FlattenedStep(NamedTuple):
    """A step of the flattened graph, with its id in its own workflow and its JSON pointer in the
    request. `is_whole` marks the step that stands for a sub-workflow."""

    step: StepRequest
    id: str
    pointer: str
    is_whole: bool = False


def lay_out(request: WorkflowRequest, fill: Substitute | None = None) -> Steps[list[FlattenedStep]]:
    """Returns all steps flattened, with their inherited options. This generator yields wherever
    other work may run, because hundreds of nested workflows take a second. Raises ProblemError."""
    flattened: list[FlattenedStep] = []
    for each in _steps(request.steps, "/steps", "", {}, request, fill):
        flattened.append(each)
        if len(flattened) > STEPS_MAX:
            raise refuse(
                "/steps", f"the workflow has over {STEPS_MAX} steps, including nested workflows"
            )
        yield
    return flattened


def _steps(
    steps: Sequence[StepRequest],
    pointer: str,
    prefix: str,
    outer: Mapping[str, str],
    owner: WorkflowRequest | StepRequest,
    fill: Substitute | None,
) -> Iterator[FlattenedStep]:
    own = {step.id: prefix + step.id for step in steps}
    known = {**outer, **own}
    for place, given in enumerate(steps):
        at = f"{pointer}/{place}"
        require_rules(given, at)
        after = tuple(_renamed(edge, prefix) for edge in given.after)
        each, source = given.each, _source(given)
        if source:
            each = Raw(b'"%b"' % (prefix + source).encode())
        payload = given.payload
        if payload is not UNSET:
            payload = Raw(_NAMED.sub(lambda found: _with_new_name(found, known), bytes(payload)))
        step = replace(
            _with_inherited(given, owner, fill),
            id=own[given.id],
            after=after,
            each=each,
            payload=payload,
            undo=None if given.undo is None else _with_inherited(given.undo, owner, fill),
        )
        if step.workflow is None:
            yield FlattenedStep(step, given.id, at)
            continue
        if prefix.count(".") >= NESTED_MAX:
            raise refuse(at, f"workflows are nested too deeply: {NESTED_MAX} levels are allowed")
        yield from _inside(step, given.id, at, known, fill)


def _with_inherited(job: Job, owner: WorkflowRequest | StepRequest, fill: Substitute | None) -> Job:
    """Adds the workflow's priority and keys to a step or an undo. The job's own values win over the
    workflow's, and the workflow's win over the task's declared values."""
    own_keys = job.keys or {}
    if job.priority is None and owner.priority is not UNSET:
        job = replace(job, priority=owner.priority)
    if fill is not None:
        job = fill(job)
    return replace(job, keys={**(job.keys or {}), **(owner.keys or {}), **own_keys} or None)


def _inside(
    sub_workflow: StepRequest,
    own_id: str,
    pointer: str,
    known: Mapping[str, str],
    fill: Substitute | None,
) -> Iterator[FlattenedStep]:
    assert sub_workflow.workflow is not None
    inner, prefix = sub_workflow.workflow, f"{sub_workflow.id}."
    for each in _steps(inner, f"{pointer}/workflow", prefix, known, sub_workflow, fill):
        step = each.step
        if step.after or _source(step):
            yield each
            continue
        runs_plainly = step.each is UNSET and step.command is None and step.wait_for is None
        if step.payload is UNSET and runs_plainly:
            step = replace(step, payload=sub_workflow.payload)
        yield each._replace(step=replace(step, after=sub_workflow.after, join=sub_workflow.join))
    ids = [step.id for step in inner]
    followed = {edge if isinstance(edge, str) else edge.step for s in inner for edge in s.after}
    followed |= {_source(step) for step in inner}
    ends = [step_id for step_id in ids if step_id not in followed]
    references = [b'{"$output":"%b%b"}' % (prefix.encode(), end.encode()) for end in ends]
    payload = references[0] if len(references) == 1 else b"{%b}" % b",".join(
        b'"%b":%b' % (end.encode(), text) for end, text in zip(ends, references, strict=True)
    )  # fmt: skip
    step = StepRequest(
        id=sub_workflow.id,
        name="workflow",
        priority=sub_workflow.priority,
        queue=sub_workflow.workflow[0].queue,
        after=tuple(AfterRequest(prefix + step_id, "ended") for step_id in ids),
        payload=Raw(payload),
    )
    yield FlattenedStep(step, own_id, pointer, is_whole=True)


def _source(step: StepRequest) -> str:
    """Returns the id of the step whose output this step fans out over, or ""."""
    text = b"" if isinstance(step.each, UnsetType) else bytes(step.each)
    return text[1:-1].decode() if text.startswith(b'"') else ""


def _renamed(edge: str | AfterRequest, prefix: str) -> str | AfterRequest:
    if isinstance(edge, str):
        return prefix + edge
    return replace(edge, step=prefix + edge.step)


def _with_new_name(found: re.Match[bytes], names: Mapping[str, str]) -> bytes:
    start, name, end = found.groups()
    return start + names.get(name.decode(), name.decode()).encode() + end
