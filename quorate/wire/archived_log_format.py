"""The format of an archived Raft log: entries, each with the state's digest after applying it.

Nodes write this format next to backups and stream it to log followers, so a received stream can be
saved as a file unchanged.
"""

import struct
import zlib
from collections.abc import Iterator

MAGIC = b"QRTKEPT1"
RECORD_HEADER = struct.Struct(
    "<QIII"
)  # Index, digest, length, and the CRC of index, digest and entry.
SYNC_MARKER = struct.Struct("<Q")  # The index of the last entry that was durable at this point.
ENTRY_BYTES_MAX = 1 << 30


def encode_record(index: int, digest: int, entry: bytes) -> bytes:
    """Encodes one log entry. A digest of 0 means that the digest is unknown."""
    crc = zlib.crc32(entry, zlib.crc32(struct.pack("<QI", index, digest)))
    return RECORD_HEADER.pack(index, digest, len(entry), crc) + entry


def encode_sync_marker(index: int) -> bytes:
    """Encodes a marker that entries up to `index` are durable. Unreadable data before the marker is
    corruption, not a torn write. Earlier releases skip the marker, whose own index is 0."""
    return encode_record(0, 0, SYNC_MARKER.pack(index))


class LogStreamParser:
    """Parses a downloaded Raft log that arrives in arbitrary chunks, to tell the reader up to which
    index it has received complete entries."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._has_read_magic = False

    def feed(self, piece: bytes) -> Iterator[int]:
        """Consumes a chunk and yields the index of each complete record. Raises ValueError if the
        stream is not a log."""
        buffer, start = self._buffer, 0
        buffer += piece
        if not self._has_read_magic and len(buffer) >= len(MAGIC):
            if not buffer.startswith(MAGIC):
                raise ValueError(
                    "the downloaded data is not a stream of Raft log entries: check that the "
                    "address belongs to a Quorate node"
                )
            self._has_read_magic, start = True, len(MAGIC)
        while self._has_read_magic and len(buffer) >= start + RECORD_HEADER.size:
            index, _, length, _ = RECORD_HEADER.unpack_from(buffer, start)
            end = start + RECORD_HEADER.size + length
            if len(buffer) < end:
                break
            yield index or SYNC_MARKER.unpack_from(buffer, start + RECORD_HEADER.size)[0]
            start = end
        del buffer[:start]
