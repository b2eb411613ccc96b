"""Decodes a long JSON list in chunks, so that other tasks can run in between.

A single decoder call blocks the event loop: 8 MiB of brackets take a tenth of a second. Chunk
boundaries are guessed by searching for the text with which the first item starts. A wrong guess
cuts an item and fails to decode, and the boundary is then found by skipping items one by one.
"""

import re
from collections.abc import Callable

import msgspec

from cluster.machine.base.yielding_generators import Yielding
from cluster.services.base.errors import ProblemError

CHUNK_BYTES = 64 << 10

_ITEM_PREFIX = re.compile(rb'\s*(\{\s*"[^"\\]{1,64}")')
_ERROR_OFFSET = re.compile(r"\(byte (\d+)\)")
_COMMA = 0x2C
_skip_value = msgspec.json.Decoder(msgspec.Raw).decode


def read_in_chunks(
    raw: bytes, start: int, end: int, read: Callable[[bytes], Yielding[None]]
) -> Yielding[None]:
    """Passes the list items between `start` and `end` to `read`, as several shorter JSON lists.

    The range must not start or end with whitespace. For invalid JSON, `read` must raise
    msgspec.DecodeError without side effects. Raises ProblemError.
    """
    first = _ITEM_PREFIX.match(raw, start)
    cut = start - 1
    while cut < end:
        chunk_start = cut + 1
        if chunk_start == end and chunk_start > start:
            message = f"JSON is malformed: trailing comma in array (byte {end})"
            raise ProblemError("invalid_json", message)
        cut = _guess_boundary(raw, chunk_start, end, first[1]) if first is not None else 0
        if cut:
            try:
                yield from read(b"[%b]" % raw[chunk_start:cut])
            except msgspec.DecodeError:
                cut = 0
        if not cut:
            cut = yield from _skip_items(raw, chunk_start, end)
            yield from read(b"[%b]" % raw[chunk_start:cut])
        yield


def _guess_boundary(raw: bytes, chunk_start: int, end: int, item_prefix: bytes) -> int:
    """Guesses the offset of the comma that ends the next chunk. Returns 0 if it has no guess."""
    target_offset = chunk_start + CHUNK_BYTES
    if target_offset >= end:
        return end
    item_offset = raw.find(item_prefix, target_offset, target_offset + 4 * CHUNK_BYTES)
    comma = raw.rfind(b",", chunk_start, item_offset) if item_offset > 0 else -1
    return 0 if comma < 0 or raw[comma + 1 : item_offset].strip() else comma


def _skip_items(raw: bytes, chunk_start: int, end: int) -> Yielding[int]:
    """Skips about one chunk of items. Returns the offset of the following comma, or `end`."""
    text, item_offset = memoryview(raw)[:end], chunk_start
    while item_offset - chunk_start < CHUNK_BYTES:
        try:
            _skip_value(text[item_offset:])
        except msgspec.DecodeError as error:
            # The error's position is the end of the item.
            error_offset = _ERROR_OFFSET.search(str(error))
            item_offset += int(error_offset[1]) if error_offset is not None else 0
            if "trailing characters" not in str(error) or raw[item_offset - 1] != _COMMA:
                message = _ERROR_OFFSET.sub(f"(byte {item_offset})", str(error))
                raise ProblemError("invalid_json", message) from None
        else:
            return end
        yield
    return item_offset - 1
