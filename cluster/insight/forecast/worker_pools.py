"""The worker pools for a forecast, as they are or resized for a what-if scenario."""

from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from itertools import groupby
from operator import attrgetter
from typing import NamedTuple

from cluster.history.hourly_and_daily_totals import DAY_MS, HOUR_MS
from cluster.history.pool_size_samples import Queues, WorkerCount
from cluster.insight.forecast.discrete_time_model import ModelPool
from cluster.insight.scaling.recommendation_service import pool_names
from cluster.insight.scaling.worker_pools import LabelledPools
from cluster.machine.state import State
from cluster.machine.stored.jobs.requirements import Wants, meets_requirements, offered_amount
from cluster.machine.stored.queues.rows import QueueSet
from cluster.machine.stored.workers.rows import WorkerRow, WorkerSpec
from cluster.machine.stored.workers.tables.remembered_pools import PastPools, PoolKey, pool_of

NAMED_MAX = 10


class UnknownPoolError(Exception):
    """A scenario resizes a pool that has no worker, so the jobs that it accepts are unknown."""


class RequestedSize(NamedTuple):
    """A requested number of workers for a pool, or for all pools together if `pool` is empty."""

    pool: str
    workers: int


class CallerVisibility(NamedTuple):
    """The caller's visibility. A pool is visible if `visible_queues` includes all its queues (None
    means all). Names are shown without the tenant's `prefix`."""

    visible_queues: QueueSet | None = None
    prefix: str = ""


UNRESTRICTED_VIEWER = CallerVisibility()


class WorkerGroup(NamedTuple):
    """Workers that accept the same jobs. `name` is their pool's name, or empty if the caller cannot
    see it. `rows` is empty for workers that have left and are expected back."""

    name: str
    queues: tuple[str, ...]
    tasks: tuple[str, ...]
    labels: Mapping[str, str]
    rows: list[WorkerRow]
    slots: int = 0  # slots per worker, for workers that are expected back

    def accepts(self, queue: str, task: str, requirements: Wants | None) -> bool:
        serves_lane = task in self.tasks and (queue in self.queues or "*" in self.queues)
        return serves_lane and (
            requirements is None or meets_requirements(self.labels, requirements)
        )

    def jobs_that_fit(self, requirements: Wants) -> int:
        """Returns how many jobs with these resource needs fit on these workers at once."""
        fitting = [
            offered_amount(self.labels, name) // amount
            for name, amount in requirements.resources
            if amount
        ]
        return min(fitting, default=0) * max(len(self.rows), 1)


class ForecastPools:
    """The pools of non-draining workers. Pools in `wanted` are resized, and the others follow their
    daily pattern. `uncertain_from_ms` has the time from which a pool's size is unknown."""

    def __init__(
        self,
        state: State,
        size_predictor: PoolSizePredictor,
        horizon_ms: float,
        pool_sizes: Sequence[RequestedSize] = (),
        viewer: CallerVisibility = UNRESTRICTED_VIEWER,
    ) -> None:
        rows = [row for row in state.tables.workers.values() if not row.draining]
        labelled, keys = LabelledPools(state), dict.fromkeys(pool_of(row.spec) for row in rows)
        for pool in keys:
            labelled.add(pool)
        names = _names({labelled.pool(each) for each in keys}, viewer)
        groups_by_key: dict[tuple[object, ...], WorkerGroup] = {}
        has_requirements = bool(state.tables.job_keys.sets_with_requirements)
        for row in rows:
            spec, pool = row.spec, pool_of(row.spec)
            # Labels matter only if some job has worker requirements.
            labels = spec.labels if has_requirements else {}
            key = (pool, spec.tasks, *sorted(labels.items()))
            if key not in groups_by_key:
                groups_by_key[key] = WorkerGroup(
                    names.get(labelled.pool(pool), ""), spec.queues, spec.tasks, labels, []
                )
            groups_by_key[key].rows.append(row)
        self.groups = [*groups_by_key.values()]
        self.pool_by_worker = {
            row.id: index for index, group in enumerate(self.groups) for row in group.rows
        }
        factors = self._factors(pool_sizes)
        self.groups += (
            []
            if pool_sizes
            else _groups_of_departed_workers(state, {group.queues for group in self.groups})
        )
        workers_by_queues = Counter[Queues]()
        for group in self.groups:
            workers_by_queues[group.queues] += len(group.rows)
        self.uncertain_from_ms: dict[int, float] = {}
        self.pools: list[ModelPool] = []
        for index, group in enumerate(self.groups):
            slots, workers = sum(row.spec.slots for row in group.rows), len(group.rows)
            if index in factors:
                slots, workers = round(slots * factors[index]), round(workers * factors[index])
                self.pools.append(ModelPool(group.name, slots, workers))
                continue
            current_workers = workers_by_queues[group.queues]
            prediction = size_predictor.predict(group.queues, current_workers, horizon_ms)
            if prediction.uncertain_from_ms is not None:
                self.uncertain_from_ms[index] = prediction.uncertain_from_ms
            each = slots / current_workers if current_workers else group.slots
            changes = tuple((at_ms, count * each) for at_ms, count in prediction.changes)
            self.pools.append(ModelPool(group.name, slots, workers, changes))

    def _factors(self, pool_sizes: Sequence[RequestedSize]) -> dict[int, float]:
        """Returns the scale factor for each resized group of workers, by index."""
        factors: dict[int, float] = {}
        visible = [index for index, group in enumerate(self.groups) if group.name]
        for pool, workers in sorted(pool_sizes):
            indexes = [index for index in visible if pool in ("", self.groups[index].name)]
            current_workers = sum(len(self.groups[index].rows) for index in indexes)
            if not current_workers:
                known = ", ".join(
                    sorted({self.groups[index].name for index in visible})[:NAMED_MAX]
                )
                if not known:
                    raise UnknownPoolError(
                        "the forecast cannot be made, because no worker is there to model "
                        "additional workers on: start one first"
                    )
                raise UnknownPoolError(
                    f"Cannot forecast pool {pool}, because it has no workers. Known pools: {known}"
                )
            factors.update(dict.fromkeys(indexes, workers / current_workers))
        return factors

    def accepting_pools(self, queue: str, task: str, requirements: Wants | None) -> list[int]:
        """Returns the indexes of the pools that accept such jobs, most specialised first."""
        indexes = [
            n
            for n, group in enumerate(self.groups)
            if (group.rows or self.pools[n].changes) and group.accepts(queue, task, requirements)
        ]
        groups = self.groups
        indexes.sort(key=lambda n: ("*" in groups[n].queues, len(groups[n].queues)))
        return indexes


