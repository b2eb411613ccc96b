"""Runs work in a forked child, which sees the state frozen at the fork and never returns.

Cheaper than a copy and harmless to the loop, at the price of copy-on-write memory while it runs.
"""

import asyncio
import contextlib
import gc
import os
import signal
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path

from cluster.consensus.public_types import SnapshotError
from cluster.utils.scratch_files import DESCRIPTORS
from cluster.utils.under_gevent import fork, wait_for_child
from cluster.vitals.malloc_tuning import release_free_pages

MAX_DESCRIPTOR = 65_536
ERROR_BYTES = 2_000
SUCCEEDED = b"\0"  # The child's exit status may be lost, so the child also sends this.
# A snapshot yields only a little CPU time, because the journal grows until it is written.
SNAPSHOT_NICENESS = 3

# The work gets a function to call between steps, which returns False once the parent has died.
BackgroundWork = Callable[[Callable[[], bool]], None]


class ForkedChild:
    """Runs work in a forked child process, one at a time."""

    def __init__(self) -> None:
        self._child_pid = 0

    async def run(self, work: BackgroundWork) -> None:
        """Run `work` in a child and wait for it. Raises SnapshotError if the child fails."""
        reader, writer = os.pipe()
        parent = os.getpid()

        def work_and_confirm() -> None:
            work(lambda: os.getppid() == parent)
            os.write(writer, SUCCEEDED)

        try:
            self._child_pid = fork()
            if self._child_pid == 0:
                run_child(work_and_confirm, writer, SNAPSHOT_NICENESS)
            os.close(writer)
            writer = -1
            status = await asyncio.to_thread(wait_for_child, self._child_pid)
            self._child_pid = 0
            if status != 0 and (message := os.read(reader, ERROR_BYTES)) != SUCCEEDED:
                ending = "was killed" if status is None else f"ended with status {status}"
                raise SnapshotError(
                    message.decode(errors="replace")
                    or f"the child process that writes the snapshot {ending}"
                )
        finally:
            os.close(reader)
            if writer >= 0:
                os.close(writer)

    def kill(self) -> None:
        if self._child_pid:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._child_pid, signal.SIGKILL)


def run_child(work: Callable[[], None], error_pipe: int, niceness: int = 10) -> None:
    """Runs `work` in a forked child and ends it; never returns into the parent's code (B11).

    Everything inherited is closed first: the child must not keep the port or the folder's lock when
    the parent dies. Only scratch files stay open, because they hold a part of the state.
    """
    status = 1
    try:
        gc.disable()
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        open_descriptors = sorted({2, error_pipe, MAX_DESCRIPTOR, *DESCRIPTORS})
        for before, after in pairwise(open_descriptors):
            os.closerange(max(before + 1, 3), after)
        with contextlib.suppress(OSError):
            os.nice(niceness)
        with contextlib.suppress(OSError):  # If memory runs out, the kernel should spare the node.
            Path("/proc/self/oom_score_adj").write_text("1000", encoding="ascii")
        release_free_pages()
        work()
        status = 0
    except BaseException as error:
        with contextlib.suppress(BaseException):
            os.write(error_pipe, _describe(error).encode()[:ERROR_BYTES])
    finally:
        os._exit(status)


def _describe(error: BaseException) -> str:
    """Describe an error: the plain message for an OSError, and the repr for a bug."""
    return str(error) if isinstance(error, OSError) else repr(error)
