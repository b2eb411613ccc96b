"""A job's placement requirements: worker labels, and resources that it reserves while it runs.

Workers announce resources as labels, such as `resource.gpu` = "2", so workers of any release or
language can do so. Amounts may be fractional, and are counted in thousandths because integers add
up identically on every node.
"""

import re
from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Annotated

from msgspec import Meta, Struct
from msgspec.structs import replace

from cluster.machine.base.schedule_timing_types import COUNT_MAX, Count
from cluster.machine.stored.limits.rows import Name, Value
from quorate.wire.parsing import size_limits as limits
from quorate.wire.parsing.app_release_label import RELEASE_LABEL

RESOURCE_PREFIX = "resource."  # prefix of the labels that announce resources
AMOUNT_SCALE = 1_000
WANTS_MAX = limits.WANTS_MAX
UNREAD_MAX = 10_000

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


class ResourceReservations:
    """The resources that running jobs have reserved on each worker."""

    def __init__(self) -> None:
        self._reserved: dict[tuple[int, str], int] = {}
        # Workers whose reservations have changed, tracked if the leader sets this. Not replicated.
        self.changed: set[int] | None = None
        # The same, since `ActiveWorkers` has last read the reservations. None stands for all.
        self.unread: set[int] | None = None

    def reserved_amount(self, worker_id: int, name: str) -> int:
        return self._reserved.get((worker_id, name), 0)

    def reserve(self, worker_id: int, wants: Wants, sign: int) -> None:
        if self.changed is not None and wants.resources:
            self.changed.add(worker_id)
        if self.unread is not None and wants.resources:
            self.unread.add(worker_id)
            if len(self.unread) > UNREAD_MAX:
                self.unread = None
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
