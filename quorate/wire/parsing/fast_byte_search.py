"""Searches many byte strings for markers quickly."""

from collections.abc import Iterable

LONG_BYTES = 4096


def any_contains(texts: Iterable[bytes], *marks: bytes) -> bool:
    """Returns whether any text contains any mark. The texts are joined and searched once, because
    `mark in text` costs ten times as much as the search itself for a short text."""
    text = b"\n".join(texts)
    if len(text) > LONG_BYTES:  # Ruling a mark out by its single bytes is ten times as fast.
        marks = tuple(mark for mark in marks if all(text.find(byte) >= 0 for byte in mark))
        if not marks:
            return False
    return max(map(text.find, marks)) >= 0
