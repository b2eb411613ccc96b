"""`app.control`: the parts of it that act on tasks. Workers are asked by the cluster."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from .app import Celery

INSTEAD = {
    "inspect": "`quorate workers list`, `quorate jobs list --status running`, or quorate.Client",
    "shutdown": "`quorate workers drain ID`",
    "broadcast": "quorate.Client",
    "pool_grow": "start another worker",
    "pool_shrink": "`quorate workers drain ID`",
    "add_consumer": "start a worker with --queues",
    "cancel_consumer": "`quorate queues pause NAME`",
    "time_limit": "time_limit= of the task",
}


class Control:
    """Revokes, purges and limits."""

    def __init__(self, app: Celery) -> None:
        self._app = app

    def __getattr__(self, name: str) -> Any:
        if name in INSTEAD:
            raise AttributeError(f"app.control.{name} has no counterpart: use {INSTEAD[name]}")
        raise AttributeError(name)

    def ping(self, *args: Any, **more: Any) -> list[dict[str, dict[str, str]]]:
        """The workers that are there."""
        client, thread = self._app.scheduler.sync_parts()
        workers = thread.call(client.workers.list())
        return [{each.name: {"ok": "pong"}} for each in workers if each.status == "active"]

    def revoke(self, task_id: str | Iterable[str], terminate: bool = False, **more: Any) -> None:
        """Tasks that have not begun do not begin; with `terminate` others are stopped, too."""
        for each in [task_id] if isinstance(task_id, str) else task_id:
            self._app.AsyncResult(each).revoke(terminate=terminate)

    def terminate(self, task_id: str, signal: Any = None, **more: Any) -> None:
        self.revoke(task_id, terminate=True)

    def purge(self) -> int:
        """Cancels what waits in the queues of this application; how much that was."""
        from .worker import queues_of

        client, thread = self._app.scheduler.sync_parts()
        return sum(thread.call(client.queues.purge(name)) for name in queues_of(self._app))

    discard_all = purge

    def rate_limit(self, task_name: str, rate_limit: Any, **more: Any) -> None:
        """For all workers together."""
        from .limits import rate_text

        client, thread = self._app.scheduler.sync_parts()
        thread.call(client.task_names.change(task_name, rate=rate_text(rate_limit)))
