"""Decodes text files in UTF-8, UTF-16 or UTF-32, with or without a byte-order mark.

Legacy code pages are not guessed. The error gives the position and a likely reading.
"""

from __future__ import annotations

import codecs
import re

# The first line of a log whose start was truncated.
TRUNCATION_NOTICE = "[earlier lines dropped]"

# The mark of UTF-32 begins with that of UTF-16.
_BYTE_ORDER_MARKS = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
# The charsets that a sender may declare. Python also has codecs that are not charsets.
_CHARSET = re.compile(r"utf-?(?:8|16|32)(?:-?[lb]e)?|us-ascii|iso-8859-\d+|latin-?1|windows-125\d")
AROUND_BYTES = 12


def decode_text(raw: bytes, charset: str = "") -> str:
    """Decodes text and strips its byte-order mark. The declared `charset` is used only if the text
    is not Unicode. Raises a ValueError that gives the position."""
    for mark, encoding in _BYTE_ORDER_MARKS:
        if raw.startswith(mark):
            return _decoded(raw[len(mark) :], encoding)
    encoding = _guess_encoding(raw[:4])
    if encoding == "utf-8":
        try:
            return raw.decode()
        except UnicodeDecodeError as error:
            if _CHARSET.fullmatch(charset.lower()) is None:
                raise ValueError(_describe_utf8_error(raw, error)) from None
            encoding = charset
    return _decoded(raw, encoding)


def decode_secret(raw: bytes) -> str:
    """Decodes a secret by its byte-order mark, or else as UTF-8. The encoding is not guessed,
    because a secret may begin with any character."""
    if any(raw.startswith(mark) for mark, _ in _BYTE_ORDER_MARKS):
        return decode_text(raw)
    return raw.decode()


def _decoded(raw: bytes, encoding: str) -> str:
    try:
        return raw.decode(encoding)
    except UnicodeDecodeError as error:
        if encoding == "utf-8":
            raise ValueError(_describe_utf8_error(raw, error)) from None
        raise ValueError(
            f"the text is not valid {encoding.upper()}: byte {error.start} ({error.reason})"
        ) from None
    except LookupError:
        raise ValueError(f"the character set {encoding!r} is not known: send UTF-8") from None


def _guess_encoding(head: bytes) -> str:
    """Guesses the encoding from the zero bytes around the first character, assumed to be ASCII."""
    shape = "".join("x" if byte else "0" for byte in head)
    wide = {"x000": "utf-32-le", "000x": "utf-32-be"}.get(shape)
    return wide or {"x0": "utf-16-le", "0x": "utf-16-be"}.get(shape[:2], "utf-8")


def _describe_utf8_error(raw: bytes, error: UnicodeDecodeError) -> str:
    """Describes a UTF-8 error, with its position and how the text would read in Windows-1252."""
    at = error.start
    line_start = raw.rfind(b"\n", 0, at) + 1
    line = raw.count(b"\n", 0, at) + 1
    column = len(raw[line_start:at].decode("utf-8", "replace")) + 1
    position = f"line {line}, column {column}"
    if error.reason == "unexpected end of data":
        return f"the text is cut off within a character ({position})"
    start = max(line_start, at - AROUND_BYTES)
    excerpt = raw[start : at + AROUND_BYTES].splitlines()[0].decode("cp1252", "replace")
    return (
        f"the text is not UTF-8: byte 0x{raw[at]:02x} in {position}. In Windows-1252 it would be "
        f"{excerpt!r}: save or send it as UTF-8"
    )
