"""Limit keys of jobs, such as `customer=42`, and the number of running jobs for each value.

Keys and worker requirements are in a side table instead of in job rows. Jobs for many customers can
therefore share a block, and a job without keys costs nothing.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain, compress, repeat
from typing import TYPE_CHECKING, Any

from msgspec import Struct

from cluster.machine.base.clock_correction import ClockCorrection
from cluster.machine.base.snapshot_record_splitting import DictRecords
from cluster.machine.stored.jobs.commands import KeyColumns, KeyJobs
from cluster.machine.stored.jobs.requirements import ResourceReservations, Wants
from cluster.machine.stored.jobs.rows import At, GivenCost, JobKey, KeySet
from cluster.machine.stored.jobs.storage.rows import Job
from cluster.machine.stored.jobs.tables.charges import Charge, Charges
from cluster.machine.stored.limits.rows import LimitSubject, SubjectKind
from cluster.machine.stored.limits.tables.limits import without_scope

if TYPE_CHECKING:
    from cluster.machine.tables import Tables

ONE_KEY = 2  # the length of a tuple with one name and one value


def marked_costs(costs: Mapping[str, int]) -> dict[str, int]:
    """Call it only from feature level 18 on."""
    return {name: GivenCost.ONE if cost == 1 else cost for name, cost in costs.items()}


SubjectCosts = tuple[
    tuple[LimitSubject, int], ...
]  # the subjects that count a job, each with its cost


def subject_costs(keys: Iterable[JobKey]) -> SubjectCosts:
    return tuple([(key.subject, key.cost) for key in keys])


KeyCommand = KeyJobs | KeyColumns


class KeyedJob(Struct, array_like=True, frozen=True, gc=False):
    """The keys of one job in a snapshot."""

    id: int
    keys: KeySet
    charge: Charge | None = None


class KeyUsage(Struct, gc=False, eq=False):
    """The counters of one value of a limit key, such as `customer=42`. `running` counts the running
    jobs with this value, `jobs` the jobs that have it as their only key, and `sets` the key sets
    that contain it.

    Three fields are local to the leader and not replicated: `going` counts uncommitted assignments,
    `extra` is their cost beyond one start each, and `is_awaited` says whether jobs wait for this
    value.

    `scoped` has the value's counters under the limits that applications declare. They have scoped
    names, count no `jobs` or `sets`, and live as long as this row: see `declared_limits`.
    """

    name: str
    value: str
    kind: SubjectKind = "key"
    jobs: int = 0
    running: int = 0
    sets: int = 0
    going: int = 0
    extra: int = 0
    is_awaited: bool = False
    scoped: KeyUsages = ()

    wants = None

    @property
    def subject(self) -> LimitSubject:
        return LimitSubject(self.kind, self.name, self.value)

    @property
    def places(self) -> KeyUsages:
        return (self,)

    def places_under(self, scoped_names: Mapping[str, str]) -> KeyUsages:
        """Return `places`, followed by their counters under declared limits. `scoped_names` has the
        scoped name of each key with such a limit. A missing counter is created."""
        if self.name not in scoped_names:
            return (self,)
        name = scoped_names[self.name]
        for usage in self.scoped:
            if usage.name == name:
                return self, usage
        usage = KeyUsage(name, self.value)
        self.scoped += (usage,)
        return self, usage

    @property
    def keys(self) -> KeySet:
        return KeySet((JobKey(self.name, self.value),))

    @property
    def asks(self) -> SubjectCosts:
        return ((self.subject, 1),)


KeyUsages = tuple[KeyUsage, ...]


class SetRow(Struct, gc=False, eq=False):
    """A key set with several keys, costs or worker requirements, shared by `jobs` jobs."""

    at: At
    wants: Wants | None
    places: KeyUsages
    jobs: int = 0

    def places_under(self, scoped_names: Mapping[str, str]) -> KeyUsages:
        """See `KeyUsage.places_under`."""
        places = self.places
        for usage in self.places:
            if usage.name in scoped_names:
                places += usage.places_under(scoped_names)[1:]
        return places

    @property
    def keys(self) -> KeySet:
        at = self.at
        if isinstance(at, KeySet):
            return at
        return KeySet(tuple([JobKey(usage.name, usage.value) for usage in self.places]))

    @property
    def asks(self) -> SubjectCosts:
        return subject_costs(self.keys.keys)


# A job's entry in the table. Most jobs have one plain key, and point to its `KeyUsage` directly.
KeyRow = KeyUsage | SetRow


class UsageByValue(dict[str, KeyUsage]):
    """The `KeyUsage` of each value of one key, created on demand."""

    def __init__(self, name: str) -> None:
        super().__init__()
        self.name = name

    def __missing__(self, value: str) -> KeyUsage:
        usage = self[value] = KeyUsage(self.name, value)
        return usage

    def all_of(self, values: Sequence[str]) -> list[KeyRow]:
        """Return the `KeyUsage` of each value, creating the missing ones."""
        return list(map(self.setdefault, values, map(KeyUsage, repeat(self.name), values)))


class JobKeys:
    """The table of keys and worker requirements, by job id. It includes dead letters."""

    section = "job_keys"
    row = KeyedJob

    def __init__(self) -> None:
        self.jobs: dict[int, KeyRow] = {}
        self.freed: list[KeyUsage | LimitSubject] = []  # within a batch: what has capacity again
        self.reservations = ResourceReservations()  # reserved worker resources
        self.sets_with_requirements = 0  # the number of key sets with worker requirements
        self.charges = Charges()
        self._values: dict[str, UsageByValue] = {}
        self._sets: dict[At, SetRow] = {}

    def __len__(self) -> int:
        return len(self.jobs)

    def records_in_parts(self) -> DictRecords:
        return DictRecords([self.jobs], lambda rows: [[*self._stored(rows)]])

    def rows(self) -> Iterator[KeyedJob]:
        return self._stored(self.jobs)

    def _stored(self, rows: dict[int, KeyRow]) -> Iterator[KeyedJob]:
        charge_of = self.charges.by_job.get
        return (KeyedJob(job_id, row.keys, charge_of(job_id)) for job_id, row in rows.items())

    def load(self, rows: Iterable[Any]) -> None:
        for row in rows:
            self.put(row.id, row.keys)
            if row.charge is not None:
                self.charges.by_job[row.id] = row.charge

    def of(self, job_id: int) -> tuple[JobKey, ...]:
        row = self.jobs.get(job_id)
        return row.keys.keys if row is not None else ()

    def asks(self, job_id: int) -> SubjectCosts:
        row = self.jobs.get(job_id)
        return row.asks if row is not None else ()

    def wants(self, job_id: int) -> Wants | None:
        row = self.jobs.get(job_id) if self.sets_with_requirements else None
        return row.wants if row is not None else None

    def all_wants(self) -> set[Wants]:
        """Return the distinct worker requirements of all jobs."""
        rows = self._sets.values() if self.sets_with_requirements else ()
        return {row.wants for row in rows if row.wants is not None}

    def runs(self, subject: LimitSubject) -> int:
        """Return the number of running jobs with this key value, whose name may be scoped."""
        usage = self.usage_of(subject)
        return usage.running if usage is not None else 0

    def usage_of(self, subject: LimitSubject) -> KeyUsage | None:
        kind, name, value = subject
        if kind != "key":
            return None
        if name in self._values:
            return self._values[name].get(value)
        values = self._values.get(without_scope(name))
        if values is None or value not in values:
            return None
        for usage in values[value].scoped:
            if usage.name == name:
                return usage
        return None

    def add_scoped(self, subject: LimitSubject) -> KeyUsage | None:
        """Return the counter of a scoped key value, or None if no job has that value."""
        plain = self.usage_of(subject._replace(name=without_scope(subject.name)))
        return None if plain is None else plain.places_under({plain.name: subject.name})[1]

    def has_values(self, name: str) -> bool:
        return name in self._values

    def values_in_use(self, name: str) -> list[str]:
        return [*self._values.get(name, ())]

    def is_in_use(self, keys: Iterable[JobKey]) -> bool:
        """Return whether a live job or a dead letter has one of these key values."""
        for key in keys:  # noqa: SIM110  (a generator would cost as much as the rest)
            if key.value in self._values.get(key.name, ()):
                return True
        return False

    def _all_usages(self) -> Iterator[KeyUsage]:
        return chain.from_iterable(values.values() for values in self._values.values())

    @property
    def running(self) -> dict[LimitSubject, int]:
        """How many jobs run, by name and value of a key."""
        return {usage.subject: usage.running for usage in self._all_usages() if usage.running}

    def _values_of(self, name: str) -> UsageByValue:
        values = self._values.get(name)
        if values is None:
            values = self._values[name] = UsageByValue(name)
        return values

    def row_of(self, keys: KeySet) -> KeyRow:
        """Return the shared row for these keys. If no job gets it, call `forget_unused`."""
        lookup_key = keys.at
        if not isinstance(lookup_key, KeySet) and len(lookup_key) == ONE_KEY:
            return self._values_of(lookup_key[0])[lookup_key[1]]
        return self._sets.get(lookup_key) or self._new_set_row(lookup_key)

    def rows_of(self, names: Sequence[str], columns: Sequence[Sequence[str]]) -> list[KeyRow]:
        """Return one shared row per job for plain keys, given one column of values per name."""
        if not columns[0]:
            return []
        if len(names) == 1:
            return self._values_of(names[0]).all_of(columns[0])
        pairs = chain.from_iterable(zip(map(repeat, names), columns, strict=True))
        return [
            self._sets.get(lookup_key) or self._new_set_row(lookup_key)
            for lookup_key in zip(*pairs, strict=False)
        ]

    def _new_set_row(self, lookup_key: At) -> SetRow:
        if isinstance(lookup_key, KeySet):
            pairs, wants = [(key.name, key.value) for key in lookup_key.keys], lookup_key.wants
        else:
            pairs, wants = list(zip(lookup_key[::2], lookup_key[1::2], strict=True)), None
        row = SetRow(
            lookup_key, wants, tuple([self._values_of(name)[value] for name, value in pairs])
        )
        for usage in row.places:
            usage.sets += 1
        self._sets[lookup_key] = row
        self.sets_with_requirements += wants is not None
        return row

    def put(self, job_id: int, keys: KeySet) -> None:
        self.attach(job_id, self.row_of(keys))

    def add(self, job_id: int, keys: tuple[JobKey, ...]) -> None:
        """Give keys to a job that has neither keys nor worker requirements."""
        key = keys[0]
        if len(keys) > 1 or key.cost != 1 or key.is_one_given:
            self.put(job_id, KeySet(keys))
            return
        values = self._values.get(key.name) or self._values_of(key.name)
        row = self.jobs[job_id] = values.setdefault(key.value, KeyUsage(values.name, key.value))
        row.jobs += 1

    def add_each(self, job_ids: Sequence[int], keys: Sequence[tuple[JobKey, ...]]) -> None:
        """Do `add` for each of these jobs that has keys."""
        if {*map(len, keys)} == {1}:
            name = keys[0][0].name
            values = [
                key.value
                for (key,) in keys
                if key.name == name and key.cost == 1 and not key.is_one_given
            ]
            if len(values) == len(keys):
                self.attach_all(job_ids, self.rows_of((name,), (values,)))
                return
        for job_id, own in compress(zip(job_ids, keys, strict=True), keys):
            self.add(job_id, own)

    def attach(self, job_id: int, row: KeyRow) -> None:
        row.jobs += 1
        self.jobs[job_id] = row

    def change(self, job_id: int, keys: KeySet) -> None:
        """Replace a job's keys. A running job stays counted under the keys that remain the same."""
        old = self.jobs[job_id]
        self.put(job_id, keys)
        self._release_row(old)

    def attach_all(self, job_ids: Sequence[int], rows: Sequence[KeyRow]) -> None:
        """Attach rows to many jobs that have no keys yet."""
        self.jobs.update(zip(job_ids, rows, strict=True))
        for row in rows:
            row.jobs += 1

    def forget_unused(self, rows: Iterable[KeyRow]) -> None:
        """Remove those of these rows that no job uses."""
        for row in [row for row in rows if not row.jobs]:
            stored = (
                self._sets.get(row.at) if isinstance(row, SetRow) else self.usage_of(row.subject)
            )
            if stored is row:
                self._forget(row)

    def drop(self, job_id: int) -> None:
        """Remove a job's keys."""
        row = self.jobs.pop(job_id, None)
        if row is not None:
            self._release_row(row)
            self.charges.by_job.pop(job_id, None)

    def swap(self, job_id: int, keys: KeySet) -> None:
        """Give other keys to a job that is not running. It keeps its charges."""
        row = self.jobs.pop(job_id, None)
        if row is not None:
            self._release_row(row)
        self.put(job_id, keys)

    def take(self, job_ids: range) -> Sequence[KeyRow | None]:
        """Remove the keys of these jobs and return their rows, or an empty sequence if none had
        keys."""
        if not self.jobs or self.jobs.keys().isdisjoint(job_ids):
            return ()
        rows = [*map(self.jobs.pop, job_ids, repeat(None))]
        for row in filter(None, rows):
            self._release_row(row)
        if self.charges.by_job:
            self.charges.drop(job_ids)
        return rows

    def _release_row(self, row: KeyRow) -> None:
        row.jobs -= 1
        if not row.jobs:
            self._forget(row)

    def _forget(self, row: KeyRow) -> None:
        """Remove a row that no job uses, with any key values that become unused."""
        if isinstance(row, KeyUsage):
            if not row.sets:
                self._drop_usage(row)
            return
        del self._sets[row.at]
        self.sets_with_requirements -= row.wants is not None
        for usage in row.places:
            usage.sets -= 1
            if not (usage.jobs or usage.sets):
                self._drop_usage(usage)

    def _drop_usage(self, usage: KeyUsage) -> None:
        values = self._values[usage.name]
        del values[usage.value]
        if not values:
            del self._values[usage.name]

    def begin_attempt(self, row: KeyRow, worker_id: int) -> None:
        """Count a starting attempt under its keys, and reserve its worker resources."""
        if row.wants is not None:
            self.reservations.reserve(worker_id, row.wants, +1)
        for usage in row.places:
            usage.running += 1

    def end(self, job_id: int, worker_id: int) -> None:
        """Lower the running counts of a job's keys when its attempt ends, and free its worker
        resources."""
        row = self.jobs.get(job_id)
        if row is None:
            return
        if row.wants is not None:
            self.reservations.reserve(worker_id, row.wants, -1)
        for usage in row.places:
            usage.running -= 1
        self.freed += row.places

    def complete(self, jobs: Iterable[Job]) -> None:
        """Lower the running counts of completed jobs and remove their keys. This does what `end`
        and `drop` do, inlined for speed."""
        take = self.jobs.pop
        freed = self.freed
        charges = self.charges.by_job
        for job in jobs:
            row = take(job.id, None)
            if row is None:
                continue
            if job.id in charges:
                del charges[job.id]
            if type(row) is KeyUsage:
                row.running -= 1
                row.jobs -= 1
                freed.append(row)
                if not (row.jobs or row.sets):
                    self._drop_usage(row)
            else:
                if row.wants is not None:
                    self.reservations.reserve(job.worker_id, row.wants, -1)
                for usage in row.places:
                    usage.running -= 1
                freed += row.places
                self._release_row(row)

    def count(self, tables: Tables) -> None:
        """Rebuild the running counts and resource reservations after loading a snapshot."""
        if self.jobs:
            for worker in tables.workers.values():
                for job_id in worker.running:
                    if (row := self.jobs.get(job_id)) is not None:
                        self.begin_attempt(row, worker.id)

    def scoped_running(self) -> dict[LimitSubject, int]:
        """Return how many jobs run under each declared limit of a key value."""
        scoped = chain.from_iterable(usage.scoped for usage in self._all_usages())
        return {usage.subject: usage.running for usage in scoped if usage.running}

    def recount_running(self, tables: Tables) -> None:
        """Recompute the running counts, which may be wrong. Resource reservations are left
        unchanged."""
        for usage in self._all_usages():
            usage.running = 0
        running = chain.from_iterable(worker.running for worker in tables.workers.values())
        for row in filter(None, map(self.jobs.get, running)):
            for usage in row.places:
                usage.running += 1

    def set_back(self, shift: ClockCorrection) -> None:
        """Do nothing, because keys have no timestamps."""

    def check(self) -> None:
        rows: list[KeyRow] = [*self._sets.values(), *self._all_usages()]
        assert sum(row.jobs for row in rows) == len(self.jobs), "the job counts of keys are wrong"
        assert all(row.jobs for row in self._sets.values()), "an unused key set remains"
        assert all(lookup_key == row.keys.at for lookup_key, row in self._sets.items()), (
            "a key set is misfiled"
        )
        with_requirements = sum(row.wants is not None for row in self._sets.values())
        assert with_requirements == self.sets_with_requirements, (
            "the count of sets with requirements is wrong"
        )
        assert self.charges.by_job.keys() <= self.jobs.keys(), "a charge was left over"
        assert all(self._values.values()), "names without values"
        assert all(p.jobs or p.sets for p in self._all_usages()), "an unused key value remains"
        sets = Counter(usage.subject for row in self._sets.values() for usage in row.places)
        assert sets == {p.subject: p.sets for p in self._all_usages() if p.sets}, "places"
        assert all(usage.running >= 0 for usage in self._all_usages()), "negative running count"
