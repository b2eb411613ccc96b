"""Lists the encodings in which a secret may appear in output: JSON, repr, URL, HTML and base64.

Parts of a secret count too, such as the lines of a PEM key or the values in a JSON document.
"""

from __future__ import annotations

import json
import re
from base64 import b64encode
from collections.abc import Iterator
from typing import Any
from urllib.parse import quote, quote_plus

import msgspec

FRAGMENT_CHARACTERS = 8  # Shorter fragments of a secret are not masked.
WRAPPED_AT = 76  # `base64` and mail break lines there
PLAIN_FIELDS = ("type",)  # such as "service_account"

_ESCAPE = re.compile(r"\\(?:u([0-9a-f]{4})|.)")
_MARKUP = re.compile("[<>&]")
_MARKUP_AND_MORE = re.compile(r"""\\"|[<>&'+`]""")


def forms_of(secret: str) -> Iterator[str]:
    """Yields the strings to mask for a secret, possibly with duplicates. Each has at least
    FRAGMENT_CHARACTERS characters."""
    for text in (secret, *_texts_in(secret)):
        for variant in {
            text,
            text.replace("\\n", "\n"),
        }:  # Environment variables often hold escaped line breaks.
            lines = variant.splitlines()
            for part in (variant, *lines) if len(lines) > 1 else (variant,):
                if len(part) >= FRAGMENT_CHARACTERS:
                    yield from _written(part)
            yield from _as_base64(variant)


def _texts_in(secret: str) -> Iterator[str]:
    """Yields the string values of a JSON secret, except URLs."""
    if not secret.lstrip().startswith(("{", "[")):
        return
    try:
        left: list[Any] = [msgspec.json.decode(secret)]
    except (msgspec.DecodeError, RecursionError):
        return
    while left:
        value = left.pop()
        if isinstance(value, dict):
            left += (inner for name, inner in value.items() if name not in PLAIN_FIELDS)
        elif isinstance(value, list):
            left += value
        elif isinstance(value, str) and len(value) >= FRAGMENT_CHARACTERS and "://" not in value:
            yield value


def _written(part: str) -> Iterator[str]:
    import html  # Imported late, because it loads a large table of entities.

    yield part
    for text in _as_json(part):
        yield text
        yield from _in_quotes(text)  # JSON that is nested in a JSON log line.
    yield repr(part)[1:-1]
    yield repr(part.encode())[2:-1]
    yield from (quote(part), quote(part, safe=""), quote_plus(part))
    yield from (html.escape(part), html.escape(part, quote=False))


def _in_quotes(text: str) -> tuple[str, str]:
    return msgspec.json.encode(text)[1:-1].decode(), json.dumps(text)[1:-1]


def _as_json(part: str) -> set[str]:
    """Returns the ways in which the JSON encoders of common languages escape `part`."""
    plain, ascii_only = _in_quotes(part)
    upper = _ESCAPE.sub(_with_uppercase_hex, ascii_only)  # Java
    return {
        plain,
        ascii_only,
        upper,
        plain.replace("/", "\\/"),
        ascii_only.replace("/", "\\/"),  # PHP
        _MARKUP.sub(lambda found: f"\\u{ord(found[0]):04x}", plain),  # Go
        _MARKUP_AND_MORE.sub(lambda found: f"\\u{ord(found[0][-1]):04X}", upper),  # .NET
    }


def _with_uppercase_hex(escape: re.Match[str]) -> str:
    return f"\\u{escape[1].upper()}" if escape[1] else escape[0]


def _as_base64(text: str) -> Iterator[str]:
    """Yields the base64 forms of `text` at all three alignments, as in `Basic user:password`.
    Characters at the edges are dropped, because they depend on the neighbouring bytes."""
    raw = text.encode()
    for before in range(3):
        code = b64encode(b" " * before + raw).decode().rstrip("=")
        inner = code[(0, 2, 3)[before] : len(code) - bool((before + len(raw)) % 3)]
        if len(inner) < FRAGMENT_CHARACTERS:
            continue
        yield inner
        yield inner.translate({ord("+"): "-", ord("/"): "_"})
        if not before:
            wrapped = (inner[at : at + WRAPPED_AT] for at in range(0, len(inner), WRAPPED_AT))
            yield from (line for line in wrapped if len(line) >= FRAGMENT_CHARACTERS)
