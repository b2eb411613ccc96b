"""`app.connection()`, which programs use for health checks or pass to `apply_async`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Self

from ...errors import Unavailable
from .exceptions import unreachable

if TYPE_CHECKING:
    from .app import Celery


class Connection:
    """A stand-in for a broker connection. It can only check that the cluster is available."""

    def __init__(self, app: Celery) -> None:
        self._app = app

    def ensure_connection(self, *args: Any, **more: Any) -> Self:
        """Raises OperationalError unless the cluster's leader can be reached."""
        client, thread = self._app.scheduler.sync_parts()
        try:
            thread.call(client.cluster(consistency="leader"))
        except Unavailable as error:
            raise unreachable(error) from error
        return self

    connect = ensure_connection

    def close(self) -> None:
        """Does nothing, because the application's client owns the connections."""

    release = close

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *reason: object) -> None:
        self.close()

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(
            f"Celery's connection.{name} has no counterpart: there is no broker. To see waiting "
            "tasks, use `quorate queues list` or app.scheduler.client.queues"
        )
