"""Reduces any canvas to a plan: a list of steps that run one after the other.

A step is a task or a group. A member of a group is a task or a chain that holds a plan of its own.
A plan has no chords, because a chord is a group that is followed by another step. Arguments,
options, callbacks and errbacks of the canvas are moved to the tasks that they apply to.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any

from .canvas import (
    CONTRACT,
    FIXED,
    LINKS,
    LazyHeader,
    Signature,
    chain,
    chord,
    group,
    is_empty,
    listed,
    signature,
)
from .result import AsyncResult, GroupResult
from .routes import queue_name
from .serialization import encode
from .task_contracts import framework_call
from .utils import uuid

if TYPE_CHECKING:
    from .app import Celery

Plan = list[Signature]


def plan_of(node: Signature) -> Plan:
    """Returns the plan of a canvas. The plan has copies of the signatures, so the canvas can be
    sent again.
    """
    return _plan(node.clone())


def _plan(node: Signature) -> Plan:
    """Returns the plan of a canvas. This modifies `node`, so the caller must pass a copy."""
    if not isinstance(node, (chain, group, chord)):
        return [node]
    args, kwargs = node.given
    options = node.options
    links, errbacks = (listed(options.pop(name, None)) for name in LINKS)
    last_id = options.pop("task_id", None)
    if isinstance(node, chain):
        plan = _chain_plan(node)
    else:
        plan = [_group_step(node.tasks, options.pop("header_id", None))]
    if isinstance(node, chord) and node.body is not None:
        for callback in links:
            node.body.link(callback)
        body, links = _plan(node.body), []
        header_only = ("countdown", "eta", "parent_id")
        shared = {name: value for name, value in options.items() if name not in header_only}
        plan += called(body, (), {}, shared)
    plan = called(plan, args, kwargs, options)
    if plan and last_id is not None and plan[-1].id is None:
        plan[-1].set(task_id=last_id)
    add_links(plan, links, errbacks)
    return plan


def _chain_plan(node: chain) -> Plan:
    """Returns the plan of a chain. As in Celery, a chain skips empty groups and treats a group of
    one task as that task."""
    plan: Plan = []
    for part in node.tasks:
        is_fixed = part.get(FIXED, False)
        steps = [] if is_empty(part) and not is_fixed else _plan(part)
        is_plain_group = isinstance(part, group) and not is_fixed
        if is_plain_group and steps and len(members := members_of(steps[0])) == 1:
            steps = steps_of(members[0])
        plan += steps
    return plan


def _group_step(members: Iterable[Signature], group_id: str | None) -> Signature:
    step = group() if group_id is None else group(task_id=group_id)
    step[FIXED] = True
    flat = (member for each in members for member in _members(each))
    step.kwargs["tasks"] = LazyHeader(flat) if isinstance(members, LazyHeader) else [*flat]
    return step


def _members(node: Signature) -> list[Signature]:
    """Returns the members of a group. A group inside a group adds its members to the outer one."""
    plan = _plan(node)
    if isinstance(node, group):
        return members_of(plan[0])
    if len(plan) == 1 and not isinstance(plan[0], group):
        return plan
    return [chain.from_steps(plan)] if plan else []


def members_of(step: Signature) -> list[Signature]:
    members: list[Signature] = step.kwargs["tasks"]
    return members


def steps_of(member: Signature) -> Plan:
    return member.tasks if isinstance(member, chain) else [member]


def called(plan: Plan, args: Any, kwargs: Any, options: dict[str, Any]) -> Plan:
    """Returns the plan with these arguments and options added to the tasks that run first."""
    if not plan or not (args or kwargs or options):
        return plan
    first, *rest = plan
    if not isinstance(first, group):
        return [first.clone(args, kwargs, **options), *rest]

    def member_of(each: Signature) -> Signature:
        steps = called(steps_of(each), args, kwargs, options)
        return chain.from_steps(steps) if isinstance(each, chain) else steps[0]

    step, members = group(**first.options), map(member_of, first.tasks)
    step[FIXED] = True
    step.kwargs["tasks"] = LazyHeader(members) if is_lazy(first) else [*members]
    return [step, *rest]


def is_lazy(step: Signature) -> bool:
    return isinstance(step, group) and isinstance(step.tasks, LazyHeader)


def add_links(plan: Plan, links: list[Any], errbacks: list[Any]) -> None:
    """Attaches callbacks and errbacks to a plan.

    Callbacks follow the last step. Errbacks are attached to every step except the headers of
    chords, because a failed header calls the errbacks of its body once.
    """
    if not (links or errbacks):
        return
    for step in plan:
        is_last = step is plan[-1]
        if not isinstance(step, group):
            for callback in links if is_last else ():
                step.link(callback)
            for errback in errbacks:
                step.link_error(errback)
        elif is_last or step.app.conf.get("task_allow_error_cb_on_chord_header"):
            for member in step.tasks:
                add_links(steps_of(member), links if is_last else [], errbacks)


def tasks_in(plan: Plan) -> Iterator[Signature]:
    """Yields all tasks of the plan at any depth, without their callbacks."""
    for step in plan:
        if isinstance(step, group):
            for member in step.tasks:
                yield from tasks_in(steps_of(member))
        else:
            yield step


def bodies_in(plan: Plan) -> Iterator[Signature]:
    """Yields the tasks whose errbacks are called if the header before this plan fails."""
    step = next((each for each in plan if not isinstance(each, group)), plan[-1])
    if isinstance(step, group):
        for member in step.tasks:
            yield from bodies_in(steps_of(member))
    else:
        yield step


def assign_ids(plan: Plan) -> list[str]:
    """Gives every step an id, and returns the ids that are new."""
    new_ids = []
    for step in plan:
        if step.id is None:
            new_ids.append(step.set(task_id=uuid()).id)
        if isinstance(step, group) and not is_lazy(step):
            for member in step.tasks:
                new_ids += assign_ids(steps_of(member))
    return new_ids


def result_of(plan: Plan, app: Celery, sent: dict[str, AsyncResult] | None = None) -> Any:
    """Returns the result of the last step, with those of the earlier steps as its parents. `sent`
    has the results of the tasks that have a job already."""
    result: Any = None
    for step in plan:
        parent = result
        if isinstance(step, group):
            members = [result_of(steps_of(each), app, sent) for each in step.tasks]
            result = GroupResult(step.id, members, app=app)
        else:
            result = (sent or {}).get(step.id) or AsyncResult(step.id, app=app)
        result.parent = parent
        if isinstance(parent, AsyncResult):
            parent.children.append(result)
    return GroupResult(uuid(), app=app) if result is None else result


def stored(node: Signature) -> Any:
    """Encodes a signature for a payload, without the fields that have their default value."""
    return encode(_compact(node))


def stored_links(links: Any) -> list[Any]:
    return [stored(signature(each)) for each in listed(links)]


def _compact(node: Signature) -> dict[str, Any]:
    kwargs, options = dict(node.kwargs), dict(node.options)
    if node.kind is not None:
        kwargs["tasks"] = [*map(_compact, kwargs["tasks"])]
    if isinstance(node, chord) and node.body is not None:
        kwargs["body"] = _compact(node.body)
    for name in options.keys() & LINKS:
        options[name] = [_compact(signature(each)) for each in listed(options[name])]
    if "queue" in options:
        options["queue"] = queue_name(options["queue"])
    for name in ("connection", "producer", "publisher"):
        options.pop(name, None)
    fields = {**node, "args": list(node.args), "kwargs": kwargs, "options": options}
    fields[CONTRACT] = node.contract or _own_contract(node)
    return {name: value for name, value in fields.items() if value}


def _own_contract(node: Signature) -> str | None:
    """The worker that continues the canvas may run another release, so the call is stored with
    its contract. The result of the previous step may precede its arguments."""
    if node.kind is not None or (task := node.app.tasks.get(node.task)) is None:
        return None
    call = framework_call(task)
    return call.contract_for(node.args, node.kwargs) or call.contract_for(
        (None, *node.args), node.kwargs
    )


def restored(steps: Iterable[Any], app: Celery) -> Plan:
    """Returns the plan of decoded steps. A task may have put any signature into `request.chain`."""
    plan: Plan = []
    for each in steps:
        plan += plan_of(signature(each, app=app))
    return plan
