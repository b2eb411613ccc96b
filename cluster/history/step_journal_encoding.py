"""Encodes and decodes a step journal one record at a time, because it may have 64 MiB.

The stored form is one `Function` as MessagePack in one zlib stream, which earlier releases decode
whole. The decoder relies on the order of the first three fields of `Function` and of `Record`.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator
from io import BufferedReader, BytesIO
from typing import Any

from msgspec import DecodeError, Struct, msgpack
from msgspec.structs import replace

from cluster.machine.base.cold_values import encode_with_values
from cluster.machine.durable.step_journal import LARGE_VALUE_BYTES, Function, Record
from cluster.utils.fast_zlib import DecompressingReader, compressobj

COMPRESSION_LEVEL = 1  # zlib level; the data is mostly text, and some is encrypted
WHOLE_BYTES_MAX = 1 << 20  # A journal up to this size is encoded and decoded at once.

EMPTY_ARRAY, EMPTY_BYTES, ARRAY_32, BYTES_32 = b"\x90", b"\xc4\x00", b"\xdd", b"\xc6"
# By MessagePack type, the width of the length that follows it: bytes, texts and arrays.
_LENGTH_WIDTHS = {0xC4: 1, 0xC5: 2, 0xC6: 4, 0xD9: 1, 0xDA: 2, 0xDB: 4, 0xDC: 2, 0xDD: 4}

Read = Callable[[int], bytes]

_decode_function = msgpack.Decoder(Function).decode
_decode_record = msgpack.Decoder(Record).decode


class OmittedValue(Struct, frozen=True, gc=False):
    """Stands for the value of the record at `position`, which `decode` has left out."""

    position: int
    length: int

    def __len__(self) -> int:
        return self.length


def encode(function: Function) -> Iterator[bytes]:
    """Yields the stored form in parts."""
    compressor = compressobj(COMPRESSION_LEVEL)
    yield from map(compressor.compress, _uncompressed_parts(function))
    yield compressor.flush()


def _uncompressed_parts(function: Function) -> Iterator[bytes]:
    records = function.records
    outline = BytesIO(encode_with_values(replace(function, records=())))
    yield _read_head(outline.read)[0] + _read_scalar(outline.read)
    yield ARRAY_32 + len(records).to_bytes(4)
    yield from map(encode_with_values, records)
    yield outline.read().removeprefix(EMPTY_ARRAY)


def decode(read_compressed: Read, wanted: Container[int]) -> Function:
    """Decodes the stored form. In a large journal, each large value becomes an `OmittedValue`,
    unless its record's position is in `wanted`. Raises zlib.error or MsgspecError if damaged."""
    stream = BufferedReader(DecompressingReader(read_compressed))
    start = BytesIO(stream.read(WHOLE_BYTES_MAX))
    if not stream.peek():
        return _decode_function(start.getvalue())

    def read(size: int) -> bytes:
        data = start.read(size)
        data += stream.read(size - len(data))
        if len(data) < size:
            raise DecodeError("the step journal is cut off")
        return data

    before_records = _read_head(read)[0] + _read_scalar(read)
    _, count = _read_head(read)
    records = tuple(_read_record(read, position, wanted) for position in range(count))
    outline = before_records + EMPTY_ARRAY + start.read() + stream.read()
    return replace(_decode_function(outline), records=records)


def _read_record(read: Read, position: int, wanted: Container[int]) -> Record:
    head, field_count = _read_head(read)
    name, kind = _read_scalar(read), _read_scalar(read)
    value: Any = read(_read_head(read)[1])
    if len(value) >= LARGE_VALUE_BYTES and position not in wanted:
        value = OmittedValue(position, len(value))
    rest = [_read_scalar(read) for _ in range(field_count - 3)]
    record = _decode_record(b"".join([head, name, kind, EMPTY_BYTES, *rest]))
    return replace(record, value=value)


def _read_scalar(read: Read) -> bytes:
    head, length = _read_head(read)
    return head + read(length)


def _read_head(read: Read) -> tuple[bytes, int]:
    """Returns the head of a MessagePack value, and the number of bytes or elements that follow."""
    head = read(1)
    code = head[0]
    if code in _LENGTH_WIDTHS:
        length = read(_LENGTH_WIDTHS[code])
        return head + length, int.from_bytes(length)
    if 0x90 <= code <= 0x9F:  # a short array
        return head, code - 0x90
    if 0xA0 <= code <= 0xBF:  # a short text
        return head, code - 0xA0
    if 0xCC <= code <= 0xD3:  # an integer of 1, 2, 4 or 8 bytes
        return head, 1 << (code & 3)
    return head, 0
