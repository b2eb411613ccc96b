"""Wakes the relays of this process when it writes a job, so that they poll for its commit soon."""

from collections.abc import Callable

_wakers: dict[object, Callable[[], object]] = {}


def listen(relay: object, wake: Callable[[], object]) -> None:
    """Registers a relay. `wake` may be called from any thread."""
    _wakers[relay] = wake


def unregister_relay(relay: object) -> None:
    _wakers.pop(relay, None)


def wake_relays() -> None:
    for wake in [*_wakers.values()]:
        wake()
