"""A minimal replacement for kombu, Celery's messaging library, for projects that import it.

`quorate.celery.instead` makes `kombu` an alias of this package only if the real kombu is not
installed. `Queue` and `Exchange` exist so that Celery settings still load. Quorate has no message
broker, so it uses only the name of a queue and ignores exchanges. The submodules provide kombu's
exceptions and the registration of custom serializers.
"""

from __future__ import annotations

from typing import Any


class Exchange:
    """A stand-in for kombu's `Exchange`. Settings may contain it, but it has no effect."""

    def __init__(self, name: str = "", type: str = "direct", **more: Any) -> None:
        self.name, self.type = name, type


class Queue:
    """One entry of `task_queues`."""

    def __init__(
        self, name: str = "", exchange: Any = None, routing_key: str = "", **more: Any
    ) -> None:
        self.name, self.exchange, self.routing_key = name, exchange, routing_key

    def __repr__(self) -> str:
        return f"<Queue {self.name}>"
