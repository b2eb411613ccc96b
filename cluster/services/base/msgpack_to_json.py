"""Converts a MessagePack body to JSON text in chunks.

The rest of the node handles only JSON payloads. Converting 8 MiB at once would block the event loop
for most of a second, so a large document is split between its items, which are found without
decoding them.
"""

from binascii import b2a_base64
from collections.abc import Generator
from io import BytesIO

import msgpack
import msgspec

from cluster.services.base.errors import ProblemError

CHUNK_BYTES, ITEMS_AT_ONCE = 16 << 10, 4_096
BYTES_AT_ONCE = 3 << 18  # a multiple of 3, so base64 chunks need no padding
BIN_HEADER_BYTES = {b"\xc4": 2, b"\xc5": 3, b"\xc6": 5}  # header length by `bin` type byte
ARRAY, MAP = "[]", "{}"

_encode = msgspec.json.Encoder().encode
_decode = msgspec.msgpack.Decoder().decode


def to_json(raw: bytes) -> Generator[None, None, bytes]:
    """Converts a document to JSON. Bytes become base64, NaN becomes null, and numeric keys become
    strings. Yields so that other tasks can run. Raises ProblemError."""
    text = BytesIO()  # Joining many MiB of parts at the end would be slow.
    yield from _write(text, raw)
    return text.getvalue()


def _write(text: BytesIO, raw: bytes) -> Generator[None]:
    shape = _shape(raw)
    if len(raw) <= CHUNK_BYTES or not shape:
        header_bytes = BIN_HEADER_BYTES.get(raw[:1], 0)
        if (
            len(raw) > BYTES_AT_ONCE
            and int.from_bytes(raw[1:header_bytes], "big") == len(raw) - header_bytes
        ):
            yield from _write_bytes(text, raw, header_bytes)
        else:
            text.write(_convert_whole(raw))
        return
    try:
        size = yield from _write_in_chunks(text, raw, shape)
    except msgpack.OutOfData:
        raise _not_msgpack_error("Input data was truncated") from None
    except msgpack.StackError:
        raise ProblemError("validation", "the body is nested too deeply", pointer="") from None
    except msgpack.FormatError:
        raise _not_msgpack_error(
            "the data contains a byte that begins no MessagePack value"
        ) from None
    if size != len(raw):
        raise _not_msgpack_error(f"trailing characters (byte {size})")


def _write_bytes(text: BytesIO, raw: bytes, header_bytes: int) -> Generator[None]:
    text.write(b'"')
    for start in range(header_bytes, len(raw), BYTES_AT_ONCE):
        text.write(b2a_base64(raw[start : start + BYTES_AT_ONCE], newline=False))
        yield
    text.write(b'"')


def _write_in_chunks(text: BytesIO, raw: bytes, shape: str) -> Generator[None, None, int]:
    """Converts an array or map in chunks, and returns the offset of its end."""
    parser = msgpack.Unpacker(max_buffer_size=len(raw))
    parser.feed(raw)
    is_map = shape == MAP
    count = parser.read_map_header() if is_map else parser.read_array_header()
    text.write(shape[:1].encode())
    comma = b""
    chunk_start = end = int(parser.tell())
    items = 0  # the items between `chunk_start` and `end`
    for _ in range(count):
        item_start = end
        if is_map:
            parser.skip()
        value_start = parser.tell()
        parser.skip()
        end = int(parser.tell())
        if end - chunk_start <= CHUNK_BYTES and items < ITEMS_AT_ONCE:
            items += 1
            continue
        if items:
            text.write(comma + _convert_items(raw[chunk_start:item_start], items, shape))
            comma = b","
            yield
        chunk_start, items = item_start, 1
        if end - value_start > CHUNK_BYTES:
            name = (
                _convert_items(raw[item_start:value_start] + b"\xc0", 1, MAP)[: -len(b"null")]
                if is_map
                else b""
            )
            text.write(comma + name)
            yield from _write(text, raw[value_start:end])
            comma = b","
            yield
            chunk_start, items = end, 0
    if items:
        text.write(comma + _convert_items(raw[chunk_start:end], items, shape))
    text.write(shape[1:].encode())
    return end


def _shape(raw: bytes) -> str:
    """Returns ARRAY or MAP according to the document's first byte, or "" for a scalar."""
    kind = raw[0] if raw else 0
    if 0x90 <= kind <= 0x9F or kind in (0xDC, 0xDD):
        return ARRAY
    return MAP if 0x80 <= kind <= 0x8F or kind in (0xDE, 0xDF) else ""


def _convert_items(packed: bytes, count: int, shape: str) -> bytes:
    """Converts `count` packed items to JSON, without the enclosing brackets."""
    kind = 0xDF if shape == MAP else 0xDD
    return _convert_whole(b"%c%b%b" % (kind, count.to_bytes(4, "big"), packed))[1:-1]


def _convert_whole(raw: bytes) -> bytes:
    try:
        return _encode(_decode(raw))
    except msgspec.DecodeError as error:
        raise _not_msgpack_error(str(error)) from None
    except (TypeError, ValueError, RecursionError) as error:
        raise ProblemError(
            "validation", f"the body cannot be converted to JSON: {error}", pointer=""
        ) from None


def _not_msgpack_error(why: str) -> ProblemError:
    return ProblemError("invalid_json", f"the body is not MessagePack: {why}")
