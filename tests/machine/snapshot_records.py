"""Reads and builds the records of a snapshot."""

import struct

import msgspec

LENGTH = struct.Struct("<I")


def records(data: bytes) -> list[tuple[str, bytes]]:
    """Splits a snapshot into (section, record) pairs. Each record includes its length prefix."""
    found, at = [], 0
    while at < len(data):
        (length,) = LENGTH.unpack_from(data, at)
        record = data[at : at + LENGTH.size + length]
        found.append((msgspec.msgpack.decode(record[LENGTH.size :])[0], record))
        at += len(record)
    return found


def record(section: str, body: object) -> bytes:
    encoded = msgspec.msgpack.encode((section, body))
    return LENGTH.pack(len(encoded)) + encoded
