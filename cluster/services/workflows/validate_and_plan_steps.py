"""Validates a workflow request and converts it into topologically sorted `StepPlan`s."""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from graphlib import CycleError, TopologicalSorter
from heapq import heapify, heappop, heappush
from itertools import accumulate
from typing import Any, NamedTuple

import msgspec
from msgspec import UNSET, Raw, UnsetType
from msgspec.structs import replace

from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.stored.jobs.rows import PRIORITY_MAX, JobSpec
from cluster.machine.stored.workflows.output_conditions import Condition
from cluster.machine.stored.workflows.rows import (
    FAILURES_REF,
    MAP_ITEM_REF,
    Edge,
    StepPlan,
    Wait,
    input_ref,
)
from cluster.services.access.queue_scope import require_queue_access
from cluster.services.access.tenant_name_prefixes import with_tenant
from cluster.services.base.errors import ProblemError, enforce_rules, require_pattern
from cluster.services.base.name_validation import check_label, validation_error
from cluster.services.base.times import to_ms
from cluster.services.jobs.job_options import spec_of
from cluster.services.jobs.request_to_job_groups import (
    callback_of,
    definition_payload,
    locks_keys_and_notes,
    to_epoch_ms,
)
from cluster.services.workflows.failure_handlers import linked_handler
from cluster.services.workflows.type_texts import with_type_texts
from cluster.settings import Settings
from quorate.wire.parsing.encoded_attributes import NO_PAYLOAD, with_traceparent
from quorate.wire.parsing.nesting_depth import NESTED_MAX
from quorate.wire.parsing.size_limits import STEPS_MAX
from quorate.wire.workflow_graphs import REFERENCE
from quorate.wire.workflows import (
    STEP_ID,
    STEP_ID_RULE,
    AfterRequest,
    StepRequest,
    UndoRequest,
    WhenRequest,
    WorkflowRequest,
)

_STEP_POINTER = re.compile(r"/steps/(\d+)(.*)", re.DOTALL)
_MALFORMED_REFERENCE = re.compile(rb'[{,]\s*"\$(output|outcome|item)"\s*:')
REFERENCE_HEAD_MAX = 256  # characters; longer than the id of any step
EDGES_MAX = 10_000
_text_of = msgspec.json.Decoder(str | list[msgspec.Raw]).decode


def build_step_plans(
    request: WorkflowRequest,
    settings: Settings,
    fill: FillDefaults | None = None,
    *,
    will_run: bool = False,
) -> Yielding[tuple[StepPlan, ...]]:
    """Returns the step plans in dependency order. `fill` adds the options that tasks declare. Only
    plans that `will_run` get the types of their payloads. This generator yields wherever other work
    may run. Raises ProblemError."""
    check_label(request.name, "/name")
    flattened = yield from flatten_steps(request, fill)
    try:
        plans = yield from _plans(flattened, settings)
    except ProblemError as problem:
        found = _STEP_POINTER.match(problem.pointer or "")
        if found is None:
            raise
        problem.pointer = flattened[int(found[1])].pointer + found[2]
        raise
    sub_workflows = {each.step.id for each in flattened if each.is_whole}
    plans = tuple(
        replace(plan, is_whole=True) if plan.id in sub_workflows else plan for plan in plans
    )
    if will_run:
        plans = yield from with_type_texts(plans)
    if request.failure_rule is not None:
        plans = tuple(replace(plan, failure_rule=request.failure_rule) for plan in plans)
    traceparent = request.traceparent
    return plans if traceparent is None else tuple(_traced(plan, traceparent) for plan in plans)


def _traced(plan: StepPlan, traceparent: str) -> StepPlan:
    """Appends the trace context to the step's payload template, so that each of its jobs carries
    it."""
    if not plan.has_job:
        return plan
    return replace(plan, texts=(*plan.texts[:-1], with_traceparent(plan.texts[-1], traceparent)))


