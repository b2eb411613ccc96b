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
from cluster.machine.jobs.keys.limit_key_table import SubjectCosts
from cluster.machine.limits.table import MS_NS, Limit, Subject
from cluster.machine.state import State
from cluster.machine.workers.job_requirements import Wants

KEYS_MAX = 50  # key values and locks that are modelled individually
DISTINCT_COST_MAX = 5  # costs of at least this much are replaced by their mean
LOCK_KEY_NAME = "\0lock"  # the pseudo key name under which locks are modelled

# What distinguishes a job within its queue and task: its keys, worker requirements and locks.
Constraints = tuple[SubjectCosts, Wants | None, tuple[str, ...]]
NO_CONSTRAINTS: Constraints = ((), None, ())


class LimitCapacity(NamedTuple):
    """The capacity that a limit allows: concurrency, rate and burst."""

    concurrency: float = ENDLESS
    starts_per_ms: float = ENDLESS
    burst: float = ENDLESS


class KeyGroups:
    """Groups rare key values and locks. `grouped` maps a job's constraints to their grouped form.
    `capacities` has the capacity of each group, which takes the place of a key value or lock."""

    def __init__(self, state: State, jobs: Mapping[Constraints, int]) -> None:
        self._tables = state.tables
        self.capacities: dict[Subject, LimitCapacity] = {}
        self.grouped: dict[Constraints, Constraints] = {}
        if len(jobs) > KEYS_MAX:
            self._group_constraints(jobs, self._assign_groups(jobs))

    def _assign_groups(self, jobs: Mapping[Constraints, int]) -> dict[Subject, Subject]:
        """Returns the group of each key value or lock that is not modelled individually."""
        job_counts = Counter[Subject]()
        for (key_costs, _, locks), count in jobs.items():
            for subject, _ in key_costs:
                job_counts[subject] += count
            for name in locks:
                job_counts[lock(name)] += count
        groups = defaultdict[tuple[str, LimitCapacity], list[Subject]](list)
        for subject, _ in job_counts.most_common()[KEYS_MAX:]:
            groups[subject.name, self.capacity_of(subject)].append(subject)
        group_by_subject: dict[Subject, Subject] = {}
        for number, ((name, capacity), members) in enumerate(groups.items()):
            group = Subject("key", name, f"\0{number}")
            self.capacities[group] = LimitCapacity(*(each * len(members) for each in capacity))
            group_by_subject.update(dict.fromkeys(members, group))
        return group_by_subject

    def _group_constraints(
        self, jobs: Mapping[Constraints, int], group_by_subject: Mapping[Subject, Subject]
    ) -> None:
        groups = defaultdict[Constraints, list[Constraints]](list)
        for constraints in jobs:
            key_costs, requirements, locks = constraints
            key_costs = tuple(
                [
                    (group_by_subject.get(each, each), min(cost, DISTINCT_COST_MAX))
                    for each, cost in key_costs
                ]
            )
            locks = tuple([group_by_subject.get(each, each).value for each in map(lock, locks)])
            groups[key_costs, requirements, locks].append(constraints)
        for (key_costs, requirements, locks), members in groups.items():
            count = sum(map(jobs.__getitem__, members))
            mean_costs = [
                (subject, round(sum(each[0][position][1] * jobs[each] for each in members) / count))
                for position, (subject, _) in enumerate(key_costs)
            ]
            self.grouped.update(dict.fromkeys(members, (tuple(mean_costs), requirements, locks)))

    def capacity_of(self, subject: Subject) -> LimitCapacity:
        """Returns the capacity of a group, a key value or a lock."""
        if subject in self.capacities:
            return self.capacities[subject]
        if subject.name != LOCK_KEY_NAME:
            capacities = [
                _limit_capacity(each.limit) for each in key_demands(self._tables, ((subject, 1),))
            ]
            return LimitCapacity(
                *map(min, zip(LimitCapacity(), *capacities, strict=True))
            )  # its limit and its breaker
        row = self._tables.locks.by_name.get(subject.value)
        return LimitCapacity(row.size if row is not None else 1)


def lock(name: str) -> Subject:
    return Subject("key", LOCK_KEY_NAME, name)


def _limit_capacity(limit: Limit) -> LimitCapacity:
    concurrency, rate = 0 if limit.paused_ms else limit.concurrency or ENDLESS, limit.rate
    if not rate.count:
        return LimitCapacity(concurrency)
    return LimitCapacity(
        concurrency, MS_NS / rate.interval_ns, rate.tolerance_ns / rate.interval_ns
    )
