"""The worker pools for a forecast, as they are or resized for a what-if scenario."""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from itertools import groupby
from operator import attrgetter
from typing import NamedTuple

from cluster.history.hourly_and_daily_totals import DAY_MS, HOUR_MS
from cluster.history.worker_counts import Queues, WorkerCount
from cluster.insight.forecast.discrete_time_model import Pool
from cluster.insight.scaling.recommendation_service import names_of
from cluster.insight.scaling.worker_pools import LabelledPools
from cluster.machine.queue_and_task_controls import QueueSet
from cluster.machine.shared_value_types import WorkerSpec
from cluster.machine.state import State
from cluster.machine.workers.job_requirements import Wants, meets_requirements, offered_amount
from cluster.machine.workers.remembered_pools import PastPools, PoolKey, pool_of
from cluster.machine.workers.table import WorkerRow

NAMED_MAX = 10


class UnknownPoolError(Exception):
    """A scenario resizes a pool that has no worker, so the jobs that it accepts are unknown."""


class RequestedSize(NamedTuple):
    """A requested number of workers for a pool, or for all pools together if `pool` is empty."""

    pool: str
    workers: int


class Viewer(NamedTuple):
    """The caller's visibility. A pool is visible if `sees` includes all its queues (None means
    all). Names are shown without the tenant's `prefix`."""

    sees: QueueSet | None = None
    prefix: str = ""


ANYBODY = Viewer()


class WorkerGroup(NamedTuple):
    """Workers that accept the same jobs. `name` is their pool's name, or empty if the caller cannot
    see it. `rows` is empty for workers that have left and are expected back."""

    name: str
    queues: tuple[str, ...]
    tasks: tuple[str, ...]
    labels: Mapping[str, str]
    rows: list[WorkerRow]
    slots: int = 0  # slots per worker, for workers that are expected back

    def accepts(self, queue: str, task: str, wants: Wants | None) -> bool:
        is_asked = task in self.tasks and (queue in self.queues or "*" in self.queues)
        return is_asked and (wants is None or meets_requirements(self.labels, wants))

    def jobs_that_fit(self, wants: Wants) -> int:
        """Returns how many jobs with these resource needs fit on these workers at once."""
        fitting = [
            offered_amount(self.labels, name) // amount
            for name, amount in wants.resources
            if amount
        ]
        return min(fitting, default=0) * max(len(self.rows), 1)


class ForecastPools:
    """The pools of non-draining workers. Pools in `wanted` are resized, and the others follow their
    daily pattern. `doubts_ms` has the time from which a pool's size is unknown."""

    def __init__(
        self,
        state: State,
        shifts: PoolSizePredictor,
        horizon_ms: float,
        wanted: Sequence[RequestedSize] = (),
        viewer: Viewer = ANYBODY,
    ) -> None:  # fmt: skip
        rows = [row for row in state.tables.workers.values() if not row.draining]
        labelled, keys = LabelledPools(state), dict.fromkeys(pool_of(row.spec) for row in rows)
        for pool in keys:
            labelled.add(pool)
        names = _names({labelled.pool(each) for each in keys}, viewer)
        found: dict[tuple[object, ...], WorkerGroup] = {}
        is_placed = bool(state.tables.job_keys.placed)
        for row in rows:
            spec, pool = row.spec, pool_of(row.spec)
            # Labels matter only if some job has worker requirements.
            labels = spec.labels if is_placed else {}
            key = (pool, spec.tasks, *sorted(labels.items()))
            if key not in found:
                found[key] = WorkerGroup(
                    names.get(labelled.pool(pool), ""), spec.queues, spec.tasks, labels, []
                )
            found[key].rows.append(row)
        self.groups = [*found.values()]
        self.of_worker = {
            row.id: place for place, group in enumerate(self.groups) for row in group.rows
        }
        factors = self._factors(wanted)
        self.groups += (
            []
            if wanted
            else _groups_of_departed_workers(state, {group.queues for group in self.groups})
        )
        present = Counter[Queues]()
        for group in self.groups:
            present[group.queues] += len(group.rows)
        self.doubts_ms: dict[int, float] = {}
        self.pools: list[Pool] = []
        for place, group in enumerate(self.groups):
            slots, workers = sum(row.spec.slots for row in group.rows), len(group.rows)
            if place in factors:
                slots, workers = round(slots * factors[place]), round(workers * factors[place])
                self.pools.append(Pool(group.name, slots, workers))
                continue
            there = present[group.queues]
            shift = shifts.of(group.queues, there, horizon_ms)
            if shift.doubt_ms is not None:
                self.doubts_ms[place] = shift.doubt_ms
            each = slots / there if there else group.slots
            changes = tuple((at_ms, count * each) for at_ms, count in shift.changes)
            self.pools.append(Pool(group.name, slots, workers, changes))

    def _factors(self, wanted: Sequence[RequestedSize]) -> dict[int, float]:
        """Returns the scale factor for each resized group of workers, by index."""
        factors: dict[int, float] = {}
        named = [place for place, group in enumerate(self.groups) if group.name]
        for pool, workers in sorted(wanted):
            places = [place for place in named if pool in ("", self.groups[place].name)]
            there = sum(len(self.groups[place].rows) for place in places)
            if not there:
                known = ", ".join(sorted({self.groups[place].name for place in named})[:NAMED_MAX])
                if not known:
                    raise UnknownPoolError(
                        "the forecast cannot be made, because no worker is there to model "
                        "additional workers on: start one first"
                    )
                raise UnknownPoolError(
                    f"Cannot forecast pool {pool}, because it has no workers. Known pools: {known}"
                )
            factors.update(dict.fromkeys(places, workers / there))
        return factors

    def takers(self, queue: str, task: str, wants: Wants | None) -> list[int]:
        """Returns the indexes of the pools that accept such jobs, most specialised first."""
        found = [
            n
            for n, group in enumerate(self.groups)
            if (group.rows or self.pools[n].changes) and group.accepts(queue, task, wants)
        ]
        groups = self.groups
        found.sort(key=lambda n: ("*" in groups[n].queues, len(groups[n].queues)))
        return found


