"""Classifies jobs for the simulation by their eligible workers, limits and fair-share weights.

It uses the same gates and limits as the dispatcher to decide what may start.
"""

from collections.abc import Mapping

from msgspec.structs import replace

from cluster.actors.dispatch.queues.limit_headroom import Headroom
from cluster.insight.forecast.discrete_time_model import ENDLESS, JobKind, ModelLimit, ModelShare
from cluster.insight.forecast.historical_job_statistics import (
    SAMPLES,
    RunStatistics,
    TaskStatistics,
)
from cluster.insight.forecast.key_and_lock_grouping import (
    BUDGET_KEY_NAME,
    NO_CONSTRAINTS,
    Constraints,
    KeyGroups,
    lock_subject,
)
from cluster.insight.forecast.worker_pools import ForecastPools
from cluster.machine.reducers.limits.assignment_checks import (
    LimitCheck,
    key_limit_checks,
    limit_checks,
    without_retained,
)
from cluster.machine.state import State
from cluster.machine.stored.jobs.rows import PRIORITY_DEFAULT
from cluster.machine.stored.jobs.tables.limit_keys import SubjectCosts
from cluster.machine.stored.limits.rows import MS_NS, LimitSubject
from cluster.policy.dispatch import GateInputs, blocking_gates
from cluster.policy.queue_windows import closed_until_ms

UNPACED_MS = 0.001  # an interval between starts that delays no job
ASSUMED_RUN_MS = 10_000.0  # run time assumed for a task that has never finished


