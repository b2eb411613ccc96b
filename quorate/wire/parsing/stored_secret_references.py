r"""References to secrets in stored payloads.

JSON has several spellings for the same string. A stored payload uses them to record who wrote a
reference. All three spellings below decode to `secret://stripe`:

    secret:\//stripe       explicit: the submitter asked (see `secret_references_in_requests`)
    secret://stripe        text: the submitter sent this text, but may have it from anybody
    secret\u003a//stripe   quoted: the text is data, such as a webhook body, and is never expanded

The spelling goes wherever the payload's bytes go: through the log, snapshots, encryption, backups,
retries and clones. Workers of every release search those bytes for the first two spellings only,
so no worker expands quoted text or fails because of it.

Invariant: code that decodes a stored payload and encodes it again must keep the spelling. No JSON
encoder writes the explicit spelling, so decoding and encoding can never create it, but it turns
quoted text back into a text reference. `restore_secret_escapes` repairs that.
"""

from __future__ import annotations

import re
from collections.abc import Container

import msgspec
from msgspec import Raw

from .encoded_attributes import argument_mark_of

MARK = b"secret:"  # in every payload that has a reference: searching for it is almost free
SECRET_CHARACTERS_MIN, SECRET_BYTES_MAX = 8, 16 << 10
BOUND_TASKS_MAX = 100
NAME = r"[A-Za-z0-9_-]{1,100}"
TEXT, EXPLICIT_SECRET, QUOTED = b"secret://", rb"secret:\//", rb"secret\u003a//"
DEPTH_MAX = 32  # of the recursion through a JSON text; each level reads the text once more

# Some JSON libraries escape every slash.
_REFERENCE = re.compile(rb"secret:(?:\\?/){2}(%b)" % NAME.encode())
_EXPLICIT = re.compile(re.escape(EXPLICIT_SECRET) + b"(%b)" % NAME.encode())
# These two do not consume the name: in `secret://asecret://b` a second reference starts inside it.
_TEXT = re.compile(rb"secret:(?:/\\?/|\\/\\/)(?=(%b))" % NAME.encode())
_MENTION = re.compile(rb"secret:(?:\\?/){2}(?=(%b))" % NAME.encode())
_START = re.compile(rb"secret:(?:\\?/){2}")
_STRING = re.compile(rb'"(?:[^"\\]++|\\.)*+"')
_ESCAPED_ASCII = re.compile(rb"\\u00([2-7][0-9a-fA-F])")

_fields_of = msgspec.json.Decoder(dict[str, Raw]).decode
_items_of = msgspec.json.Decoder(list[Raw]).decode


def secret_names_in(payload: bytes) -> set[str]:
    """Returns the names of the secrets that the payload refers to, either explicitly or by plain
    `secret://name` text."""
    return {name.decode() for name in _REFERENCE.findall(payload)}


def explicit_secret_names(payload: bytes) -> set[str]:
    """Returns the names of the secrets that the submitter referred to explicitly, as with
    `quorate.Secret`, and not by plain `secret://name` text."""
    return {name.decode() for name in _EXPLICIT.findall(payload)}


def has_text_reference(payload: bytes) -> bool:
    return _TEXT.search(payload) is not None


def mentioned_secret_names(text: bytes) -> set[str]:
    """Returns every name that follows `secret://` once the JSON text is decoded, in any
    spelling."""
    plain = _ESCAPED_ASCII.sub(lambda found: bytes([int(found[1], 16)]), text)
    return {name.decode() for name in _MENTION.findall(plain)}


def fill_secrets(payload: bytes, values: dict[str, bytes]) -> bytes:
    """Replaces the payload's secret references with `values`, which are by name and already escaped
    for use inside a JSON string."""
    return _REFERENCE.sub(lambda found: values.get(found[1].decode(), found[0]), payload)


def escape_secret_refs(text: bytes) -> bytes:
    """Returns the same JSON value, spelled so that nothing in it refers to a secret."""
    return _START.sub(lambda _: QUOTED, text) if text.find(MARK) >= 0 else text


def escape_refs_by_name(text: bytes, names: Container[str]) -> bytes:
    """Escapes the plain `secret://name` references to these secrets, so that workers do not expand
    them. Explicit references stay."""
    return _TEXT.sub(lambda found: QUOTED if found[1].decode() in names else found[0], text)


def strings_with_refs(text: bytes) -> set[str]:
    """Returns the strings and keys of a JSON text that contain `secret://` once they are
    decoded."""
    if not mentioned_secret_names(text):
        return set()
    strings = map(msgspec.json.decode, _STRING.findall(text))
    return {each for each in strings if TEXT.decode() in each}


def escape_refs_in_strings(text: bytes, strings: Container[str]) -> bytes:
    """Escapes the `secret://` references in those JSON strings and keys that equal one of
    `strings`, so that workers do not expand them."""

    def spell(found: re.Match[bytes]) -> bytes:
        is_data = has_text_reference(found[0]) and msgspec.json.decode(found[0]) in strings
        return escape_secret_refs(found[0]) if is_data else found[0]

    return _STRING.sub(spell, text)


def as_text_references(text: bytes) -> bytes:
    """Rewrites anything that is spelled like an explicit secret reference to plain `secret://`
    text, so that untrusted input cannot forge such a reference."""
    return text.replace(EXPLICIT_SECRET, TEXT)


def restore_secret_escapes(new: bytes, old: bytes) -> bytes:
    """Restores the escaping of secret references in `new`, an edited copy of the payload `old`.
    Decoding and encoding JSON loses the escapes that mark a reference as explicit or as data.

    A string that has the same value at the same place gets its old spelling. Everywhere else, a
    name stays a text reference only if `old` did not have it in another spelling."""
    if not has_text_reference(new):
        return new
    names = mentioned_secret_names(_TEXT.sub(b"", old))
    return _respelled(new, old.strip(), names, DEPTH_MAX) if names else new


def _respelled(new: bytes, old: bytes, names: set[str], depth: int) -> bytes:
    if not has_text_reference(new):
        return new
    kind = new[:1] if depth and new[:1] == old[:1] else b""
    if kind == b'"' and msgspec.json.decode(new) == msgspec.json.decode(old):
        return old
    if kind == b"[":
        old_items = dict(enumerate(_items_of(old)))
        items = (
            _respelled(bytes(item), bytes(old_items.get(index, b"")), names, depth - 1)
            for index, item in enumerate(_items_of(new))
        )
        return b"[%b]" % b",".join(items)
    if kind == b"{":
        old_fields = _fields_of(old)
        fields = (
            escape_refs_by_name(msgspec.json.encode(key), names)
            + b":"
            + _respelled(bytes(value), bytes(old_fields.get(key, b"")), names, depth - 1)
            for key, value in _fields_of(new).items()
        )
        return argument_mark_of(new) + b",".join(fields) + b"}"
    return escape_refs_by_name(new, names)
