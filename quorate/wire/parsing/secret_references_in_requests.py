"""Explicit references to secrets in requests: `{secret:stripe:MARKER}` inside a payload's string.

An application often puts other people's JSON into a payload, so a fixed form such as `{"$secret":
"stripe"}` could be forged by anybody who can send it data. A reference therefore contains a random
marker, which the sender chooses and names outside the body, in a header. Like a MIME boundary, the
marker is trusted because the data's author cannot know it.

`resolved_request` rewrites such references to the stored spelling (see `stored_secret_references`),
so the marker is never stored. The node does that for HTTP clients. The Python client does it before
it sends a request, and then sends VERBATIM in the header.
"""

import re

import msgspec
from msgspec import Raw

from .stored_secret_references import (
    DEPTH_MAX,
    EXPLICIT_SECRET,
    NAME,
    QUOTED,
    as_text_references,
    escape_secret_refs,
)

HEADER = "X-Quorate-Secret-Marker"
VERBATIM = "verbatim"
MARKER = re.compile(r"[A-Za-z0-9_-]{16,64}")
MARKER_RULE = "16 to 64 letters, digits, - and _, chosen at random"

_PAYLOAD_FIELDS = frozenset(
    ("payload", "payload_merge", "payload_patch", "payload_compare", "each")
)
_DATA_FIELDS = frozenset(("output", "state", "value", "metadata"))  # names inside them mean nothing
# These fields are decoded and encoded again, so a reference in them would turn into text.
_REFUSED_FIELDS = {
    "command": "a secret cannot be used in the `command` shorthand: submit the task `command` with "
    'a payload such as {"command": "...", "env": {"KEY": <the secret>}}',
    "parameters": "a secret cannot be a parameter of a template: put it into its payload",
}
_fields_of = msgspec.json.Decoder(dict[str, Raw]).decode
_items_of = msgspec.json.Decoder(list[Raw]).decode


class Misplaced(ValueError):
    """A secret reference is in a field that cannot hold one."""


def reference(name: str, marker: str) -> str:
    return f"{{secret:{name}:{marker}}}"


def _pattern(marker: str) -> re.Pattern[bytes]:
    """Returns the pattern of a reference. Group 1 is the name, and group 2 is the following
    character if it could be read as a part of the name."""
    return re.compile(rf"\{{secret:({NAME}):{marker}\}}([A-Za-z0-9_-]?)".encode())


def _rewrite_references(text: bytes, marker: str, prefix: bytes) -> bytes:
    def spell(match: re.Match[bytes]) -> bytes:
        return prefix + match[1] + (rb"\u%04x" % match[2][0] if match[2] else b"")

    return _pattern(marker).sub(spell, text)


def resolved_payload(payload: bytes, marker: str) -> bytes:
    """Rewrites a payload's `{secret:NAME:MARKER}` references to their stored form. If the payload
    has such a reference, any other `secret://` text in it is escaped, so that it is not
    expanded."""
    if marker.encode() not in payload:
        return as_text_references(payload)
    return _rewrite_references(escape_secret_refs(payload), marker, EXPLICIT_SECRET)


def resolved_request(body: bytes, marker: str) -> bytes:
    """Rewrites the `{secret:NAME:MARKER}` references in a request's payloads to their stored form.
    The body is JSON, or one JSON value per line; the decoder reports anything else later. Raises
    Misplaced."""
    body = as_text_references(body)
    try:
        return _resolved(body.strip(), marker, DEPTH_MAX)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        lines = body.split(b"\n")
        return (
            body
            if len(lines) == 1
            else b"\n".join(resolved_request(line, marker) for line in lines)
        )


def _resolved(text: bytes, marker: str, depth: int) -> bytes:
    if marker.encode() not in text:
        return text
    if depth and text[:1] == b"[":
        items = (_resolved(bytes(item), marker, depth - 1) for item in _items_of(text))
        return b"[%b]" % b",".join(items)
    if not depth or text[:1] != b"{":
        return _rewrite_references(
            text, marker, QUOTED
        )  # outside of payloads a reference is only text
    fields = _fields_of(text)
    for key, value in fields.items():
        fields[key] = Raw(_resolve_field(key, bytes(value), marker, depth))
    return msgspec.json.encode(fields)


def _resolve_field(key: str, text: bytes, marker: str, depth: int) -> bytes:
    if marker.encode() not in text:
        return text
    if key in _PAYLOAD_FIELDS:
        return resolved_payload(text, marker)
    if key == "payloads" and text[:1] == b"[":
        return b"[%b]" % b",".join(resolved_payload(bytes(p), marker) for p in _items_of(text))
    if key in _REFUSED_FIELDS:
        raise Misplaced(_REFUSED_FIELDS[key])
    return _resolved(text, marker, 0 if key in _DATA_FIELDS else depth - 1)


def with_marker(text: bytes, marker: str) -> bytes:
    """Converts stored explicit secret references back to `{secret:NAME:MARKER}`. This reverses
    `resolved_request`, for a request that was stored, as in an outbox, before it is sent."""
    pattern = re.escape(EXPLICIT_SECRET) + b"(%b)" % NAME.encode()
    return re.sub(pattern, lambda found: reference(found[1].decode(), marker).encode(), text)
