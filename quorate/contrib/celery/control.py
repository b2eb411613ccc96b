"""`app.control`: revokes, purges and rate limits tasks, and inspects workers."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from .canvas import MAP
from .request import STATE, Message
from .serialization import decode
from .states import REVOKED
from .states_beyond_job_status import Store
from .task_ids import task_id_of, task_tag

if TYPE_CHECKING:
    from ...clients.response_types import JobView
    from ...wire.workers import WorkerView
    from .app import Celery

REVOKED_JOBS_MAX = 50_000  # Celery's workers remember this many revocations.
BROKER_OPTIONS = (
    *("alias", "binding_arguments", "consumer_arguments", "queue_arguments", "no_declare"),
    *("expires", "message_ttl", "max_length", "max_length_bytes", "max_priority"),
)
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
    """Implements `app.control.inspect()` from the cluster's list of workers.

    As in Celery, each method returns a dict by worker name, or None if there is no worker.
    """

    def __init__(self, app: Celery, destination: Iterable[str] | None) -> None:
        self._app = app
        self._names = {destination} if isinstance(destination, str) else {*(destination or ())}

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(
            f"Celery's inspect().{name} is not supported. There are ping, active, active_queues, "
            "query_task, registered and revoked; for the rest use `quorate workers list` or "
            "`quorate jobs list`"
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
        return {each.name: [*map(_queue_info, each.queues)] for each in self._workers()} or None

    def active(self) -> dict[str, Any] | None:
        return {each.name: self._running_on(each) for each in self._workers()} or None

    def query_task(self, *task_ids: Any) -> dict[str, Any] | None:
        """Finds running tasks. A task that has not started belongs to no worker."""
        if len(task_ids) == 1 and isinstance(task_ids[0], (list, tuple)):
            task_ids = tuple(task_ids[0])
        return {
            worker: {each["id"]: ["active", each] for each in tasks if each["id"] in task_ids}
            for worker, tasks in (self.active() or {}).items()
        } or None

    def revoked(self) -> dict[str, Any] | None:
        """Returns the ids of the revoked tasks, by worker name. Revocations apply to the whole
        cluster, so every worker has the same list.
        """
        if not (workers := self._workers()):
            return None
        store = Store(self._app)
        names = {name for each in workers for name in _celery_tasks(each)}
        names.update(name for name in self._app.tasks if not name.startswith("celery."))
        task_ids = store.run(_revoked_ids(store, names))
        return {each.name: sorted(task_ids) for each in workers}

    def _running_on(self, worker: WorkerView) -> list[dict[str, Any]]:
        client, thread = self._app.scheduler.sync_parts()
        store, tasks = Store(self._app), []
        for job_id in thread.call(client.workers.get(worker.worker_id)).running_jobs:
            job = thread.call(client.jobs.get(job_id))
            if job.status == "running" and job.name in _celery_tasks(worker):
                tasks.append(_task_info(job, store.run(_message_in(store, job)), worker))
        return tasks


async def _message_in(store: Store, job: JobView) -> Message:
    """Returns the job's message, which has the task id. Raises AccessDenied if the API key may not
    see payloads.
    """
    if job.payload is None:
        await store.client.transport.require_shown(job.job_id)
    return await store.message_in(job)


async def _revoked_ids(store: Store, names: set[str]) -> set[str]:
    """Returns the ids of revoked tasks.

    A revocation cancels the task's job if it can, and otherwise leaves a state record, so both are
    searched.
    """
    task_ids: set[str] = set()
    prefix = task_tag("")
    for status, name in (("pending", STATE), ("cancelled", None)):
        count = 0
        async for job in store.client.jobs.iterate(status=status, name=name, limit=500):
            if job.name in names:
                task_ids.add(task_id_of(await _message_in(store, job), job.job_id))
            elif job.name == STATE and (await store.record_in(job)).get("state") == REVOKED:
                task_ids.update(tag[len(prefix) :] for tag in job.tags if tag.startswith(prefix))
            if (count := count + 1) == REVOKED_JOBS_MAX:
                break
    return task_ids


def _task_info(job: JobView, message: Message, worker: WorkerView) -> dict[str, Any]:
    """Describes a running task. A value that the cluster does not know is None."""
    return {
        "id": task_id_of(message, job.job_id),
        "name": job.name,
        "type": job.name,
        "args": decode(message.all_args),
        "kwargs": decode(message.kwargs),
        "hostname": worker.name,
        "time_start": job.started_at.timestamp() if job.started_at else None,
        "acknowledged": job.max_retries == 0,  # The job does not run again if its worker is lost.
        "delivery_info": {
            "exchange": "",
            "routing_key": message.queue or job.queue,
            "priority": message.priority or 0,
            # Only the checkpoint tells a redelivery from a retry, and clients cannot read it.
            "redelivered": False if job.attempt == 1 else None,
        },
        "worker_pid": None,
    }


def _queue_info(name: str) -> dict[str, Any]:
    """Describes a queue in kombu's terms. Every queue is durable, shared between workers and
    addressed directly by its name. No broker option of `task_queues` is in effect."""
    common = {"name": name, "durable": True, "auto_delete": False}
    exchange = {"type": "direct", "passive": False, "no_declare": False}
    return {
        **common,
        "exchange": {**common, **exchange, "arguments": None, "delivery_mode": None},
        "routing_key": name,
        "bindings": [],
        "exclusive": False,
        "no_ack": False,
        **dict.fromkeys(BROKER_OPTIONS),
    }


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
        """Returns one reply for each worker that is connected."""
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
