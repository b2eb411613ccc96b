"""`Queue` and `Exchange` for settings that import them from kombu, where that is not installed: of
a queue its name counts."""

from __future__ import annotations

from typing import Any


class Exchange:
    """Has no use here."""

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
