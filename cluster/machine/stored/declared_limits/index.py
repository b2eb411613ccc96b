"""Finds the limits that an application's code declares for a job, and counts the jobs under them.

`declared_limits.sources` says whose limits apply. A declared limit has a *scoped* subject, whose
name ends with its application. It therefore has its own counter, rate limiter and circuit breaker,
and no other job counts against it.

Everything here is derived from other tables, and is not stored.
"""

from collections import Counter
from collections.abc import Iterable
from itertools import chain, groupby
from operator import attrgetter
from typing import TYPE_CHECKING, NamedTuple

from cluster.machine.base.change_flag import ChangeFlag
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.stored.declared_limits.sources import LimitSources, sources_of
from cluster.machine.stored.declared_limits.strictest import ReleaseLimit
from cluster.machine.stored.jobs.storage.rows import Job
from cluster.machine.stored.jobs.tables.limit_keys import KeyRow, KeyUsages, SubjectCosts
from cluster.machine.stored.limits.rows import OF_TENANT, LimitSubject
from cluster.machine.stored.limits.tables.limits import is_scoped, scoped_name
from cluster.machine.stored.tasks.rows import LimitScope

if TYPE_CHECKING:
    from cluster.machine.tables import Tables

LANES_CACHED = 10_000

Lane = tuple[str, str]

_id_of = attrgetter("id")
_lane_of = attrgetter("spec_row.lane")


class LaneLimits(NamedTuple):
    """The scoped subject of a lane's task limit, and the scoped name of each limited key."""

    task: LimitSubject | None = None
    keys: dict[str, str] = {}  # noqa: RUF012  (it is never changed)


NO_LIMITS = LaneLimits()