def _plans(
    flattened: Sequence[FlattenedStep], settings: Settings
) -> Yielding[tuple[StepPlan, ...]]:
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
    position_by_id: dict[str, int] = {}
    for position, request in enumerate(requests):
        require_pattern(names[request.id], STEP_ID, STEP_ID_RULE, f"/steps/{position}/id")
        if request.id in position_by_id:
            raise validation_error(
                f"/steps/{position}/id",
                f"step ids must be unique, but step {position_by_id[request.id]} has this id, too",
            )
        position_by_id[request.id] = position
    fan_out_steps = {request.id for request in requests if request.each is not UNSET}
    edges: list[list[AfterRequest]] = []
    last_steps = {each.step.id: each.last_steps for each in flattened if each.is_whole}
    for position, request in enumerate(requests):
        edges.append(_edges(request, position, position_by_id, fan_out_steps))
        source = _nested_item_source(request, position, last_steps)
        if source in fan_out_steps:
            requests[position] = replace(request, each=Raw(msgspec.json.encode(source)))
            if all(edge.step != source for edge in edges[position]):
                edges[position].append(AfterRequest(source))
        yield
    order = yield from _topological_order(requests, edges, position_by_id)
    index_by_id = {requests[position].id: n for n, position in enumerate(order)}
    ancestors: list[int] = []  # For each step, a bit set of its ancestors.
    plans: list[StepPlan] = []
    for position in order:
        yield
        request, after = requests[position], edges[position]
        ancestor_bits = 0
        for edge in after:
            ancestor_bits |= ancestors[index_by_id[edge.step]] | 1 << index_by_id[edge.step]
        ancestors.append(ancestor_bits)
        try:
            plans.append(_plan(request, after, index_by_id, ancestor_bits, names, settings))
            _check_item_sources(plans)
        except ProblemError as problem:
            raise problem.with_pointer_prefix(f"/steps/{position}") from None
    return tuple(_with_inherited_priority(_with_thresholds(plans)))


def _nested_item_source(
    request: StepRequest, position: int, last_steps: Mapping[str, Sequence[str]]
) -> str:
    """If `each` names a nested workflow, returns the step that provides its output, or else ""."""
    source = _fan_out_step_id(request)
    if source not in last_steps:
        return ""
    while last_steps.get(source):
        if len(last_steps[source]) > 1:
            raise validation_error(
                f"/steps/{position}/each",
                f"workflow {source!r} has several last steps, so its output is not a list: name "
                f"one of them, such as {last_steps[source][0]!r}",
            )
        (source,) = last_steps[source]
    return source


def _check_item_sources(plans: Sequence[StepPlan]) -> None:
    """Refuses the last of these steps if it asks for the items of a step that has none."""
    for source in map(plans.__getitem__, plans[-1].item_sources()):
        if not source.is_group:
            detail = f"step {source.id!r} has no `each`, so it has no item results: leave out `as`"
            raise validation_error("/payload", detail)


def _setups(
    request: StepRequest, index_by_id: dict[str, int], ancestors: int
) -> tuple[int, ...] | None:
    if request.teardown_of is None:
        return None
    for n, setup in enumerate(request.teardown_of):
        if setup not in index_by_id:
            raise validation_error(f"/teardown_of/{n}", _unknown_step_text(setup, index_by_id))
        if not ancestors >> index_by_id[setup] & 1:
            detail = f"no step in `after` comes after the setup step {setup!r}"
            raise validation_error(f"/teardown_of/{n}", detail)
    return tuple(sorted({index_by_id[setup] for setup in request.teardown_of}))


def _dependencies(step: StepRequest) -> Sequence[str | AfterRequest]:
    """Returns the step's `after`. A teardown waits for any end of these steps."""
    if step.teardown_of is None:
        return step.after
    after = [AfterRequest(edge) if isinstance(edge, str) else edge for edge in step.after]
    return [replace(edge, on="ended") for edge in after]


