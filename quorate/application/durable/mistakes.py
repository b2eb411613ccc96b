"""Keeps a function's handlers from hiding a wrong use of `ctx`, such as an invalid step name.

The wrong call has not done its work, so a function that catches the error would complete without
that work. The attempt therefore remembers the error. No later call begins, and the attempt ends as
if the error had escaped: see `Function.enter` and `Function.finish`.

A mistake is a bug, and no deliberate failure, even if its class is `NonRetryable`. So it stops the
job instead of starting an undo: see `ReplayRule.bug`.
"""

from typing import Any

from ...clients.current_job import CURRENT
from ...clients.durations import Duration, signed_seconds, to_seconds
from .error_origins import origins_of
from .step_threads import STEP

_MARK = "_is_mistake"


def mistake[E: BaseException](error: E) -> E:
    """Records the error on the running attempt, and returns it for `raise`; from any thread. Inside
    a step, it is that step's error."""
    if STEP.get() is not None:
        return error
    marked(error)
    get_context: Any = CURRENT.get(None)
    if get_context is not None:
        get_context()._declare(lambda function: function.status.note_mistake(error))
    return error


def marked[E: BaseException](error: E) -> E:
    """Marks the error as a mistake, without recording it on the running attempt."""
    vars(error)[_MARK] = True
    return error


def is_mistake(error: BaseException) -> bool:
    """Whether the error is a wrong use of `ctx`, or code has translated one into it."""
    return any(_MARK in vars(each) for each in origins_of(error))


def checked_seconds(duration: Duration) -> float:
    """Like `to_seconds`, for an argument of a durable call."""
    try:
        return to_seconds(duration)
    except (TypeError, ValueError) as error:
        mistake(error)
        raise


def seconds_to_wait(duration: Duration) -> float:
    """Like `checked_seconds`, but a negative duration is the rest of a time that has passed."""
    try:
        return to_seconds(max(signed_seconds(duration), 0.0))
    except (TypeError, ValueError) as error:
        mistake(error)
        raise
