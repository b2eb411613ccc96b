"""Pools of workers as they are, or as somebody would have them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from typing import NamedTuple

from cluster.history.crews import Queues
from cluster.insight.forecast.shifts import Shifts
from cluster.insight.scaling.same_code import LabelledPools
from cluster.insight.scaling.scaling import names_of
from cluster.machine.model import WorkerSpec
from cluster.machine.queues import SomeQueues
from cluster.machine.state import State
from cluster.machine.workers.placement import Wants, has, suits
from cluster.machine.workers.pools import PastPools, PoolKey, pool_of
from cluster.machine.workers.table import WorkerRow
from cluster.policy.forecast import Pool

NAMED_MAX = 10


class UnknownPoolError(Exception):
    """Nobody knows what these workers would take."""


class Wanted(NamedTuple):
    """So many workers in a pool; without a name, in all together."""

    pool: str
    workers: int


class Viewer(NamedTuple):
    """Who asks. He knows pools whose queues he all sees (None: any), by their names without the
    prefix of his tenant."""

    sees: SomeQueues | None = None
    prefix: str = ""


ANYBODY = Viewer()


class Crew(NamedTuple):
    """Workers that take the same jobs. `name` is that of their pool, "" if who asks has none. There
    are no `rows` of those that left and will be back."""

    name: str
    queues: tuple[str, ...]
    tasks: tuple[str, ...]
    labels: Mapping[str, str]
    rows: list[WorkerRow]
    slots: int = 0  # of a worker that will be back

    def takes(self, queue: str, task: str, wants: Wants | None) -> bool:
        is_asked = task in self.tasks and (queue in self.queues or "*" in self.queues)
        return is_asked and (wants is None or suits(self.labels, wants))

    def places(self, wants: Wants) -> int:
        """How many jobs its resources are enough for."""
        fitting = [has(self.labels, name) // amount for name, amount in wants.resources if amount]
        return min(fitting, default=0) * max(len(self.rows), 1)


class Workforce:
    """All workers that do not drain, or as many as are wanted. Those that nobody said a number of
    come and go as usual. `doubts_ms`: from when on nobody knows how many a pool has."""

    def __init__(
        self, state: State, shifts: Shifts, horizon_ms: float, wanted: Sequence[Wanted] = (),
        viewer: Viewer = ANYBODY,
    ) -> None:  # fmt: skip
        rows = [row for row in state.tables.workers.values() if not row.draining]
        labelled, keys = LabelledPools(state), dict.fromkeys(pool_of(row.spec) for row in rows)
        for pool in keys:
            labelled.add(pool)
        names = _names({labelled.pool(each) for each in keys}, viewer)
        found: dict[tuple[object, ...], Crew] = {}
        is_placed = bool(state.tables.job_keys.placed)
        for row in rows:
            spec, pool = row.spec, pool_of(row.spec)
            # Labels matter only where some job asks for any.
            labels = spec.labels if is_placed else {}
            key = (pool, spec.tasks, *sorted(labels.items()))
            if key not in found:
                found[key] = Crew(
                    names.get(labelled.pool(pool), ""), spec.queues, spec.tasks, labels, []
                )
            found[key].rows.append(row)
        self.crews = [*found.values()]
        self.of_worker = {
            row.id: place for place, crew in enumerate(self.crews) for row in crew.rows
        }
        factors = self._factors(wanted)
        self.crews += [] if wanted else _gone(state, {crew.queues for crew in self.crews})
        present = Counter[Queues]()
        for crew in self.crews:
            present[crew.queues] += len(crew.rows)
        self.doubts_ms: dict[int, float] = {}
        self.pools: list[Pool] = []
        for place, crew in enumerate(self.crews):
            slots, workers = sum(row.spec.slots for row in crew.rows), len(crew.rows)
            if place in factors:
                slots, workers = round(slots * factors[place]), round(workers * factors[place])
                self.pools.append(Pool(crew.name, slots, workers))
                continue
            there = present[crew.queues]
            shift = shifts.of(crew.queues, there, horizon_ms)
            if shift.doubt_ms is not None:
                self.doubts_ms[place] = shift.doubt_ms
            each = slots / there if there else crew.slots
            changes = tuple((at_ms, count * each) for at_ms, count in shift.changes)
            self.pools.append(Pool(crew.name, slots, workers, changes))

    def _factors(self, wanted: Sequence[Wanted]) -> dict[int, float]:
        """How many times as many workers there shall be."""
        factors: dict[int, float] = {}
        named = [place for place, crew in enumerate(self.crews) if crew.name]
        for pool, workers in sorted(wanted):
            places = [place for place in named if pool in ("", self.crews[place].name)]
            there = sum(len(self.crews[place].rows) for place in places)
            if not there:
                known = ", ".join(sorted({self.crews[place].name for place in named})[:NAMED_MAX])
                if not known:
                    raise UnknownPoolError(
                        "no worker is there, so nobody knows what more would do: start one first"
                    )
                raise UnknownPoolError(f"no worker belongs to pool {pool}; there are: {known}")
            factors.update(dict.fromkeys(places, workers / there))
        return factors

    def takers(self, queue: str, task: str, wants: Wants | None) -> list[int]:
        """Pools that take such jobs, those first that take the fewest others."""
        found = [
            n
            for n, crew in enumerate(self.crews)
            if (crew.rows or self.pools[n].changes) and crew.takes(queue, task, wants)
        ]
        crews = self.crews
        found.sort(key=lambda n: ("*" in crews[n].queues, len(crews[n].queues)))
        return found


def _gone(state: State, present: Set[Queues]) -> Iterator[Crew]:
    """Who served queues that no worker serves now, as the last of them said."""
    found: dict[Queues, WorkerSpec] = {}
    for past in state.tables[PastPools].rows():
        found[past.spec.queues] = past.spec
    for queues in found.keys() - present:
        spec = found[queues]
        yield Crew("", queues, spec.tasks, spec.labels, [], spec.slots)


def _names(pools: Iterable[PoolKey], viewer: Viewer) -> dict[PoolKey, str]:
    """As `/v1/scaling` names them."""
    known = {
        (label, tuple(queue.removeprefix(viewer.prefix) for queue in queues), tasks): pool
        for pool in pools
        for label, queues, tasks in [pool]
        if viewer.sees is None or all(map(viewer.sees.have, queues))
    }
    return {known[key]: name for key, name in names_of(known).items()}
