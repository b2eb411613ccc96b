"""Classifies the errors that `ctx` raises for a call that it cannot make.

Such an error is a bug, and no deliberate failure, even if its class is `NonRetryable`. If it leaves
the function, it stops the job instead of starting an undo: see `ReplayRule.bug`.

Code may handle an error that data can cause, such as an empty name. A mistake in the code itself,
such as a reused name, would let a function that catches it complete without the call's work. The
attempt therefore remembers a mistake. Later calls run, but `Function.finish` ends the attempt with
that error.
"""

from typing import Any

from ...clients.current_job import CURRENT
from .step_threads import STEP

_MARK = "_is_bug"


def as_bug[E: BaseException](error: E) -> E:
    """Marks an error that code may handle, and returns it for `raise`."""
    vars(error)[_MARK] = True
    return error


def is_bug(error: BaseException) -> bool:
    return _MARK in vars(error)


def mistake[E: BaseException](error: E) -> E:
    """Like `as_bug`, but also records the error on the running attempt; from any thread. Inside a
    step, it is that step's error."""
    if STEP.get() is not None:
        return error
    get_context: Any = CURRENT.get(None)
    if get_context is not None:
        get_context()._declare(lambda function: function.status.note_mistake(error))
    return as_bug(error)
