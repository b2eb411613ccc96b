"""The table of registered workers, with its indexes.

Heartbeats stay out of the log, and only their consequences arrive here.
`reducers.attempts.worker_gone` handles the jobs of a removed worker.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping

from msgspec.structs import replace

from cluster.machine.base.change_flag import ChangeFlag
from cluster.machine.base.clock_correction import ClockCorrection
from cluster.machine.base.snapshot_record_splitting import DictRows, rows_of_dict
from cluster.machine.stored.jobs.attempt_cost import WorkerPrice, price_of
from cluster.machine.stored.queues.rows import NOTIFICATION_LANE
from cluster.machine.stored.workers.rows import WorkerEntry, WorkerRow, WorkerSpec
from cluster.machine.stored.workers.tables.worker_sets import ActiveWorkers

QueuesAndTasks = tuple[tuple[str, ...], tuple[str, ...]]
LABEL_NAMES_MAX = 1_000  # indexed label names, which users choose freely


def is_notifier(spec: WorkerSpec) -> bool:
    """Return whether this is the leader's sender of notifications, which users do not see."""
    return spec.tasks == NOTIFICATION_LANE[1:]


class WorkerTotals:
    """Totals over all registered workers, updated incrementally because there may be many
    thousands. Draining workers count only towards `slots`, and the leader's sender of
    notifications towards neither `slots` nor `active`."""

    __slots__ = ("_offers", "active", "slots")

    def __init__(self) -> None:
        self.slots = 0
        self.active = 0
        self._offers: dict[QueuesAndTasks, int] = {}  # (queues, tasks) -> active workers

    def add(self, row: WorkerRow) -> None:
        self._count(row, +1)

    def remove(self, row: WorkerRow) -> None:
        self._count(row, -1)

    def _count(self, row: WorkerRow, delta: int) -> None:
        spec = row.spec
        counted = 0 if is_notifier(spec) else delta
        self.slots += counted * spec.slots
        if row.draining:
            return
        self.active += counted
        offer = (spec.queues, spec.tasks)
        count = self._offers.get(offer, 0) + delta
        if count:
            self._offers[offer] = count
        else:
            del self._offers[offer]

    def serving_count(self, queue: str, name: str) -> int:
        """Return how many active workers serve this queue and task. An empty string matches any."""
        return sum(
            count
            for (queues, tasks), count in self._offers.items()
            if (not name or name in tasks) and (not queue or queue in queues or "*" in queues)
        )

    def by_queues(self) -> dict[tuple[str, ...], int]:
        """Return the number of active workers for each combination of queues."""
        counts: dict[tuple[str, ...], int] = {}
        for (queues, _), count in self._offers.items():
            counts[queues] = counts.get(queues, 0) + count
        return counts

    def __eq__(self, other: object) -> bool:
        return isinstance(other, WorkerTotals) and all(
            getattr(self, name) == getattr(other, name) for name in self.__slots__
        )

    __hash__ = None  # type: ignore[assignment]


class WorkerLabelIndex:
    """Indexes workers by label. A label is indexed only from its first lookup on."""

    def __init__(self, workers: Mapping[int, WorkerRow]) -> None:
        self._workers = workers
        self._by_name: dict[str, dict[str, dict[int, None]]] = {}  # name, value, worker

    def values(self, name: str) -> Mapping[str, Collection[int]]:
        """Map each value of this label to the ids of the workers that have it."""
        values = self._by_name.get(name)
        if values is None:
            if len(self._by_name) >= LABEL_NAMES_MAX:
                del self._by_name[next(iter(self._by_name))]
            values = self._by_name[name] = {}
            for row in self._workers.values():
                if (value := row.spec.labels.get(name)) is not None:
                    values.setdefault(value, {})[row.id] = None
        return values

    def with_all(self, labels: Iterable[tuple[str, str]]) -> Collection[int] | None:
        """Return a superset of the workers that have all these labels, or None if no label is
        given."""
        sets = [self.values(name).get(value, ()) for name, value in labels]
        return min(sets, key=len, default=None)

    def add(self, row: WorkerRow) -> None:
        for name, values in self._by_name.items():
            if (value := row.spec.labels.get(name)) is not None:
                values.setdefault(value, {})[row.id] = None

    def remove(self, row: WorkerRow) -> None:
        for name, values in self._by_name.items():
            if (value := row.spec.labels.get(name)) is not None:
                del values[value][row.id]
                if not values[value]:
                    del values[value]

    def check(self) -> None:
        rebuilt = WorkerLabelIndex(self._workers)
        for name, values in self._by_name.items():
            assert values == rebuilt.values(name), f"the index of label {name} is wrong"


