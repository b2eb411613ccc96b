"""Tells an exception of the caller's signal handler from a network error of the same class."""

from __future__ import annotations

import signal
from itertools import pairwise
from traceback import walk_tb


def reraise_if_from_signal_handler(error: BaseException) -> None:
    """Raises `error` if its traceback contains a signal handler.

    A handler is a function that is registered as one, or that got the interrupted frame as an
    argument. The second test finds handlers that are wrapped or have unregistered themselves.
    """
    registered = {getattr(signal.getsignal(number), "__code__", None) for number in signal.Signals}
    for (caller, _), (frame, _) in pairwise(walk_tb(error.__traceback__)):
        values = [*frame.f_locals.values()]
        values += [value[-1] for value in values if type(value) is tuple and value]  # *args
        if frame.f_code in registered or any(value is caller for value in values):
            raise error
