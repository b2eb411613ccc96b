"""Starts a program in its own session, safe from signals to the caller's process group.

A child belongs to its parent's group until it calls `setsid`. A signal to that group can kill the
child before it has executed the program, and `subprocess.Popen` reports that as a successful start.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

RESTARTS_MAX = 5
PF_EXITING = 0x4
PF_FORKNOEXEC = 0x40  # Linux clears this flag of a process when it executes a program.


def start_in_new_session(argv: Sequence[str], **options: Any) -> subprocess.Popen[bytes]:
    """Calls `subprocess.Popen`, and repeats the call if the child died before it executed."""
    for _ in range(RESTARTS_MAX):
        process = subprocess.Popen(argv, start_new_session=True, **options)
        if not _died_before_exec(process.pid):
            return process
        with process:  # Closes its pipes and reaps it.
            pass
    return subprocess.Popen(argv, start_new_session=True, **options)


def _died_before_exec(pid: int) -> bool:
    """Returns whether Linux shows that the child is exiting and has never executed a program."""
    with suppress(OSError):
        fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
        parent, flags = int(fields[1]), int(fields[6])
        return parent == os.getpid() and bool(flags & PF_EXITING and flags & PF_FORKNOEXEC)
    return False
