"""The snapshot file format: a header, checksummed chunks and a trailer.

The first chunk holds the cluster's membership, and the others hold the state machine. A file is
written once and validated before every use.
"""

import contextlib
import itertools
import re
import struct
from collections.abc import Callable, Generator, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from cluster.consensus.log.file_system_interface import BufferedReader, FileSystem
from cluster.consensus.members.member_list import (
    MemberList,
    decode_members,
    encode_members,
    initial_members,
)
from cluster.utils.fast_zlib import crc32

MAGIC = b"QRTSNAP1"
FORMAT = 2
HEADER = struct.Struct("<8sI16sQQI")  # magic, format, cluster, index, term, crc
CHUNK = struct.Struct("<II")  # length, crc
TRAILER = struct.Struct("<IIQQI")  # the end mark, chunks crc, chunk count, content bytes, crc
END = 0xFFFFFFFF
CHUNK_BYTES_MAX = 1 << 30
SNAPSHOT_PATTERN = re.compile(r"snap-(\d{20})-(\d{20})\.snap")


class SnapshotFileError(ValueError):
    """The file is not an intact snapshot of this cluster."""


@dataclass(frozen=True)
class SnapshotFile:
    """A finished snapshot file, which covers all entries up to `index`; `term` is that entry's
    term."""

    path: Path
    index: int
    term: int


class ByteWriter(Protocol):
    def write(self, data: bytes, /) -> object: ...


class ByteReader(Protocol):
    def read(self, count: int, /) -> bytes:
        """Read `count` bytes. The result is shorter only at the end of the file."""


def snapshot_file_name(index: int, term: int) -> str:
    return f"snap-{index:020d}-{term:020d}.snap"


def write_snapshot_file(
    file: ByteWriter,
    *,
    cluster: bytes,
    index: int,
    term: int,
    members: MemberList,
    chunks: Iterable[bytes],
    keep_going: Callable[[], bool] = lambda: True,
) -> None:
    """Write a whole snapshot. Raises InterruptedError if `keep_going()` is false between chunks."""
    head = HEADER.pack(MAGIC, FORMAT, cluster, index, term, 0)[:-4]
    file.write(head + struct.pack("<I", crc32(head)))
    total_crc, count, size = 0, 0, 0
    for chunk in itertools.chain((encode_members(members),), chunks):
        if not keep_going():
            raise InterruptedError(
                "the node's process has exited, so its child process stops writing the snapshot"
            )
        if len(chunk) > CHUNK_BYTES_MAX:
            raise OverflowError(
                f"a snapshot chunk of {len(chunk)} bytes is too large to be written"
            )
        crc = crc32(chunk)
        file.write(CHUNK.pack(len(chunk), crc))
        file.write(chunk)
        total_crc = crc32(CHUNK.pack(len(chunk), crc), total_crc)
        count += 1
        size += len(chunk)
    tail = TRAILER.pack(END, total_crc, count, size, 0)[:-4]
    file.write(tail + struct.pack("<I", crc32(tail)))


def write_snapshot_copy(
    file: ByteWriter, cluster: bytes, index: int, term: int, chunks: Iterable[bytes]
) -> None:
    """Write a standalone snapshot with an empty membership, such as for a backup. See
    `read_snapshot_copy`."""
    write_snapshot_file(
        file, cluster=cluster, index=index, term=term, members=initial_members(()), chunks=chunks
    )


def read_chunks(
    storage: FileSystem, path: Path, cluster: bytes, index: int, term: int
) -> Iterator[bytes]:
    """Yields the machine's content, checking every byte; SnapshotFileError on the first damage."""
    all_chunks = _read_all_chunks(storage, path, cluster, index, term)
    next(all_chunks, None)
    yield from all_chunks