def _with_inherited_priority(plans: Sequence[StepPlan]) -> Iterator[StepPlan]:
    """Raises each step's priority to that of its most urgent dependent (priority inheritance)."""
    priorities = [PRIORITY_MAX if plan.wait is not None else plan.spec.priority for plan in plans]
    for position in reversed(range(len(plans))):
        if plans[position].on_workflow_failure:  # The other steps do not work towards it.
            continue
        for edge in plans[position].after:
            priorities[edge.step] = min(priorities[edge.step], priorities[position])
    for plan, priority in zip(plans, priorities, strict=True):
        spec = replace(plan.spec, priority=priority)
        yield replace(plan, spec=spec) if plan.wait is None and spec != plan.spec else plan


def _edges(
    request: StepRequest, position: int, position_by_id: dict[str, int], fan_out_steps: set[str]
) -> list[AfterRequest]:
    after = [AfterRequest(a) if isinstance(a, str) else a for a in request.after]
    for n, edge in enumerate(after):
        if edge.step not in position_by_id:
            raise validation_error(
                f"/steps/{position}/after/{n}", _unknown_step_text(edge.step, position_by_id)
            )
        if edge.at_least and edge.step not in fan_out_steps:
            detail = f"step {edge.step!r} has no `each`, so there are no items to count"
            raise validation_error(f"/steps/{position}/after/{n}/at_least", detail)
        enforce_rules(edge, f"/steps/{position}/after/{n}")
    each = _fan_out_source(request, position)
    if isinstance(each, str):
        if each not in position_by_id:
            raise validation_error(
                f"/steps/{position}/each", _unknown_step_text(each, position_by_id)
            )
        if not any(edge.step == each for edge in after):
            after.append(AfterRequest(each))
    if isinstance(request.join, int) and request.join > len(after):
        raise validation_error(
            f"/steps/{position}/join",
            f"`join` is too large: it is {request.join}, but the number of steps that this step "
            f"waits for is {len(after)}",
        )
    return after


def _unknown_step_text(step: str, position_by_id: dict[str, int]) -> str:
    from difflib import get_close_matches

    close = get_close_matches(step, position_by_id, 1)
    return f"no step has the id {step!r}" + (f": did you mean {close[0]!r}?" if close else "")


def _fan_out_source(request: StepRequest, position: int) -> str | bytes | None:
    """Returns the step's `each`: the id of another step, a list as JSON, or None."""
    if request.each is UNSET:
        return None
    try:
        found = _text_of(request.each)
    except msgspec.ValidationError:
        raise validation_error(
            f"/steps/{position}/each", "`each` is not valid: give a list, or the id of a step"
        ) from None
    return found if isinstance(found, str) else bytes(request.each)


def _topological_order(
    requests: Sequence[StepRequest], edges: list[list[AfterRequest]], position_by_id: dict[str, int]
) -> Yielding[list[int]]:
    """Sorts the steps topologically, keeping the request's order where possible. Refuses cycles."""
    graph = {
        position: {position_by_id[edge.step] for edge in after}
        for position, after in enumerate(edges)
    }
    yield
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        cycle: list[int] = error.args[1]
        names = " -> ".join(requests[position].id for position in cycle)
        detail = f"these steps wait for each other: {names}"
        raise validation_error(f"/steps/{cycle[0]}/after", detail) from None
    yield
    followers: dict[int, list[int]] = {}
    for position, predecessors in graph.items():
        for other in predecessors:
            followers.setdefault(other, []).append(position)
    in_degree = {position: len(predecessors) for position, predecessors in graph.items()}
    ready = [position for position, count in in_degree.items() if not count]
    heapify(ready)
    order: list[int] = []
    while ready:
        order.append(position := heappop(ready))
        for follower in followers.get(position, ()):
            in_degree[follower] -= 1
            if not in_degree[follower]:
                heappush(ready, follower)
    return order


