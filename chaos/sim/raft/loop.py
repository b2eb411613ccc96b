"""A virtual-time event loop that can pause one node while the others keep running.

A node's callbacks run in a context that identifies the node. While the node is paused, they are
held back, and later run in order. The simulation is notified after each, so it can run its checks.
"""

import asyncio
import heapq
from collections.abc import Callable
from contextvars import Context, ContextVar
from typing import Any, Protocol

from quorate.testing.simulation.virtual_time_loop import VirtualLoop


class Clock(Protocol):
    """Shows `began_s + now_s * rate`."""

    began_s: float
    rate: float
    spent_s: float  # Time used by the current callback, which the loop has not yet advanced by.


class Being(Protocol):
    """The owner of callbacks: one node process."""

    frozen: list[asyncio.Handle] | None  # gathers callbacks during a pause

    def moved(self) -> None:
        """Called after each of the node's callbacks."""

    @property
    def clock(self) -> Clock:
        """The clock of the machine it runs on."""


BEING: ContextVar[Being | None] = ContextVar("being", default=None)


class _Aware:
    """Mixed into asyncio's handles: runs the callback, unless its node is paused."""

    __slots__ = ()
    _context: Context

    def _run(self) -> None:
        being = self._context.get(BEING)
        if being is None:
            super()._run()  # type: ignore[misc]
        elif being.frozen is not None:
            being.frozen.append(self)  # type: ignore[arg-type]
        else:
            super()._run()  # type: ignore[misc]
            being.moved()


class _Handle(_Aware, asyncio.Handle):
    __slots__ = ()


class _Timer(_Aware, asyncio.TimerHandle):
    __slots__ = ()


class NodeLoop(VirtualLoop):
    """Uses BaseEventLoop's two private queues, because asyncio has no hook to create handles."""

    _ready: Any
    _scheduled: list[asyncio.TimerHandle]

    def call_soon(
        self, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        handle = _Handle(callback, args, self, context)
        self._ready.append(handle)
        return handle

    def call_at(
        self, when: float, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        timer = _Timer(when, callback, args, self, context)
        heapq.heappush(self._scheduled, timer)
        timer._scheduled = True  # type: ignore[attr-defined]
        return timer

    def thaw(self, being: Being) -> None:
        """End a pause, and run the held callbacks in their original order."""
        held, being.frozen = being.frozen or [], None
        self._ready.extend(handle for handle in held if not handle.cancelled())