def read_snapshot_copy(file: ByteReader) -> tuple[bytes, int, int, Iterator[bytes]]:
    """Read a standalone snapshot, and return (cluster id, index, term, state machine chunks).

    Every byte is checked, and the first damage raises SnapshotFileError.
    """
    data = file.read(HEADER.size)
    if len(data) < HEADER.size:
        raise SnapshotFileError("the header is cut off in the snapshot file")
    _, _, cluster, index, term, _ = HEADER.unpack(data)
    _check_header(data, cluster, index, term)
    all_chunks = _chunks_in(file)
    _members_in(next(all_chunks, b""))
    return cluster, index, term, all_chunks


def read_members(storage: FileSystem, snapshot: SnapshotFile, cluster: bytes) -> MemberList:
    """Return the configuration as of the snapshot. Raises SnapshotFileError if it cannot be
    read."""
    all_chunks = _read_all_chunks(storage, snapshot.path, cluster, snapshot.index, snapshot.term)
    with contextlib.closing(all_chunks):
        return _members_in(next(all_chunks, b""))


def _members_in(chunk: bytes) -> MemberList:
    try:
        return decode_members(chunk)
    except ValueError as error:
        raise SnapshotFileError(str(error)) from error


def _read_all_chunks(
    storage: FileSystem, path: Path, cluster: bytes, index: int, term: int
) -> Generator[bytes]:
    with contextlib.closing(BufferedReader(storage, path)) as file:
        _check_header(file.read(HEADER.size), cluster, index, term)
        yield from _chunks_in(file)


def _chunks_in(file: ByteReader) -> Generator[bytes]:
    total_crc, count, size = 0, 0, 0
    while True:
        head = file.read(CHUNK.size)
        if len(head) < CHUNK.size:
            raise SnapshotFileError("the snapshot is cut off: the file ends too early")
        length, crc = CHUNK.unpack(head)
        if length == END:
            _check_trailer(head + file.read(TRAILER.size), total_crc, count, size)
            return
        if length > CHUNK_BYTES_MAX:
            raise SnapshotFileError("a chunk header is damaged in the snapshot file")
        chunk = file.read(length)
        if len(chunk) < length or crc32(chunk) != crc:
            raise SnapshotFileError(
                f"chunk {count} is damaged in the snapshot file (cut off, or wrong checksum)"
            )
        total_crc = crc32(head, total_crc)
        count += 1
        size += length
        yield chunk


def validate_snapshot(
    storage: FileSystem, path: Path, cluster: bytes, index: int, term: int
) -> None:
    """Reads the file once; raises SnapshotFileError or OSError if it is not intact."""
    all_chunks = _read_all_chunks(storage, path, cluster, index, term)
    _members_in(next(all_chunks, b""))
    for _ in all_chunks:
        pass


def _check_header(data: bytes, cluster: bytes, index: int, term: int) -> None:
    if len(data) < HEADER.size:
        raise SnapshotFileError("the header is cut off in the snapshot file")
    magic, version, stored_cluster, stored_index, stored_term, crc = HEADER.unpack(data)
    if magic != MAGIC or crc != crc32(data[:-4]):
        raise SnapshotFileError(
            "the header is damaged in the snapshot file (wrong signature or checksum)"
        )
    if version != FORMAT:
        raise SnapshotFileError(f"the snapshot's format {version} is unknown to this release")
    if stored_cluster != cluster:
        raise SnapshotFileError(
            "the snapshot cannot be used, because it belongs to another cluster"
        )
    if (stored_index, stored_term) != (index, term):
        raise SnapshotFileError(
            f"the snapshot is not the expected one: it holds index {stored_index}, not {index} "
            f"(its term is {stored_term}, and term {term} was expected)"
        )


def _check_trailer(data: bytes, total_crc: int, count: int, size: int) -> None:
    if len(data) != TRAILER.size:
        raise SnapshotFileError("the snapshot is damaged: the file's trailer has the wrong size")
    _, crc, chunk_count, content_bytes, trailer_crc = TRAILER.unpack(data)
    if trailer_crc != crc32(data[:-4]) or (crc, chunk_count, content_bytes) != (
        total_crc,
        count,
        size,
    ):
        raise SnapshotFileError(
            "the snapshot is damaged: the file does not match the checksum or size in its trailer"
        )
