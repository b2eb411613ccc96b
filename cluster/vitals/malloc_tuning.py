"""Tunes and inspects glibc's allocator, so that all threads of a node share one heap.

By default, glibc gives each thread its own arena. At start-up, a thread reads the journal into its
arena, and the event loop cannot reuse that memory after it is freed. A restarted node thus kept up
to 200 MiB more than others. The threads mostly hold the GIL or wait for the disk, so sharing an
arena causes no contention.
"""

from __future__ import annotations

import contextlib
import ctypes

M_ARENA_MAX = -8  # malloc.h
_malloc_trim = getattr(ctypes.CDLL(None), "malloc_trim", None)  # A fork must not call the loader.


class MallInfo(ctypes.Structure):
    """The allocator statistics that glibc returns (`struct mallinfo2` of malloc.h)."""

    _fields_ = [
        (name, ctypes.c_size_t)
        for name in ("arena", "ordblks", "smblks", "hblks", "hblkhd", "usmblks", "fsmblks",
                     "uordblks", "fordblks", "keepcost")
    ]  # fmt: skip


def free_bytes() -> int:
    """Return the bytes that malloc has free for reuse but the kernel still counts as used. This
    walks all free chunks. The result is 0 if the C library lacks `mallinfo2`."""
    try:
        mallinfo = ctypes.CDLL(None).mallinfo2
    except (OSError, AttributeError):
        return 0
    mallinfo.restype = MallInfo
    return int(mallinfo().fordblks)


def share_one_heap() -> None:
    """Limit glibc to one arena. Call this before starting threads. Other C libraries ignore it."""
    with contextlib.suppress(OSError, AttributeError):
        ctypes.CDLL(None).mallopt(M_ARENA_MAX, 1)


def release_free_pages() -> None:
    """Give malloc's free pages back to the kernel. A fork does so, because each such page would be
    copied when the node reuses it."""
    if _malloc_trim is not None:
        _malloc_trim(0)
