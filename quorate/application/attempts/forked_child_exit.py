"""Ends a child process that a task has forked: `if os.fork() == 0: ...; sys.exit()`.

The child is a copy of the worker. If it returned from the task's function, it would continue as a
second worker with the same connections and jobs. So it exits at that point.
"""

import os
import sys
import traceback
from contextlib import suppress

from ...clients.current_job import CURRENT

EXIT_FAILED = 1

is_child = False


def _note_fork() -> None:
    global is_child
    is_child = CURRENT.get(None) is not None


def exit_if_forked(error: BaseException | None) -> None:
    """Exits if this process was forked by a job. Call it when the job's function has returned or
    has raised `error`."""
    if not is_child:
        return
    with suppress(BaseException):  # The child must exit whatever fails here.
        if error is not None and not isinstance(error, SystemExit):
            traceback.print_exception(error)
        sys.stdout.flush()
        sys.stderr.flush()
    os._exit(_exit_code(error))


def _exit_code(error: BaseException | None) -> int:
    """Returns the exit code that Python would use for this exception."""
    code_or_error = error.code if isinstance(error, SystemExit) else error
    if code_or_error is None:
        return 0
    return code_or_error & 0xFF if isinstance(code_or_error, int) else EXIT_FAILED


os.register_at_fork(after_in_child=_note_fork)