def _plan(
    request: StepRequest,
    after: list[AfterRequest],
    index_by_id: dict[str, int],
    ancestors: int,
    names: Mapping[str, str],
    settings: Settings,
) -> StepPlan:
    if request.wait_for is not None:
        return _wait_plan(request, after, index_by_id)
    spec = spec_of(request, settings)
    require_queue_access(spec.queue)
    each = _fan_out_source(request, 0)
    payload = definition_payload(request, settings)
    if request.payload is UNSET and request.command is None:
        payload = _default_payload(after, each is not None, names)
    texts, inputs = _split_payload(payload, index_by_id, ancestors, each is not None)
    if FAILURES_REF in inputs and not request.on_workflow_failure:
        raise validation_error("/payload", "only a step with `on_workflow_failure` gets $failures")
    edges, join = _edges_and_join(request, after, index_by_id)
    return StepPlan(
        id=request.id,
        spec=spec,
        texts=texts,
        inputs=inputs,
        after=edges,
        join=join,
        each=index_by_id[each] if isinstance(each, str) else None,
        items=each if isinstance(each, bytes) else b"",
        max_parallel=request.max_parallel or 0,
        awaited_counts=(),
        queue_timeout_ms=to_ms(request.queue_timeout_seconds or 0),
        total_timeout_ms=to_ms(request.total_timeout_seconds or 0),
        undo=callback_of(request.undo, "/undo", settings),
        needs=locks_keys_and_notes(request),
        on_success=callback_of(request.on_success, "/on_success", settings),
        on_failure=callback_of(request.on_failure, "/on_failure", settings),
        handles_failure=request.handles_failure,
        teardown_of=_setups(request, index_by_id, ancestors),
        on_workflow_failure=bool(request.on_workflow_failure),
    )


def _edges_and_join(
    request: StepRequest, after: list[AfterRequest], index_by_id: dict[str, int]
) -> tuple[tuple[Edge, ...], int]:
    """Returns the step's incoming edges, and how many must be satisfied (0 means all)."""
    join = request.join if isinstance(request.join, int) else int(request.join == "any")
    # `join` does not count the implicit edges of `each`.
    if join and len(after) > len(request.after):
        join = min(join + len(after) - len(request.after), len(after))
    edges = tuple(
        Edge(index_by_id[e.step], e.on, e.at_least or 0, _condition(e.when)) for e in after
    )
    return edges, join if after else 0


def _condition(when: WhenRequest | None) -> Condition | None:
    return None if when is None else Condition(when.pointer, when.op, when.value)


def _wait_plan(
    request: StepRequest, after: list[AfterRequest], index_by_id: dict[str, int]
) -> StepPlan:
    """Builds the plan of a `wait_for` step, which runs no job."""
    wait = request.wait_for
    assert wait is not None
    event = "" if wait.event is None else with_tenant(check_label(wait.event, "/wait_for/event"))
    queue = with_tenant(request.queue or "default")
    require_queue_access(queue)
    until_ms = 0 if wait.until is None else max(to_epoch_ms(wait.until, "/wait_for/until"), 1)
    limit_ms = to_ms(wait.timeout_seconds or wait.seconds or 0)
    edges, join = _edges_and_join(request, after, index_by_id)
    return StepPlan(
        id=request.id,
        spec=JobSpec("wait_for", queue),
        texts=(b"",),
        inputs=(),
        after=edges,
        join=join,
        wait=Wait(event, limit_ms, until_ms, wait.consume),
        handles_failure=request.handles_failure,
        needs_new_event=wait.new_only,
    )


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
        return NO_PAYLOAD
    if len(references) == 1:
        return references[0] if after[0].on == "success" else b'{"job":%b}' % references[0]
    named = zip(after, references, strict=True)
    return b"{%b}" % b",".join(
        b'"%b":%b' % (names[edge.step].encode(), text) for edge, text in named
    )


