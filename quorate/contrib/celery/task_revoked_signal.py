"""Sends Celery's signal `task_revoked` for tasks that the cluster has cancelled or expired.

The cluster cancels or expires a waiting job without telling any worker. So a worker that has
receivers declares a follow-up job (`on_failure`) for each task. The cluster submits that job
exactly once when a task ends without success, and the job sends the signal if the task was revoked.
"""

from __future__ import annotations

import signal
from typing import TYPE_CHECKING, Any

from ...clients.response_types import EndedJob
from . import signals, states
from . import task_ids as ids
from .request import Request
from .serialization import decode
from .states_beyond_job_status import Store

if TYPE_CHECKING:
    from .app import Celery

NAME = "celery.revoked"


def announce(app: Celery, job: EndedJob) -> None:
    """Sends the signal if this job was cancelled or has expired."""
    is_expired = job.error_type == states.EXPIRED
    task = app.tasks.get(job.name)
    if task is None or not (is_expired or job.status == "cancelled"):
        return
    client, thread = app.scheduler.sync_parts()
    view = thread.call(client.jobs.get(job.id))
    store = Store(app)
    message = store.run(store.message_in(view))
    is_terminated = False
    if view.attempt and not is_expired:  # The job was running, or waiting for a retry.
        events = [each.event for each in thread.call(client.jobs.timeline(job.id))]
        is_terminated = events[-2:-1] == ["started"]
    task_id = ids.task_id_of(message, job.id)
    details: dict[str, Any] = {
        "id": task_id,
        "task": task.name,
        "args": decode(message.all_args),
        "kwargs": decode(message.kwargs),
        "headers": decode(message.headers) or None,
        "root_id": message.root_id or task_id,
        "parent_id": message.parent_id,
        "group": message.group,
    }
    signals.task_revoked.send(
        task,
        request=Request(called_directly=False, **details),
        terminated=is_terminated,
        signum=signal.SIGTERM if is_terminated else None,
        expired=is_expired,
    )
