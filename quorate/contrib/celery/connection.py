"""`app.connection()`: programs open one to see whether their broker is there, or hand it on."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Self

from ...errors import Unavailable
from .exceptions import unreachable

if TYPE_CHECKING:
    from .app import Celery


class Connection:
    """The cluster, as far as it can be taken for a broker."""

    def __init__(self, app: Celery) -> None:
        self._app = app

    def ensure_connection(self, *args: Any, **more: Any) -> Self:
        """Raises OperationalError unless a node answers that knows a leader."""
        client, thread = self._app.scheduler.sync_parts()
        try:
            thread.call(client.cluster(consistency="leader"))
        except Unavailable as error:
            raise unreachable(error) from error
        return self

    connect = ensure_connection

    def close(self) -> None:
        """The client keeps its connections."""

    release = close

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *reason: object) -> None:
        self.close()

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(
            f"connection.{name} has no counterpart: there is no broker. `quorate queues list`, or "
            "app.scheduler.client.queues, tell what waits"
        )
