"""Keys of jobs: whom or what a job is for, so that limits can count by it.

They are a column of the submission and stand beside the jobs, not in them: like jobs stay together
in blocks, however many customers they are for, and a job without keys costs nothing.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, filterfalse, repeat
from typing import TYPE_CHECKING, Annotated, Any

from msgspec import Meta, Struct

from cluster.machine.base.columns import same_length
from cluster.machine.limits.table import Kind, Name, Subject
from cluster.machine.workers.placement import Bookings, Wants
from cluster.plan import Count
from quorate.wire.parsing import limits

if TYPE_CHECKING:
    from cluster.machine.tables import Job, Tables
    from cluster.machine.time.shift import Shift

KEYS_MAX = limits.KEYS_MAX  # of one job
ONE_KEY = 2  # its name and its value


class JobKey(Struct, array_like=True, frozen=True, gc=False):
    """`cost`: of how many starts this one counts under a rate of the key."""

    name: Name
    value: Name
    cost: Count = 1

    @property
    def subject(self) -> Subject:
        return Subject("key", self.name, self.value)


class KeySet(Struct, array_like=True, frozen=True, gc=False, cache_hash=True):
    """All keys of a job, by name, and what it needs of its worker."""

    keys: Annotated[tuple[JobKey, ...], Meta(max_length=KEYS_MAX)]
    wants: Wants | None = None

    @property
    def at(self) -> At:
        if self.wants is not None or any(key.cost != 1 for key in self.keys):
            return self
        return tuple(chain.from_iterable([(key.name, key.value) for key in self.keys]))


# Where a set is found. One that says no more than names and values stands at these, one behind the
# other: columns of values lead there without a set being made of each job's.
At = KeySet | tuple[str, ...]


Asks = tuple[tuple[Subject, int], ...]  # what a job is counted for, and what it costs there


def asks_of(keys: Iterable[JobKey]) -> Asks:
    return tuple([(key.subject, key.cost) for key in keys])


class KeyJobs(Struct, array_like=True, frozen=True, gc=False, tag=51):
    """What the jobs of the last submission of this batch are for: of each of them, in its order,
    which of the `sets`, from 1 on; 0: it has no keys."""

    sets: list[KeySet]
    places: list[Count]

    def __post_init__(self) -> None:
        if self.places and max(self.places) > len(self.sets):
            raise ValueError("a job has keys that are not there")


class KeyColumns(Struct, array_like=True, frozen=True, gc=False, tag=57):
    """As `KeyJobs`, where all jobs have keys of the same `names` and nothing else: of each name a
    column with the value of every job."""

    names: Annotated[tuple[Name, ...], Meta(min_length=1, max_length=KEYS_MAX)]
    values: list[list[Name]]

    def __post_init__(self) -> None:
        same_length(self.names, self.values)
        same_length(*self.values)


KeyCommand = KeyJobs | KeyColumns


class KeyedJob(Struct, array_like=True, frozen=True, gc=False):
    """The row of a snapshot."""

    id: int
    keys: KeySet


class KeyUsage(Struct, gc=False, eq=False):
    """One value of a key, and how many jobs run with it: `jobs` have no other key, `sets` count
    those sets that have.

    A leader notes here how many it gave out that the log has not booked yet, what these cost beyond
    one start each, and whether jobs wait for this: `going`, `extra` and `is_awaited` are no part of
    the state."""

    name: str
    value: str
    kind: Kind = "key"
    jobs: int = 0
    running: int = 0
    sets: int = 0
    going: int = 0
    extra: int = 0
    is_awaited: bool = False

    wants = None

    @property
    def subject(self) -> Subject:
        return Subject(self.kind, self.name, self.value)

    @property
    def places(self) -> Places:
        return (self,)

    @property
    def keys(self) -> KeySet:
        return KeySet((JobKey(self.name, self.value),))

    @property
    def asks(self) -> Asks:
        return ((self.subject, 1),)


Places = tuple[KeyUsage, ...]


class SetRow(Struct, gc=False, eq=False):
    """A set of several keys, or of costs and wants, that so many jobs share."""

    at: At
    wants: Wants | None
    places: Places
    jobs: int = 0

    @property
    def keys(self) -> KeySet:
        at = self.at
        if isinstance(at, KeySet):
            return at
        return KeySet(tuple([JobKey(place.name, place.value) for place in self.places]))

    @property
    def asks(self) -> Asks:
        return asks_of(self.keys.keys)


# What a job has: by far the most have one key that says no more than its value.
KeyRow = KeyUsage | SetRow


class Values(dict[str, KeyUsage]):
    """The places of one name."""

    def __init__(self, name: str) -> None:
        super().__init__()
        self.name = name

    def __missing__(self, value: str) -> KeyUsage:
        place = self[value] = KeyUsage(self.name, value)
        return place

    def all_of(self, values: Sequence[str]) -> list[KeyRow]:
        """The place of each."""
        new = list(filterfalse(self.__contains__, dict.fromkeys(values)))
        self.update(zip(new, map(KeyUsage, repeat(self.name), new), strict=True))
        return list(map(self.__getitem__, values))


class JobKeys:
    """By job, also of dead letters."""

    section = "job_keys"
    row = KeyedJob

    def __init__(self) -> None:
        self.jobs: dict[int, KeyRow] = {}
        self.freed: list[KeyUsage | Subject] = []  # only inside a batch: of whom an attempt ended
        self.bookings = Bookings()  # of workers' resources
        self.placed = 0  # how many sets want something of a worker
        self._values: dict[str, Values] = {}
        self._sets: dict[At, SetRow] = {}

    def __len__(self) -> int:
        return len(self.jobs)

    def rows(self) -> Iterator[KeyedJob]:
        return (KeyedJob(job_id, row.keys) for job_id, row in self.jobs.items())

    def load(self, rows: Iterable[Any]) -> None:
        for row in rows:
            self.put(row.id, row.keys)

    def of(self, job_id: int) -> tuple[JobKey, ...]:
        row = self.jobs.get(job_id)
        return row.keys.keys if row is not None else ()

    def asks(self, job_id: int) -> Asks:
        row = self.jobs.get(job_id)
        return row.asks if row is not None else ()

    def wants(self, job_id: int) -> Wants | None:
        row = self.jobs.get(job_id) if self.placed else None
        return row.wants if row is not None else None

    def runs(self, subject: Subject) -> int:
        """How many jobs with this value of a key do."""
        place = self.place(subject)
        return place.running if place is not None else 0

    def place(self, subject: Subject) -> KeyUsage | None:
        values = self._values.get(subject.name) if subject.kind == "key" else None
        return values.get(subject.value) if values is not None else None

    def _places(self) -> Iterator[KeyUsage]:
        return chain.from_iterable(values.values() for values in self._values.values())

    @property
    def running(self) -> dict[Subject, int]:
        """How many jobs run, by name and value of a key."""
        return {place.subject: place.running for place in self._places() if place.running}

    def _values_of(self, name: str) -> Values:
        values = self._values.get(name)
        if values is None:
            values = self._values[name] = Values(name)
        return values

    def row_of(self, keys: KeySet) -> KeyRow:
        """Of jobs with these keys. Whoever gives it to none has it forgotten."""
        at = keys.at
        if not isinstance(at, KeySet) and len(at) == ONE_KEY:
            return self._values_of(at[0])[at[1]]
        return self._sets.get(at) or self._new(at)

    def rows_of(self, names: Sequence[str], columns: Sequence[Sequence[str]]) -> list[KeyRow]:
        """The same for plain keys of these names, with a value of each for every job."""
        if not columns[0]:
            return []
        if len(names) == 1:
            return self._values_of(names[0]).all_of(columns[0])
        pairs = chain.from_iterable(zip(map(repeat, names), columns, strict=True))
        return [self._sets.get(at) or self._new(at) for at in zip(*pairs, strict=False)]

    def _new(self, at: At) -> SetRow:
        if isinstance(at, KeySet):
            named, wants = [(key.name, key.value) for key in at.keys], at.wants
        else:
            named, wants = list(zip(at[::2], at[1::2], strict=True)), None
        row = SetRow(at, wants, tuple([self._values_of(name)[value] for name, value in named]))
        for place in row.places:
            place.sets += 1
        self._sets[at] = row
        self.placed += wants is not None
        return row

    def put(self, job_id: int, keys: KeySet) -> None:
        self.give(job_id, self.row_of(keys))

    def give(self, job_id: int, row: KeyRow) -> None:
        row.jobs += 1
        self.jobs[job_id] = row

    def change(self, job_id: int, keys: KeySet) -> None:
        """Change the keys of a job that has some. If it runs it keeps its places where the old and
        new keys are the same."""
        old = self.jobs[job_id]
        self.put(job_id, keys)
        self._leave(old)

    def give_all(self, job_ids: range, rows: Sequence[KeyRow]) -> None:
        """As `put`, for many jobs that have no keys yet."""
        self.jobs.update(zip(job_ids, rows, strict=True))
        for row in rows:
            row.jobs += 1

    def forget_unused(self, rows: Iterable[KeyRow]) -> None:
        """Those that `row_of` gave and no job got, unless they are forgotten already."""
        for row in [row for row in rows if not row.jobs]:
            known = self._sets.get(row.at) if isinstance(row, SetRow) else self.place(row.subject)
            if known is row:
                self._forget(row)

    def drop(self, job_id: int) -> None:
        """Forget the keys of a job that is gone."""
        row = self.jobs.pop(job_id, None)
        if row is not None:
            self._leave(row)

    def take(self, job_ids: range) -> Sequence[KeyRow | None]:
        """As `drop` for each. Returns what they had; empty if none had keys."""
        if not self.jobs or self.jobs.keys().isdisjoint(job_ids):
            return ()
        rows = [*map(self.jobs.pop, job_ids, repeat(None))]
        for row in filter(None, rows):
            self._leave(row)
        return rows

    def _leave(self, row: KeyRow) -> None:
        row.jobs -= 1
        if not row.jobs:
            self._forget(row)

    def _forget(self, row: KeyRow) -> None:
        """No job has it any more."""
        if isinstance(row, KeyUsage):
            if not row.sets:
                self._lose(row)
            return
        del self._sets[row.at]
        self.placed -= row.wants is not None
        for place in row.places:
            place.sets -= 1
            if not (place.jobs or place.sets):
                self._lose(place)

    def _lose(self, place: KeyUsage) -> None:
        values = self._values[place.name]
        del values[place.value]
        if not values:
            del self._values[place.name]

    def begin(self, row: KeyRow, worker_id: int) -> None:
        """An attempt takes its places."""
        if row.wants is not None:
            self.bookings.book(worker_id, row.wants, +1)
        for place in row.places:
            place.running += 1

    def end(self, job_id: int, worker_id: int) -> None:
        """Whatever ends an attempt gives its places back."""
        row = self.jobs.get(job_id)
        if row is None:
            return
        if row.wants is not None:
            self.bookings.book(worker_id, row.wants, -1)
        for place in row.places:
            place.running -= 1
        self.freed += row.places

    def complete(self, jobs: Iterable[Job]) -> None:
        """Their attempts end, and nobody will ask for them any more: `end` and `drop`, unrolled."""
        take, freed, forget = self.jobs.pop, self.freed, self._forget
        for job in jobs:
            row = take(job.id, None)
            if row is None:
                continue
            if type(row) is KeyUsage:
                row.running -= 1
                freed.append(row)
            else:
                if row.wants is not None:
                    self.bookings.book(job.worker_id, row.wants, -1)
                for place in row.places:
                    place.running -= 1
                freed += row.places
            row.jobs -= 1
            if not row.jobs:
                forget(row)

    def count(self, tables: Tables) -> None:
        """After a snapshot: who runs."""
        if self.jobs:
            for worker in tables.workers.values():
                for job_id in worker.running:
                    if (row := self.jobs.get(job_id)) is not None:
                        self.begin(row, worker.id)

    def count_anew(self, tables: Tables) -> None:
        """The same for numbers that are there and may be wrong. Resources are booked rightly."""
        for place in self._places():
            place.running = 0
        running = chain.from_iterable(worker.running for worker in tables.workers.values())
        for row in filter(None, map(self.jobs.get, running)):
            for place in row.places:
                place.running += 1

    def set_back(self, shift: Shift) -> None:
        """Keys have no times."""

    def check(self) -> None:
        rows: list[KeyRow] = [*self._sets.values(), *self._places()]
        assert sum(row.jobs for row in rows) == len(self.jobs), "keys of nobody"
        assert all(row.jobs for row in self._sets.values()), "sets that are kept for nobody"
        assert all(at == row.keys.at for at, row in self._sets.items()), "sets that stand elsewhere"
        placed = sum(row.wants is not None for row in self._sets.values())
        assert placed == self.placed, "others want something of workers"
        assert all(self._values.values()), "names without values"
        assert all(p.jobs or p.sets for p in self._places()), "values that are kept for nobody"
        sets = Counter(place.subject for row in self._sets.values() for place in row.places)
        assert sets == {p.subject: p.sets for p in self._places() if p.sets}, "places"
        assert all(place.running >= 0 for place in self._places()), "more ended than began"
