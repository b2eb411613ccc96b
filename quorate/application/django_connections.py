"""Connections of Django's ORM, looked after around jobs as Django does it around requests.

Without that, a thread whose connection broke when the database restarted would fail every job after
it, and connections would never reach the end of their CONN_MAX_AGE, which is 0 by default.
"""

from __future__ import annotations

import asyncio
import sys
from typing import Any

from .context import Context


def are_used() -> bool:
    """Whether the application has set up Django, and may have a database."""
    django = sys.modules.get("django.conf")
    return django is not None and "django.db" in sys.modules and django.settings.configured


def _opened() -> list[Any]:
    """Those of this thread that are in no transaction, as in a test."""
    every = sys.modules["django.db"].connections.all(initialized_only=True)
    return [each for each in every if not each.in_atomic_block]


def refresh(context: Context | None = None, error: BaseException | None = None) -> None:
    """Closes what is broken or too old, in this thread. Within a transaction, as in a test, nothing
    is touched."""
    for connection in _opened():
        connection.close_if_unusable_or_obsolete()


class SharedConnections:
    """Of async tasks, whose queries run in one thread of Django's: a job may be reading from a
    connection when another one ends. So what is too old is closed when none runs any more."""

    def __init__(self) -> None:
        self._running = 0
        self._may_be_old = False  # else nobody has to ask that thread
        from django.db.backends.signals import connection_created

        connection_created.connect(self._on_new, weak=False, dispatch_uid="quorate")

    def _on_new(self, **_: Any) -> None:
        self._may_be_old = True

    def begin(self, context: Context) -> None:
        """Before each job."""
        self._running += 1

    async def end(self, context: Context, error: BaseException | None) -> None:
        """After each job. A success shows that its connection works."""
        self._running -= 1
        if error is not None or (self._may_be_old and not self._running):
            from asgiref.sync import sync_to_async

            # In a task of its own no error is being handled: asgiref would raise it once more, and
            # put its own frames into the traceback.
            await asyncio.ensure_future(sync_to_async(self._refresh)())

    def _refresh(self) -> None:
        if self._running:
            for connection in _opened():
                if connection.errors_occurred and not connection.is_usable():
                    connection.close()
            return
        self._may_be_old = False
        refresh()
        if any(each.connection is not None and each.close_at is not None for each in _opened()):
            self._may_be_old = True


_shared: SharedConnections | None = None


def shared() -> SharedConnections:
    """Those of this process."""
    global _shared
    if _shared is None:
        _shared = SharedConnections()
    return _shared