class DeclaredLimits:
    """The index of declared limits. `running_tasks` counts the running jobs of each scoped task. A
    scoped key value has a `KeyUsage`, as under an operator's limit."""

    def __init__(self, tables: Tables) -> None:
        self._tables = tables
        self._sources: LimitSources | None = None  # None if nobody declares a limit
        self._basis: object = None  # what `_sources` was built from
        self.changed = ChangeFlag()
        self._lanes: dict[Lane, LaneLimits] = {}
        self.running_tasks = Counter[LimitSubject]()
        self._all_releases_bind = False  # from level 18 on

    def let_all_releases_bind(self, all_releases_bind: bool) -> None:
        if all_releases_bind != self._all_releases_bind:
            self._all_releases_bind = all_releases_bind
            self.changed.is_set = True

    def by_release(self, subject: LimitSubject) -> list[ReleaseLimit]:
        """Return what each release declares for a scoped subject, the current release first."""
        if self._sources is None:
            return []
        declared = self._sources.by_release
        subject = subject._replace(name=self._tables.limits.name_in_code(subject))
        return declared.get(subject) or declared.get(subject._replace(value=""), [])

    def of_lane(self, lane: Lane) -> LaneLimits:
        if self._sources is None:
            return NO_LIMITS
        if (found := self._lanes.get(lane)) is None:
            if len(self._lanes) >= LANES_CACHED:
                self._lanes.clear()
            scope = self._sources.for_lane(*lane)
            found = self._lanes[lane] = NO_LIMITS if scope is None else _lane_limits(lane, scope)
        return found

    def places(self, lane: Lane, row: KeyRow) -> KeyUsages:
        """Return the counters of a job's keys, followed by those under its declared limits."""
        if not self._tables.limits.has_keys_in_code:
            return row.places
        return row.places_under(self.of_lane(lane).keys)

    def runs(self, subject: LimitSubject) -> int:
        """Return the number of running jobs of a scoped subject."""
        if subject.kind == "task":
            return self.running_tasks[subject]
        return self._tables.job_keys.runs(subject)

    def with_scoped(self, lane: Lane, asks: SubjectCosts) -> SubjectCosts:
        """Return a job's keys, followed by the scoped subjects of those with a declared limit."""
        if not self._tables.limits.has_keys_in_code or not (names := self.of_lane(lane).keys):
            return asks
        scoped = [
            (LimitSubject("key", names[subject.name], subject.value), cost)
            for subject, cost in asks
            if subject.name in names
        ]
        return (*asks, *scoped)

    def asks_of(self, job: Job) -> SubjectCosts:
        return self.with_scoped(job.spec_row.lane, self._tables.job_keys.asks(job.id))

    def count_task(self, lane: Lane, delta: int) -> None:
        if (subject := self.of_lane(lane).task) is not None:
            self.running_tasks[subject] += delta
            if not self.running_tasks[subject]:
                del self.running_tasks[subject]

    def count_keys(self, lane: Lane, job_ids: Iterable[int], delta: int) -> None:
        """Count attempts that begin (+1) or end (-1) under their declared key limits."""
        job_keys = self._tables.job_keys
        if not (names := self.of_lane(lane).keys):
            return
        scoped_names = names.values()
        for row in filter(None, map(job_keys.jobs.get, job_ids)):
            for usage in row.places_under(names):
                if usage.name in scoped_names:
                    usage.running += delta
                    if delta < 0:
                        job_keys.freed.append(usage)

    def count_completed(self, jobs: Iterable[Job]) -> None:
        if self._tables.limits.has_keys_in_code:
            for lane, same_lane in groupby(jobs, _lane_of):
                self.count_keys(lane, map(_id_of, same_lane), -1)

    def rebuild(self) -> bool:
        """Index the limits, and count the running jobs again. Returns False if nothing that they
        depend on has changed."""
        tables = self._tables
        self.changed.is_set = False
        has_limits = tables.versions.with_limits or tables.task_declarations.with_limits
        all_bind = self._all_releases_bind
        sources = sources_of(tables, all_releases_bind=all_bind) if has_limits else []
        basis = (sources, tables.task_declarations.writes, all_bind) if has_limits else None
        if basis == self._basis:
            return False
        self._basis = basis
        self._sources = (
            LimitSources(tables, sources, all_releases_bind=all_bind) if has_limits else None
        )
        self._lanes.clear()
        tables.limits.set_in_code({} if self._sources is None else self._sources.limits)
        tables.choose_counters()
        self._count_again()
        return True

    def _count_again(self) -> None:
        jobs = [*self._tables.running_jobs()]
        self.running_tasks.clear()
        for row in filter(None, map(self._tables.job_keys.jobs.get, map(_id_of, jobs))):
            for usage in chain.from_iterable(each.scoped for each in row.places):
                usage.running = 0
        for job in jobs:
            self.count_task(job.spec_row.lane, +1)
            self.count_keys(job.spec_row.lane, (job.id,), +1)

    def _recounted(self) -> Counter[LimitSubject]:
        running = Counter[LimitSubject]()
        for job in self._tables.running_jobs():
            running.update(subject for subject, _ in self.asks_of(job) if is_scoped(subject.name))
            if (subject := self.of_lane(job.spec_row.lane).task) is not None:
                running[subject] += 1
        return running

    def drop_obsolete_state(self) -> None:
        """Drop the breakers and lowered values of limits that were removed or overridden."""
        tables = self._tables
        for row in [each for each in tables.breakers.rows() if is_scoped(each.name)]:
            subject = LimitSubject("key" if row.value else "task", row.name, row.value)
            if not tables.limits.declared(subject).breaker:
                tables.breakers.drop(row.subject)
                tables.starts.forget(row.subject)
                tables.job_keys.freed.append(row.subject)
        for subject in [each for each in tables.limits.lowered if is_scoped(each.name)]:
            tables.lowered_limits.follow_change(subject)

    def running(self) -> dict[LimitSubject, int]:
        """Return the counts of all scoped subjects with running jobs. This reads all key values."""
        return {**self.running_tasks, **self._tables.job_keys.scoped_running()}

    def check(self) -> None:
        assert self.running() == self._recounted(), "the counts of declared limits are wrong"


def _lane_limits(lane: Lane, scope: LimitScope) -> LaneLimits:
    """Each tenant has its own keys, also in an application that serves several tenants."""
    task = None
    keys: dict[str, str] = {}
    tenant = prefix_owner(lane[0])
    for limit in scope.limits:
        if limit.kind == "task":
            task = LimitSubject("task", scoped_name(limit.name, scope.name))
            continue
        keys[limit.name] = scoped_name(limit.name, scope.name)
        if tenant and not scope.name.startswith(OF_TENANT):
            name = f"{tenant}.{limit.name}"
            keys[name] = scoped_name(name, scope.name)
    return LaneLimits(task, keys)
