"""Tells the caller's own interruption from a network error of the same class."""

import errno
import re
import signal
from itertools import pairwise
from traceback import walk_tb

SOCKET_TIMEOUT_TEXT = re.compile(r"(The \w+ operation )?timed out")


def reraise_if_from_caller(error: BaseException, *, may_time_out: bool = True) -> None:
    """Raises `error` if a signal handler raised it, or gevent threw it into this greenlet.
    `may_time_out` is false if the timeout of the socket cannot have expired yet.

    A handler is a function that is registered as one, or that got the interrupted frame as an
    argument. The second test finds handlers that are wrapped or have unregistered themselves.
    """
    registered = {getattr(signal.getsignal(number), "__code__", None) for number in signal.Signals}
    for (caller, _), (frame, _) in pairwise(walk_tb(error.__traceback__)):
        values = [*frame.f_locals.values()]
        values += [value[-1] for value in values if type(value) is tuple and value]  # *args
        if frame.f_code in registered or any(value is caller for value in values):
            raise error
    if _is_thrown_by_gevent(error) and not _is_socket_error(error, may_time_out):
        raise error


def _is_thrown_by_gevent(error: BaseException) -> bool:
    """Returns whether the error began where the greenlet had switched to another one."""
    codes = [frame.f_code for frame, _ in walk_tb(error.__traceback__)]
    return (
        bool(codes) and "gevent" in codes[-1].co_filename and codes[-1].co_name.endswith("switch")
    )


def _is_socket_error(error: BaseException, may_time_out: bool) -> bool:
    """Recognizes the two errors that gevent throws for a socket: timed out, and closed."""
    if isinstance(error, TimeoutError):
        return may_time_out and SOCKET_TIMEOUT_TEXT.fullmatch(str(error)) is not None
    return isinstance(error, OSError) and error.errno == errno.EBADF
