"""Turns the bytes of files, standard input and HTTP bodies into text.

The standard library recognizes UTF-8, UTF-16 and UTF-32. Any other encoding must be named, because
a guessed code page garbles text silently.
"""

import json
from encodings import normalize_encoding
from encodings.aliases import aliases
from pathlib import Path

# The first line of a log whose start was truncated.
TRUNCATION_NOTICE = "[earlier lines dropped]"

ENCODING_FLAG_REMEDY = "name its encoding, as in --encoding windows-1252"
_WITH_BYTE_ORDER_MARK = ("utf-8-sig", "utf-16", "utf-32")
_CHARSETS = {
    codec for codec in (*aliases.values(), "cp874", "koi8_u") if not codec.endswith("_codec")
} - {"rot_13", "utf_7"}


def is_charset(name: str) -> bool:
    """Returns whether a sender may use this encoding. Python also has codecs that are not
    charsets, some of which take seconds or yield half characters."""
    normalized = normalize_encoding(name.lower())
    codec = aliases.get(normalized, normalized)
    return codec in _CHARSETS


def encoding_of(start: bytes, named: str = "") -> str:
    """Returns the codec for a text that begins with these four or more bytes. A byte order mark
    overrides the `named` encoding."""
    detected = json.detect_encoding(start)
    return named if named and detected not in _WITH_BYTE_ORDER_MARK else detected


def decode_text(
    raw: bytes, encoding: str = "", remedy: str = "save it as UTF-8", *, is_cut: bool = False
) -> str:
    """Returns the text without its byte order mark. Raises a ValueError that ends with `remedy`,
    and never quotes the text, which may be a secret. With `is_cut`, the last character may be
    incomplete, and is then left out."""
    codec = encoding_of(raw, encoding)
    try:
        return raw.decode(codec)
    except UnicodeDecodeError as error:
        if is_cut and error.end == len(error.object):
            return raw[: error.start - error.end].decode(codec)
        line = error.object[: error.start].decode(codec, "replace").count("\n") + 1
        name = codec.upper().removesuffix("-SIG")
        raise ValueError(f"the text is not {name} (line {line}): {remedy}") from None
    except LookupError:
        raise ValueError(f"the encoding {codec!r:.40} is not known: {remedy}") from None


def decode_response(body: bytes, charset: str, *, is_cut: bool = False) -> str:
    """Returns the text of an HTTP response. Raises ValueError if it is not text in its charset."""
    remedy = "let the server declare the right charset, or send the request from your own code"
    if body and not is_charset(charset):
        raise ValueError(f"the charset {charset!a:.40} is not known: {remedy}")
    return decode_text(body, charset, remedy, is_cut=is_cut) if body else ""


def read_text(path: Path) -> str:
    """Returns the text of a file that has no option for its encoding. Raises OSError or
    ValueError."""
    return decode_text(path.read_bytes())


def decode_secret(raw: bytes) -> str:
    """Decodes a secret by its byte order mark, or else as UTF-8, because a secret may begin with
    any character."""
    return decode_text(raw, "utf-8")