def _split_payload(
    payload: bytes, index_by_id: dict[str, int], ancestors: int, has_item: bool
) -> tuple[tuple[bytes, ...], tuple[int, ...]]:
    """Splits a payload at its references. Returns the literal parts and what each reference
    means."""
    texts, inputs, offset = [], [], 0
    for found in REFERENCE.finditer(payload):
        kind, name, form = found.groups()
        if kind is None and b"$failures" in found[0]:
            inputs.append(FAILURES_REF)
        elif kind is None:
            if not has_item:
                raise validation_error(
                    "/payload",
                    "the payload refers to the current item, but there is no item: this step has "
                    "no `each`",
                )
            inputs.append(MAP_ITEM_REF)
        else:
            step = index_by_id.get(name.decode())
            if step is None:
                raise validation_error("/payload", _unknown_step_text(name.decode(), index_by_id))
            if not ancestors >> step & 1:
                detail = (
                    f"step {name.decode()!r} may not have finished when this step starts: add "
                    "it to `after`"
                )
                raise validation_error("/payload", detail)
            if form and kind != b"output":
                raise validation_error("/payload", "`as` goes with $output, not with $outcome")
            inputs.append(input_ref(step, (form or kind).decode()))
        texts.append(payload[offset : found.start()])
        offset = found.end()
    texts.append(payload[offset:])
    if any(_MALFORMED_REFERENCE.search(text) for text in texts):
        detail = (
            'write a reference as {"$output": "step"}, {"$outcome": "step"} or {"$item": '
            'true}, with no other fields in that object except "as": "list" or "stream" at its end'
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

_STEP_REFERENCE = re.compile(rb'(\{\s*"\$(?:output|outcome)"\s*:\s*")([A-Za-z0-9_.-]+)("\s*[,}])')
FillDefaults = Callable[[Any], Any]  # Adds the task's declared options to a step or an undo.


class FlattenedStep(NamedTuple):
    """A step of the flattened graph, with its id in its own workflow and its JSON pointer in the
    request. `is_whole` marks the step that stands for a sub-workflow."""

    step: StepRequest
    id: str
    pointer: str
    is_whole: bool = False
    last_steps: Sequence[str] = ()  # the steps that provide the sub-workflow's output


def flatten_steps(
    request: WorkflowRequest, fill: FillDefaults | None = None
) -> Yielding[list[FlattenedStep]]:
    """Returns all steps flattened, with their inherited options. This generator yields wherever
    other work may run, because hundreds of nested workflows take a second. Raises ProblemError."""
    flattened: list[FlattenedStep] = []
    for each in _flatten(request.steps, "/steps", "", {}, request, fill):
        flattened.append(each)
        if len(flattened) > STEPS_MAX:
            raise validation_error(
                "/steps", f"the workflow has over {STEPS_MAX} steps, including nested workflows"
            )
        yield
    return flattened


def _flatten(
    steps: Sequence[StepRequest],
    pointer: str,
    prefix: str,
    outer_ids: Mapping[str, str],
    owner: WorkflowRequest | StepRequest,
    fill: FillDefaults | None,
) -> Iterator[FlattenedStep]:
    local_ids = {step.id: prefix + step.id for step in steps}
    full_ids = {**outer_ids, **local_ids}
    for position, given in enumerate(steps):
        step_pointer = f"{pointer}/{position}"
        enforce_rules(given, step_pointer)
        original = given
        if given.on_workflow_failure:
            original = linked_handler(given, steps, _followed_ids(steps), step_pointer)
        after = tuple(_prefixed_edge(edge, prefix) for edge in _dependencies(original))
        each, source = original.each, _fan_out_step_id(original)
        if source:
            each = Raw(b'"%b"' % (prefix + source).encode())
        payload = original.payload
        if payload is not UNSET:
            payload = Raw(
                _STEP_REFERENCE.sub(lambda found: _with_new_name(found, full_ids), bytes(payload))
            )
        step = replace(
            _with_inherited(original, owner, fill),
            id=local_ids[original.id],
            after=after,
            each=each,
            teardown_of=original.teardown_of and tuple(prefix + s for s in original.teardown_of),
            payload=payload,
            undo=None if original.undo is None else _with_inherited(original.undo, owner, fill),
        )
        if step.workflow is None:
            yield FlattenedStep(step, original.id, step_pointer)
            continue
        if prefix.count(".") >= NESTED_MAX:
            raise validation_error(
                step_pointer, f"workflows are nested too deeply: {NESTED_MAX} levels are allowed"
            )
        yield from _nested_steps(step, original.id, step_pointer, full_ids, fill)


def _with_inherited[Job: (StepRequest, UndoRequest)](
    job: Job, owner: WorkflowRequest | StepRequest, fill: FillDefaults | None
) -> Job:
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
    full_ids: Mapping[str, str],
    fill: FillDefaults | None,
) -> Iterator[FlattenedStep]:
    assert sub_workflow.workflow is not None
    inner, prefix = sub_workflow.workflow, f"{sub_workflow.id}."
    for each in _flatten(inner, f"{pointer}/workflow", prefix, full_ids, sub_workflow, fill):
        step = each.step
        if step.after or _fan_out_step_id(step):
            yield each
            continue
        runs_plainly = step.each is UNSET and step.command is None and step.wait_for is None
        if step.payload is UNSET and runs_plainly:
            step = replace(step, payload=sub_workflow.payload)
        yield each._replace(step=replace(step, after=sub_workflow.after, join=sub_workflow.join))
    ids = [step.id for step in inner]
    # Teardowns and failure handlers give no result.
    inner = [step for step in inner if step.teardown_of is None and not step.on_workflow_failure]
    with_dependents = _followed_ids(inner)
    leaf_ids = [step.id for step in inner if step.id not in with_dependents]
    references = [b'{"$output":"%b%b"}' % (prefix.encode(), end.encode()) for end in leaf_ids]
    payload = (
        references[0]
        if len(references) == 1
        else b"{%b}"
        % b",".join(
            b'"%b":%b' % (end.encode(), text)
            for end, text in zip(leaf_ids, references, strict=True)
        )
    )
    step = StepRequest(
        id=sub_workflow.id,
        name="workflow",
        priority=sub_workflow.priority,
        queue=sub_workflow.workflow[0].queue,
        after=tuple(AfterRequest(prefix + step_id, "ended") for step_id in ids),
        payload=Raw(payload),
        handles_failure=sub_workflow.handles_failure,
    )
    yield FlattenedStep(
        step, own_id, pointer, is_whole=True, last_steps=[prefix + end for end in leaf_ids]
    )


