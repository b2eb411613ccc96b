"""Lets `breakpoint()` in a job prompt in the terminal of `quorate dev`, whose workers have no
standard input and write to a pipe."""

import logging
import os
import sys
import threading
from functools import cache, partial
from pathlib import Path
from types import ModuleType
from typing import Any, TextIO

from ...utils.import_hooks import when_imported

logger = logging.getLogger("quorate.worker")

TERMINAL = "QUORATE_DEV_TERMINAL"  # the paths of the input and the output; empty without an input

_prompt_lock = threading.RLock()


def terminal_variable() -> dict[str, str]:
    """Returns the environment variable that leads a worker's debugger to this process's streams."""
    if os.isatty(0):
        paths = [os.ttyname(0)] * 2
    else:
        paths = [f"/proc/{os.getpid()}/fd/{number}" for number in (0, 1)]
        paths = paths if Path(paths[0]).is_fifo() else []
    return {TERMINAL: os.pathsep.join(paths)}


def use_dev_terminal() -> None:
    """Redirects `pdb.set_trace`, which `breakpoint()` calls, if `quorate dev` has started this
    process."""
    if TERMINAL in os.environ:
        when_imported("pdb", _redirect)


def _redirect(pdb: ModuleType) -> None:
    vars(pdb)["set_trace"] = partial(_set_trace, pdb)


@cache
def _streams() -> tuple[TextIO, TextIO]:
    source, _, target = os.environ[TERMINAL].partition(os.pathsep)
    # Without O_NONBLOCK, opening a pipe that has lost its writer would wait.
    reading = os.open(source, os.O_RDONLY | os.O_NOCTTY | os.O_NONBLOCK)
    os.set_blocking(reading, True)
    writing = os.open(target, os.O_WRONLY | os.O_NOCTTY | os.O_APPEND)
    return os.fdopen(reading), os.fdopen(writing, "w", buffering=1)


def _set_trace(pdb: Any, *, header: str | None = None, **_: object) -> None:
    import fcntl

    try:
        source, target = _streams()
    except OSError:
        logger.warning(
            "breakpoint() is skipped, because `quorate dev` has no input. Run it in a terminal"
        )
        return

    class Debugger(pdb.Pdb):  # type: ignore[misc]
        def interaction(self, *args: Any) -> None:
            with _prompt_lock:  # One job of all workers prompts at a time.
                fcntl.flock(source, fcntl.LOCK_EX)
                try:
                    super().interaction(*args)
                finally:
                    fcntl.flock(source, fcntl.LOCK_UN)

    debugger = Debugger(stdin=source, stdout=target, nosigint=True)
    if header is not None:
        debugger.message(header)
    debugger.set_trace(sys._getframe(1))
