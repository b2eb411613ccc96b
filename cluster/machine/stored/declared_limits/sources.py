"""Decides whose declared limits apply to a queue and task, and which values they have.

An application's limits are in the outlines of its versions. They apply in the queues of every
version that is current or has a worker, so a backlog keeps them while an earlier release drains it.
All those versions' limits hold together, so the strictest value of each field applies. A retired
release runs only what the others cannot run, and its limits apply only to that work.
Task declarations that an earlier release stored without an application have their own limits.

If two programs serve one queue and have a task of the same name, the limits of an application with
workers apply, and among several, those of the one that declares this queue for the task. A release
that was never admitted has no limits, even for the jobs that name it. Workers that announce no
application share their key limits.
"""

from collections.abc import Iterable, Sequence
from itertools import groupby
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.stored.applications.rows import Application, Outline, Version
from cluster.machine.stored.declared_limits.strictest import (
    ReleaseLimit,
    limits_by_subject,
    strictest,
)
from cluster.machine.stored.limits.rows import Limit, LimitSubject
from cluster.machine.stored.limits.tables.limits import scope_name, scoped_name
from cluster.machine.stored.tasks.rows import Declaration, LimitScope
from cluster.machine.stored.tasks.tables import row_name
from cluster.machine.stored.tenants.task_names import TENANT_SEPARATOR
from quorate.wire.applications import VERSION_LABEL

if TYPE_CHECKING:
    from cluster.machine.tables import Tables

ANY_QUEUE = "*"


class Source(NamedTuple):
    """What the limits depend on of a version that is current or has a worker. The last two fields
    are set from level 18 on. `release` is empty for a current version without a release."""

    application: str
    outline: Outline
    served: tuple[str, ...]
    is_current: bool
    has_workers: bool
    release: str = ""
    is_retired: bool = False


def sources_of(tables: Tables, *, all_releases_bind: bool) -> list[Source]:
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
        for version in (*filter(None, map(tables.versions.find, current)), *others):
            is_current = version.name in current
            source = Source(
                name, version.outline, version.served, is_current, version.name in staffed
            )
            sources.append(_with_release(source, row, version) if all_releases_bind else source)
    return sources


def _with_release(source: Source, row: Application, version: Version) -> Source:
    if source.is_current:
        return source._replace(release=version.release)
    release = version.release_name
    return source._replace(release=release, is_retired=row.state_of(release) == "retired")


class LimitSources:
    """`limits` has every declared limit under its scoped subject. From level 18 on, `by_release`
    has the values from which an application's limit is combined, the current release's first."""

    def __init__(
        self, tables: Tables, sources: Sequence[Source], *, all_releases_bind: bool
    ) -> None:
        self._declarations = tables.task_declarations
        self._sources = sources
        self._by_application: dict[str, list[Limit]] = {}
        self._of_retired: dict[str, list[Limit]] = {}  # by application
        self.by_release: dict[LimitSubject, list[ReleaseLimit]] = {}
        for name, own in groupby(sources, lambda each: each.application):
            if all_releases_bind:
                self._combine(name, [*own])
            else:
                self._by_application[name] = _merged_below_level_18(own)
        self.limits: dict[LimitSubject, Limit] = {}
        rows = self._declarations.with_limits.values()
        for row in sorted(rows, key=lambda each: (each.changed_ms, each.name)):
            for scope in row.scopes:
                self._add(scope.name, scope.limits)
        for application, limits in self._by_application.items():
            self._add(scope_of(application), (*limits, *self._of_retired.get(application, ())))

    def _combine(self, application: str, sources: Sequence[Source]) -> None:
        active = [each for each in sources if not each.is_retired]
        declared = limits_by_subject((each.release, each.outline.limits) for each in active)
        of_retired = limits_by_subject(
            (each.release, _limits_of_own_work(each, active)) for each in sources if each.is_retired
        )
        self._by_application[application] = [*map(strictest, declared.values())]
        self._of_retired[application] = [*map(strictest, of_retired.values())]
        for subject, limits in (declared | of_retired).items():
            name = scoped_name(subject.name, scope_of(application))
            self.by_release[subject._replace(name=name)] = limits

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
        if all(each.is_retired for each in serving if each.application == source.application):
            limits = [*limits, *self._of_retired[source.application]]
        own = tuple(each for each in limits if each.kind == "key" or _task_of(each) == task)
        return LimitScope(scope_of(source.application), (queue,), own)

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


def _limits_of_own_work(retired: Source, active: Sequence[Source]) -> list[Limit]:
    """Return a retired release's limits for the tasks that only it has in their queues. All
    releases count under the same subjects, so those that another release limits are left out."""
    shared = {(task, code.queue) for each in active for task, code in each.outline.tasks.items()}
    own = {task for task, code in retired.outline.tasks.items() if (task, code.queue) not in shared}
    taken = {limit.subject for each in active for limit in each.outline.limits}
    taken_names = {subject[:2] for subject in taken}

    def is_free(subject: LimitSubject) -> bool:
        if not subject.value:
            return subject[:2] not in taken_names
        return taken.isdisjoint((subject, subject._replace(value="")))

    return [
        limit
        for limit in retired.outline.limits
        if (_task_of(limit) in own if limit.kind == "task" else own)
        if is_free(limit.subject)
    ]


def _merged_below_level_18(sources: Iterable[Source]) -> list[Limit]:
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


def scope_of(application: str) -> str:
    return scope_name(prefix_owner(application), application.rpartition(".")[2])


def _scope_in(row: Declaration | None, queue: str) -> LimitScope | None:
    scopes = () if row is None else row.scopes
    return next((each for each in scopes if queue in each.queues), None)
