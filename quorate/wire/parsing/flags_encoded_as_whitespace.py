"""Encodes two facts about a payload in whitespace, which JSON decoders ignore.

A trailing space distinguishes an explicit null from an omitted payload. This matters to a task
whose parameter has a default. Payloads stored before this distinction count as omitted.

Whitespace after the opening brace says whether an object is the function's only argument or its
keyword arguments. The submitter knows which, while the worker may have another version of the
function. Unlike a new field, whitespace passes through older nodes and workers. An unmarked object
is interpreted by the signature of the worker's function.
"""

from __future__ import annotations

NO_PAYLOAD = b"null"
EXPLICIT_NULL = b"null "
SINGLE_ARGUMENT = b"{\t \t"  # this object is the one argument
NAMED_ARGUMENTS = b"{ \t "  # these are arguments by name
ARGUMENT_MARKS = (SINGLE_ARGUMENT, NAMED_ARGUMENTS)
MARK_BYTES = 4


def mark_explicit_null(text: bytes) -> bytes:
    """Returns the stored form of a payload from a request, which marks an explicit null."""
    return EXPLICIT_NULL if text == NO_PAYLOAD else text


def with_argument_mark(text: bytes, mark: bytes) -> bytes:
    """Adds `mark` to an unmarked JSON object. Returns any other text unchanged."""
    is_plain = text[:1] == b"{" and text[:MARK_BYTES] not in ARGUMENT_MARKS
    return mark + text[1:] if is_plain else text


def argument_mark_of(text: bytes) -> bytes:
    """Returns the object's opening brace, together with its mark if it has one."""
    return text[:MARK_BYTES] if text[:MARK_BYTES] in ARGUMENT_MARKS else b"{"
