"""Runs tasks where they are called: for `apply`, and for everything with `task_always_eager`.

A retry follows at once, and the tasks of a canvas run one at a time. As in Celery, a failure that
keeps a later step from running is raised to the caller.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from . import canvas_to_steps as plans
from . import states
from .canvas import Signature, group, listed, signature
from .exceptions import Ignore, Retry
from .execution import Outcome, execute
from .internal_canvas_jobs import call_with_details
from .request import Request, current
from .result import EagerResult, GroupResult
from .utils import uuid

if TYPE_CHECKING:
    from .app.task import Task


def run_eagerly(
    task: Task, args: Any, kwargs: Mapping[str, Any], options: Mapping[str, Any], throws: bool
) -> EagerResult:
    """Runs one task with its retries and callbacks."""
    args, kwargs = tuple(args), dict(kwargs)
    task_id, retries = options.get("task_id") or uuid(), options.get("retries") or 0
    running = current()
    parent = Request() if running is None else running[1]
    hard_limit = task.time_limit or task.app.conf.task_time_limit
    soft_limit = task.soft_time_limit or task.app.conf.task_soft_time_limit
    while True:
        delivery_info = {"exchange": None, "routing_key": None, "is_eager": True}
        request = Request(
            id=task_id, args=args, kwargs=kwargs, retries=retries, called_directly=False,
            is_eager=True, delivery_info=delivery_info | {"priority": options.get("priority")},
            hostname="localhost", parent_id=parent.id, root_id=parent.root_id or task_id,
            correlation_id=task_id, task=task.name, headers=options.get("headers"),
            time_limit=hard_limit, soft_time_limit=soft_limit,
            timelimit=[hard_limit, soft_limit] if hard_limit or soft_limit else None,
            callbacks=listed(options.get("link")) or None,
            errbacks=listed(options.get("link_error")) or None,
        )  # fmt: skip
        outcome = execute(task, request)
        if not isinstance(outcome.value, Retry) or outcome.state != states.RETRY:
            break
        retries += 1
        if (sig := outcome.value.sig) is not None:
            args, kwargs, options = tuple(sig.args), dict(sig.kwargs), {**options, **sig.options}
    if throws and outcome.state == states.FAILURE:
        raise outcome.value
    _run_callbacks(task, request, outcome, throws)
    trace = None if outcome.info is None else outcome.info.traceback
    value = None if isinstance(outcome.value, Ignore) else outcome.value
    return EagerResult(task_id, value, outcome.state, trace, task.name, task.app)


def _run_callbacks(task: Task, request: Request, outcome: Outcome, throws: bool) -> None:
    if outcome.state == states.SUCCESS:
        for callback in listed(request.callbacks):
            run_canvas(signature(callback, app=task.app).clone((outcome.value,)), throws)
    elif outcome.state == states.FAILURE and outcome.info is not None:
        for each in listed(request.errbacks):
            errback = signature(each, app=task.app)
            if not call_with_details(errback, request, outcome.value, outcome.info.traceback):
                run_canvas(errback.clone((request.id,)), throws)


def run_canvas(node: Signature, throws: bool) -> Any:
    """Runs a canvas in this process, and returns the result of the last step that ran."""
    last_result = _run_plan(plans.plan_of(node), throws)
    return GroupResult(uuid(), app=node.app) if last_result is None else last_result


def _run_plan(plan: plans.Plan, throws: bool) -> Any:
    last_result: Any = None
    for each in plan:
        (step,) = (
            [each] if last_result is None else plans.called([each], (last_result.get(),), {}, {})
        )
        result: Any
        if isinstance(step, group):
            members = [_run_plan(plans.steps_of(member), throws) for member in step.tasks]
            result = GroupResult(step.id or uuid(), members, app=step.app)
        else:
            result = run_eagerly(step.type, step.args, step.kwargs, step.options, throws)
        result.parent, last_result = last_result, result
        if isinstance(result, EagerResult) and result.state in (states.IGNORED, states.REJECTED):
            break
    return last_result