class JobKinds:
    """A registry of job kinds. It creates them on demand and identifies them by their index in
    `all`."""

    def __init__(
        self, state: State, pools: ForecastPools, statistics: RunStatistics, now_ms: int
    ) -> None:
        self._state, self._pools, self._statistics, self._now_ms = state, pools, statistics, now_ms
        self._headroom = Headroom(lambda: state, lambda: now_ms)
        self._headroom.refresh_tenants()
        self._uses_fair_share = self._headroom.has_weights or bool(self._headroom.tenants)
        self._index_by_key: dict[tuple[str, str, float, Constraints], int] = {}
        self._fixed_time_variants: dict[tuple[int, float], int] = {}
        self._limit_by_subject: dict[LimitSubject, int] = {}
        self._key_groups = KeyGroups(state, {})
        self._fair_share_groups: dict[tuple[str, str], int] = {}
        self._priorities: dict[tuple[str, str], int] = {}
        self.all: list[JobKind] = []
        self.limits: list[ModelLimit] = []
        self.shares: list[ModelShare] = []
        self.unknown_tasks: dict[str, set[str]] = {}  # tasks that have never ended, by queue
        # runs of a queue and task, where they are few
        self.small_samples: dict[tuple[str, str], int] = {}

    # -- priorities ------------------------------------------------------------------------------

    def learn_priority(self, queue: str, task: str, priority: int) -> None:
        self._priorities.setdefault((queue, task), priority)

    def typical_kind(self, queue: str, task: str) -> int:
        """Returns the kind for future jobs of this queue and task."""
        return self.of(queue, task, self._priorities.get((queue, task), PRIORITY_DEFAULT))

    # -- kinds -----------------------------------------------------------------------------------

    def of(
        self, queue: str, task: str, priority: float, constraints: Constraints = NO_CONSTRAINTS
    ) -> int:
        key = queue, task, priority, constraints
        if key not in self._index_by_key:
            self._index_by_key[key] = len(self.all)
            self.all.append(self._build_kind(*key))
        return self._index_by_key[key]

    def with_fixed_run_time(self, kind: int, run_ms: float) -> int:
        """Returns a variant of `kind` with a fixed run time and no retries."""
        if (kind, run_ms) not in self._fixed_time_variants:
            self._fixed_time_variants[kind, run_ms] = len(self.all)
            self.all.append(replace(self.all[kind], runs_ms=(max(run_ms, 1.0),), again=0.0))
        return self._fixed_time_variants[kind, run_ms]

    def tenant_of(self, queue: str) -> str:
        return self._headroom.tenant_of(queue)

    def _build_kind(
        self, queue: str, task: str, priority: float, constraints: Constraints
    ) -> JobKind:
        tables, forecast_pools = self._state.tables, self._pools
        key_costs, requirements, locks = constraints
        statistics = self._statistics.recent_statistics(queue, task)
        if not statistics.runs_ms:
            self.unknown_tasks.setdefault(queue, set()).add(task)
            statistics = TaskStatistics((ASSUMED_RUN_MS,) * SAMPLES)
        elif statistics.is_unreliable:
            self.small_samples[queue, task] = statistics.ran
        pools = forecast_pools.accepting_pools(queue, task, requirements)
        is_paused = tables.controls.pauses(queue, task)
        gate = next(blocking_gates(GateInputs(*is_paused, is_offered=bool(pools))), "")
        ungrouped_keys = [each for each in key_costs if each[0] not in self._key_groups.capacities]
        checks = limit_checks(tables, (queue, task)) + key_limit_checks(
            tables, tuple(ungrouped_keys)
        )
        limits = [(self._limit(each), each.cost) for each in without_retained(checks)]
        if opens_ms := closed_until_ms(tables.controls.windows_of((queue, task)), self._now_ms):
            wait_ms = opens_ms - self._now_ms
            limit = ModelLimit("outside_window", interval_ms=UNPACED_MS, free_ms=wait_ms)
            limits.append((self._add_limit(limit), 1))
        for subject, cost in key_costs:
            if subject in self._key_groups.capacities:
                limits.append((self._shared_limit(subject, "key_limit"), cost))
            elif subject.name == BUDGET_KEY_NAME:
                wait_ms = int(subject.value) - self._now_ms
                limit = ModelLimit("budget_spent", interval_ms=UNPACED_MS, free_ms=wait_ms)
                limits.append((self._add_limit(limit), cost))
        if requirements is not None and requirements.resources:
            concurrency = sum(
                forecast_pools.groups[pool].jobs_that_fit(requirements) for pool in pools
            )
            limits.append((self._add_limit(ModelLimit("resources", concurrency)), 0))
        for name in dict.fromkeys(locks):
            limits.append((self._shared_limit(lock_subject(name), "lock"), 0))
        tenant, share = self._fair_shares(queue)
        return JobKind(
            queue=queue,
            task=task,
            priority=priority,
            runs_ms=statistics.runs_ms,
            pools=tuple(pools),
            limits=tuple(limits),
            gate=gate,
            tenant=tenant,
            share=share,
            again=statistics.again,
            pause_ms=statistics.pause_ms,
        )

    def _add_limit(self, limit: ModelLimit) -> int:
        self.limits.append(limit)
        return len(self.limits) - 1

    def _limit(self, demand: LimitCheck) -> int:
        limit, subject = demand.limit, demand.subject
        if subject not in self._limit_by_subject:
            is_breaker = subject.kind == "breaker"
            rate = limit.rate
            free_ns = self._state.tables.starts.free_ns(subject, rate) if rate.count else 0
            self._limit_by_subject[subject] = self._add_limit(
                ModelLimit(
                    "breaker_open" if is_breaker else f"{subject.kind}_limit",
                    0 if limit.paused_ms else limit.concurrency or ENDLESS,
                    rate.interval_ns / MS_NS if rate.count else 0.0,
                    rate.tolerance_ns / MS_NS,
                    free_ns / MS_NS - self._now_ms,
                )
            )
        return self._limit_by_subject[subject]

    def _fair_shares(self, queue: str) -> tuple[int, int]:
        if not self._uses_fair_share:
            return -1, -1
        headroom, tenant = self._headroom, self._headroom.tenant_of(queue)
        tenant_share = (
            self._share_index("tenant", tenant, headroom.tenant_weight(tenant))
            if headroom.tenants
            else -1
        )
        queue_share = (
            self._share_index("queue", queue, headroom.queue_weight(queue))
            if headroom.has_weights
            else -1
        )
        return tenant_share, queue_share

    def _share_index(self, kind: str, name: str, weight: int) -> int:
        if (kind, name) not in self._fair_share_groups:
            self._fair_share_groups[kind, name] = len(self.shares)
            self.shares.append(ModelShare(weight))
        return self._fair_share_groups[kind, name]

    # -- many keys -------------------------------------------------------------------------------

    def limited_keys(self, lane: tuple[str, str], key_costs: SubjectCosts) -> SubjectCosts:
        """Keeps only the keys that a limit or an open circuit breaker may affect."""
        tables = self._state.tables
        key_costs = tables.declared_limits.with_scoped(lane, key_costs)
        if tables.breakers.open:
            return key_costs
        return tuple(each for each in key_costs if tables.limits.of_key(each[0]) is not None)

    def join(self, jobs: Mapping[Constraints, int]) -> Mapping[Constraints, Constraints]:
        """Merges rarely used limit keys and locks into groups, to keep the simulation small. `jobs`
        counts the jobs per combination of keys, requirements and locks, and the result maps each
        combination to its merged form. Call it before creating their kinds."""
        self._key_groups = KeyGroups(self._state, jobs)
        return self._key_groups.grouped

    def _shared_limit(self, subject: LimitSubject, gate: str) -> int:
        """Returns the index of the shared limit for a group of key values or a lock."""
        if subject not in self._limit_by_subject:
            concurrency, starts_per_ms, burst = self._key_groups.capacity_of(subject)
            tolerance_ms = burst / starts_per_ms if starts_per_ms < ENDLESS else 0.0
            self._limit_by_subject[subject] = self._add_limit(
                ModelLimit(gate, concurrency, 1 / starts_per_ms, tolerance_ms)
            )
        return self._limit_by_subject[subject]
