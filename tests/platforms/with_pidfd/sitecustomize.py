"""Adds `os.pidfd_open` and `os.memfd_create` to a build of Python for Linux that lacks them."""

import ctypes
import os

SYS_PIDFD_OPEN = 434  # on every architecture
MFD_CLOEXEC = 1
libc = ctypes.CDLL(None, use_errno=True)


def _checked(descriptor: int) -> int:
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


def pidfd_open(pid: int, flags: int = 0) -> int:
    return _checked(libc.syscall(SYS_PIDFD_OPEN, pid, flags))


def memfd_create(name: str, flags: int = MFD_CLOEXEC) -> int:
    return _checked(libc.memfd_create(name.encode(), flags))


vars(os).setdefault("pidfd_open", pidfd_open)
vars(os).setdefault("memfd_create", memfd_create)
