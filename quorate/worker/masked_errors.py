"""Keeps a saved error readable for a replay after its secrets have been masked."""

from typing import Any

import msgspec


def with_classes_of(original: bytes, masked: bytes) -> bytes:
    """Returns a masked error with the original's class names. A replay needs these names, and one
    may contain a password by chance."""
    error = msgspec.json.decode(masked)
    _copy_classes(msgspec.json.decode(original), error)
    return msgspec.json.encode(error)


def _copy_classes(source: dict[str, Any], target: dict[str, Any]) -> None:
    target.update((name, source[name]) for name in ("type", "place", "bases") if name in source)
    if source.get("cause"):
        _copy_classes(source["cause"], target["cause"])
    for members in zip(source.get("errors", ()), target.get("errors", ()), strict=True):
        _copy_classes(*members)
