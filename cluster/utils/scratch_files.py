"""Scratch files: a place on disk for bytes that would otherwise fill a process's memory.

A scratch file is never the only copy of anything. It holds copies of bytes that are in a snapshot
or in the journal, and a restart rebuilds it from those. So it needs no fsync and no recovery. The
files have no names, and the kernel removes them when the process ends, however it ends.

Invariant: bytes in a scratch file are never overwritten, and the file stays open for as long as a
`SpilledBytes` refers to it. A `SpilledBytes` is therefore as immutable as `bytes`. Any thread and
any forked child can read it without a lock. Disk space returns when the last `SpilledBytes` of a
file is gone.
"""

import _thread
import ctypes
import os
import tempfile
import threading
import weakref
from array import array
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import accumulate, pairwise, repeat
from pathlib import Path
from types import MethodType
from typing import Any, SupportsBytes

from cluster.utils.fast_zlib import crc32

# Space returns a file at a time, so a file is full at a small part of the size of all files.
FILE_DIVISOR, FILE_BYTES_MIN, FILE_BYTES = 16, 4 << 20, 64 << 20
WRITE_BYTES = 1 << 20
PAGE_BYTES = 4096  # Each page has a checksum, so that a part of a value can be read alone.
_LENGTH_BITS = 32
_LENGTH_MASK = (1 << _LENGTH_BITS) - 1

# The descriptors of all scratch files of this process. A forked child must keep them open.
DESCRIPTORS: set[int] = set()

# Removes an object that is in no reference cycle from the cyclic garbage collector, which would
# otherwise stop the process to walk millions of handles. Rows do the same with `gc=False`, but a
# handle cannot be a `Struct`, because msgspec would encode its fields instead of its value.
hide_from_collector = ctypes.PYFUNCTYPE(None, ctypes.py_object)(
    ("PyObject_GC_UnTrack", ctypes.pythonapi)
)


def total_bytes() -> int:
    """Return the size of all scratch files of this process. Any thread may call this."""
    total = 0
    for descriptor in DESCRIPTORS.copy():
        with suppress(OSError):  # It has just been closed.
            total += os.fstat(descriptor).st_size
    return total


class ScratchError(OSError):
    """A scratch file does not return what was written to it."""


def _checksums(pages: bytes) -> list[int]:
    return [crc32(pages[start : start + PAGE_BYTES]) for start in range(0, len(pages), PAGE_BYTES)]


class _File:
    """One open scratch file. `live_bytes` is the part of `size` that a `SpilledBytes` still refers
    to. A slice counts in addition to its whole."""

    __slots__ = (
        "__weakref__",
        "checksums",
        "descriptor",
        "is_retired",
        "live_bytes",
        "scratch",
        "size",
    )

    def __init__(self, scratch: ScratchFiles, descriptor: int) -> None:
        self.scratch = scratch
        self.descriptor = descriptor
        self.size = self.live_bytes = 0
        self.is_retired = False
        self.checksums = array("I")  # of its pages
        DESCRIPTORS.add(descriptor)

    def read(self, offset: int, length: int) -> bytes:
        first, end = offset // PAGE_BYTES, -(-(offset + length) // PAGE_BYTES)
        try:
            pages = os.pread(self.descriptor, (end - first) * PAGE_BYTES, first * PAGE_BYTES)
        except OSError as error:
            raise self.scratch.broken(error.strerror or str(error)) from error
        if _checksums(pages) != self.checksums[first:end].tolist():
            raise self.scratch.broken(
                "a value that was read back from the scratch file has a wrong checksum"
            )
        start = offset % PAGE_BYTES
        return pages[start : start + length]

    def __del__(self) -> None:
        # Closing frees the file's blocks, which takes too long for the event loop. A finalizer may
        # run while the locks of `threading` are held, so it uses the low-level call.
        with suppress(Exception):  # At exit no thread can start, and the kernel closes the file.
            DESCRIPTORS.discard(self.descriptor)
            _thread.start_new_thread(os.close, (self.descriptor,))


class SpilledBytes:
    """Bytes that are in a scratch file. `len()` and slicing need no disk; `bytes()` reads them."""

    __slots__ = ("_file", "_offset_and_length")

    def __init__(self, file: _File, offset: int, length: int) -> None:
        self._file = file
        self._offset_and_length = (
            offset << _LENGTH_BITS | length
        )  # One number, as there may be millions.
        file.live_bytes += length
        hide_from_collector(self)

    def __del__(self) -> None:
        # Without a call in this line, no other thread can run in the middle of it.
        self._file.live_bytes -= self._offset_and_length & _LENGTH_MASK

    def __len__(self) -> int:
        return self._offset_and_length & _LENGTH_MASK

    def __bytes__(self) -> bytes:
        """Read the value from disk. Raises ScratchError."""
        place = self._offset_and_length
        return self._file.read(place >> _LENGTH_BITS, place & _LENGTH_MASK)

    read_for_encoding = __bytes__

    def __getitem__(self, part: slice) -> SpilledBytes:
        start, stop, _ = part.indices(len(self))
        offset = self._offset_and_length >> _LENGTH_BITS
        return SpilledBytes(self._file, offset + start, max(stop - start, 0))

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, bytes | SpilledBytes):
            return NotImplemented
        return self is other or (len(self) == len(other) and bytes(self) == bytes(other))

    def __hash__(self) -> int:
        return hash(bytes(self))

    def __reduce__(self) -> tuple[type[bytes], tuple[bytes]]:
        """Reduce to plain bytes, because a copy must not share the file's descriptor."""
        return bytes, (bytes(self),)

    def __repr__(self) -> str:
        return f"<{len(self)} bytes in a scratch file>"

    @property
    def is_in_sparse_file(self) -> bool:
        """Whether most of its file is garbage, so that it is worth writing the value again."""
        return self._file.live_bytes * 2 < self._file.size

    @property
    def is_in_retired_file(self) -> bool:
        return self._file.is_retired


