"""The journal's binary format: segment headers, checksummed batches and their records.

One stream carries entries, term and vote, so they cannot be reordered against each other (see
openraft, docs/protocol/io_ordering). A truncation is written as a record and never rewrites a file.
This module does no I/O.
"""

import struct
from collections.abc import Iterator
from dataclasses import dataclass

from cluster.utils.fast_zlib import crc32

FORMAT_VERSION = 1
SEGMENT_MAGIC = b"QRTSEG1\n"
SEGMENT_HEADER = struct.Struct("<8sIQ8s16sI")  # magic, version, sequence, nonce, cluster, crc
BATCH_HEADER = struct.Struct("<8sIQI")  # nonce of the segment, body length, sequence, crc
BATCH_CRC_COVERED_BYTES = 20  # bytes of the batch header that its CRC covers
RECORD = struct.Struct("<BQQI")  # kind, a, b, payload length
BODY_BYTES_MAX = (1 << 32) - 1

ENTRY = 1  # a=index b=term payload=command
HARD_STATE = 2  # a=term b=1 if voted, payload=vote
TRUNCATE = 3  # a=first removed index b=term of the entry before it
RESET = 4  # a=index b=term: the log is empty and continues after this point
BASE = 5  # a=index b=term: where the log stood when this segment began


@dataclass(frozen=True)
class SegmentHeader:
    sequence: int
    nonce: bytes
    cluster: bytes

    def encode(self) -> bytes:
        head = SEGMENT_HEADER.pack(
            SEGMENT_MAGIC, FORMAT_VERSION, self.sequence, self.nonce, self.cluster, 0
        )[:-4]
        return head + struct.pack("<I", crc32(head))

    @staticmethod
    def decode(data: bytes) -> SegmentHeader | None:
        """Parse a header. Return None if it is incomplete, damaged or of another format."""
        if len(data) < SEGMENT_HEADER.size:
            return None
        magic, version, sequence, nonce, cluster, crc = SEGMENT_HEADER.unpack_from(data)
        intact = crc == crc32(data[: SEGMENT_HEADER.size - 4])
        if magic != SEGMENT_MAGIC or version != FORMAT_VERSION or not intact:
            return None
        return SegmentHeader(sequence, nonce, cluster)


def encode_record(kind: int, a: int, b: int, payload: bytes = b"") -> list[bytes]:
    """Encode a record as a list of buffers, without copying the payload."""
    head = RECORD.pack(kind, a, b, len(payload))
    return [head, payload] if payload else [head]


def encode_hard_state(term: int, vote: str | None) -> list[bytes]:
    return encode_record(HARD_STATE, term, 0 if vote is None else 1, (vote or "").encode())


def frame_batch(nonce: bytes, sequence: int, parts: list[bytes]) -> list[bytes]:
    """Puts the CRC'd header before the parts; hashing large parts releases the GIL."""
    size = sum(map(len, parts))
    if size > BODY_BYTES_MAX:
        raise OverflowError(f"a journal batch of {size} bytes is too large to be written")
    head = BATCH_HEADER.pack(nonce, size, sequence, 0)[:BATCH_CRC_COVERED_BYTES]
    crc = crc32(head)
    for part in parts:
        crc = crc32(part, crc)
    return [head + struct.pack("<I", crc), *parts]


def batch_at(
    data: memoryview, offset: int, nonce: bytes, *, checked: bool = True
) -> tuple[int, memoryview] | None:
    """Return (sequence, body) of the intact batch that starts at `offset`, or None."""
    if offset + BATCH_HEADER.size > len(data):
        return None
    stored_nonce, size, sequence, crc = BATCH_HEADER.unpack_from(data, offset)
    start = offset + BATCH_HEADER.size
    if stored_nonce != nonce or start + size > len(data):
        return None
    body = data[start : start + size]
    if checked and crc32(body, crc32(data[offset : offset + BATCH_CRC_COVERED_BYTES])) != crc:
        return None
    return sequence, body


def any_batch_after(data: bytes, offset: int, nonce: bytes) -> int | None:
    """Return the offset of an intact batch after `offset`, if any. Such a batch shows that the
    damage at `offset` is not a torn final write."""
    view = memoryview(data)
    position = data.find(nonce, offset + 1)
    while position != -1:
        if batch_at(view, position, nonce) is not None:
            return position
        position = data.find(nonce, position + 1)
    return None


def records_in(body: memoryview) -> Iterator[tuple[int, int, int, bytes]]:
    """Yield (kind, a, b, payload) for each record. Raises ValueError if the records do not fill the
    body exactly."""
    offset = 0
    while offset < len(body):
        if offset + RECORD.size > len(body):
            raise ValueError(
                "the journal is corrupt: a record header is cut off inside a batch with a valid "
                "checksum"
            )
        kind, a, b, size = RECORD.unpack_from(body, offset)
        offset += RECORD.size
        if offset + size > len(body):
            raise ValueError(
                "the journal is corrupt: a record is cut off inside a batch with a valid checksum"
            )
        yield kind, a, b, bytes(body[offset : offset + size])
        offset += size
