"""Stand-ins for kombu's `Queue` and `Exchange`, for settings that import them when kombu is not
installed. Only the name of a queue is used."""

from __future__ import annotations

from typing import Any


class Exchange:
    """Accepted in settings, and ignored."""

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
