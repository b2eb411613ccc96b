"""A dictionary keyed by (queue, task) that can also be searched by either part alone."""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator
from typing import TypeVar

from cluster.machine.access.tenant_task_names import OF_TENANT
from cluster.machine.queues import Control

LaneKey = tuple[str, str]
T = TypeVar("T")


class LaneTable(dict[LaneKey, T]):
    """Values by (queue, task). Deleting is not supported: build a new table instead."""

    def __init__(self, rows: Iterable[tuple[LaneKey, T]] = ()) -> None:
        super().__init__()
        self._queues: dict[str, list[LaneKey]] = {}
        self._tasks: dict[str, list[LaneKey]] = {}
        for key, row in rows:
            self[key] = row

    def __setitem__(self, key: LaneKey, row: T) -> None:
        if key not in self:
            self._queues.setdefault(key[0], []).append(key)
            self._tasks.setdefault(key[1], []).append(key)
        super().__setitem__(key, row)

    def of_queue(self, name: str) -> Iterator[T]:
        return map(self.__getitem__, self._queues.get(name, ()))

    def offered(self, queues: Iterable[str], names: Container[str]) -> Iterator[T]:
        for queue in dict.fromkeys(queues):
            for key in self._queues.get(queue, ()):
                if key[1] in names:
                    yield self[key]

    def of(self, control: Control) -> Iterator[T]:
        """Yield the values for the queue or task that a control, such as a pause, applies to."""
        if control.kind == "queue":
            return self.of_queue(control.name)
        return map(self.__getitem__, self._tasks.get(control.name.rpartition(OF_TENANT)[2], ()))
