"""Limits the nesting depth of payloads and outputs. One value that is too deep for a client's JSON
decoder would make a whole list of jobs unreadable."""

import msgspec

NESTED_MAX = 500
BODY_NESTED_MAX = 900  # For a whole request. Some Python versions decode no more.
SHALLOW_BYTES = 2 * NESTED_MAX  # A text this short cannot be too deep.
STRETCH = 64  # The number of brackets that are counted at once.

_BRACES_TO_BRACKETS = bytes.maketrans(b"{}", b"[]")
_IGNORED_BYTES = bytes(set(range(256)) - set(b'[]{}"'))
_check_json = msgspec.json.Decoder(msgspec.Raw).decode


def is_too_deep(text: bytes, most: int = NESTED_MAX) -> bool:
    """Returns whether valid JSON is nested more than `most` levels deep. It counts STRETCH brackets
    at a time, and so may miss an excess of up to half that many levels. An exact check would take
    thirty times as long.

    The state machine calls this, so any change to its results needs a feature level.
    """
    if len(text) <= SHALLOW_BYTES or text.count(b"[") + text.count(b"{") <= most:
        return False
    brackets, depth = _brackets(text), 0
    for start in range(0, len(brackets), STRETCH):
        stretch = brackets[start : start + STRETCH]
        depth += 2 * stretch.count(b"[") - len(stretch)
        if depth > most:
            return True
    return False


def is_too_deep_if_json(text: bytes) -> bool:
    """Returns whether `text` is JSON and too deeply nested. Invalid JSON gives False."""
    if not is_too_deep(text):
        return False
    try:
        _check_json(text)
    except msgspec.DecodeError:
        return False
    except RecursionError:
        pass
    return True


def _brackets(text: bytes) -> bytes:
    """Returns the brackets and braces outside of strings, all converted to square brackets."""
    if b"\\" in text:
        text = text.replace(b"\\\\", b"").replace(b'\\"', b"")
    marks = text.translate(_BRACES_TO_BRACKETS, _IGNORED_BYTES).replace(b'""', b"")
    return b"".join(marks.split(b'"')[::2]) if b'"' in marks else marks
