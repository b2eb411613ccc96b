"""Keeps the secrets that jobs were given out of what this process logs, whoever writes it."""

from __future__ import annotations

import logging
import weakref
from contextlib import suppress
from typing import Any

from . import logged_text
from .masking import Mask

_formatter = logging.Formatter()
_masks: list[weakref.ref[Mask]] = []


def hide_in_records(mask: Mask) -> None:
    """What it knows, and what it learns, as long as anybody has it."""
    _masks[:] = [each for each in _masks if each() is not None] + [weakref.ref(mask)]


def _knowing() -> list[Mask]:
    masks = (each() for each in tuple(_masks))
    return [mask for mask in masks if mask is not None and mask.knows_any]


def text_of_record(record: logging.LogRecord) -> str:
    """Its message, whatever is in it."""
    return logged_text(record.getMessage, record.msg, record.args)


def trace_of_record(record: logging.LogRecord) -> str:
    """Of the exception that it has; "" where Python cannot show that."""
    if record.exc_info and record.exc_info[0] is not None:
        with suppress(Exception):
            return _formatter.formatException(record.exc_info)
    return ""


def hide(record: logging.LogRecord) -> None:
    """Changes a record that has a secret in its message or its traceback, and no other."""
    for mask in _knowing():
        text = text_of_record(record)
        if (shown := mask(text)) != text:
            record.msg, record.args = shown, ()
        if record.exc_info and record.exc_info[0] is not None:
            trace = record.exc_text or trace_of_record(record)
            if (shown := mask(trace)) != trace:
                record.exc_text = shown  # which handlers write in place of the exception


def hide_in_json(line: bytes) -> bytes:
    """The same for a record as JSON, whose fields are known only there."""
    for mask in _knowing():
        text = line.decode()
        if mask(text) != text:
            line = mask.json(line)
    return line


def hide_in_text(text: str) -> str:
    """The same for what a job prints."""
    for mask in _knowing():
        text = mask(text)
    return text


def hide_in(event: Any) -> Any:
    """The same for what error trackers get: texts in mappings and lists, and `vars`, which a
    function had and may be anything."""
    return _hidden(event) if _knowing() else event


def _hidden(value: Any) -> Any:
    if isinstance(value, dict):
        found = {name: _hidden(each) for name, each in value.items() if name != "vars"}
        if isinstance(of_function := value.get("vars"), dict):
            found["vars"] = {name: _shown(each) for name, each in of_function.items()}
        return found
    if isinstance(value, list):
        return [_hidden(each) for each in value]
    return hide_in_text(value) if isinstance(value, str) else value


def _shown(value: Any) -> Any:
    """Itself, if nothing is to be hidden in how it looks."""
    try:
        text = repr(value)
    except Exception:
        return "(cannot be shown)"
    shown = hide_in_text(text)
    return value if shown == text else shown
