"""Converts a MessagePack body to JSON text in chunks.

The rest of the node handles only JSON payloads. Converting 8 MiB at once would block the event loop
for most of a second, so a large document is split between its items, which are found without
decoding them.
"""

from __future__ import annotations

from binascii import b2a_base64
from collections.abc import Generator
from io import BytesIO

import msgpack
import msgspec

from cluster.api.errors import ProblemError

CHUNK_BYTES, ITEMS_AT_ONCE = 16 << 10, 4_096
BYTES_AT_ONCE = 3 << 18  # a multiple of 3, so base64 chunks need no padding
HEADS = {b"\xc4": 2, b"\xc5": 3, b"\xc6": 5}  # header length by `bin` type byte
ARRAY, MAP = "[]", "{}"

_encode = msgspec.json.Encoder().encode
_decode = msgspec.msgpack.Decoder().decode


def to_json(raw: bytes) -> Generator[None, None, bytes]:
    """Converts a document to JSON. Bytes become base64, NaN becomes null, and numeric keys become
    strings. Yields so that other tasks can run. Raises ProblemError."""
    text = BytesIO()  # Joining many MiB of parts at the end would be slow.
    yield from _write(text, raw)
    return text.getvalue()


def _write(text: BytesIO, raw: bytes) -> Generator[None, None, None]:
    shape = _shape(raw)
    if len(raw) <= CHUNK_BYTES or not shape:
        head = HEADS.get(raw[:1], 0)
        if len(raw) > BYTES_AT_ONCE and int.from_bytes(raw[1:head], "big") == len(raw) - head:
            yield from _write_bytes(text, raw, head)
        else:
            text.write(_at_once(raw))
        return
    try:
        size = yield from _cut(text, raw, shape)
    except msgpack.OutOfData:
        raise _no_document("Input data was truncated") from None
    except msgpack.StackError:
        raise ProblemError("validation", "the body is nested too deeply", pointer="") from None
    except msgpack.FormatError:
        raise _no_document("the data contains a byte that begins no MessagePack value") from None
    if size != len(raw):
        raise _no_document(f"trailing characters (byte {size})")


def _write_bytes(text: BytesIO, raw: bytes, head: int) -> Generator[None, None, None]:
    text.write(b'"')
    for start in range(head, len(raw), BYTES_AT_ONCE):
        text.write(b2a_base64(raw[start : start + BYTES_AT_ONCE], newline=False))
        yield
    text.write(b'"')


def _cut(text: BytesIO, raw: bytes, shape: str) -> Generator[None, None, int]:
    """Converts an array or map in chunks, and returns the offset of its end."""
    parser = msgpack.Unpacker(max_buffer_size=len(raw))
    parser.feed(raw)
    is_map = shape == MAP
    count = parser.read_map_header() if is_map else parser.read_array_header()
    text.write(shape[:1].encode())
    comma = b""
    start = end = int(parser.tell())
    items = 0  # the items between `start` and `end`
    for _ in range(count):
        begin = end
        if is_map:
            parser.skip()
        value = parser.tell()
        parser.skip()
        end = int(parser.tell())
        if end - start <= CHUNK_BYTES and items < ITEMS_AT_ONCE:
            items += 1
            continue
        if items:
            text.write(comma + _items(raw[start:begin], items, shape))
            comma = b","
            yield
        start, items = begin, 1
        if end - value > CHUNK_BYTES:
            name = _items(raw[begin:value] + b"\xc0", 1, MAP)[: -len(b"null")] if is_map else b""
            text.write(comma + name)
            yield from _write(text, raw[value:end])
            comma = b","
            yield
            start, items = end, 0
    if items:
        text.write(comma + _items(raw[start:end], items, shape))
    text.write(shape[1:].encode())
    return end


def _shape(raw: bytes) -> str:
    """Returns ARRAY or MAP according to the document's first byte, or "" for a scalar."""
    kind = raw[0] if raw else 0
    if 0x90 <= kind <= 0x9F or kind in (0xDC, 0xDD):
        return ARRAY
    return MAP if 0x80 <= kind <= 0x8F or kind in (0xDE, 0xDF) else ""


def _items(packed: bytes, count: int, shape: str) -> bytes:
    """Converts `count` packed items to JSON, without the enclosing brackets."""
    kind = 0xDF if shape == MAP else 0xDD
    return _at_once(b"%c%b%b" % (kind, count.to_bytes(4, "big"), packed))[1:-1]


def _at_once(raw: bytes) -> bytes:
    try:
        return _encode(_decode(raw))
    except msgspec.DecodeError as error:
        raise _no_document(str(error)) from None
    except (TypeError, ValueError, RecursionError) as error:
        raise ProblemError(
            "validation", f"the body cannot be converted to JSON: {error}", pointer=""
        ) from None


def _no_document(why: str) -> ProblemError:
    return ProblemError("invalid_json", f"the body is not MessagePack: {why}")
