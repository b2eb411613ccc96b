"""An index of workers by label, for finding matching workers without a scan."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from cluster.machine.workers.table import WorkerRow

NAMES_MAX = 1_000  # indexed label names, which users choose freely


class WorkerLabels:
    """Indexes workers by label. A label is indexed only from its first lookup on."""

    def __init__(self, workers: Mapping[int, WorkerRow]) -> None:
        self._workers = workers
        self._named: dict[str, dict[str, dict[int, None]]] = {}  # name, value, worker

    def values(self, name: str) -> Mapping[str, Collection[int]]:
        """Map each value of this label to the ids of the workers that have it."""
        values = self._named.get(name)
        if values is None:
            if len(self._named) >= NAMES_MAX:
                del self._named[next(iter(self._named))]
            values = self._named[name] = {}
            for row in self._workers.values():
                if (value := row.spec.labels.get(name)) is not None:
                    values.setdefault(value, {})[row.id] = None
        return values

    def with_all(self, labels: Iterable[tuple[str, str]]) -> Collection[int] | None:
        """Return a superset of the workers that have all these labels, or None if no label is
        given."""
        sets = [self.values(name).get(value, ()) for name, value in labels]
        return min(sets, key=len, default=None)

    def add(self, row: WorkerRow) -> None:
        for name, values in self._named.items():
            if (value := row.spec.labels.get(name)) is not None:
                values.setdefault(value, {})[row.id] = None

    def remove(self, row: WorkerRow) -> None:
        for name, values in self._named.items():
            if (value := row.spec.labels.get(name)) is not None:
                del values[value][row.id]
                if not values[value]:
                    del values[value]

    def check(self) -> None:
        rebuilt = WorkerLabels(self._workers)
        for name, values in self._named.items():
            assert values == rebuilt.values(name), f"others have a label {name}"
