"""`app.control`: revokes, purges and rate limits tasks, and inspects workers."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from .canvas import MAP
from .custom_state_storage import Store
from .serialization import decode
from .task_ids import task_id_of

if TYPE_CHECKING:
    from ...wire.workers import WorkerView
    from .app import Celery

INSTEAD = {
    "revoke_by_stamped_headers": "tags=[...] and app.scheduler.client.jobs.cancel_many(tag=...)",
    "shutdown": "`quorate workers drain ID`",
    "broadcast": "quorate.Client",
    "pool_grow": "start another worker",
    "pool_shrink": "`quorate workers drain ID`",
    "add_consumer": "start a worker with --queues",
    "cancel_consumer": "`quorate queues pause NAME`",
    "time_limit": "time_limit= of the task",
}


class Inspect:
    """Answers from the cluster's list of workers. As in Celery, each method returns a dict by the
    worker's name, or None if there is no worker."""

    def __init__(self, app: Celery, destination: Iterable[str] | None) -> None:
        self._app = app
        self._names = {destination} if isinstance(destination, str) else {*(destination or ())}

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(
            f"Celery's inspect().{name} is not supported. There are ping, active, active_queues "
            "and registered; for the rest use `quorate workers list` or `quorate jobs list`"
        )

    def _workers(self) -> list[WorkerView]:
        """Returns the connected workers that run a Celery application."""
        client, thread = self._app.scheduler.sync_parts()
        return [
            each
            for each in thread.call(client.workers.list())
            if each.status != "lost"
            and MAP in each.tasks
            and (not self._names or each.name in self._names)
        ]

    def ping(self) -> dict[str, Any] | None:
        return {each.name: {"ok": "pong"} for each in self._workers()} or None

    def registered(self, *attributes: str) -> dict[str, Any] | None:
        if attributes:
            raise NotImplementedError(
                "inspect().registered() does not support task attributes. Call it without "
                "arguments, and read the attributes from app.tasks."
            )
        return {each.name: _celery_tasks(each) for each in self._workers()} or None

    def active_queues(self) -> dict[str, Any] | None:
        workers = self._workers()
        return {each.name: [{"name": name} for name in each.queues] for each in workers} or None

    def active(self) -> dict[str, Any] | None:
        return {each.name: self._running_on(each) for each in self._workers()} or None

    def _running_on(self, worker: WorkerView) -> list[dict[str, Any]]:
        client, thread = self._app.scheduler.sync_parts()
        store, tasks = Store(self._app), []
        for job_id in thread.call(client.workers.get(worker.worker_id)).running_jobs:
            job = thread.call(client.jobs.get(job_id))
            if job.status != "running" or job.name not in _celery_tasks(worker):
                continue
            message = store.run(store.message_in(job))
            tasks.append(
                {
                    "id": task_id_of(message, job_id),
                    "name": job.name,
                    "type": job.name,
                    "args": decode(message.all_args),
                    "kwargs": decode(message.kwargs),
                    "hostname": worker.name,
                    "time_start": job.started_at.timestamp() if job.started_at else None,
                    "delivery_info": {"exchange": "", "routing_key": job.queue},
                }
            )
        return tasks


def _celery_tasks(worker: WorkerView) -> list[str]:
    from ...executors import BUILT_IN

    return [name for name in worker.tasks if name not in BUILT_IN and name[:7] != "celery."]


class Control:
    """The supported part of Celery's remote control API."""

    def __init__(self, app: Celery) -> None:
        self._app = app

    def __getattr__(self, name: str) -> Any:
        if name in INSTEAD:
            raise AttributeError(
                f"Celery's app.control.{name} has no counterpart: use {INSTEAD[name]}"
            )
        raise AttributeError(name)

    def inspect(self, destination: Iterable[str] | None = None, **more: Any) -> Inspect:
        if more.get("pattern"):
            raise NotImplementedError(
                "Selecting workers with pattern= is not supported. Name them in destination=[...]."
            )
        return Inspect(self._app, destination)

    def ping(self, destination: Iterable[str] | None = None, **more: Any) -> list[dict[str, Any]]:
        """One reply for each worker that is connected."""
        replies = self.inspect(destination, **more).ping() or {}
        return [{name: reply} for name, reply in replies.items()]

    def revoke(self, task_id: str | Iterable[str], terminate: bool = False, **more: Any) -> None:
        """Keeps the tasks from starting. With `terminate`, running tasks are stopped too."""
        for each in [task_id] if isinstance(task_id, str) else task_id:
            self._app.AsyncResult(each).revoke(terminate=terminate)

    def terminate(self, task_id: str, signal: Any = None, **more: Any) -> None:
        self.revoke(task_id, terminate=True)

    def purge(self) -> int:
        """Cancels the waiting jobs in this application's queues, and returns their number."""
        from .worker_setup import queues_of

        client, thread = self._app.scheduler.sync_parts()
        return sum(thread.call(client.queues.purge(name)) for name in queues_of(self._app))

    discard_all = purge

    def rate_limit(self, task_name: str, rate_limit: Any, **more: Any) -> None:
        """Sets the rate limit of a task, which applies to all workers together."""
        from .rate_limits import rate_text

        client, thread = self._app.scheduler.sync_parts()
        thread.call(client.task_names.change(task_name, rate=rate_text(rate_limit)))
