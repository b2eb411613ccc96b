"""Validates a workflow request and converts it into topologically sorted `StepPlan`s."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from graphlib import CycleError, TopologicalSorter
from heapq import heapify, heappop, heappush
from typing import Any, NamedTuple, TypeVar

import msgspec
from msgspec import UNSET, Raw, UnsetType
from msgspec.structs import replace

from cluster.api.access.queue_scope import require_queue
from cluster.api.access.tenant_name_prefixes import with_tenant
from cluster.api.errors import ProblemError, require_pattern, require_rules
from cluster.api.jobs.name_validation import check_label, validation_error
from cluster.api.jobs.request_to_job_groups import (
    callback_of,
    definition_payload,
    instant_ms,
    needs_of,
    spec_of,
    to_ms,
)
from cluster.machine.base.yielding_generators import Steps
from cluster.machine.shared_value_types import PRIORITY_MAX, JobSpec
from cluster.machine.workflows.commands import ITEM, Edge, StepPlan, Wait, outcome_of
from cluster.machine.workflows.output_conditions import Condition
from cluster.settings import Settings
from quorate.wire.parsing.flags_encoded_as_whitespace import ABSENT
from quorate.wire.parsing.nesting_depth import NESTED_MAX
from quorate.wire.parsing.size_limits import STEPS_MAX
from quorate.wire.parsing.trace_context_in_payload import with_origin
from quorate.wire.workflows import (
    STEP_ID,
    STEP_ID_RULE,
    AfterRequest,
    StepRequest,
    UndoRequest,
    WhenRequest,
    WorkflowRequest,
)

# A reference is a JSON object with one field. Text inside a JSON string cannot match, because its
# quotes are escaped.
_REFERENCE = re.compile(
    rb'\{\s*"\$(?:(output|outcome)"\s*:\s*"([A-Za-z0-9_.-]+)"|item"\s*:\s*true)\s*\}'
)
_PLACE = re.compile(r"/steps/(\d+)(.*)", re.DOTALL)
_LEFT_OVER = re.compile(rb'[{,]\s*"\$(output|outcome|item)"\s*:')
EDGES_MAX = 10_000
_text_of = msgspec.json.Decoder(str | list[msgspec.Raw]).decode


def plans_of(
    request: WorkflowRequest, settings: Settings, fill: Substitute | None = None
) -> Steps[tuple[StepPlan, ...]]:
    """Returns the step plans in dependency order. `fill` adds the options that tasks declare. This
    generator yields wherever other work may run. Raises ProblemError."""
    check_label(request.name, "/name")
    flattened = yield from flatten_steps(request, fill)
    try:
        plans = yield from _plans(flattened, settings)
    except ProblemError as problem:
        found = _PLACE.match(problem.pointer or "")
        if found is None:
            raise
        problem.pointer = flattened[int(found[1])].pointer + found[2]
        raise
    sub_workflows = {each.step.id for each in flattened if each.is_whole}
    plans = tuple(
        replace(plan, is_whole=True) if plan.id in sub_workflows else plan for plan in plans
    )
    traceparent = request.traceparent
    return plans if traceparent is None else tuple(_traced(plan, traceparent) for plan in plans)


def _traced(plan: StepPlan, traceparent: str) -> StepPlan:
    """Appends the trace context to the step's payload template, so that each of its jobs carries
    it."""
    if not plan.has_job:
        return plan
    return replace(plan, texts=(*plan.texts[:-1], with_origin(plan.texts[-1], traceparent)))


def _plans(flattened: Sequence[FlattenedStep], settings: Settings) -> Steps[tuple[StepPlan, ...]]:
    requests, names = (
        [each.step for each in flattened],
        {each.step.id: each.id for each in flattened},
    )
    if sum(len(request.after) for request in requests) > EDGES_MAX:
        raise validation_error(
            "/steps",
            f"the steps of a workflow may have at most {EDGES_MAX} entries in `after` in total: "
            "add an intermediate step that waits for many steps, and depend on that step",
        )
    places: dict[str, int] = {}
    for place, request in enumerate(requests):
        require_pattern(names[request.id], STEP_ID, STEP_ID_RULE, f"/steps/{place}/id")
        if request.id in places:
            raise validation_error(
                f"/steps/{place}/id",
                f"step ids must be unique, but step {places[request.id]} has this id, too",
            )
        places[request.id] = place
    groups = {request.id for request in requests if request.each is not UNSET}
    edges: list[list[AfterRequest]] = []
    for place, request in enumerate(requests):
        edges.append(_edges(request, place, places, groups))
        yield
    order = yield from _order(requests, edges, places)
    number = {requests[place].id: n for n, place in enumerate(order)}
    before: list[int] = []  # For each step, a bit set of its ancestors.
    plans: list[StepPlan] = []
    for place in order:
        yield
        request, after = requests[place], edges[place]
        bits = 0
        for edge in after:
            bits |= before[number[edge.step]] | 1 << number[edge.step]
        before.append(bits)
        try:
            plans.append(_plan(request, after, number, bits, names, settings))
        except ProblemError as problem:
            raise problem.with_pointer_prefix(f"/steps/{place}") from None
    return tuple(_with_urgency(_with_thresholds(plans)))


def _with_urgency(plans: Sequence[StepPlan]) -> Iterator[StepPlan]:
    """Raises each step's priority to that of its most urgent dependent (priority inheritance)."""
    urgency = [PRIORITY_MAX if plan.wait is not None else plan.spec.priority for plan in plans]
    for place in reversed(range(len(plans))):
        for edge in plans[place].after:
            urgency[edge.step] = min(urgency[edge.step], urgency[place])
    for plan, priority in zip(plans, urgency, strict=True):
        spec = replace(plan.spec, priority=priority)
        yield replace(plan, spec=spec) if plan.wait is None and spec != plan.spec else plan


