"""`register`, for programs that have a serializer of their own, where kombu is not installed."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

Codec = tuple[Callable[[Any], Any], Callable[[Any], Any]]  # an encoder and its decoder
REGISTERED: dict[str, Codec] = {}


def register(
    name: str,
    encoder: Callable[[Any], Any],
    decoder: Callable[[Any], Any],
    content_type: str,
    content_encoding: str = "utf-8",
) -> None:
    """Makes `name` a valid value of `task_serializer` and `result_serializer`."""
    REGISTERED[name] = encoder, decoder
