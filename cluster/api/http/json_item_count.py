"""Counts the items of a JSON body without decoding them.

A decoder allocates objects before it checks their number. A few MiB of empty objects would block
the event loop for seconds, and their memory would not be returned.
"""

from __future__ import annotations

import re
from collections.abc import Generator, Iterator, Mapping

import msgspec

COMMA, QUOTE = b',"'
DEPTH_MAX = 1_000  # no decoder goes deeper
FIELDS_MAX = 1_000  # per request; the largest request type has about fifty
MARKS_AT_ONCE, BYTES_AT_ONCE = 4_096, 512 << 10  # work between yields
HEAD_BYTES = 64 * 1024  # the sample from which the item size is estimated
# The usual separators between two objects in a JSON list.
BETWEEN = (b"},{", b"}, {", b"},\n", b"},\r")
# These match up to the next punctuation mark or the end of a string, in bounded steps.
_MARK = re.compile(rb'[^"\[\]{},]{0,16384}+(["\[\]{},]?)')
_TEXT = re.compile(rb'[^"\\]{0,16384}+(?:\\.[^"\\]{0,99}+){0,16}+("?)', re.DOTALL)
_decode_text = msgspec.json.Decoder(str).decode


def has_far_more(raw: bytes, maximum: int) -> Generator[None, None, bool]:
    """Returns whether the list is so far above `maximum` items that decoding it would be slow. For
    an ordinary body, only its beginning is scanned."""
    head, parts = raw[:HEAD_BYTES], len(raw) / HEAD_BYTES
    if parts < 2 or sum(map(head.count, BETWEEN)) * parts < 2 * maximum:
        return False  # Most bodies have no nested lists of objects.
    return (yield from has_more(head, int(2 * maximum / parts))) and (
        yield from has_more(raw, maximum)
    )


def has_more(raw: bytes, maximum: int) -> Generator[None, None, bool]:
    """Returns whether the top-level list, or a list in the top-level object, has more than
    `maximum` items. Stops scanning as soon as it knows."""
    if raw.count(b",") < maximum:
        return False
    commas, inside = 0, 1 if raw[:HEAD_BYTES].lstrip()[:1] == b"[" else 2
    for mark, _, _, depth in _marks(raw):
        if not mark:
            yield
        elif mark == COMMA and depth == inside:
            commas += 1
            if commas >= maximum:
                return True
    return False


def crowded_field(raw: bytes, most: Mapping[str, int]) -> Generator[None, None, str | None]:
    """Returns the first field with more items than `most` allows, or None. Returns "" if the object
    itself has too many fields, counting duplicates."""
    fields, commas, name = 0, 0, None
    if raw[:HEAD_BYTES].lstrip()[:1] != b"{":
        return None
    for mark, start, end, depth in _marks(raw):
        if not mark:
            yield
        elif mark == QUOTE and depth == 1 and name is None:
            try:
                name, commas = _decode_text(raw[start:end]), 0
            except msgspec.DecodeError:
                return None  # The decoder will fail here too.
        elif mark == COMMA and depth == 1:
            fields, name = fields + 1, None
            if fields >= FIELDS_MAX:
                return ""
        elif mark == COMMA and depth == 2:
            commas += 1
            if name is not None and commas >= most.get(name, len(raw)):
                return name
    return None


def _marks(raw: bytes) -> Iterator[tuple[int, int, int, int]]:
    """Yields (mark, start, end, depth) for each comma and string in a JSON text. A tuple of zeros
    tells the caller to let other tasks run."""
    is_text, at, last_yield_at, begun, depth = False, 0, 0, 0, 0
    for count in range(len(raw)):
        if count % MARKS_AT_ONCE == 0 or at - last_yield_at > BYTES_AT_ONCE:
            last_yield_at = at
            yield 0, 0, 0, 0
        found = (_TEXT if is_text else _MARK).match(raw, at)
        if found is None or found.end() == at or depth > DEPTH_MAX:
            return
        at = found.end()
        if not found[1]:
            continue  # A long run is matched in several steps.
        mark = raw[at - 1]
        if is_text:
            is_text = False
            yield QUOTE, begun, at, depth
        elif mark == QUOTE:
            is_text, begun = True, at - 1
        elif mark == COMMA:
            yield COMMA, at - 1, at, depth
        else:
            depth += 1 if mark in b"[{" else -1
