"""Closes stale Django database connections around jobs, as Django does around requests.

Otherwise a thread whose connection broke in a database restart would fail every later job, and
CONN_MAX_AGE (0 by default) would have no effect.
"""

import asyncio
import sys
from typing import Any


def is_django_in_use() -> bool:
    """Returns whether the application has set up Django, and may have a database."""
    django = sys.modules.get("django.conf")
    return django is not None and "django.db" in sys.modules and django.settings.configured


def _connections_outside_transaction() -> list[Any]:
    """Returns this thread's connections, except those in a transaction, as in a test."""
    handler = sys.modules["django.db"].connections
    connections = handler.all(initialized_only=True)
    return [each for each in connections if not each.in_atomic_block]


def refresh_django_connections(context: object = None, error: BaseException | None = None) -> None:
    """Closes this thread's broken or expired connections, except those in a transaction."""
    for connection in _connections_outside_transaction():
        connection.close_if_unusable_or_obsolete()


class SharedConnections:
    """Manages the connections of async tasks, whose queries all run in one Django thread.

    One job may be reading from a connection when another job ends. So expired connections are
    closed only when no job is running.
    """

    def __init__(self) -> None:
        self._running = 0
        self._may_be_stale = False  # If False, there is no need to switch to Django's thread.
        from django.db.backends.signals import connection_created

        connection_created.connect(self._on_connection_created, weak=False, dispatch_uid="quorate")

    def _on_connection_created(self, **_: Any) -> None:
        self._may_be_stale = True

    def begin(self, context: object) -> None:
        """Counts a job that starts."""
        self._running += 1

    async def end(self, context: object, error: BaseException | None) -> None:
        """Counts a job that ends, and closes broken or expired connections. The check for broken
        ones is needed only after a failure, because a success proves that the connection works."""
        self._running -= 1
        if error is not None or (self._may_be_stale and not self._running):
            from asgiref.sync import sync_to_async

            # A new task has no current exception. Otherwise asgiref would raise that exception
            # again, and add its own frames to the traceback.
            await asyncio.ensure_future(sync_to_async(self._refresh)())

    def _refresh(self) -> None:
        if self._running:
            for connection in _connections_outside_transaction():
                if connection.errors_occurred and not connection.is_usable():
                    connection.close()
            return
        self._may_be_stale = False
        refresh_django_connections()
        if any(
            each.connection is not None and each.close_at is not None
            for each in _connections_outside_transaction()
        ):
            self._may_be_stale = True


_shared: SharedConnections | None = None


def shared() -> SharedConnections:
    """Returns the one `SharedConnections` of this process."""
    global _shared
    if _shared is None:
        _shared = SharedConnections()
    return _shared