def _followed_ids(steps: Sequence[StepRequest]) -> set[str]:
    """Returns the ids of the steps that these steps wait for."""
    edges = (edge for step in steps for edge in step.after)
    followed = {edge if isinstance(edge, str) else edge.step for edge in edges}
    return followed | {_fan_out_step_id(step) for step in steps}


def _fan_out_step_id(step: StepRequest) -> str:
    """Returns the id of the step whose output this step fans out over, or ""."""
    text = b"" if isinstance(step.each, UnsetType) else bytes(step.each)
    return text[1:-1].decode() if text.startswith(b'"') else ""


def _prefixed_edge(edge: str | AfterRequest, prefix: str) -> str | AfterRequest:
    if isinstance(edge, str):
        return prefix + edge
    return replace(edge, step=prefix + edge.step)


def _with_new_name(found: re.Match[bytes], full_ids: Mapping[str, str]) -> bytes:
    """Prefixes a reference to a step, or to a step inside one, such as `load.a`."""
    name = found[2].decode()
    heads = accumulate(name[:REFERENCE_HEAD_MAX].split("."), "{}.{}".format)
    head = name if name in full_ids else next(filter(full_ids.__contains__, heads), name)
    return found[1] + (full_ids.get(head, head) + name[len(head) :]).encode() + found[3]
