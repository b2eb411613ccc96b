"""Envelopes: what stands in log, snapshots, histories and backups in place of what jobs say.

An envelope is text that JSON can carry, so whatever passes payloads on passes envelopes on, and the
machine puts them together without opening them. Where text is cut into parts that other text comes
between, each part becomes an item of a list, so that what is put together is JSON before and after:

    {"a": OUTPUT}    ["envelope of {\\"a\\": ", OUTPUT, "envelope of }"]

Users' text may look like an envelope. It goes into one as it is, or else loses the look: `literal`.

An output or event that the machine passes on to another job must not refer to secrets. The machine
marks its envelope by escaping the first colon (`as_data`), and `opened` quotes the contents. This
also covers envelopes from releases that did not quote before they encrypted.
"""

from __future__ import annotations

import re
from base64 import b64decode, b64encode
from collections.abc import Callable, Sequence
from secrets import token_bytes
from typing import TYPE_CHECKING

import msgspec

from quorate.wire.parsing.payload import ABSENT, NULL
from quorate.wire.parsing.references import quoted

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESSIV

KEY_BYTES, NONCE_BYTES = 64, 16
MARK, LITERAL_MARK = b"qbox-", rb"qbox\u002d"  # the same text where it stands in JSON
# value: a whole JSON value. part: see above. opening: of an object up to a field that is added to
# it. text: within a JSON string.
VALUE, PART, OPENING, TEXT = b"v", b"p", b"o", b"t"
# How much stands around the envelope for the sake of JSON, before it and behind it.
AROUND = {VALUE: (1, 1), PART: (2, 2), OPENING: (2, 4), TEXT: (0, 0)}
GONE = b"(encrypted with a key that was deleted)"
CUT = b"(encrypted)"
BOX_CHARS_MIN = 44  # of a nonce, a tag and one byte; what is shorter is no envelope

_BOX = re.compile(
    rb"qbox-([vpot])(?::|(\\u003a))([a-z0-9][a-z0-9_-]{0,39}):([A-Za-z0-9+/]*={0,2})(;?)"
)
_NEEDS_NONE = re.compile(rb"[\s,\[\]]*")  # what a list of outputs consists of besides them

_items = msgspec.json.Decoder(list[msgspec.Raw]).decode
_encode = msgspec.json.Encoder().encode
_text = msgspec.json.Decoder(str).decode

# The envelopes of a tenant; None if it has none any more. Raises what the caller expects.
Find = Callable[[str], "Envelopes | None"]


class Envelopes:
    """Encrypts and decrypts for one tenant."""

    def __init__(self, tenant: str, key: bytes) -> None:
        """Raises ImportError without the optional package."""
        from cryptography.hazmat.primitives.ciphers.aead import AESSIV

        self._cipher: AESSIV = AESSIV(key)
        self._tenant = tenant.encode()

    def value(self, text: bytes) -> bytes:
        """Encrypt a whole payload or output. Whether there is one stays visible."""
        return text if text in (b"", ABSENT, NULL) else b'"%b"' % self._box(VALUE, text)

    def items(self, text: bytes) -> bytes:
        """As `value`, but each item of a list has an envelope of its own, so that a workflow can go
        through them."""
        try:
            return b"[%b]" % b",".join(self.value(bytes(item)) for item in _items(text))
        except (msgspec.DecodeError, RecursionError):
            return self.value(text)

    def parts(self, texts: Sequence[bytes]) -> tuple[bytes, ...]:
        """Encrypt a payload that is put together from parts."""
        if len(texts) == 1:
            return (self.value(texts[0]),)
        if all(map(_NEEDS_NONE.fullmatch, texts)):
            return tuple(texts)
        envelopes = [self._box(PART, text) for text in texts]
        middle = (b',"%b",' % box for box in envelopes[1:-1])
        return (b'["%b",' % envelopes[0], *middle, b',"%b"]' % envelopes[-1])

    def opening(self, text: bytes) -> bytes:
        return text if text == b"{" else b'{"%b":0,' % self._box(OPENING, text)

    def text(self, text: str) -> str:
        """Encrypt a text for people, which may become part of a longer one."""
        return self._box(TEXT, quoted(_encode(text)[1:-1])).decode() if text else text

    def _box(self, kind: bytes, text: bytes) -> bytes:
        nonce = token_bytes(NONCE_BYTES)
        sealed = self._cipher.encrypt(text, [kind, self._tenant, nonce])
        return b"qbox-%b:%b:%b;" % (kind, self._tenant, b64encode(nonce + sealed))

    def plain(self, kind: bytes, box: bytes) -> bytes | None:
        """None if it was sealed with another key, or elsewhere."""
        from cryptography.exceptions import InvalidTag

        data = b64decode(box)
        nonce, sealed = data[:NONCE_BYTES], data[NONCE_BYTES:]
        try:
            return self._cipher.decrypt(sealed, [kind, self._tenant, nonce])
        except (InvalidTag, ValueError):
            return None


class NoEnvelopes(Envelopes):
    """For what belongs to nobody any more, as its job has ended: whatever is said of such a job is
    refused or passed over, and nobody can tell whose key it would take. So none of it is kept."""

    def __init__(self) -> None:
        pass

    def value(self, text: bytes) -> bytes:
        return ABSENT

    def items(self, text: bytes) -> bytes:
        return ABSENT

    def text(self, text: str) -> str:
        return ""


def literal(text: bytes) -> bytes:
    """JSON that stays in the open: what looks like an envelope in it is never taken for one."""
    return text.replace(MARK, LITERAL_MARK) if MARK in text else text


def opened(text: bytes, find: Find) -> bytes:
    """The text with its envelopes decrypted. Safe to open once more: an answer may pass several
    nodes, and what looks like an envelope in what was in one is the users' text."""
    if MARK not in text:
        return text
    parts: list[bytes] = []
    at = 0
    for found in _BOX.finditer(text):
        kind, is_data, tenant, box, end = found.groups()
        if len(box) < BOX_CHARS_MIN:
            continue
        envelopes = find(tenant.decode())
        plain = envelopes.plain(kind, box) if envelopes is not None and end else None
        before, behind = AROUND[kind] if plain is not None else (0, 0)
        if plain is None:
            plain = GONE if end else CUT
        elif kind == OPENING and text[found.end() + 3 : found.end() + 4] == b"}":
            plain, behind = plain.removesuffix(b","), behind - 1  # nothing was added
        elif is_data or kind == TEXT:
            plain = quoted(plain)
        parts += (text[at : found.start() - before], literal(plain))
        at = found.end() + behind
    parts.append(text[at:])
    return b"".join(parts)


def opened_text(text: str, find: Find) -> str:
    """The same for texts that people read."""
    if "qbox-" not in text:
        return text
    return _text(opened(_encode(text), find))