def _groups_of_departed_workers(state: State, present: Set[Queues]) -> Iterator[WorkerGroup]:
    """Yields a group for each set of queues that no worker serves now, modelled on its last
    worker."""
    last_specs: dict[Queues, WorkerSpec] = {}
    for past_pool in state.tables[PastPools].rows():
        last_specs[past_pool.spec.queues] = past_pool.spec
    for queues in last_specs.keys() - present:
        spec = last_specs[queues]
        yield WorkerGroup(
            name="", queues=queues, tasks=spec.tasks, labels=spec.labels, rows=[], slots=spec.slots
        )


def _names(pools: Iterable[PoolKey], viewer: CallerVisibility) -> dict[PoolKey, str]:
    """Returns the names of the visible pools, as `/v1/scaling` gives them."""
    visible_pools = {
        (label, tuple(queue.removeprefix(viewer.prefix) for queue in queues), tasks): pool
        for pool in pools
        for label, queues, tasks in [pool]
        if viewer.visible_queues is None or all(map(viewer.visible_queues.includes, queues))
    }
    return {visible_pools[key]: name for key, name in pool_names(visible_pools).items()}


# -- worker count prediction -----------------------------------------------------------------------
# Predicts worker counts from the same time of day on the last two days, if those days agree.
#
# The prediction is scaled by the ratio of the current count to yesterday's.

STEP_MS = 600_000
SIMILAR_RATIO = 2.0  # two days whose counts differ by more than this factor disagree
# the days must disagree this long; a slightly late start is tolerated
DISAGREEMENT_STEPS = HOUR_MS // STEP_MS


class PoolSizeForecast(NamedTuple):
    """The predicted size of a pool. `changes` are (ms from now, workers). `uncertain_from_ms` is
    the time from which the last two days disagree, or None."""

    changes: tuple[tuple[float, float], ...] = ()
    uncertain_from_ms: float | None = None


class PoolSizePredictor:
    """Predicts pool sizes from the worker counts in the history."""

    def __init__(self, counts: Iterable[WorkerCount], now_ms: int) -> None:
        self._now_ms = now_ms
        self._samples = [
            (at_ms, {each.queues: each.workers for each in pool_counts})
            for at_ms, pool_counts in groupby(counts, attrgetter("at_ms"))
        ]

    @property
    def has_full_day(self) -> bool:
        """Whether the data covers at least 24 hours."""
        return bool(self._samples) and self._samples[0][0] <= self._now_ms - DAY_MS

    def _workers_at(self, at_ms: float, queues: Queues) -> int | None:
        """Returns the number of workers for these queues at a past time, or None if unknown."""
        position = bisect_right(self._samples, at_ms, key=lambda sample: sample[0])
        return self._samples[position - 1][1].get(queues, 0) if position else None

    def predict(self, queues: Queues, current_workers: int, horizon_ms: float) -> PoolSizeForecast:
        """Predicts the size of the pool for `queues`, which has `current_workers` workers now."""
        if not self.has_full_day:
            return PoolSizeForecast()
        yesterday = self._workers_at(self._now_ms - DAY_MS, queues)
        factor = current_workers / yesterday if current_workers and yesterday else 1.0
        changes, previous_workers, disagreeing_steps = (
            list[tuple[float, float]](),
            float(current_workers),
            0,
        )
        for step in range(1, int(horizon_ms // STEP_MS) + 1):
            after_ms = step * STEP_MS
            then_ms = self._now_ms + after_ms - DAY_MS * (1 + (after_ms - 1) // DAY_MS)
            latest_count, earlier_count = (
                self._workers_at(then_ms, queues) or 0,
                self._workers_at(then_ms - DAY_MS, queues),
            )
            low, high = sorted(
                (latest_count, latest_count if earlier_count is None else earlier_count)
            )
            disagreeing_steps = disagreeing_steps + 1 if high > SIMILAR_RATIO * low else 0
            if disagreeing_steps == DISAGREEMENT_STEPS:
                uncertain_from_ms = float(after_ms - (disagreeing_steps - 1) * STEP_MS)
                return PoolSizeForecast(
                    tuple(each for each in changes if each[0] < uncertain_from_ms),
                    uncertain_from_ms,
                )
            workers = (low + high) / 2 * factor
            if workers != previous_workers:
                changes.append((float(after_ms), workers))
                previous_workers = workers
        return PoolSizeForecast(tuple(changes))
