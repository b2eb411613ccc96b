"""The job that the calling code runs in, as far as a client needs to know it.

A client behaves differently inside a job: it records child jobs, frees the job's slot while the job
waits, and reports waits for deadlock detection. `Context` implements `RunningJob`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Protocol


class RunningJob(Protocol):
    """The part of `Context` that clients use."""

    attempt: int
    offspring: dict[Any, Any]  # The child jobs, by the function that cancels them.

    @property
    def job_id(self) -> str: ...

    @property
    def keeps_slot(self) -> bool: ...

    @property
    def is_crowded(self) -> bool: ...

    def waits(self, more: int) -> None: ...


# Holds a function, because a job's Context is only created when some code asks for it.
CURRENT: ContextVar[Callable[[], RunningJob]] = ContextVar("quorate_current")


@contextmanager
def waiting_for_others() -> Iterator[None]:
    """A job that waits for another one here takes no slot meanwhile; others are not concerned."""
    get_context = CURRENT.get(None)
    if get_context is None:
        yield
        return
    context = get_context()
    context.waits(+1)
    try:
        yield
    finally:
        context.waits(-1)


def comes_first() -> bool:
    """Whether what is submitted here has to be urgent. Where many jobs wait for others, ever more
    like them would begin before what they wait for, until they hold all slots."""
    get_context = CURRENT.get(None)
    return get_context is not None and get_context().is_crowded
