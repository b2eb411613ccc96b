"""A task may fork, as old code does: `if os.fork() == 0: ...; sys.exit()`.

The child has a copy of the worker. Where it comes back from the task's function it would go on as a
second one, with the same connections and jobs, so it ends there, as a program of its own would.
"""

from __future__ import annotations

import os
import sys
import traceback
from contextlib import suppress

from ..context import CURRENT

EXIT_FAILED = 1

is_child = False


def _look() -> None:
    global is_child
    is_child = CURRENT.get(None) is not None


def end_child(error: BaseException | None) -> None:
    """To be called where the function of a job has returned, or has raised `error`. Does nothing in
    the process that began the job."""
    if not is_child:
        return
    with suppress(BaseException):  # whatever fails, nothing of the worker may run here
        if error is not None and not isinstance(error, SystemExit):
            traceback.print_exception(error)
        sys.stdout.flush()
        sys.stderr.flush()
    os._exit(_exit_code(error))


def _exit_code(error: BaseException | None) -> int:
    """As Python ends."""
    told = error.code if isinstance(error, SystemExit) else error
    if told is None:
        return 0
    return told & 0xFF if isinstance(told, int) else EXIT_FAILED


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_look)