def _edges(
    request: StepRequest, place: int, places: dict[str, int], groups: set[str]
) -> list[AfterRequest]:
    after = [AfterRequest(a) if isinstance(a, str) else a for a in request.after]
    for n, edge in enumerate(after):
        if edge.step not in places:
            raise validation_error(f"/steps/{place}/after/{n}", _unknown(edge.step, places))
        if edge.at_least and edge.step not in groups:
            detail = f"step {edge.step!r} has no `each`, so there are no items to count"
            raise validation_error(f"/steps/{place}/after/{n}/at_least", detail)
        require_rules(edge, f"/steps/{place}/after/{n}")
    each = _fan_out_source(request, place)
    if isinstance(each, str):
        if each not in places:
            raise validation_error(f"/steps/{place}/each", _unknown(each, places))
        if not any(edge.step == each for edge in after):
            after.append(AfterRequest(each))
    if isinstance(request.join, int) and request.join > len(after):
        raise validation_error(
            f"/steps/{place}/join",
            f"`join` is too large: it is {request.join}, but the number of steps that this step "
            f"waits for is {len(after)}",
        )
    return after


def _unknown(step: str, places: dict[str, int]) -> str:
    from difflib import get_close_matches

    close = get_close_matches(step, places, 1)
    return f"no step has the id {step!r}" + (f": did you mean {close[0]!r}?" if close else "")


def _fan_out_source(request: StepRequest, place: int) -> str | bytes | None:
    """Returns the step's `each`: the id of another step, a list as JSON, or None."""
    if request.each is UNSET:
        return None
    try:
        found = _text_of(request.each)
    except msgspec.ValidationError:
        raise validation_error(
            f"/steps/{place}/each", "`each` is not valid: give a list, or the id of a step"
        ) from None
    return found if isinstance(found, str) else bytes(request.each)


