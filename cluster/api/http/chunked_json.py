"""Decodes a long JSON list in chunks, so that other tasks can run in between.

A single decoder call blocks the event loop: 8 MiB of brackets take a tenth of a second. Chunk
boundaries are guessed by searching for the text with which the first item starts. A wrong guess
cuts an item and fails to decode, and the boundary is then found by skipping items one by one.
"""

from __future__ import annotations

import re
from collections.abc import Callable

import msgspec

from cluster.api.errors import ProblemError
from cluster.machine.base.yielding_generators import Steps

CHUNK_BYTES = 256 << 10

_BEGINNING = re.compile(rb'\s*(\{\s*"[^"\\]{1,64}")')
_PLACE = re.compile(r"\(byte (\d+)\)")
_COMMA = 0x2C
_pass_over = msgspec.json.Decoder(msgspec.Raw).decode


def read_in_chunks(
    raw: bytes, start: int, end: int, read: Callable[[bytes], Steps[None]]
) -> Steps[None]:
    """Passes the list items between `start` and `end` to `read`, as several shorter JSON lists.

    The range must not start or end with whitespace. For invalid JSON, `read` must raise
    msgspec.DecodeError without side effects. Raises ProblemError.
    """
    first = _BEGINNING.match(raw, start)
    cut = start - 1
    while cut < end:
        at = cut + 1
        if at == end and at > start:
            message = f"JSON is malformed: trailing comma in array (byte {end})"
            raise ProblemError("invalid_json", message)
        cut = _guess(raw, at, end, first[1]) if first is not None else 0
        if cut:
            try:
                yield from read(b"[%b]" % raw[at:cut])
            except msgspec.DecodeError:
                cut = 0
        if not cut:
            cut = yield from _pass_items(raw, at, end)
            yield from read(b"[%b]" % raw[at:cut])
        yield


def _guess(raw: bytes, at: int, end: int, beginning: bytes) -> int:
    """Guesses the offset of the comma that ends the next chunk. Returns 0 if it has no guess."""
    wanted = at + CHUNK_BYTES
    if wanted >= end:
        return end
    found = raw.find(beginning, wanted, wanted + CHUNK_BYTES)
    comma = raw.rfind(b",", at, found) if found > 0 else -1
    return 0 if comma < 0 or raw[comma + 1 : found].strip() else comma


def _pass_items(raw: bytes, at: int, end: int) -> Steps[int]:
    """Skips about one chunk of items. Returns the offset of the following comma, or `end`."""
    text, item = memoryview(raw)[:end], at
    while item - at < CHUNK_BYTES:
        try:
            _pass_over(text[item:])
        except msgspec.DecodeError as error:
            # The error's position is the end of the item.
            place = _PLACE.search(str(error))
            item += int(place[1]) if place is not None else 0
            if "trailing characters" not in str(error) or raw[item - 1] != _COMMA:
                message = _PLACE.sub(f"(byte {item})", str(error))
                raise ProblemError("invalid_json", message) from None
        else:
            return end
        yield
    return item - 1
