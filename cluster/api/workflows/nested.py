"""Workflows inside of workflows, laid out as one graph.

The steps of a workflow `load` are known as `load.a` and `load.b`. Those that wait for nobody there
wait for what `load` waits for, and `load` itself is a step behind all of them that runs nothing: it
ends as they did. So cancellations, retries and undos need to know nothing of it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar

from msgspec import UNSET, Raw, UnsetType
from msgspec.structs import replace

from cluster.api.errors import require_rules
from cluster.api.jobs.labels import refuse
from cluster.machine.base.steps import Steps
from quorate.wire.parsing.limits import STEPS_MAX
from quorate.wire.parsing.nesting import NESTED_MAX
from quorate.wire.workflows import AfterRequest, StepRequest, UndoRequest, WorkflowRequest

_NAMED = re.compile(rb'(\{\s*"\$(?:output|outcome)"\s*:\s*")([A-Za-z0-9_.-]+)("\s*\})')
Job = TypeVar("Job", StepRequest, UndoRequest)
Fill = Callable[[Any], Any]  # adds the options that its task declares to a step or an undo


class Laid(NamedTuple):
    """A step in the one graph, its id in its own workflow, and where it stands in the request.
    `is_whole`: it stands for a workflow."""

    step: StepRequest
    id: str
    pointer: str
    is_whole: bool = False


def lay_out(request: WorkflowRequest, fill: Fill | None = None) -> Steps[list[Laid]]:
    """All steps with what they inherit. Others may run where it yields, as hundreds of workflows
    inside of each other take a second. Raises ProblemError."""
    laid: list[Laid] = []
    for each in _steps(request.steps, "/steps", "", {}, request, fill):
        laid.append(each)
        if len(laid) > STEPS_MAX:
            raise refuse("/steps", f"with those inside of others these are over {STEPS_MAX} steps")
        yield
    return laid


def _steps(
    steps: Sequence[StepRequest],
    pointer: str,
    prefix: str,
    outer: Mapping[str, str],
    owner: WorkflowRequest | StepRequest,
    fill: Fill | None,
) -> Iterator[Laid]:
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
            yield Laid(step, given.id, at)
            continue
        if prefix.count(".") >= NESTED_MAX:
            raise refuse(at, f"workflows are nested too deeply: {NESTED_MAX} levels are allowed")
        yield from _inside(step, given.id, at, known, fill)


def _with_inherited(job: Job, owner: WorkflowRequest | StepRequest, fill: Fill | None) -> Job:
    """With priority and keys of the workflow that it belongs to; its own come first. The workflow's
    priority and keys win over those that the task declares."""
    own_keys = job.keys or {}
    if job.priority is None and owner.priority is not UNSET:
        job = replace(job, priority=owner.priority)
    if fill is not None:
        job = fill(job)
    return replace(job, keys={**(job.keys or {}), **(owner.keys or {}), **own_keys} or None)


def _inside(
    whole: StepRequest, own_id: str, pointer: str, known: Mapping[str, str], fill: Fill | None
) -> Iterator[Laid]:
    assert whole.workflow is not None
    inner, prefix = whole.workflow, f"{whole.id}."
    for each in _steps(inner, f"{pointer}/workflow", prefix, known, whole, fill):
        step = each.step
        if step.after or _source(step):
            yield each
            continue
        runs_plainly = step.each is UNSET and step.command is None and step.wait_for is None
        if step.payload is UNSET and runs_plainly:
            step = replace(step, payload=whole.payload)
        yield each._replace(step=replace(step, after=whole.after, join=whole.join))
    ids = [step.id for step in inner]
    followed = {edge if isinstance(edge, str) else edge.step for s in inner for edge in s.after}
    followed |= {_source(step) for step in inner}
    ends = [step_id for step_id in ids if step_id not in followed]
    told = [b'{"$output":"%b%b"}' % (prefix.encode(), end.encode()) for end in ends]
    payload = told[0] if len(told) == 1 else b"{%b}" % b",".join(
        b'"%b":%b' % (end.encode(), text) for end, text in zip(ends, told, strict=True)
    )  # fmt: skip
    step = StepRequest(
        id=whole.id,
        name="workflow",
        priority=whole.priority,
        queue=whole.workflow[0].queue,
        after=tuple(AfterRequest(prefix + step_id, "ended") for step_id in ids),
        payload=Raw(payload),
    )
    yield Laid(step, own_id, pointer, is_whole=True)


def _source(step: StepRequest) -> str:
    """The step whose output it runs for, item by item."""
    text = b"" if isinstance(step.each, UnsetType) else bytes(step.each)
    return text[1:-1].decode() if text.startswith(b'"') else ""


def _renamed(edge: str | AfterRequest, prefix: str) -> str | AfterRequest:
    if isinstance(edge, str):
        return prefix + edge
    return replace(edge, step=prefix + edge.step)


def _with_new_name(found: re.Match[bytes], names: Mapping[str, str]) -> bytes:
    start, name, end = found.groups()
    return start + names.get(name.decode(), name.decode()).encode() + end
