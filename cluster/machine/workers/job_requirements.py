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

from cluster.machine.base.schedule_timing_types import COUNT_MAX, Count
from cluster.machine.limits.table import Name, Value
from cluster.machine.workers.capability_labels import explanation
from quorate.wire.parsing import size_limits as limits
from quorate.wire.parsing.app_release_label import RELEASE_LABEL

if TYPE_CHECKING:
    from cluster.machine.state import State
    from cluster.machine.workers.table import WorkerRow


RESOURCE_PREFIX = "resource."  # prefix of the labels that announce resources
AMOUNT_SCALE = 1_000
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
        if name == RELEASE_LABEL:
            return value
    return ""


def with_release(wants: Wants | None, release: str) -> Wants | None:
    """Return the requirements with the required release replaced. "" removes that requirement."""
    wants = wants or Wants()
    others = {name: value for name, value in wants.requires if name != RELEASE_LABEL}
    requires = {**others, RELEASE_LABEL: release} if release else others
    changed = replace(wants, requires=tuple(sorted(requires.items())))
    return changed if changed != Wants() else None


@lru_cache(maxsize=1_000)
def amount_of(text: str) -> int:
    """Parse an amount into thousandths. Returns 0 for invalid text."""
    match = _AMOUNT.fullmatch(text)
    if match is None:
        return 0
    return min(int(match[1]) * AMOUNT_SCALE + int((match[2] or "").ljust(3, "0")), COUNT_MAX)


def amount_text(amount: int) -> str:
    """Format an amount in thousandths as a decimal number."""
    return f"{amount // AMOUNT_SCALE}.{amount % AMOUNT_SCALE:03d}".rstrip("0").rstrip(".")


def offered_amount(labels: Mapping[str, str], resource: str) -> int:
    """Return the amount of a resource that a worker with these labels offers."""
    return amount_of(labels.get(RESOURCE_PREFIX + resource, ""))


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
    return all(offered >= needed for (_, offered), (_, needed) in zip(more, less, strict=True))


def preferences_met(labels: Mapping[str, str], wants: Wants) -> int:
    """Return how many of the job's preferences a worker with these labels meets."""
    return sum(labels.get(name) == value for name, value in wants.prefers)


class ResourceReservations:
    """The resources that running jobs have reserved on each worker."""

    def __init__(self) -> None:
        self._reserved: dict[tuple[int, str], int] = {}
        # Workers on which resources were freed, tracked if the leader sets this. Not replicated.
        self.freed: set[int] | None = None

    def reserved_amount(self, worker_id: int, name: str) -> int:
        return self._reserved.get((worker_id, name), 0)

    def reserve(self, worker_id: int, wants: Wants, sign: int) -> None:
        if self.freed is not None and sign < 0 and wants.resources:
            self.freed.add(worker_id)
        for name, amount in wants.resources:
            key = worker_id, name
            reserved = self._reserved.get(key, 0) + sign * amount
            if reserved:
                self._reserved[key] = reserved
            else:
                self._reserved.pop(key, None)

    def jobs_that_fit(self, worker_id: int, labels: Mapping[str, str], wants: Wants) -> int:
        """Return how many jobs with these requirements fit into the worker's free resources."""
        capacities = (
            (offered_amount(labels, name) - self._reserved.get((worker_id, name), 0)) // amount
            for name, amount in wants.resources
            if amount
        )
        return max(min(capacities, default=COUNT_MAX), 0)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ResourceReservations) and self._reserved == other._reserved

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
SAMPLE_VALUES_MAX = 5
CACHED_ANSWERS_MAX = 20  # cached answers for jobs that differ only in resource amounts

MISSING, FULL, ROOM = range(3)  # ordered: a larger request never gets a higher value


