"""Merges thousands of key values and locks into a few groups ("crowds") to keep the simulation
fast.

Each simulation step visits every kind of job. The values with the most jobs stay separate,
because they decide when a queue is empty. The others are grouped by equal limits and pool their
capacity.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping
from typing import NamedTuple

from cluster.insight.forecast.discrete_time_model import ENDLESS
from cluster.machine.jobs.assignment_limit_checks import key_demands
from cluster.machine.jobs.keys.limit_key_table import Asks
from cluster.machine.limits.table import MS_NS, Limit, Subject
from cluster.machine.state import State
from cluster.machine.workers.job_requirements import Wants

KEYS_MAX = 50  # key values and locks that are modelled individually
COSTS_APART = 5  # costs of at least this much are replaced by their mean
LOCK = "\0lock"  # the pseudo key name under which locks are modelled

# What distinguishes a job within its queue and task: its keys, worker requirements and locks.
Apart = tuple[Asks, Wants | None, tuple[str, ...]]
PLAIN: Apart = ((), None, ())


class LimitCapacity(NamedTuple):
    """The capacity that a limit allows: concurrency, rate and burst."""

    places: float = ENDLESS
    starts_per_ms: float = ENDLESS
    starts_at_once: float = ENDLESS


class KeyGroups:
    """Groups rare key values and locks. `joined` maps a job's constraints to their grouped form.
    `rooms` has the capacity of each group, which takes the place of a key value or lock."""

    def __init__(self, state: State, jobs: Mapping[Apart, int]) -> None:
        self._tables = state.tables
        self.rooms: dict[Subject, LimitCapacity] = {}
        self.joined: dict[Apart, Apart] = {}
        if len(jobs) > KEYS_MAX:
            self._join(jobs, self._gather(jobs))

    def _gather(self, jobs: Mapping[Apart, int]) -> dict[Subject, Subject]:
        """Returns the group of each key value or lock that is not modelled individually."""
        asked = Counter[Subject]()
        for (asks, _, locks), count in jobs.items():
            for subject, _ in asks:
                asked[subject] += count
            for name in locks:
                asked[lock(name)] += count
        groups = defaultdict[tuple[str, LimitCapacity], list[Subject]](list)
        for subject, _ in asked.most_common()[KEYS_MAX:]:
            groups[subject.name, self.capacity_of(subject)].append(subject)
        found: dict[Subject, Subject] = {}
        for number, ((name, room), members) in enumerate(groups.items()):
            crowd = Subject("key", name, f"\0{number}")
            self.rooms[crowd] = LimitCapacity(*(each * len(members) for each in room))
            found.update(dict.fromkeys(members, crowd))
        return found

    def _join(self, jobs: Mapping[Apart, int], crowds: Mapping[Subject, Subject]) -> None:
        groups = defaultdict[Apart, list[Apart]](list)
        for apart in jobs:
            asks, wants, locks = apart
            asks = tuple([(crowds.get(each, each), min(cost, COSTS_APART)) for each, cost in asks])
            locks = tuple([crowds.get(each, each).value for each in map(lock, locks)])
            groups[asks, wants, locks].append(apart)
        for (asks, wants, locks), members in groups.items():
            count = sum(map(jobs.__getitem__, members))
            mean = [
                (subject, round(sum(each[0][at][1] * jobs[each] for each in members) / count))
                for at, (subject, _) in enumerate(asks)
            ]
            self.joined.update(dict.fromkeys(members, (tuple(mean), wants, locks)))

    def capacity_of(self, subject: Subject) -> LimitCapacity:
        """Returns the capacity of a group, a key value or a lock."""
        if subject in self.rooms:
            return self.rooms[subject]
        if subject.name != LOCK:
            rooms = [
                _limit_capacity(each.limit) for each in key_demands(self._tables, ((subject, 1),))
            ]
            return LimitCapacity(
                *map(min, zip(LimitCapacity(), *rooms, strict=True))
            )  # its limit and its breaker
        row = self._tables.locks.by_name.get(subject.value)
        return LimitCapacity(row.size if row is not None else 1)


def lock(name: str) -> Subject:
    return Subject("key", LOCK, name)


def _limit_capacity(limit: Limit) -> LimitCapacity:
    places, rate = 0 if limit.paused_ms else limit.concurrency or ENDLESS, limit.rate
    if not rate.count:
        return LimitCapacity(places)
    return LimitCapacity(places, MS_NS / rate.interval_ns, rate.tolerance_ns / rate.interval_ns)
