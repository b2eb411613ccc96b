"""Finds the new part of a text that grows at the end and is trimmed at the start, like a job
log."""

import re
from zlib import crc32

TAIL_CHARS = 500  # The length of the suffix that identifies a position.


def appended_text(before: str, now: str) -> str:
    """Returns the text that was appended to `before` to give `now`."""
    if now.startswith(before):
        return now[len(before) :]
    tail = before[-TAIL_CHARS:]
    at = now.find(tail)
    return now if at < 0 else now[at + len(tail) :]


def end_cursor(text: str) -> str:
    """Returns a cursor for the current end of `text`, made of its length and a checksum.
    `text_after_cursor` takes the cursor to find what was appended later."""
    return f"{len(text)}.{_checksum(text, len(text), len(text)):x}"


def text_after_cursor(known: str, now: str) -> str:
    """Returns the part of `now` that follows the cursor `known`, which comes from `end_cursor`.
    Returns all of `now` if that position is not found."""
    length, _, checksum_text = known.partition(".")
    try:
        size, expected_checksum = int(length), int(checksum_text, 16)
    except ValueError:
        return now
    if size <= len(now) and _checksum(now, size, size) == expected_checksum:
        return now[size:]
    ends = (*(found.start() for found in re.finditer("\n", now)), len(now))
    return next((now[end:] for end in ends if _checksum(now, end, size) == expected_checksum), now)


def _checksum(text: str, end: int, size: int) -> int:
    """Returns the checksum of up to TAIL_CHARS characters before `end`, which identifies a position
    in the text. `size` is the text's length when the cursor was made."""
    tail = text[max(end - min(size, TAIL_CHARS), 0) : end]
    return crc32(tail.encode(errors="surrogatepass"))
