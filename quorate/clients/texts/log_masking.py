"""Masks the secrets of jobs in everything that this process logs, including libraries' logs."""

import logging
import weakref
from contextlib import suppress
from typing import Any

from . import format_log_message
from .secret_masking import SecretMask

_formatter = logging.Formatter()
_masks: list[weakref.ref[SecretMask]] = []


def register_log_mask(mask: SecretMask) -> None:
    """Registers a mask for log records. It applies until it is garbage-collected."""
    _masks[:] = [each for each in _masks if each() is not None] + [weakref.ref(mask)]


def _active_masks() -> list[SecretMask]:
    masks = (each() for each in tuple(_masks))
    return [mask for mask in masks if mask is not None and mask.knows_any]


def record_message(record: logging.LogRecord) -> str:
    """Returns a record's formatted message, without raising if formatting fails."""
    return format_log_message(record.getMessage, record.msg, record.args)


def record_traceback(record: logging.LogRecord) -> str:
    """Returns a record's traceback, or an empty string if it has none that can be formatted."""
    if record.exc_info and record.exc_info[0] is not None:
        with suppress(Exception):
            return _formatter.formatException(record.exc_info)
    return ""


def mask_log_record(record: logging.LogRecord) -> None:
    """Masks secrets in a log record's message and traceback, in place."""
    for mask in _active_masks():
        text = record_message(record)
        if (masked_text := mask(text)) != text:
            record.msg, record.args = masked_text, ()
        if record.exc_info and record.exc_info[0] is not None:
            trace = record.exc_text or record_traceback(record)
            if (masked_text := mask(trace)) != trace:
                record.exc_text = (
                    masked_text  # Handlers print this instead of formatting the exception.
                )


def mask_json_line(line: bytes) -> bytes:
    """Masks secrets in a JSON log line, including its extra fields."""
    for mask in _active_masks():
        text = line.decode()
        if mask(text) != text:
            line = mask.json(line)
    return line


def mask_text(text: str) -> str:
    """Masks secrets in plain text, such as a job's printed output."""
    for mask in _active_masks():
        text = mask(text)
    return text


def mask_secrets(event: Any) -> Any:
    """Masks secrets in a string, or in nested lists and dicts such as an error tracker's event.
    The local variables under a key `vars` are checked by their `repr`."""
    return _mask_recursively(event) if _active_masks() else event


def _mask_recursively(value: Any) -> Any:
    if isinstance(value, dict):
        masked_dict = {
            name: _mask_recursively(each) for name, each in value.items() if name != "vars"
        }
        if isinstance(frame_locals := value.get("vars"), dict):
            masked_dict["vars"] = {name: _masked_value(each) for name, each in frame_locals.items()}
        return masked_dict
    if isinstance(value, list):
        return [_mask_recursively(each) for each in value]
    return mask_text(value) if isinstance(value, str) else value


def _masked_value(value: Any) -> Any:
    """Returns `value`, or its masked `repr` if that contains a secret."""
    try:
        text = repr(value)
    except Exception:
        return "(cannot be shown)"
    masked_text = mask_text(text)
    return value if masked_text == text else masked_text
