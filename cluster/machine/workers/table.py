"""The table of registered workers, with its row, commands and views.

Heartbeats stay out of the log, and only their consequences arrive here. `jobs.ending.worker_gone`
handles the jobs of a removed worker.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import islice
from typing import TYPE_CHECKING, Any

from msgspec import Struct
from msgspec.structs import replace

from cluster.machine.applications.tables import WorkerVersion, WorkerVersions
from cluster.machine.base.change_flag import ChangeFlag
from cluster.machine.base.feature_levels import (
    BASE_LEVEL,
    LEVEL_7,
    LEVEL_10,
    LEVEL_14,
    LEVEL_15,
    LEVEL_19,
)
from cluster.machine.base.reducer_registry import audit_view, reduces, tenant_deletion
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.base.schedule_timing_types import Count, Ms
from cluster.machine.base.snapshot_record_splitting import DictRows, rows_of_dict
from cluster.machine.command_results import DONE, Registered, Rejected, Result
from cluster.machine.jobs.storage.running_jobs import RunningJobs
from cluster.machine.queue_and_task_controls import NOTIFICATION_LANE, QueueSet
from cluster.machine.shared_value_types import WorkerSpec
from cluster.machine.workers.attempt_cost import WorkerPrice, price_of
from cluster.machine.workers.remembered_pools import PastPools
from cluster.machine.workers.worker_sets import ActiveWorkers
from quorate.wire.applications import VERSION_LABEL

if TYPE_CHECKING:
    from cluster.machine.effects import Effects
    from cluster.machine.state import State
    from cluster.machine.time.correct_one_timestamp import ClockCorrection

QueuesAndTasks = tuple[tuple[str, ...], tuple[str, ...]]
LABEL_NAMES_MAX = 1_000  # indexed label names, which users choose freely


class WorkerRow(RunningJobs, gc=False):
    """A registered worker. `running` has its jobs."""

    id: int
    spec: WorkerSpec
    registered_ms: int
    draining: bool = False


class WorkerEntry(Struct, array_like=True, gc=False):
    """A worker in a snapshot."""

    id: int
    spec: WorkerSpec
    registered_ms: int
    running: list[int]
    draining: bool


class RegisterWorker(Struct, array_like=True, frozen=True, gc=False, tag=15):
    spec: WorkerSpec


class DrainWorker(Struct, array_like=True, frozen=True, gc=False, tag=16):
    worker_id: int


class ResizeWorker(Struct, array_like=True, frozen=True, gc=False, tag=563):
    """Change a worker's slots. Jobs that run beyond the new number continue."""

    worker_id: int
    slots: Count


class RemoveWorker(Struct, array_like=True, frozen=True, gc=False, tag=17):
    """Remove a worker. After a clean shutdown (`lost` is False) its jobs are released without a
    failure.

    If the worker was lost, each of its jobs uses up an attempt and is retried at once or fails.
    `is_shared` waives that: something else may have caused the loss, because the worker ran several
    jobs or was lost together with other workers.

    If the worker stopped responding without exiting or closing its connection, `silent_ms` is the
    time since its last message. `is_expected` says that the loss is no sign of a crash: the worker
    vanished with its preemptible machine, or was idle after a successful job.
    """

    worker_id: int
    lost: bool = False
    reason: str = ""
    is_shared: bool = False
    silent_ms: Ms = 0
    is_expected: bool = False


class UpdateWorker(Struct, array_like=True, frozen=True, gc=False, tag=18):
    """Replace the queues, tasks, slots and labels of a registered worker that has reconnected."""

    worker_id: int
    spec: WorkerSpec


class ReclaimAttempts(Struct, array_like=True, frozen=True, gc=False, tag=380):
    """Give a returning worker the `(job id, attempt)` pairs that it lost under `former_id`."""

    worker_id: int
    former_id: int
    attempts: list[tuple[int, int]]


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


@reduces(RegisterWorker)
def register_worker(state: State, command: RegisterWorker, effects: Effects) -> Result:
    worker_id = state.next_worker_id
    state.next_worker_id += 1
    state.tables.workers.add(WorkerRow(worker_id, command.spec, state.now_ms))
    _record_version(state, worker_id, command.spec)
    effects.workers_changed.append(worker_id)
    return Registered(worker_id)


