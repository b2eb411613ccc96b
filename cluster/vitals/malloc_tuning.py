"""Tunes glibc's allocator, so that all threads of a node share one heap.

By default, glibc gives each thread its own arena. At start-up, a thread reads the journal into its
arena, and the event loop cannot reuse that memory after it is freed. A restarted node thus kept up
to 200 MiB more than others. The threads mostly hold the GIL or wait for the disk, so sharing an
arena causes no contention.
"""

import contextlib
import ctypes

M_MMAP_THRESHOLD, M_ARENA_MAX = -3, -8  # malloc.h
MAPPED_BYTES_MIN = 128 << 10
_malloc_trim = getattr(ctypes.CDLL(None), "malloc_trim", None)  # A fork must not call the loader.


def share_one_heap() -> None:
    """Limit glibc to one arena. Call this before starting threads. Other C libraries ignore it."""
    with contextlib.suppress(OSError, AttributeError):
        ctypes.CDLL(None).mallopt(M_ARENA_MAX, 1)


def map_large_blocks() -> None:
    """Keep large blocks out of the heap from now on. There they leave holes of tens of MiB. Mapping
    them costs page faults, so only a node that is short of memory does so."""
    with contextlib.suppress(OSError, AttributeError):
        ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, MAPPED_BYTES_MIN)


def release_free_pages() -> None:
    """Give malloc's free pages back to the kernel. A fork does so, because each such page would be
    copied when the node reuses it."""
    if _malloc_trim is not None:
        _malloc_trim(0)