def _order(
    requests: Sequence[StepRequest], edges: list[list[AfterRequest]], places: dict[str, int]
) -> Steps[list[int]]:
    """Sorts the steps topologically, keeping the request's order where possible. Refuses cycles."""
    graph = {place: {places[edge.step] for edge in after} for place, after in enumerate(edges)}
    yield
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        cycle: list[int] = error.args[1]
        names = " -> ".join(requests[place].id for place in cycle)
        detail = f"these steps wait for each other: {names}"
        raise validation_error(f"/steps/{cycle[0]}/after", detail) from None
    yield
    followers: dict[int, list[int]] = {}
    for place, earlier in graph.items():
        for other in earlier:
            followers.setdefault(other, []).append(place)
    left = {place: len(earlier) for place, earlier in graph.items()}
    ready = [place for place, count in left.items() if not count]
    heapify(ready)
    order: list[int] = []
    while ready:
        order.append(place := heappop(ready))
        for follower in followers.get(place, ()):
            left[follower] -= 1
            if not left[follower]:
                heappush(ready, follower)
    return order


def _plan(
    request: StepRequest,
    after: list[AfterRequest],
    number: dict[str, int],
    before: int,
    names: Mapping[str, str],
    settings: Settings,
) -> StepPlan:
    if request.wait_for is not None:
        return _waiting(request, after, number)
    spec = spec_of(request, settings)
    require_queue(spec.queue)
    each = _fan_out_source(request, 0)
    payload = definition_payload(request, settings)
    if request.payload is UNSET and request.command is None:
        payload = _default_payload(after, each is not None, names)
    texts, inputs = _split_payload(payload, number, before, each is not None)
    return StepPlan(
        request.id,
        spec,
        texts,
        inputs,
        *_joined(request, after, number),
        number[each] if isinstance(each, str) else None,
        each if isinstance(each, bytes) else b"",
        request.max_parallel or 0,
        (),
        to_ms(request.queue_timeout_seconds or 0),
        to_ms(request.total_timeout_seconds or 0),
        callback_of(request.undo, "/undo", settings),
        needs_of(request),
        on_success=callback_of(request.on_success, "/on_success", settings),
        on_failure=callback_of(request.on_failure, "/on_failure", settings),
    )


def _joined(
    request: StepRequest, after: list[AfterRequest], number: dict[str, int]
) -> tuple[tuple[Edge, ...], int]:
    """Returns the step's incoming edges, and how many must be satisfied (0 means all)."""
    join = request.join if isinstance(request.join, int) else int(request.join == "any")
    # `join` does not count the implicit edge of `each`.
    if join and len(after) > len(request.after):
        join = min(join + 1, len(after))
    edges = tuple(Edge(number[e.step], e.on, e.at_least or 0, _condition(e.when)) for e in after)
    return edges, join if after else 0


def _condition(when: WhenRequest | None) -> Condition | None:
    return None if when is None else Condition(when.pointer, when.op, when.value)


def _waiting(request: StepRequest, after: list[AfterRequest], number: dict[str, int]) -> StepPlan:
    """Builds the plan of a `wait_for` step, which runs no job."""
    wait = request.wait_for
    assert wait is not None
    event = "" if wait.event is None else with_tenant(check_label(wait.event, "/wait_for/event"))
    queue = with_tenant(request.queue or "default")
    require_queue(queue)
    until_ms = 0 if wait.until is None else max(instant_ms(wait.until, "/wait_for/until"), 1)
    limit_ms = to_ms(wait.timeout_seconds or wait.seconds or 0)
    return StepPlan(
        request.id, JobSpec("wait_for", queue), (b"",), (), *_joined(request, after, number),
        wait=Wait(event, limit_ms, until_ms, wait.consume),
    )  # fmt: skip


