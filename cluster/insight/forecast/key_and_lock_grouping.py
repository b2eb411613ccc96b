"""Merges thousands of key values and locks into a few groups ("crowds") to keep the simulation
fast.

Each simulation step visits every kind of job. The values with the most jobs stay separate,
because they decide when a queue is empty. The others are grouped by equal limits and pool their
capacity.
"""

from collections import Counter, defaultdict
from collections.abc import Mapping
from typing import NamedTuple

from cluster.insight.forecast.discrete_time_model import ENDLESS
from cluster.machine.reducers.limits.assignment_checks import key_limit_checks
from cluster.machine.reducers.limits.budgets import BudgetCheck
from cluster.machine.state import State
from cluster.machine.stored.jobs.requirements import Wants
from cluster.machine.stored.jobs.tables.limit_keys import SubjectCosts
from cluster.machine.stored.limits.rows import MS_NS, Limit, LimitSubject

KEYS_MAX = 50  # key values and locks that are modelled individually
DISTINCT_COST_MAX = 5  # costs of at least this much are replaced by their mean
LOCK_KEY_NAME = "\0lock"  # the pseudo key name under which locks are modelled
BUDGET_KEY_NAME = "\0budget"  # a pseudo key, whose value is the time at which a budget resets

# What distinguishes a job within its queue and task: its keys, worker requirements and locks.
Constraints = tuple[SubjectCosts, Wants | None, tuple[str, ...]]
NO_CONSTRAINTS: Constraints = ((), None, ())


class LimitAllowance(NamedTuple):
    """The capacity that a limit allows: concurrency, rate and burst."""

    concurrency: float = ENDLESS
    starts_per_ms: float = ENDLESS
    burst: float = ENDLESS


class KeyGroups:
    """Groups rare key values and locks. `grouped` maps a job's constraints to their grouped form.
    `capacities` has the capacity of each group, which takes the place of a key value or lock."""

    def __init__(self, state: State, jobs: Mapping[Constraints, int]) -> None:
        self._tables = state.tables
        self.capacities: dict[LimitSubject, LimitAllowance] = {}
        self.grouped: dict[Constraints, Constraints] = {}
        if len(jobs) > KEYS_MAX:
            self._group_constraints(jobs, self._assign_groups(jobs))

    def _assign_groups(self, jobs: Mapping[Constraints, int]) -> dict[LimitSubject, LimitSubject]:
        """Returns the group of each key value or lock that is not modelled individually."""
        job_counts = Counter[LimitSubject]()
        for (key_costs, _, locks), count in jobs.items():
            for subject, _ in key_costs:
                job_counts[subject] += count
            for name in locks:
                job_counts[lock_subject(name)] += count
        groups = defaultdict[tuple[str, LimitAllowance], list[LimitSubject]](list)
        for subject, _ in job_counts.most_common()[KEYS_MAX:]:
            if subject.name != BUDGET_KEY_NAME:
                groups[subject.name, self.capacity_of(subject)].append(subject)
        group_by_subject: dict[LimitSubject, LimitSubject] = {}
        for number, ((name, capacity), members) in enumerate(groups.items()):
            group = LimitSubject("key", name, f"\0{number}")
            self.capacities[group] = LimitAllowance(*(each * len(members) for each in capacity))
            group_by_subject.update(dict.fromkeys(members, group))
        return group_by_subject

    def _group_constraints(
        self, jobs: Mapping[Constraints, int], group_by_subject: Mapping[LimitSubject, LimitSubject]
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
            locks = tuple(
                [group_by_subject.get(each, each).value for each in map(lock_subject, locks)]
            )
            groups[key_costs, requirements, locks].append(constraints)
        for (key_costs, requirements, locks), members in groups.items():
            count = sum(map(jobs.__getitem__, members))
            mean_costs = [
                (subject, round(sum(each[0][position][1] * jobs[each] for each in members) / count))
                for position, (subject, _) in enumerate(key_costs)
            ]
            self.grouped.update(dict.fromkeys(members, (tuple(mean_costs), requirements, locks)))

    def capacity_of(self, subject: LimitSubject) -> LimitAllowance:
        """Returns the capacity of a group, a key value or a lock."""
        if subject in self.capacities:
            return self.capacities[subject]
        if subject.name != LOCK_KEY_NAME:
            capacities = [
                _limit_capacity(each.limit)
                for each in key_limit_checks(self._tables, ((subject, 1),))
            ]
            return LimitAllowance(
                *map(min, zip(LimitAllowance(), *capacities, strict=True))
            )  # its limit and its breaker
        row = self._tables.locks.by_name.get(subject.value)
        return LimitAllowance(row.size if row is not None else 1)


def with_budget_wait(constraints: Constraints, holding: list[BudgetCheck]) -> Constraints:
    """Lets a job wait for the next period of the budgets that hold it back now."""
    if not holding:
        return constraints
    key_costs, requirements, locks = constraints
    subject = LimitSubject("key", BUDGET_KEY_NAME, str(max(each.resets_ms for each in holding)))
    return (*key_costs, (subject, 1)), requirements, locks


def lock_subject(name: str) -> LimitSubject:
    return LimitSubject("key", LOCK_KEY_NAME, name)


def _limit_capacity(limit: Limit) -> LimitAllowance:
    concurrency, rate = 0 if limit.paused_ms else limit.concurrency or ENDLESS, limit.rate
    if not rate.count:
        return LimitAllowance(concurrency)
    return LimitAllowance(
        concurrency, MS_NS / rate.interval_ns, rate.tolerance_ns / rate.interval_ns
    )
