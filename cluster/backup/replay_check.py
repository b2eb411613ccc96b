"""Tests whether a log entry directly follows a state, without changing that state."""

from __future__ import annotations

import os

from cluster.consensus.snapshots.child import ERROR_BYTES, run_child
from cluster.machine.apply import apply
from cluster.machine.commands import decode_batch
from cluster.machine.state import State

from .errors import BackupError

YES, NO = b"yes", b"no"


def follows(state: State, entry: bytes, digest: int) -> bool:
    """Return whether applying `entry` gives the state this digest. The test runs in a forked
    child, because a copy of millions of jobs may not fit in memory. Raises BackupError if the
    child fails."""
    reader, writer = os.pipe()
    try:
        child = os.fork()
        if not child:
            run_child(lambda: _try(state, entry, digest, writer), writer)
    finally:
        os.close(writer)
    with os.fdopen(reader, "rb") as answers:
        answer = answers.read(ERROR_BYTES)
    if os.waitpid(child, 0)[1]:
        message = answer.decode(errors="replace")
        raise BackupError(
            "the first entry after the restore target cannot be checked: "
            f"{message or 'the child process was killed'}"
        )
    return answer == YES


def _try(state: State, entry: bytes, digest: int, pipe: int) -> None:
    apply(state, decode_batch(entry))
    os.write(pipe, YES if state.digest == digest else NO)
