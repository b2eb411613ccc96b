"""Limits the memory, CPU time, files, network and disk writes of a process.

For a command, this file runs as a script that confines itself and then executes the command. So it
may import only the standard library.
"""

from __future__ import annotations

import ctypes
import json
import os
import resource
import signal
import struct
import sys
import tempfile

NEW_NETWORK, NEW_USER = 0x40000000, 0x10000000  # flags of unshare(2)
NO_NEW_PRIVILEGES = 38  # of prctl(2)
# landlock(7): system calls with the same number on every architecture but Alpha.
CREATE_RULESET, ADD_RULE, RESTRICT_SELF = 444, 445, 446
RULE_PATH, ASK_VERSION = 1, 1
WRITE_FILE, REFER, TRUNCATE = 1 << 1, 1 << 13, 1 << 14
# removing and creating any kind of file
WRITES = WRITE_FILE | sum(1 << bit for bit in range(4, 13))
# Landlock versions. Without REFER, no file can move between folders, even allowed ones.
REFERS_SINCE, TRUNCATES_SINCE = 2, 3
SANDBOX = ("no_network", "read_only")


def confine(limits: dict[str, int]) -> None:
    """Confines this process and its children. Raises OSError if a limit cannot be applied.

    The keys are `memory_bytes`, `open_files`, `file_bytes` and `cpu_seconds`, and the flags
    `no_network` and `read_only`.
    """
    if limits.get("no_network"):
        _leave_network()
    if limits.get("read_only"):
        _write_nowhere()
    for name, kind in (
        ("memory_bytes", resource.RLIMIT_AS),
        ("open_files", resource.RLIMIT_NOFILE),
        ("file_bytes", resource.RLIMIT_FSIZE),
    ):
        if most := limits.get(name, 0):
            _limit(kind, most, most)
    if seconds := limits.get("cpu_seconds", 0):
        limit_cpu(seconds)


def limit_cpu(seconds: int) -> None:
    """Allows `seconds` more CPU time, after which SIGXCPU is sent. A pool process calls it per
    job."""
    used = resource.getrusage(resource.RUSAGE_SELF)
    _limit(resource.RLIMIT_CPU, int(used.ru_utime + used.ru_stime) + seconds, None)


def _limit(kind: int, soft: int, hard: int | None) -> None:
    """Sets a resource limit, but never above the existing hard limit."""
    _, most = resource.getrlimit(kind)
    if most != resource.RLIM_INFINITY:
        soft = min(soft, most)
        hard = most if hard is None else min(hard, most)
    resource.setrlimit(kind, (soft, resource.RLIM_INFINITY if hard is None else hard))


def _call(what: str, result: int) -> int:
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{what}: {os.strerror(number)}")
    return result


def _leave_network() -> None:
    """Moves the process to an empty network namespace. Without root, that needs a user
    namespace."""
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.unshare(NEW_NETWORK) == 0:
        return
    user, group = os.geteuid(), os.getegid()
    _call("the network namespace could not be created", libc.unshare(NEW_NETWORK | NEW_USER))
    for name, text in (
        ("setgroups", "deny"),
        ("uid_map", f"{user} {user} 1"),
        ("gid_map", f"{group} {group} 1"),
    ):
        try:
            with open(f"/proc/self/{name}", "w") as file:  # noqa: PTH123 - pathlib loads slowly
                file.write(text)
        except OSError as error:
            raise OSError(
                error.errno, f"the network namespace could not be set up: {error.strerror}"
            ) from None


def _write_nowhere() -> None:
    """Forbids writing, except to the temporary folder and to devices."""
    libc = ctypes.CDLL(None, use_errno=True)
    version = _call("no Landlock", libc.syscall(CREATE_RULESET, None, 0, ASK_VERSION))
    writes = WRITES | (REFER if version >= REFERS_SINCE else 0)
    writes |= TRUNCATE if version >= TRUNCATES_SINCE else 0
    asked = struct.pack("=Q", writes)
    rules = _call("no Landlock", libc.syscall(CREATE_RULESET, asked, len(asked), 0))
    for folder in (tempfile.gettempdir(), "/dev"):
        place = os.open(folder, os.O_PATH)
        rule = struct.pack("=Qi", writes, place)
        _call(
            f"the Landlock rule for {folder} could not be added",
            libc.syscall(ADD_RULE, rules, RULE_PATH, rule, 0),
        )
        os.close(place)
    _call("no_new_privs could not be set", libc.prctl(NO_NEW_PRIVILEGES, 1, 0, 0, 0))
    _call("no Landlock", libc.syscall(RESTRICT_SELF, rules, 0))
    os.close(rules)


def main() -> None:
    """Applies the limits in the first argument (JSON), and executes the remaining arguments."""
    try:
        confine(json.loads(sys.argv[1]))
        for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them
            signal.signal(number, signal.SIG_DFL)
        os.execvp(sys.argv[2], sys.argv[2:])
    except (OSError, ValueError) as error:
        print(error.strerror if isinstance(error, OSError) else error, file=sys.stderr)
        sys.exit(127)


if __name__ == "__main__":
    main()