def _default_payload(after: list[AfterRequest], has_item: bool, names: Mapping[str, str]) -> bytes:
    """Returns the payload of a step that gives none: its item if it has `each`, or else the output
    or outcome of its predecessor. Several predecessors give an object keyed by step id."""
    if has_item:
        return b'{"$item":true}'
    references = [
        b'{"$%b":"%b"}' % (b"output" if edge.on == "success" else b"outcome", edge.step.encode())
        for edge in after
    ]
    if not references:
        return ABSENT
    if len(references) == 1:
        return references[0] if after[0].on == "success" else b'{"job":%b}' % references[0]
    named = zip(after, references, strict=True)
    return b"{%b}" % b",".join(
        b'"%b":%b' % (names[edge.step].encode(), text) for edge, text in named
    )


def _split_payload(
    payload: bytes, number: dict[str, int], before: int, has_item: bool
) -> tuple[tuple[bytes, ...], tuple[int, ...]]:
    """Splits a payload at its references. Returns the literal parts and what each reference
    means."""
    texts, inputs, at = [], [], 0
    for found in _REFERENCE.finditer(payload):
        kind, name = found.groups()
        if kind is None:
            if not has_item:
                raise validation_error(
                    "/payload",
                    "the payload refers to the current item, but there is no item: this step has "
                    "no `each`",
                )
            inputs.append(ITEM)
        else:
            step = number.get(name.decode())
            if step is None:
                raise validation_error("/payload", _unknown(name.decode(), number))
            if not before >> step & 1:
                detail = (
                    f"step {name.decode()!r} may not have finished when this step starts: add "
                    "it to `after`"
                )
                raise validation_error("/payload", detail)
            inputs.append(step if kind == b"output" else outcome_of(step))
        texts.append(payload[at : found.start()])
        at = found.end()
    texts.append(payload[at:])
    if any(_LEFT_OVER.search(text) for text in texts):
        detail = (
            'write a reference as {"$output": "step"}, {"$outcome": "step"} or {"$item": '
            "true}, with no other fields in that object"
        )
        raise validation_error("/payload", detail)
    return tuple(texts), tuple(inputs)


def _with_thresholds(plans: list[StepPlan]) -> list[StepPlan]:
    """Records in each fan-out step the numbers of completed items (`at_least`) that later steps
    wait for.
    """
    thresholds: dict[int, set[int]] = {}
    for plan in plans:
        for edge in plan.after:
            if edge.at_least:
                thresholds.setdefault(edge.step, set()).add(edge.at_least)
    return [
        replace(plan, awaited_counts=tuple(sorted(thresholds[n]))) if n in thresholds else plan
        for n, plan in enumerate(plans)
    ]


# -- flatten nested workflows ----------------------------------------------------------------------
# Flattens nested workflows into one graph.
#
# The steps of a sub-workflow `load` get ids such as `load.a` and `load.b`. Its root steps inherit
# the dependencies of `load`. `load` itself becomes a step that runs no job, waits for all of them,
# and takes its outcome from them. Cancellation, retry and undo therefore need not know about
# nesting.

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


def flatten_steps(
    request: WorkflowRequest, fill: Substitute | None = None
) -> Steps[list[FlattenedStep]]:
    """Returns all steps flattened, with their inherited options. This generator yields wherever
    other work may run, because hundreds of nested workflows take a second. Raises ProblemError."""
    flattened: list[FlattenedStep] = []
    for each in _steps(request.steps, "/steps", "", {}, request, fill):
        flattened.append(each)
        if len(flattened) > STEPS_MAX:
            raise validation_error(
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
            raise validation_error(
                at, f"workflows are nested too deeply: {NESTED_MAX} levels are allowed"
            )
        yield from _nested_steps(step, given.id, at, known, fill)


def _with_inherited(job: Job, owner: WorkflowRequest | StepRequest, fill: Substitute | None) -> Job:
    """Adds the workflow's priority and keys to a step or an undo. The job's own values win over the
    workflow's, and the workflow's win over the task's declared values."""
    own_keys = job.keys or {}
    if job.priority is None and owner.priority is not UNSET:
        job = replace(job, priority=owner.priority)
    if fill is not None:
        job = fill(job)
    return replace(job, keys={**(job.keys or {}), **(owner.keys or {}), **own_keys} or None)


def _nested_steps(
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
