"""Makes Python on Linux look like Python on macOS, in every process with this folder in its
PYTHONPATH. It hides the Linux-only functions, /proc and /sys, and adds `F_FULLFSYNC`.

Each sync appends `full` or `weak` to the file that SYNC_LOG names."""

import ctypes
import errno
import fcntl
import importlib
import os
import sys

LINUX_ONLY = {
    "os": "fdatasync pidfd_open posix_fallocate posix_fadvise memfd_create eventfd pipe2 "
    "sched_getaffinity sched_setaffinity sched_setscheduler copy_file_range splice getrandom "
    "unshare getxattr setxattr listxattr O_DIRECT O_TMPFILE O_NOATIME O_PATH P_PIDFD",
    "time": "CLOCK_BOOTTIME pthread_getcpuclockid",
    "select": "epoll POLLRDHUP",
    "signal": "pidfd_send_signal sigtimedwait sigwaitinfo SIGRTMIN",
    "socket": "TCP_USER_TIMEOUT TCP_KEEPIDLE TCP_CORK TCP_QUICKACK SO_PEERCRED MSG_MORE",
    "resource": "prlimit RUSAGE_THREAD",
    "fcntl": "F_SETPIPE_SZ F_GETPIPE_SZ",
    "mmap": "MADV_DONTFORK MADV_REMOVE MADV_HUGEPAGE MADV_NOHUGEPAGE MAP_POPULATE",
}
GLIBC_ONLY = {"prctl", "mallinfo2", "mallopt", "malloc_trim", "unshare", "fallocate"}
real_stat, real_fsync, real_fcntl = os.stat, os.fsync, fcntl.fcntl
real_symbol = ctypes.CDLL.__getitem__


def refuse_hidden(path):
    if f"{path}/".startswith(("/proc/", "/sys/")):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)


def audit(event, arguments):
    if event in {"open", "os.listdir", "os.scandir"}:
        refuse_hidden(arguments[0])


def stat(path, **options):
    refuse_hidden(path)
    return real_stat(path, **options)


def symbol(library, name):
    if name in GLIBC_ONLY:
        raise AttributeError(name)
    return real_symbol(library, name)


def sync(descriptor, kind="weak"):
    with open(os.environ["SYNC_LOG"], "a") as log:  # noqa: PTH123
        print(kind, file=log)
    real_fsync(descriptor)


def control(descriptor, command, *arguments):
    if command == fcntl.F_FULLFSYNC:
        return sync(descriptor, "full")
    return real_fcntl(descriptor, command, *arguments)


for module, names in LINUX_ONLY.items():
    for each in names.split():
        vars(importlib.import_module(module)).pop(each, None)
sys.addaudithook(audit)
os.stat, os.fsync, fcntl.fcntl, fcntl.F_FULLFSYNC = stat, sync, control, 51
ctypes.CDLL.__getitem__ = symbol
os.process_cpu_count = os.cpu_count  # On Linux, it calls `sched_getaffinity`.