def read_all(values: list[Any]) -> list[bytes]:
    """Return a list of `bytes` and `SpilledBytes` as `bytes`. Values that follow each other in a
    file take one system call together. Raises ScratchError."""
    if SpilledBytes not in map(type, values):
        return values
    found: list[bytes] = []
    while len(found) < len(values):
        first = values[len(found)]
        if not isinstance(first, SpilledBytes):
            found.append(first)
            continue
        offset, ends = first._offset_and_length >> _LENGTH_BITS, [0]
        for index in range(len(found), len(values)):
            value = values[index]
            if (
                not isinstance(value, SpilledBytes)
                or value._file is not first._file
                or value._offset_and_length >> _LENGTH_BITS != offset + ends[-1]
                or ends[-1] >= WRITE_BYTES
            ):
                break
            ends.append(ends[-1] + len(value))
        data = first._file.read(offset, ends[-1])
        found += [data[start:end] for start, end in pairwise(ends)]
    return found


class ScratchFiles:
    """Writes values to a set of scratch files, in `folder` or else in the system's temporary
    folder. Nothing is created before the first write. `on_broken(why)` is called when a read fails,
    in the thread that reads.
    """

    def __init__(
        self, folder: Path | None = None, on_broken: Callable[[str], object] = lambda why: None
    ) -> None:
        self.folder = folder
        # The collector cannot see a cycle through `SpilledBytes`, so a strong reference to a
        # node's method would keep the stopped node and its files for the life of the process.
        self._on_broken: Callable[[], Callable[[str], object] | None] = (
            weakref.WeakMethod(on_broken)
            if isinstance(on_broken, MethodType)
            else lambda: on_broken
        )
        self._file_bytes = 0
        self._owner_pid = os.getpid()
        self._write_lock = threading.Lock()
        self._files: list[weakref.ref[_File]] = []
        self._filling: weakref.ref[_File] | None = None

    def write(self, values: Sequence[SupportsBytes]) -> list[SpilledBytes]:
        """Write the values; any thread may call this. On OSError, nothing changes for the
        caller."""
        written: list[SpilledBytes] = []
        with self._write_lock:
            batch, size = list[bytes](), 0
            for value in values:
                batch.append(bytes(value))
                size += len(batch[-1])
                if size >= WRITE_BYTES:
                    written += self._append(batch)
                    batch, size = [], 0
            if batch:
                written += self._append(batch)
        return written

    def _append(self, values: list[bytes]) -> list[SpilledBytes]:
        file = filling() if (filling := self._filling) else None
        if file is None or file.is_retired or file.size >= self._file_bytes:
            self._file_bytes = min(max(self.usage()[0] // FILE_DIVISOR, FILE_BYTES_MIN), FILE_BYTES)
            file = self._new_file()
        lengths = [*map(len, values)]
        data = b"".join([*values, bytes(-sum(lengths) % PAGE_BYTES)])
        written_bytes = 0
        while written_bytes < len(data):
            written_bytes += os.pwrite(
                file.descriptor, memoryview(data)[written_bytes:], file.size + written_bytes
            )
        offsets = accumulate(lengths, initial=file.size)
        file.checksums.extend(_checksums(data))
        file.size += len(data)
        return [*map(SpilledBytes, repeat(file), offsets, lengths)]

    def _new_file(self) -> _File:
        with tempfile.TemporaryFile(dir=self.folder, buffering=0) as opened:
            file = _File(self, os.dup(opened.fileno()))
        self._files = [*(each for each in self._files if each() is not None), weakref.ref(file)]
        self._filling = self._files[-1]
        return file

    def begin_new_file(self) -> None:
        """Add no further values to the current file, so that a compaction can empty it."""
        self._filling = None

    def retire_files(self) -> None:
        """Mark all present files, so that a scrub can move their values and see them closed."""
        for each in self._files:
            if (file := each()) is not None:
                file.is_retired = True

    @property
    def has_retired_files(self) -> bool:
        return any(file.is_retired for each in self._files if (file := each()) is not None)

    def usage(self) -> tuple[int, int]:
        """Return the total size of all files and the size of their garbage, in bytes."""
        files = [file for each in self._files if (file := each()) is not None]
        size = sum([file.size for file in files])
        return size, sum([max(file.size - file.live_bytes, 0) for file in files])

    def broken(self, cause: str) -> ScratchError:
        """Reports a failed read, and returns the error to raise."""
        message = (
            f"A scratch file in {self.folder or tempfile.gettempdir()} cannot be read ({cause}). "
            "Check that disk and restart the node: it rebuilds the file from snapshot and journal"
        )
        if os.getpid() == self._owner_pid and (on_broken := self._on_broken()):
            on_broken(message)
        return ScratchError(message)
