"""Notifies listeners of the lanes whose first job has changed."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol
from weakref import ref

if TYPE_CHECKING:
    from cluster.actors.dispatch.queues.lane_heaps import AnyLane


class Listener(Protocol):
    """A subscriber, which finds changed lanes in `news`."""

    news: dict[AnyLane, None]


class Served:
    """The subscribed listeners. They are held weakly, so unused listeners disappear."""

    def __init__(self) -> None:
        self._listeners: list[ref[Listener]] = []

    def keep(self, listener: Listener) -> None:
        others = [other for other in self._listeners if other() not in (None, listener)]
        self._listeners = [*others, ref(listener)]

    def tell(self, news: list[AnyLane]) -> None:
        for kept in self._listeners:
            if (listener := kept()) is not None:
                listener.news.update(dict.fromkeys(news))
