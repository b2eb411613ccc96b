"""Which jobs of an assignment may begin: what the leader saw may have changed, or it leads no more.

Whoever begins takes what it needs here, all of it or nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from operator import attrgetter
from typing import NamedTuple

from cluster.machine.access.own_tasks import own_task
from cluster.machine.jobs.keys.table import Asks, KeyRow, KeyUsage
from cluster.machine.jobs.storage.rows import SpecRow
from cluster.machine.levels import RELAYS, SHARING
from cluster.machine.limits.table import MS_NS, Limit, Subject
from cluster.machine.state import State
from cluster.machine.tables import Tables
from cluster.machine.workers.placement import Wants, suits
from cluster.plan import COUNT_MAX

_name_of, _running_of = attrgetter("name"), attrgetter("running")

Admit = Callable[[SpecRow, Sequence[int], Sequence[int]], Sequence[int]]


def admission(state: State) -> Admit | None:
    """Tells in one command which jobs of a kind begin, each at the worker beside it. None: nobody
    has keys and nothing is paused or limited, so all do."""
    tables = state.tables
    holds = tables.controls.holds_any or len(tables.limits) or tables.breakers.open
    if holds or tables.job_keys.jobs:
        return _Admission(state)
    return None


def consecutive(ids: Sequence[int]) -> Iterator[Sequence[int]]:
    """Cut where one does not follow the other."""
    first = 0
    for at in range(1, len(ids) + 1):
        if at == len(ids) or ids[at] != ids[at - 1] + 1:
            yield ids[first:at]
            first = at


class Demand(NamedTuple):
    """What a job needs of a limit. `subject` is what the limit is for, and `running` jobs count for
    it now."""

    limit: Limit
    subject: Subject
    running: int
    cost: int = 1

    def unrated(self) -> Demand:
        """The same for a job that had begun, which is no start for rates."""
        return self if self.subject.kind == "breaker" else self._replace(cost=0)

    def room(self, tables: Tables, now_ns: int) -> int:
        """How many such jobs may begin."""
        if not self.limit.rate.count:
            return self.limit.room(self.running, now_ns, now_ns, self.cost)
        free_ns = tables.starts.free_ns(self.subject, self.limit.rate)
        return self.limit.room(self.running, free_ns, now_ns, self.cost)


def demands(tables: Tables, lane: tuple[str, str]) -> list[Demand]:
    """The limits for all jobs of this queue and name. Queues of a tenant begin with its name."""
    limits = tables.limits
    found: list[Demand] = []
    if (limit := limits.queues.get(lane[0])) is not None:
        queue = tables.queues.get(lane[0])
        found.append(Demand(limit, limit.subject, queue.running if queue is not None else 0))
    if (limit := limits.tasks.get(lane[1])) is not None:
        task = tables.task_names.get(lane[1])
        found.append(Demand(limit, limit.subject, task.running if task is not None else 0))
    if tables.breakers.open:
        found += _tries(tables, Subject("breaker", lane[1]))
    if limits.knows_tenants and (limits.own_tasks or tables.breakers.open):
        own = own_task(lane)
        if (limit := limits.own_tasks.get(own)) is not None:
            found.append(Demand(limit, limit.subject, tables.tenants_running[own]))
        found += _tries(tables, Subject("breaker", own))
    tenant, dot, _ = lane[0].partition(".") if limits.tenants else ("", "", "")
    if dot and (limit := limits.tenants.get(tenant)) is not None:
        found.append(Demand(limit, limit.subject, tables.tenants_running[tenant]))
    return found


def _tries(tables: Tables, subject: Subject) -> list[Demand]:
    """One job at a time, while the breaker is open."""
    row = tables.breakers.open.get(subject)
    return [] if row is None else [Demand(row.limit, subject, 1 if row.probe_id else 0)]


def key_demands(tables: Tables, asks: Asks) -> list[Demand]:
    """The limits for a job that has these keys."""
    limits, runs = tables.limits, tables.job_keys.runs
    found = [
        Demand(limit, subject, runs(subject), cost)
        for subject, cost in (asks if limits.keys else ())
        if (limit := limits.of_key(subject)) is not None
    ]
    for subject, _ in asks if tables.breakers.open else ():
        found += _tries(tables, Subject("breaker", subject.name, subject.value))
    return found


def has_room(tables: Tables, worker_id: int, wants: Wants) -> bool:
    """Whether such a job can begin at this worker now."""
    labels = tables.workers[worker_id].spec.labels
    return suits(labels, wants) and tables.job_keys.bookings.room(worker_id, labels, wants) > 0


class _Admission:
    def __init__(self, state: State) -> None:
        self._tables = tables = state.tables
        self._now_ns = state.now_ms * MS_NS
        self._can_stop_all = state.level >= SHARING
        self._knows_free = state.level >= RELAYS
        self._has_pauses = tables.controls.holds_any
        self._keyed = tables.job_keys.jobs
        self._is_limited = len(tables.limits) > 0 or len(tables.breakers.open) > 0
        # Where keys limit nothing but how many run, that is looked up without further ado.
        self._is_counted = not tables.breakers.open and not tables.limits.odd_keys

    def __call__(self, kind: SpecRow, ids: Sequence[int], holders: Sequence[int]) -> Sequence[int]:
        tables, now_ns = self._tables, self._now_ns
        controls = tables.controls
        if self._has_pauses and (
            controls.holds(kind.lane) or (self._can_stop_all and controls.stops(kind.lane))
        ):
            return ()
        asked = demands(tables, kind.lane) if self._is_limited else []
        if asked and self._is_entered(ids):
            asked = [demand.unrated() for demand in asked]
        begin, most = ids, len(ids)
        for demand in asked:
            most = min(most, demand.room(tables, now_ns))
        if self._keyed and not self._keyed.keys().isdisjoint(ids):
            begin = self._take_places(ids, holders, most)
        elif most < len(ids):
            begin = ids[:most]
        if begin and asked:
            self._book(asked, begin)
        return begin

    def _is_entered(self, ids: Sequence[int]) -> bool:
        """Whether it is a function that had left to wait."""
        functions = self._tables.functions
        if not functions.by_job or len(ids) > 1:
            return False
        job = self._tables.jobs.row(ids[0])
        return job is not None and functions.is_away(job.id, job.attempt)

    def _take_places(self, ids: Sequence[int], holders: Sequence[int], most: int) -> Sequence[int]:
        """Jobs that may begin by their keys, at most `most`. They have taken their places."""
        keyed, begin, is_counted = self._keyed, list[int](), self._is_counted
        rows = list(map(keyed.get, ids))
        if is_counted and len(ids) <= most and self._have_room_each(rows):
            for row in rows:
                row.running += 1  # type: ignore[union-attr]
            return ids
        take, may_take, lets = self._tables.job_keys.begin, self._may_take, self._tables.limits.lets
        is_limited, each_may = bool(self._tables.limits.keys), self._tables.limits.most.get
        for job_id, row, worker_id in zip(ids, rows, holders, strict=True):
            if len(begin) >= most:
                break
            if row is None:
                pass
            elif (
                is_counted and type(row) is KeyUsage and row.running < each_may(row.name, COUNT_MAX)
            ):
                row.running += 1  # by far the most
            elif is_counted and row.wants is None:
                if is_limited and not lets(row.places):
                    continue
                for place in row.places:
                    place.running += 1
            elif may_take(row, job_id, worker_id):
                take(row, worker_id)
            else:
                continue
            begin.append(job_id)
        return begin

    def _have_room_each(self, rows: list[KeyRow | None]) -> bool:
        """Whether each has one key, no two the same value, and none is at its limit. By far the
        most are like that, and looked at together they cost a fifth."""
        if set(map(type, rows)) != {KeyUsage} or len(set(rows)) < len(rows):
            return False
        each_may = self._tables.limits.most.get
        most = min([each_may(name, COUNT_MAX) for name in dict.fromkeys(map(_name_of, rows))])
        return bool(max(map(_running_of, rows)) < most)

    def _may_take(self, row: KeyRow, job_id: int, worker_id: int) -> bool:
        tables = self._tables
        if row.wants is not None and not has_room(tables, worker_id, row.wants):
            return False
        asked = key_demands(tables, row.asks)
        if self._is_entered((job_id,)):
            asked = [demand.unrated() for demand in asked]
        if not all(demand.room(tables, self._now_ns) for demand in asked):
            return False
        self._book(asked, (job_id,))
        return True

    def _book(self, asked: list[Demand], begin: Sequence[int]) -> None:
        """Count these starts for rates. The first job is the one that tries where a breaker is
        open. What costs nothing is no start: below that level it raises where nothing is
        owed, on all members alike."""
        tables = self._tables
        for limit, subject, _, cost in asked:
            if limit.rate.count and (cost or not self._knows_free):
                if tables.starts.book(subject, limit.rate, cost * len(begin), self._now_ns):
                    tables.job_keys.freed.append(subject)
                if subject.kind == "breaker":
                    tables.breakers.try_with(subject, begin[0])
