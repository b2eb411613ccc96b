"""A job's placement requirements: worker labels, and resources that it reserves while it runs.

Workers announce resources as labels, such as `resource.gpu` = "2", so workers of any release or
language can do so. Amounts may be fractional, and are counted in thousandths because integers add
up identically on every node.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from functools import lru_cache
from heapq import nsmallest
from typing import TYPE_CHECKING, Annotated

from msgspec import Meta, Struct
from msgspec.structs import replace

from cluster.machine.limits.table import Name, Value
from cluster.schedule_timing_types import COUNT_MAX, Count
from quorate.wire.parsing import size_limits as limits
from quorate.wire.parsing.app_release_label import RELEASE

if TYPE_CHECKING:
    from cluster.machine.state import State
    from cluster.machine.workers.table import WorkerRow


RESOURCE = "resource."  # prefix of the labels that announce resources
PARTS = 1_000
WANTS_MAX = limits.WANTS_MAX

_AMOUNT = re.compile(r"(\d{1,9})(?:\.(\d{1,3}))?", re.ASCII)

Amounts = Annotated[tuple[tuple[Name, Count], ...], Meta(max_length=WANTS_MAX)]
Labels = Annotated[tuple[tuple[Name, Value], ...], Meta(max_length=WANTS_MAX)]


class Wants(Struct, array_like=True, frozen=True, gc=False, cache_hash=True):
    """A job's requirements of its worker, each sorted by name. The worker must have the
    `resources`, all labels in `requires` and none in `avoids`. A worker with the labels in
    `prefers` is chosen if one is free."""

    resources: Amounts = ()
    requires: Labels = ()
    avoids: Labels = ()
    prefers: Labels = ()


def release_of(wants: Wants | None) -> str:
    """Return the release that the job requires of its worker, or "" for any."""
    for name, value in wants.requires if wants is not None else ():
        if name == RELEASE:
            return value
    return ""


def with_release(wants: Wants | None, release: str) -> Wants | None:
    """Return the requirements with the required release replaced. "" removes that requirement."""
    wants = wants or Wants()
    others = {name: value for name, value in wants.requires if name != RELEASE}
    asked = {**others, RELEASE: release} if release else others
    changed = replace(wants, requires=tuple(sorted(asked.items())))
    return changed if changed != Wants() else None


@lru_cache(maxsize=1_000)
def amount_of(text: str) -> int:
    """Parse an amount into thousandths. Returns 0 for invalid text."""
    found = _AMOUNT.fullmatch(text)
    if found is None:
        return 0
    return min(int(found[1]) * PARTS + int((found[2] or "").ljust(3, "0")), COUNT_MAX)


def amount_text(amount: int) -> str:
    """Format an amount in thousandths as a decimal number."""
    return f"{amount // PARTS}.{amount % PARTS:03d}".rstrip("0").rstrip(".")


def offered_amount(labels: Mapping[str, str], resource: str) -> int:
    """Return the amount of a resource that a worker with these labels offers."""
    return amount_of(labels.get(RESOURCE + resource, ""))


def meets_requirements(labels: Mapping[str, str], wants: Wants) -> bool:
    """Return whether an idle worker with these labels meets the requirements."""
    return (
        all(labels.get(name) == value for name, value in wants.requires)
        and not any(labels.get(name) == value for name, value in wants.avoids)
        and all(offered_amount(labels, name) >= amount for name, amount in wants.resources)
    )


def covers(more: Amounts, less: Amounts) -> bool:
    """Return whether `more` has at least as much of each resource. Both list the same names in
    order."""
    return all(most >= least for (_, most), (_, least) in zip(more, less, strict=True))


def preferences_met(labels: Mapping[str, str], wants: Wants) -> int:
    """Return how many of the job's preferences a worker with these labels meets."""
    return sum(labels.get(name) == value for name, value in wants.prefers)


class ResourceReservations:
    """The resources that running jobs have reserved on each worker."""

    def __init__(self) -> None:
        self._taken: dict[tuple[int, str], int] = {}
        # Workers on which resources were freed, tracked if the leader sets this. Not replicated.
        self.freed: set[int] | None = None

    def reserved_amount(self, worker_id: int, name: str) -> int:
        return self._taken.get((worker_id, name), 0)

    def reserve(self, worker_id: int, wants: Wants, sign: int) -> None:
        if self.freed is not None and sign < 0 and wants.resources:
            self.freed.add(worker_id)
        for name, amount in wants.resources:
            place = worker_id, name
            left = self._taken.get(place, 0) + sign * amount
            if left:
                self._taken[place] = left
            else:
                self._taken.pop(place, None)

    def jobs_that_fit(self, worker_id: int, labels: Mapping[str, str], wants: Wants) -> int:
        """Return how many jobs with these requirements fit into the worker's free resources."""
        rooms = (
            (offered_amount(labels, name) - self._taken.get((worker_id, name), 0)) // amount
            for name, amount in wants.resources
            if amount
        )
        return max(min(rooms, default=COUNT_MAX), 0)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ResourceReservations) and self._taken == other._taken

    __hash__ = None  # type: ignore[assignment]


def reservations_of(held: Iterable[tuple[int, Wants | None]]) -> ResourceReservations:
    """Return the resources taken by these pairs of worker and requirements."""
    reservations = ResourceReservations()
    for worker_id, wants in held:
        if wants is not None:
            reservations.reserve(worker_id, wants, +1)
    return reservations


# -- requirement checks ----------------------------------------------------------------------------
# Checks whether any registered worker meets a job's requirements, and explains why none does.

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
        rows = (
            self._takers()
            if some is None
            else self._serving_workers(workers[each] for each in some)
        )
        found = MISSING
        for row in rows:
            if meets_requirements(row.spec.labels, wants):
                if reservations.jobs_that_fit(row.id, row.spec.labels, wants):
                    return ROOM
                found = FULL
        return found

    def _takers(self) -> list[WorkerRow]:
        if self._all is None:
            self._all = [*self._serving_workers(self._state.tables.workers.values())]
        return self._all

    def _serving_workers(self, rows: Iterable[WorkerRow]) -> Iterable[WorkerRow]:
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
            if not any(self._serving_workers(workers[each] for each in known)):
                others = self._sample_values(name)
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

    def _sample_values(self, name: str) -> str:
        """List a few of the values that the workers have for this label."""
        if name not in self._values:
            values = {v for row in self._takers() if (v := row.spec.labels.get(name)) is not None}
            self._values[name] = ", ".join(nsmallest(NAMED_MAX, values))
        return self._values[name]

    def _most_of(self, name: str) -> int:
        if name not in self._most:
            amounts = (offered_amount(row.spec.labels, name) for row in self._takers())
            self._most[name] = max(amounts, default=0)
        return self._most[name]