class SharedTaskNames:
    """Keeps one copy of each list of task names, for as long as a worker has that list."""

    __slots__ = ("_lists", "workers")

    def __init__(self) -> None:
        self._lists: dict[tuple[str, ...], tuple[str, ...]] = {}
        self.workers = Counter[tuple[str, ...]]()

    def share(self, spec: WorkerSpec) -> WorkerSpec:
        """Return an equal spec that has the shared list."""
        tasks = self._lists.setdefault(spec.tasks, spec.tasks)
        self.workers[tasks] += 1
        return replace(spec, tasks=tasks)

    def release(self, spec: WorkerSpec) -> None:
        self.workers[spec.tasks] -= 1
        if not self.workers[spec.tasks]:
            del self.workers[spec.tasks]
            del self._lists[spec.tasks]


def _entry_of(row: WorkerRow) -> WorkerEntry:
    return WorkerEntry(row.id, row.spec, row.registered_ms, list(row.running), row.draining)


class Workers(dict[int, WorkerRow]):
    """The table of workers, by id. Invariant: equal `spec.tasks` of rows are the same object."""

    section = "workers"
    row = WorkerEntry

    def __init__(self) -> None:
        super().__init__()
        self.totals = WorkerTotals()
        self.active = ActiveWorkers()
        self.labels = WorkerLabelIndex(self)
        self.rates: dict[int, WorkerPrice] = {}  # prices of the workers that have one
        self._task_names = SharedTaskNames()
        self.changed = ChangeFlag()

    def add(self, row: WorkerRow) -> None:
        row.spec = self._task_names.share(row.spec)
        self[row.id] = row
        self._update_rate(row)
        self.totals.add(row)
        self.labels.add(row)
        self.changed.is_set = True
        if not row.draining:
            self.active.add(row.id, row.spec)

    def change(self, row: WorkerRow, spec: WorkerSpec, draining: bool) -> None:
        self.active.discard(row.id)
        self.totals.remove(row)
        self.labels.remove(row)
        spec = self._task_names.share(spec)
        self._task_names.release(row.spec)
        row.spec, row.draining = spec, draining
        self._update_rate(row)
        self.totals.add(row)
        self.labels.add(row)
        self.changed.is_set = True
        if not row.draining:
            self.active.add(row.id, row.spec)

    def _update_rate(self, row: WorkerRow) -> None:
        rate = price_of(row.spec.labels, row.spec.slots)
        if rate is not None:
            self.rates[row.id] = rate
        else:
            self.rates.pop(row.id, None)

    def drop(self, row: WorkerRow) -> None:
        """Remove a worker. Its price stays until its jobs have been charged: see
        `remove_worker`."""
        del self[row.id]
        self._task_names.release(row.spec)
        self.active.discard(row.id)
        self.totals.remove(row)
        self.labels.remove(row)
        self.changed.is_set = True

    def rows(self) -> Iterator[WorkerEntry]:
        return map(_entry_of, self.values())

    def records_in_parts(self) -> DictRows:
        return rows_of_dict(self, _entry_of)

    def load(self, rows: Iterable[WorkerEntry]) -> None:
        for w in rows:
            running = dict.fromkeys(w.running, 0)  # the loader fills in the attempt numbers
            self.add(WorkerRow(w.id, w.spec, w.registered_ms, w.draining, attempts=running))

    def set_back(self, shift: ClockCorrection) -> None:
        for row in self.values():
            row.registered_ms = shift.correct_past(row.registered_ms)

    def check(self) -> None:
        totals = WorkerTotals()
        for row in self.values():
            totals.add(row)
        assert totals == self.totals, "workers are not counted right"
        lists = Counter(row.spec.tasks for row in self.values())
        assert lists.items() == self._task_names.workers.items(), "task lists are not counted right"
        self.labels.check()
        rates = {row.id: price_of(row.spec.labels, row.spec.slots) for row in self.values()}
        assert self.rates == {worker_id: rate for worker_id, rate in rates.items() if rate}
