"""Checks whether any registered worker meets a job's requirements, and explains why none does."""

from __future__ import annotations

from collections.abc import Iterable
from heapq import nsmallest
from typing import TYPE_CHECKING

from cluster.machine.workers.job_requirements import (
    Amounts,
    Wants,
    amount_text,
    covers,
    has,
    meets_requirements,
)
from quorate.wire.parsing.app_release_label import RELEASE

if TYPE_CHECKING:
    from cluster.machine.state import State
    from cluster.machine.workers.table import WorkerRow

NO_RELEASE = "no worker of release "
NAMED_MAX = 5
KNOWN_MAX = 20  # cached answers for jobs that differ only in resource amounts

MISSING, FULL, ROOM = range(3)  # ordered: a larger request never gets a higher value


class RequirementChecker:
    """Checks requirements against the workers of one queue and task. Reuse an instance for a whole
    list of jobs, because it caches its lookups."""

    def __init__(self, state: State, queue: str, name: str) -> None:
        self._state = state
        self._queue = queue
        self._name = name
        self._all: list[WorkerRow] | None = None
        self._values: dict[str, str] = {}
        self._most: dict[str, int] = {}
        self._known: dict[tuple[object, ...], list[tuple[Amounts, int]]] = {}

    def find(self, wants: Wants) -> tuple[str, bool]:
        """Return why no worker can ever meet the requirements ("" if one can), and whether one has
        room now."""
        amounts = wants.resources
        cache_key = wants.requires, wants.avoids, *(name for name, _ in amounts)
        known = self._known.setdefault(cache_key, [])
        least = max((found for more, found in known if covers(more, amounts)), default=MISSING)
        most = min((found for less, found in known if covers(amounts, less)), default=ROOM)
        if least < most:
            least = self._check_workers(wants)
            known[:] = [*known[1 - KNOWN_MAX :], (amounts, least)]
        return self._missing(wants) if least == MISSING else "", least == ROOM

    def _check_workers(self, wants: Wants) -> int:
        workers, reservations = self._state.tables.workers, self._state.tables.job_keys.reservations
        some = workers.labels.with_all(wants.requires)
        rows = self._takers() if some is None else self._among(workers[each] for each in some)
        found = MISSING
        for row in rows:
            if meets_requirements(row.spec.labels, wants):
                if reservations.room(row.id, row.spec.labels, wants):
                    return ROOM
                found = FULL
        return found

    def _takers(self) -> list[WorkerRow]:
        if self._all is None:
            self._all = [*self._among(self._state.tables.workers.values())]
        return self._all

    def _among(self, rows: Iterable[WorkerRow]) -> Iterable[WorkerRow]:
        for row in rows:
            queues = row.spec.queues
            is_asked = self._queue in queues or "*" in queues
            if is_asked and not row.draining and self._name in row.spec.tasks:
                yield row

    def _missing(self, wants: Wants) -> str:
        """Describe the first requirement that no worker meets."""
        workers = self._state.tables.workers
        for name, value in wants.requires:
            known = workers.labels.values(name).get(value, ())
            if not any(self._among(workers[each] for each in known)):
                others = self._others(name)
                if name == RELEASE:
                    there = f"; the available workers have {others}" if others else ""
                    return f"{NO_RELEASE}{value} yet{there}"
                what = (
                    f"the available workers have {name}={others}"
                    if others
                    else "no available worker has that label"
                )
                return f"it requires a worker with {name}={value}, and {what}"
        for name, value in wants.avoids:
            if all(row.spec.labels.get(name) == value for row in self._takers()):
                return f"it avoids workers with {name}={value}, and there is no other worker"
        for name, amount in wants.resources:
            most = self._most_of(name)
            if most < amount:
                there = f"more than {amount_text(most)}" if most else "any"
                return f"it needs {amount_text(amount)} {name}, and no worker has {there}"
        return "no single worker has all that it needs"

    def _others(self, name: str) -> str:
        """List a few of the values that the workers have for this label."""
        if name not in self._values:
            values = {v for row in self._takers() if (v := row.spec.labels.get(name)) is not None}
            self._values[name] = ", ".join(nsmallest(NAMED_MAX, values))
        return self._values[name]

    def _most_of(self, name: str) -> int:
        if name not in self._most:
            amounts = (has(row.spec.labels, name) for row in self._takers())
            self._most[name] = max(amounts, default=0)
        return self._most[name]
