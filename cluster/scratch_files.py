"""Scratch files: a place on disk for bytes that would otherwise fill a process's memory.

A scratch file is never the only copy of anything. It holds copies of bytes that are in a snapshot
or in the journal, and a restart rebuilds it from those. So it needs no fsync and no recovery. The
files have no names, and the kernel removes them when the process ends, however it ends.

Invariant: bytes in a scratch file are never overwritten, and the file stays open for as long as a
`SpilledBytes` refers to it. A `SpilledBytes` is therefore as immutable as `bytes`. Any thread and
any forked child can read it without a lock. Disk space returns when the last `SpilledBytes` of a
file is gone.
"""

from __future__ import annotations

import _thread
import os
import struct
import tempfile
import threading
import weakref
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import accumulate, chain, repeat
from pathlib import Path
from typing import SupportsBytes

from cluster.fast_zlib import crc32

FILE_BYTES = 64 << 20  # A file takes no further values once it has this size.
WRITE_BYTES = 1 << 20
_CHECKSUM = struct.Struct("<I")  # precedes each value
_LENGTH_BITS = 32
_LENGTH_MASK = (1 << _LENGTH_BITS) - 1

# The descriptors of all scratch files of this process. A forked child must keep them open.
DESCRIPTORS: set[int] = set()


class ScratchError(OSError):
    """A scratch file does not return what was written to it."""


class _File:
    """One open scratch file. `live_bytes` is the part of `size` that a `SpilledBytes` still refers
    to."""

    __slots__ = ("__weakref__", "descriptor", "live_bytes", "scratch", "size")

    def __init__(self, scratch: ScratchFiles, descriptor: int) -> None:
        self.scratch = scratch
        self.descriptor = descriptor
        self.size = self.live_bytes = 0
        DESCRIPTORS.add(descriptor)

    def __del__(self) -> None:
        # Closing frees the file's blocks, which takes too long for the event loop. A finalizer may
        # run while the locks of `threading` are held, so it uses the low-level call.
        with suppress(Exception):  # At exit no thread can start, and the kernel closes the file.
            DESCRIPTORS.discard(self.descriptor)
            _thread.start_new_thread(os.close, (self.descriptor,))


class SpilledBytes:
    """Bytes that are in a scratch file. `len()` needs no disk; `bytes()` reads them."""

    __slots__ = ("_file", "_offset_and_length")

    def __init__(self, file: _File, offset: int, length: int) -> None:
        self._file = file
        self._offset_and_length = (
            offset << _LENGTH_BITS | length
        )  # One number, as there may be millions.
        file.live_bytes += _CHECKSUM.size + length

    def __del__(self) -> None:
        # Without a call in this line, no other thread can run in the middle of it.
        self._file.live_bytes -= (self._offset_and_length & _LENGTH_MASK) + _CHECKSUM.size

    def __len__(self) -> int:
        return self._offset_and_length & _LENGTH_MASK

    def __bytes__(self) -> bytes:
        """Read the value from disk. Raises ScratchError."""
        file, size = self._file, len(self) + _CHECKSUM.size
        try:
            stored = os.pread(file.descriptor, size, self._offset_and_length >> _LENGTH_BITS)
        except OSError as error:
            raise file.scratch.broken(error.strerror or str(error)) from error
        value = stored[_CHECKSUM.size :]
        if len(stored) != size or _CHECKSUM.unpack_from(stored)[0] != crc32(value):
            raise file.scratch.broken(
                "a value that was read back from the scratch file has a wrong checksum"
            )
        return value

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


class ScratchFiles:
    """Writes values to a set of scratch files, in `folder` or else in the system's temporary
    folder. Nothing is created before the first write. `on_broken(why)` is called when a read fails,
    in the thread that reads.
    """

    def __init__(
        self, folder: Path | None = None, on_broken: Callable[[str], object] = lambda why: None
    ) -> None:
        self.folder = folder
        self._on_broken = on_broken
        self._owner_pid = os.getpid()
        self._write_lock = threading.Lock()
        self._files: list[weakref.ref[_File]] = []  # The last one is being filled.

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
        file = self._files[-1]() if self._files else None
        if file is None or file.size >= FILE_BYTES:
            file = self._new_file()
        checksums = map(_CHECKSUM.pack, map(crc32, values))
        data = b"".join(chain.from_iterable(zip(checksums, values, strict=True)))
        written_bytes = 0
        while written_bytes < len(data):
            written_bytes += os.pwrite(
                file.descriptor, memoryview(data)[written_bytes:], file.size + written_bytes
            )
        lengths = [*map(len, values)]
        offsets = accumulate(map(_CHECKSUM.size.__add__, lengths), initial=file.size)
        file.size += len(data)
        return [*map(SpilledBytes, repeat(file), offsets, lengths)]

    def _new_file(self) -> _File:
        with tempfile.TemporaryFile(dir=self.folder, buffering=0) as opened:
            file = _File(self, os.dup(opened.fileno()))
        self._files = [*(each for each in self._files if each() is not None), weakref.ref(file)]
        return file

    def usage(self) -> tuple[int, int]:
        """Return the total size of all files and the size of their garbage, in bytes."""
        files = [file for each in self._files if (file := each()) is not None]
        size = sum([file.size for file in files])
        return size, size - sum([file.live_bytes for file in files])

    def broken(self, cause: str) -> ScratchError:
        """Reports a failed read, and returns the error to raise."""
        message = (
            f"A scratch file in {self.folder or tempfile.gettempdir()} cannot be read ({cause}). "
            "Check that disk and restart the node: it rebuilds the file from snapshot and journal"
        )
        if os.getpid() == self._owner_pid:
            self._on_broken(message)
        return ScratchError(message)
