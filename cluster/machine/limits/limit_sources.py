"""Decides whose declared limits apply to a queue and task, and which values they have.

A named application's limits are in the outlines of its versions. They apply in the queues of every
version that is current or has a worker, so a backlog keeps them while an earlier release drains it.
The current release decides their values. Another release adds limits only with a task that the
current one lacks. A program without a name has its limits in its task declarations.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import groupby
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from cluster.machine.access.tenant_task_names import TENANT_SEPARATOR
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.limits.table import Limit, LimitSubject, scope_name, scoped_name
from cluster.machine.task_declarations import Declaration, LimitScope, row_name
from quorate.wire.applications import VERSION_LABEL

if TYPE_CHECKING:
    from cluster.machine.applications.tables import Outline, Version
    from cluster.machine.tables import Tables

ANY_QUEUE = "*"


class Source(NamedTuple):
    """What the limits depend on of a version that is current or has a worker."""

    application: str
    outline: Outline
    served: tuple[str, ...]
    is_current: bool


def sources_of(tables: Tables) -> list[Source]:
    """Return the sources by application: the current version, its pools, and then the newest."""
    live = filter(None, map(tables.versions.find, tables.workers.labels.values(VERSION_LABEL)))
    by_application: dict[str, list[Version]] = {}
    for version in sorted(live, key=lambda each: -each.rank):
        by_application.setdefault(version.application, []).append(version)
    sources = []
    for name, row in sorted(tables.applications.by_name.items()):
        current = (row.current, *row.pools)
        others = [each for each in by_application.get(name, ()) if each.name not in current]
        for version in (*filter(None, map(tables.versions.find, current)), *others):
            sources.append(Source(name, version.outline, version.served, version.name in current))
    return sources


class LimitSources:
    """`limits` has every declared limit under its scoped subject."""

    def __init__(self, tables: Tables, sources: Sequence[Source]) -> None:
        self._declarations = tables.task_declarations
        self._sources = sources
        self._by_application = {
            name: _merged(own) for name, own in groupby(sources, lambda each: each.application)
        }
        self.limits: dict[LimitSubject, Limit] = {}
        rows = self._declarations.with_limits.values()
        for row in sorted(rows, key=lambda each: (each.changed_ms, each.name)):
            for scope in row.scopes:
                self._add(scope.name, scope.limits)
        for application, limits in self._by_application.items():
            self._add(_scope_of(application), (limit for limit, _ in limits))

    def _add(self, scope: str, limits: Iterable[Limit]) -> None:
        for limit in limits:
            scoped = replace(limit, name=scoped_name(limit.name, scope))
            self.limits[scoped.subject] = scoped

    def for_lane(self, queue: str, task: str) -> LimitScope | None:
        """As with task defaults, a task's own queue counts before another one that is served, a
        named application before a program without a name, and `*` last."""
        with_task = [each for each in self._sources if task in each.outline.tasks]
        if serving := [each for each in with_task if queue in each.served]:
            return self._of_application(serving, queue, task)
        shared = self._declarations.find(row_name("", task))
        if found := _scope_in(shared, queue):
            return found
        tenant = prefix_owner(queue)
        if tenant and (own := self._declarations.find(row_name(tenant, task))) is not None:
            found = _scope_in(own, queue.removeprefix(f"{tenant}.")) or _scope_in(own, ANY_QUEUE)
            if found or not own.scopes:
                return found
        if serving := [each for each in with_task if ANY_QUEUE in each.served]:
            return self._of_application(serving, queue, task)
        return _scope_in(shared, ANY_QUEUE)

    def _of_application(self, serving: list[Source], queue: str, task: str) -> LimitScope:
        source = min(
            serving, key=lambda each: (each.outline.tasks[task].queue != queue, not each.is_current)
        )
        limits = tuple(
            limit
            for limit, is_current in self._by_application[source.application]
            if limit.kind == "key" or _task_of(limit) == task
            if is_current or not source.is_current
        )
        return LimitScope(_scope_of(source.application), (queue,), limits)


def _merged(sources: Iterable[Source]) -> list[tuple[Limit, bool]]:
    """Return the limits of one application, each with whether its current release declares it. The
    first version that has a task decides on its limit, also if it has none."""
    found: dict[LimitSubject, tuple[Limit, bool]] = {}
    known: set[str] = set()
    for source in sources:
        new_tasks = source.outline.tasks.keys() - known
        known |= new_tasks
        for limit in source.outline.limits if new_tasks or source.is_current else ():
            if limit.kind == "key" or _task_of(limit) in new_tasks:
                found.setdefault(limit.subject, (limit, source.is_current))
    return [*found.values()]


def _task_of(limit: Limit) -> str:
    return limit.name.rpartition(TENANT_SEPARATOR)[2]


def _scope_of(application: str) -> str:
    return scope_name(prefix_owner(application), application.rpartition(".")[2])


def _scope_in(row: Declaration | None, queue: str) -> LimitScope | None:
    scopes = () if row is None else row.scopes
    return next((each for each in scopes if queue in each.queues), None)
