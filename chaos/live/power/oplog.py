"""Reads the log that `recorder.c` writes: the ordered file operations of several processes.

A position in the log serves as a timestamp. A response that was received at some position can
depend only on earlier records.
"""

import os
import struct
from collections.abc import Iterator, Mapping
from enum import IntEnum, IntFlag
from pathlib import Path
from typing import NamedTuple

import msgspec

from chaos.live.power.build_recorder import recorder

HEAD = struct.Struct("<IIHHIQQ")  # magic, bytes, kind, flags, task, inode, offset
MAGIC = 0x51524450
MAGIC_BYTES = struct.pack("<I", MAGIC)


class Kind(IntEnum):
    OPEN = 1  # with permission to create or truncate the file
    WRITE = 2
    SIZE = 3
    GROW = 4
    RENAME = 5
    LINK = 6
    REMOVE = 7
    FOLDER = 8
    SYNC_BEGINS = 9
    SYNC_ENDED = 10
    MAPPED = 11
    IMAGE = 12  # written by `put_image`: the record holds a machine's whole disk


class How(IntFlag):
    TRUNCATED = 1
    NAMELESS = 2
    EXCHANGED = 4


class Record(NamedTuple):
    end: int  # the position of the next record
    kind: int
    how: int
    task: int
    inode: int
    offset: int
    data: bytes


class Found(msgspec.Struct, array_like=True):
    """A file or folder in a disk image. `path` is relative to the root of all machines."""

    path: str
    inode: int
    is_folder: bool
    size: int = 0
    data: bytes = b""  # without trailing zeros


class OperationLog:
    """`root` holds one folder per machine. Processes that are started with `env` are recorded."""

    def __init__(self, root: Path, file: Path) -> None:
        self.root = root.resolve()
        self.path = file.resolve()

    def begin(self) -> None:
        """Restarts the log with an image of each disk. No recorded process may be running."""
        self.path.unlink(missing_ok=True)
        self.path.touch()
        for machine in sorted(self.root.iterdir()):
            self.put_image(machine.name)

    @property
    def env(self) -> Mapping[str, str]:
        """The environment that turns recording on. May raise NoRecorderError."""
        return {
            "LD_PRELOAD": str(recorder()),
            "QUORATE_DISK_ROOT": str(self.root),
            "QUORATE_DISK_LOG": str(self.path),
        }

    def now(self) -> int:
        """Returns the log's end, which comes after every operation that has been observed."""
        return self.path.stat().st_size

    def put_image(self, machine: str) -> None:
        """Logs the current content of the machine's folder as its new, fully durable disk."""
        found = []
        for folder, _, files in os.walk(self.root / machine):
            place = Path(folder)
            found.append(Found(self._name(place), place.stat().st_ino, True))
            for path in map(place.joinpath, files):
                data = path.read_bytes()
                inode = path.stat().st_ino
                found.append(Found(self._name(path), inode, False, len(data), data.rstrip(b"\0")))
        content = msgspec.msgpack.encode(found)
        size = HEAD.size + len(content)
        head = HEAD.pack(MAGIC, size, Kind.IMAGE, 0, 0, 0, 0)
        descriptor = os.open(self.path, os.O_WRONLY | os.O_APPEND)
        try:
            written = os.writev(descriptor, [head, content])
        finally:
            os.close(descriptor)
        if written != size:
            raise OSError(f"{self.path}: only {written} of {size} bytes were written")

    def _name(self, path: Path) -> str:
        return str(path.relative_to(self.root))

    def read(self, start: int = 0) -> Iterator[Record]:
        """Yields the records from `start` on, skipping partial records of killed processes."""
        with self.path.open("rb") as file:
            file.seek(start)
            data = file.read()
        at = 0
        while at + HEAD.size <= len(data):
            magic, size, kind, how, task, inode, offset = HEAD.unpack_from(data, at)
            end = at + size
            is_whole = end == len(data) or data[end : end + 4] == MAGIC_BYTES
            if magic != MAGIC or not is_whole:
                at = data.find(MAGIC_BYTES, at + 1)
                if at < 0:
                    return
                continue
            yield Record(start + end, kind, how, task, inode, offset, data[at + HEAD.size : end])
            at = end
