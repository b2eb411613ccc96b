"""Decodes JSON that holds numbers which Python cannot represent.

Payloads are stored as the text that was sent, so they may hold 1e999 or an integer of 5,000 digits.
"""

from __future__ import annotations

import json
from typing import Any

import msgspec


def decode_any_numbers(text: bytes) -> Any:
    """Decodes JSON and keeps each unrepresentable number as a `Raw` with its original text. This is
    several times slower than msgspec, so use it only after msgspec has rejected the text."""
    return json.loads(text, parse_int=_number, parse_float=_number)


def _number(text: str) -> Any:
    try:
        return msgspec.json.decode(text)
    except msgspec.ValidationError:
        return msgspec.Raw(text)
