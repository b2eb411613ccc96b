"""Decides whose declared limits apply to a queue and task, and which values they have.

An application's limits are in the outlines of its versions. They apply in the queues of every
version that is current or has a worker, so a backlog keeps them while an earlier release drains it.
The current release decides their values, and the others add the tasks and keys that it lacks,
because jobs keep the names with which they were submitted.
Task declarations that an earlier release stored without an application have their own limits.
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
    has_workers: bool


def sources_of(tables: Tables) -> list[Source]:
    """Return the sources by application: the current version, its pools, and then the newest."""
    staffed = tables.workers.labels.values(VERSION_LABEL)
    live = filter(None, map(tables.versions.find, staffed))
    by_application: dict[str, list[Version]] = {}
    for version in sorted(live, key=lambda each: -each.rank):
        by_application.setdefault(version.application, []).append(version)
    sources = []
    for name, row in sorted(tables.applications.by_name.items()):
        current = (row.current, *row.pools)
        others = [
            each
            for each in by_application.get(name, ())
            if each.name not in current
            if not row.releases or row.state_of(each.release_name)  # It has been admitted.
        ]
        sources += [
            Source(name, each.outline, each.served, each.name in current, each.name in staffed)
            for each in (*filter(None, map(tables.versions.find, current)), *others)
        ]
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
            self._add(_scope_of(application), limits)

    def _add(self, scope: str, limits: Iterable[Limit]) -> None:
        for limit in limits:
            scoped = replace(limit, name=scoped_name(limit.name, scope))
            self.limits[scoped.subject] = scoped

    def for_lane(self, queue: str, task: str) -> LimitScope | None:
        """Choose among the programs that have a task of this name, and serve the queue. An
        application with workers comes first, and one without any last."""
        serving = [
            each
            for each in self._sources
            if task in each.outline.tasks and (queue in each.served or ANY_QUEUE in each.served)
        ]
        source = min(serving, key=lambda each: _rank(each, queue, task), default=None)
        if source is None or not source.has_workers:
            if found := self._unnamed_scope(queue, task):
                return found
            if source is None:
                return None
        limits = self._by_application[source.application]
        own = tuple(each for each in limits if each.kind == "key" or _task_of(each) == task)
        return LimitScope(_scope_of(source.application), (queue,), own)

    def _unnamed_scope(self, queue: str, task: str) -> LimitScope | None:
        tenant = prefix_owner(queue)
        shared = self._declarations.find(row_name("", task))
        own = self._declarations.find(row_name(tenant, task)) if tenant else None
        return (
            _scope_in(shared, queue)
            or _scope_in(own, queue.removeprefix(f"{tenant}."))
            or _scope_in(own, ANY_QUEUE)
            or _scope_in(shared, ANY_QUEUE)
        )


def _rank(source: Source, queue: str, task: str) -> tuple[bool, ...]:
    """As with task defaults, a task's own queue counts before another one, and `*` last."""
    is_own_queue = source.outline.tasks[task].queue == queue
    return (
        not source.has_workers,
        queue not in source.served,
        not is_own_queue,
        not source.is_current,
    )


def _merged(sources: Iterable[Source]) -> list[Limit]:
    """Return the limits of one application. The first version that has a task decides on its limit,
    also if it has none. No other release makes an exception to the current one's key limit."""
    found: dict[LimitSubject, Limit] = {}
    known: set[str] = set()
    current_keys: set[str] = set()
    for source in sources:
        for limit in source.outline.limits:
            if limit.kind == "task":
                applies = _task_of(limit) not in known
            else:
                applies = source.is_current or limit.name not in current_keys
            if applies:
                found.setdefault(limit.subject, limit)
            if source.is_current and limit.kind == "key" and not limit.value:
                current_keys.add(limit.name)
        known.update(source.outline.tasks)
    return [*found.values()]


def _task_of(limit: Limit) -> str:
    return limit.name.rpartition(TENANT_SEPARATOR)[2]


def _scope_of(application: str) -> str:
    return scope_name(prefix_owner(application), application.rpartition(".")[2])


def _scope_in(row: Declaration | None, queue: str) -> LimitScope | None:
    scopes = () if row is None else row.scopes
    return next((each for each in scopes if queue in each.queues), None)
