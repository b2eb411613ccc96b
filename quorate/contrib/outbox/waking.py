"""Relays hear of what is written in their own process, so that they look for its commit soon."""

from __future__ import annotations

from collections.abc import Callable

_wakers: dict[object, Callable[[], object]] = {}


def listen(relay: object, wake: Callable[[], object]) -> None:
    """`wake` is called by any thread."""
    _wakers[relay] = wake


def leave(relay: object) -> None:
    _wakers.pop(relay, None)


def wake_relays() -> None:
    for wake in [*_wakers.values()]:
        wake()