def _record_version(state: State, worker_id: int, spec: WorkerSpec) -> None:
    if (version := state.tables.versions.find(spec.labels.get(VERSION_LABEL, ""))) is not None:
        state.tables[WorkerVersions].put(WorkerVersion(worker_id, version.name, version.release))


@reduces(UpdateWorker)
def update_worker(state: State, command: UpdateWorker, effects: Effects) -> Result:
    worker = state.tables.workers.get(command.worker_id)
    if worker is None:
        return Rejected.UNKNOWN_WORKER
    # A draining worker keeps draining after it reconnects.
    state.tables.workers.change(worker, command.spec, worker.draining)
    effects.workers_changed.append(worker.id)
    return Registered(worker.id)


@reduces(ResizeWorker)
def resize_worker(state: State, command: ResizeWorker, effects: Effects) -> Result:
    worker = state.tables.workers.get(command.worker_id)
    if worker is None:
        return Rejected.UNKNOWN_WORKER
    state.tables.workers.change(worker, replace(worker.spec, slots=command.slots), worker.draining)
    effects.workers_changed.append(worker.id)
    return DONE


@reduces(DrainWorker)
def drain_worker(state: State, command: DrainWorker, effects: Effects) -> Result:
    worker = state.tables.workers.get(command.worker_id)
    if worker is None:
        return Rejected.UNKNOWN_WORKER
    state.tables.workers.change(worker, worker.spec, True)
    effects.workers_changed.append(worker.id)
    return DONE


# -- view ----------------------------------------------------------------------------------------


class WorkerView(Struct, gc=False):
    id: int
    spec: WorkerSpec
    registered_ms: int
    running: list[int]
    draining: bool


def workers(
    state: State, after_id: int, limit: int, queues: QueueSet | None = None
) -> list[WorkerView]:
    """Return workers with ids above `after_id`, in order of registration. With `queues`, return
    only workers that serve no other queues."""
    rows = (
        row
        for row in state.tables.workers.values()
        if row.id > after_id
        and not is_notifier(row.spec)
        and (queues is None or all(map(queues.includes, row.spec.queues)))
    )
    return [_view(row) for row in islice(rows, limit)]


def first_workers(state: State, limit: int) -> Iterator[WorkerRow]:
    """Return the first `limit` worker rows, read-only. Views would copy their lists of running
    jobs."""
    return islice(state.tables.workers.values(), limit)


def worker(state: State, worker_id: int) -> WorkerView | None:
    row = state.tables.workers.get(worker_id)
    return None if row is None else _view(row)


def _view(row: WorkerRow) -> WorkerView:
    return WorkerView(row.id, row.spec, row.registered_ms, list(row.running), row.draining)


def worker_count(state: State) -> int:
    workers = state.tables.workers
    return len(workers) - workers.totals.serving_count(*NOTIFICATION_LANE)


def active_worker_count(state: State) -> int:
    """Return the number of workers that are not draining."""
    return state.tables.workers.totals.active


def total_slots(state: State) -> int:
    """Return the slots of all registered workers."""
    return state.tables.workers.totals.slots


WORKER_TYPE = ResourceType(
    name="worker",
    level=BASE_LEVEL,
    later={
        LEVEL_7: ("RemoveWorker.is_shared",),
        LEVEL_10: (PastPools,),
        LEVEL_14: (ReclaimAttempts,),
        LEVEL_15: ("RemoveWorker.silent_ms", "RemoveWorker.is_expected"),
        LEVEL_19: (ResizeWorker,),
    },
    counts_as="workers",
    tables=(Workers, PastPools),
    commands=(RegisterWorker, UpdateWorker, ReclaimAttempts),
    audited={DrainWorker: "drain", ResizeWorker: "resize", RemoveWorker: "remove"},
    refusals={
        Rejected.UNKNOWN_WORKER: ("unknown_worker", "no worker has this id"),
    },
)


@audit_view(WORKER_TYPE)
def _describe_worker(state: State, command: Any) -> tuple[str, Any]:
    row = state.tables.workers.get(command.worker_id)
    fields = None if row is None else {"name": row.spec.name, "draining": row.draining}
    if row is not None and fields is not None and isinstance(command, ResizeWorker):
        fields["slots"] = row.spec.slots
    return f"worker w{command.worker_id}", fields


@tenant_deletion(WORKER_TYPE)
def _delete_worker_rows(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    state.tables[PastPools].forget_tenant(tenant)
    yield
