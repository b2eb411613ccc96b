"""An asyncio task that several jobs share in turn, until one of them ties state to it.

Libraries keep state by task, such as database sessions with `scopefunc=asyncio.current_task`. That
state must not leak from one job to the next.
"""

from __future__ import annotations

import asyncio
from typing import Any


class CommonTask(asyncio.Task[None]):
    """A task that sets `is_tied` when it is changed or used as a key. Its coroutine clears the flag
    at the start, because asyncio itself has hashed the task by then."""

    __slots__ = ("is_tied",)

    def __hash__(self) -> int:
        self.is_tied = True
        return id(self)

    def cancel(self, msg: Any | None = None) -> bool:
        self.is_tied = True
        return super().cancel(msg)

    def set_name(self, value: object) -> None:
        self.is_tied = True
        super().set_name(value)

    def add_done_callback(self, *args: Any, **options: Any) -> None:
        self.is_tied = True
        super().add_done_callback(*args, **options)
