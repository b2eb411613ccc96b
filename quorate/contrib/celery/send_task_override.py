"""Gives the tasks of a canvas the headers that an overridden `Celery.send_task` adds.

Celery sends every task through that method, and add-ons pass on context there, such as the tenant.
Here a canvas is submitted as a whole. So the override is called beforehand for each task, while the
base method only collects the headers.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

from . import canvas_to_steps as plans
from .canvas import LINKS, Signature, chain, listed, signature

if TYPE_CHECKING:
    from .app import Celery

# While an override is being asked: the task whose headers are wanted.
ASKED_FOR: ContextVar[Signature | None] = ContextVar("celery_asked_for", default=None)


def add_headers(app: Celery, plan: plans.Plan, *, only_links: bool = False) -> None:
    """Sets the headers of the plan's tasks and of their callbacks."""
    if not app._overrides_send_task:
        return
    for task in plans.tasks_in(plan):
        if not only_links:
            token = ASKED_FOR.set(task)
            try:
                headers = dict(task.options.get("headers") or {})
                options = {**task.options, "headers": headers}
                app.send_task(task.task, task.args, task.kwargs, **options)
            finally:
                ASKED_FOR.reset(token)
        for name in LINKS:
            if links := listed(task.options.get(name)):
                task.options[name] = [_with_headers(app, each) for each in links]


def _with_headers(app: Celery, link: Any) -> Signature:
    plan = plans.plan_of(signature(link, app=app))
    add_headers(app, plan)
    return plan[0] if len(plan) == 1 else chain(*plan, app=app)