def _groups_of_departed_workers(state: State, present: Set[Queues]) -> Iterator[WorkerGroup]:
    """Yields a group for each set of queues that no worker serves now, modelled on its last
    worker."""
    found: dict[Queues, WorkerSpec] = {}
    for past in state.tables[PastPools].rows():
        found[past.spec.queues] = past.spec
    for queues in found.keys() - present:
        spec = found[queues]
        yield WorkerGroup("", queues, spec.tasks, spec.labels, [], spec.slots)


def _names(pools: Iterable[PoolKey], viewer: Viewer) -> dict[PoolKey, str]:
    """Returns the names of the visible pools, as `/v1/scaling` gives them."""
    known = {
        (label, tuple(queue.removeprefix(viewer.prefix) for queue in queues), tasks): pool
        for pool in pools
        for label, queues, tasks in [pool]
        if viewer.sees is None or all(map(viewer.sees.have, queues))
    }
    return {known[key]: name for key, name in names_of(known).items()}


# -- worker count prediction -----------------------------------------------------------------------
# Predicts worker counts from the same time of day on the last two days, if those days agree.
#
# The prediction is scaled by the ratio of the current count to yesterday's.

STEP_MS = 600_000
SIMILAR_RATIO = 2.0  # two days whose counts differ by more than this factor disagree
# the days must disagree this long; a slightly late start is tolerated
DOUBT_STEPS = HOUR_MS // STEP_MS


class PoolSizeForecast(NamedTuple):
    """The predicted size of a pool. `changes` are (ms from now, workers). `doubt_ms` is the time
    from which the last two days disagree, or None."""

    changes: tuple[tuple[float, float], ...] = ()
    doubt_ms: float | None = None


class PoolSizePredictor:
    """Predicts pool sizes from the worker counts in the history."""

    def __init__(self, counts: Iterable[WorkerCount], now_ms: int) -> None:
        self._now_ms = now_ms
        self._known = [
            (at_ms, {each.queues: each.workers for each in some})
            for at_ms, some in groupby(counts, attrgetter("at_ms"))
        ]

    @property
    def knows_day(self) -> bool:
        """Whether the data covers at least 24 hours."""
        return bool(self._known) and self._known[0][0] <= self._now_ms - DAY_MS

    def _at(self, at_ms: float, queues: Queues) -> int | None:
        """Returns the number of workers for these queues at a past time, or None if unknown."""
        place = bisect_right(self._known, at_ms, key=lambda known: known[0])
        return self._known[place - 1][1].get(queues, 0) if place else None

    def of(self, queues: Queues, present: int, horizon_ms: float) -> PoolSizeForecast:
        """Predicts the size of the pool for `queues`, which has `present` workers now."""
        if not self.knows_day:
            return PoolSizeForecast()
        before = self._at(self._now_ms - DAY_MS, queues)
        factor = present / before if present and before else 1.0
        changes, last, unlike = list[tuple[float, float]](), float(present), 0
        for step in range(1, int(horizon_ms // STEP_MS) + 1):
            after_ms = step * STEP_MS
            then_ms = self._now_ms + after_ms - DAY_MS * (1 + (after_ms - 1) // DAY_MS)
            one, other = self._at(then_ms, queues) or 0, self._at(then_ms - DAY_MS, queues)
            low, high = sorted((one, one if other is None else other))
            unlike = unlike + 1 if high > SIMILAR_RATIO * low else 0
            if unlike == DOUBT_STEPS:
                doubt_ms = float(after_ms - (unlike - 1) * STEP_MS)
                return PoolSizeForecast(
                    tuple(each for each in changes if each[0] < doubt_ms), doubt_ms
                )
            workers = (low + high) / 2 * factor
            if workers != last:
                changes.append((float(after_ms), workers))
                last = workers
        return PoolSizeForecast(tuple(changes))