class RequirementChecker:
    """Checks requirements against the workers of one queue and task. Reuse an instance for a whole
    list of jobs, because it caches its lookups."""

    def __init__(self, state: State, queue: str, name: str) -> None:
        self._state = state
        self._queue = queue
        self._name = name
        self._cached_workers: list[WorkerRow] | None = None
        self._label_samples: dict[str, str] = {}
        self._max_amounts: dict[str, int] = {}
        self._answers: dict[tuple[object, ...], list[tuple[Amounts, int]]] = {}

    def find(self, wants: Wants) -> tuple[str, bool]:
        """Return why no worker can ever meet the requirements ("" if one can), and whether one has
        room now."""
        amounts = wants.resources
        cache_key = wants.requires, wants.avoids, *(name for name, _ in amounts)
        answers = self._answers.setdefault(cache_key, [])
        lower_bound = max(
            (answer for more, answer in answers if covers(more, amounts)), default=MISSING
        )
        upper_bound = min(
            (answer for less, answer in answers if covers(amounts, less)), default=ROOM
        )
        if lower_bound < upper_bound:
            lower_bound = self._check_workers(wants)
            answers[:] = [*answers[1 - CACHED_ANSWERS_MAX :], (amounts, lower_bound)]
        return self._describe_unmet(wants) if lower_bound == MISSING else "", lower_bound == ROOM

    def _check_workers(self, wants: Wants) -> int:
        workers, reservations = self._state.tables.workers, self._state.tables.job_keys.reservations
        candidate_ids = workers.labels.with_all(wants.requires)
        rows = (
            self._eligible_workers()
            if candidate_ids is None
            else self._serving_workers(workers[each] for each in candidate_ids)
        )
        answer = MISSING
        for row in rows:
            if meets_requirements(row.spec.labels, wants):
                if reservations.jobs_that_fit(row.id, row.spec.labels, wants):
                    return ROOM
                answer = FULL
        return answer

    def _eligible_workers(self) -> list[WorkerRow]:
        if self._cached_workers is None:
            self._cached_workers = [*self._serving_workers(self._state.tables.workers.values())]
        return self._cached_workers

    def _serving_workers(self, rows: Iterable[WorkerRow]) -> Iterable[WorkerRow]:
        for row in rows:
            queues = row.spec.queues
            serves_queue = self._queue in queues or "*" in queues
            if serves_queue and not row.draining and self._name in row.spec.tasks:
                yield row

    def _describe_unmet(self, wants: Wants) -> str:
        """Describe the first requirement that no worker meets."""
        workers = self._state.tables.workers
        for name, value in wants.requires:
            worker_ids = workers.labels.values(name).get(value, ())
            if not any(self._serving_workers(workers[each] for each in worker_ids)):
                other_values = self._sample_values(name)
                if name == RELEASE_LABEL:
                    available = (
                        f"; the available workers have {other_values}" if other_values else ""
                    )
                    return f"{NO_RELEASE}{value} yet{available}"
                detail = (
                    f"the available workers have {name}={other_values}"
                    if other_values
                    else "no available worker has that label"
                )
                return f"it requires a worker with {name}={value}, and {detail}"
        for name, value in wants.avoids:
            if all(row.spec.labels.get(name) == value for row in self._eligible_workers()):
                text = f"it avoids workers with {name}={value}, and there is no other worker"
                return explanation(name) or text
        for name, amount in wants.resources:
            max_amount = self._max_amount(name)
            if max_amount < amount:
                available = f"more than {amount_text(max_amount)}" if max_amount else "any"
                return f"it needs {amount_text(amount)} {name}, and no worker has {available}"
        return "no single worker has all that it needs"

    def _sample_values(self, name: str) -> str:
        """List a few of the values that the workers have for this label."""
        if name not in self._label_samples:
            values = {
                v
                for row in self._eligible_workers()
                if (v := row.spec.labels.get(name)) is not None
            }
            self._label_samples[name] = ", ".join(nsmallest(SAMPLE_VALUES_MAX, values))
        return self._label_samples[name]

    def _max_amount(self, name: str) -> int:
        if name not in self._max_amounts:
            amounts = (offered_amount(row.spec.labels, name) for row in self._eligible_workers())
            self._max_amounts[name] = max(amounts, default=0)
        return self._max_amounts[name]
