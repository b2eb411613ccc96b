"""Text that a task produced, made fit for every place it goes to.

Python keeps bytes that are no UTF-8 (a file name, the output of an old program) as lone surrogates.
No encoder takes those, so they are written out: "\\udce9" becomes six characters.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from io import TextIOWrapper
from typing import Any


def safe(text: str) -> str:
    """The same text; what UTF-8 cannot hold is escaped as Python shows it."""
    if text.isascii():
        return text
    try:
        text.encode()
    except UnicodeEncodeError:
        return text.encode("utf-8", "backslashreplace").decode()
    return text


def logged_text(make: Callable[[], str], message: object, arguments: object) -> str:
    """What a call of `logging` says. Where `make` fails, `logging` itself complains of it when it
    writes the record, and the caller goes on: so it has to be here."""
    for each in (make, lambda: f"{message} {arguments}", lambda: str(message)):
        with suppress(Exception):
            return each()
    return f"(a {type(message).__name__} without a text)"


def print_any_text() -> None:
    """From now on `print` takes such text, too: a job does not fail because it names a file."""
    if isinstance(sys.stdout, TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")


def safe_parts(value: Any) -> Any:
    """The same for every text in a value made of lists, dicts and plain values."""
    if isinstance(value, str):
        return safe(value)
    if isinstance(value, dict):
        return {safe_parts(key): safe_parts(part) for key, part in value.items()}
    if isinstance(value, (list, tuple)):
        return [safe_parts(part) for part in value]
    return value
