r"""References to secrets in stored payloads.

JSON has several spellings for the same string. A stored payload uses them to record who wrote a
reference. All three spellings below decode to `secret://stripe`:

    secret:\//stripe       explicit: the submitter asked (see `secret_references_in_requests`)
    secret://stripe        text: as sent; stored only by releases up to 0.7.0
    secret\u003a//stripe   quoted: the text is data, such as a webhook body, and is never expanded

The spelling goes wherever the payload's bytes go: through the log, snapshots, encryption, backups,
retries and clones. Workers of every release search those bytes for the first two spellings only,
so no worker expands quoted text or fails because of it.

Invariant: a node quotes the text spelling in every request before it decodes the body, so text in a
new payload never becomes a secret. The setting `text_references` decides about older payloads.

Invariant: code that decodes a stored payload and encodes it again must keep the spelling. No JSON
encoder writes the explicit spelling, so decoding and encoding can never create it, but it turns
quoted text back into a text reference. `restore_secret_escapes` repairs that.
"""

import re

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
_TEXT_SPELLINGS = (TEXT, rb"secret:/\/", rb"secret:\/\/")
_START = re.compile(rb"secret:(?:\\?/){2}")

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


def has_reference(text: bytes) -> bool:
    """Returns whether the text has the explicit or the text spelling."""
    return text.find(MARK) >= 0 and _START.search(text) is not None


def mentions_secret(text: bytes) -> bool:
    """Returns whether the text has any of the three spellings."""
    return has_reference(text) or text.find(QUOTED) >= 0


def fill_secrets(payload: bytes, values: dict[str, bytes]) -> bytes:
    """Replaces the payload's secret references with `values`, which are by name and already escaped
    for use inside a JSON string."""
    return _REFERENCE.sub(lambda found: values.get(found[1].decode(), found[0]), payload)


def escape_secret_refs(text: bytes) -> bytes:
    """Returns the same JSON value, spelled so that nothing in it refers to a secret."""
    return _START.sub(lambda _: QUOTED, text) if text.find(MARK) >= 0 else text


def escape_text_refs(text: bytes) -> bytes:
    """Returns the same JSON value, spelled so that only explicit references refer to secrets."""
    if text.find(MARK) >= 0:
        for spelling in _TEXT_SPELLINGS:
            text = text.replace(spelling, QUOTED)
    return text


def as_text_references(text: bytes) -> bytes:
    """Rewrites anything that is spelled like an explicit secret reference to plain `secret://`
    text, so that untrusted input cannot forge such a reference."""
    return text.replace(EXPLICIT_SECRET, TEXT)


def restore_secret_escapes(new: bytes, old: bytes) -> bytes:
    """Restores the references to secrets in `new`, an edited copy of the payload `old`. Decoding
    and encoding JSON loses the escapes that mark a reference as explicit or as data.

    A string that has the same value at the same place gets its old spelling, unless it has an
    explicit reference of its own. All other text is quoted."""
    if not has_reference(old):
        return escape_text_refs(new)
    return _respelled(new, old.strip(), DEPTH_MAX)


def _respelled(new: bytes, old: bytes, depth: int) -> bytes:
    if new == old or not mentions_secret(new):
        return new
    kind = new[:1] if depth and new[:1] == old[:1] else b""
    if kind == b'"' and EXPLICIT_SECRET not in new:
        is_unchanged = msgspec.json.decode(new) == msgspec.json.decode(old)
        return old if is_unchanged else escape_text_refs(new)
    if kind == b"[":
        old_items = dict(enumerate(_items_of(old)))
        items = (
            _respelled(bytes(item), bytes(old_items.get(index, b"")), depth - 1)
            for index, item in enumerate(_items_of(new))
        )
        return b"[%b]" % b",".join(items)
    if kind == b"{":
        old_fields = _fields_of(old)
        fields = (
            escape_text_refs(msgspec.json.encode(key))
            + b":"
            + _respelled(bytes(value), bytes(old_fields.get(key, b"")), depth - 1)
            for key, value in _fields_of(new).items()
        )
        return argument_mark_of(new) + b",".join(fields) + b"}"
    return escape_text_refs(new)
