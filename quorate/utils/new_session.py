"""Starts a program in its own session, safe from signals to the caller's process group.

A child belongs to its parent's group until it calls `setsid`. A signal to that group can kill the
child before it has executed the program, and `subprocess.Popen` reports that as a successful start.
"""

import os
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

RESTARTS_MAX = 5
LISTINGS_MAX = 10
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


def signal_other_groups(session: int, number: int) -> bool:
    """Signals the process groups that programs such as `timeout` have created in a session (Linux
    only). Returns whether there is one with a running process."""
    groups = set[int]()
    for pid in process_ids():
        with suppress(OSError):  # The process may just have ended.
            if os.getsid(pid) == session and status_fields(pid)[:1] not in ([], [b"Z"]):
                groups.add(os.getpgid(pid))
    groups.discard(session)
    for group in groups:
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(group, number)
    return bool(groups)


def process_ids() -> Iterator[int]:
    """Yields the ids of all processes (Linux only). A process may fork and exit before the caller
    looks at it, so the list is read again until it has no new id."""
    seen = set[str]()
    with suppress(OSError):
        for _ in range(LISTINGS_MAX):
            new = {*filter(str.isdecimal, os.listdir("/proc"))} - seen  # noqa: PTH208
            if not new:
                return
            seen |= new
            yield from map(int, new)


def status_fields(pid: int) -> list[bytes]:
    """Returns the fields of /proc/PID/stat after the program's name. Raises OSError."""
    return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()


def _died_before_exec(pid: int) -> bool:
    """Returns whether Linux shows that the child is exiting and has never executed a program."""
    with suppress(OSError):
        fields = status_fields(pid)
        parent, flags = int(fields[1]), int(fields[6])
        return parent == os.getpid() and bool(flags & PF_EXITING and flags & PF_FORKNOEXEC)
    return False
