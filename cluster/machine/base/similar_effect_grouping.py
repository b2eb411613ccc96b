"""A list of effects that marks runs of similar neighbours, so that listeners can handle each run
once."""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import groupby, repeat
from operator import itemgetter
from typing import Any, Protocol, SupportsIndex, overload

SHORT_LIST_MAX = 16
NO_RUNS: list[tuple[int, int]] = []
NO_LAZY_RUNS: dict[int, Any] = {}


class LazyRun[T_co](Protocol):
    """A sequence of similar effects, one per job, that are built only when `each` is called."""

    @property
    def ids(self) -> Sequence[int]: ...

    def each(self) -> Sequence[T_co]: ...


class RunList[T](list[T]):
    """A list in which `runs` marks stretches of similar entries by start index and length.

    The runs in `lazy_runs` are lazy. Their first entry fills all their positions until one of
    those is read, or the list is sliced or iterated, which materialises them.
    """

    # Most instances have no runs, so they share these empty defaults.
    runs: list[tuple[int, int]] = NO_RUNS
    lazy_runs: dict[int, LazyRun[T]] = NO_LAZY_RUNS  # by start index

    @staticmethod
    def similarity_key(entry: Any) -> object:
        """Return the key by which neighbouring entries count as similar."""
        raise NotImplementedError

    def add_run(self, entries: Sequence[T]) -> None:
        """Append entries that are known to be similar."""
        self.note_run(len(self), len(entries))
        self += entries

    def add_lazy_run(self, first: T, count: int, lazy_run: LazyRun[T]) -> None:
        self.note_run(len(self), count)
        if self.lazy_runs is NO_LAZY_RUNS:
            self.lazy_runs = {}
        self.lazy_runs[len(self)] = lazy_run
        self += repeat(first, count)

    def note_run(self, start: int, count: int) -> None:
        if self.runs is NO_RUNS:
            self.runs = []
        self.runs.append((start, count))

    def parts(self) -> Iterator[tuple[list[T], int]]:
        """Yield the list as `(entries, times)` pairs. A run of similar entries comes as its first
        entry and its length. The entries between runs come with `times` 1."""
        position = 0
        for start, count in self.runs:
            if position < start:
                yield super().__getitem__(slice(position, start)), 1
            yield [super().__getitem__(start)], count
            position = start + count
        if position < len(self):
            yield super().__getitem__(slice(position, len(self))), 1

    def segments(self, position: int = 0) -> Iterator[tuple[list[T], LazyRun[T] | None]]:
        """Yield the list from index `position` on without materialising it: `(entries, None)` for
        ordinary entries, and `([], run)` for a lazy run."""
        for start, lazy_run in self.lazy_runs.items():
            if start < position:
                continue
            yield super().__getitem__(slice(position, start)), None
            yield [], lazy_run
            position = start + len(lazy_run.ids)
        yield super().__getitem__(slice(position, len(self))), None

    def lazy_ids_at(self, index: int) -> Sequence[int]:
        """Return the job ids of the lazy run that starts at this index, or nothing if none does."""
        lazy_run = self.lazy_runs.get(index)
        return () if lazy_run is None else lazy_run.ids

    def peek_last(self) -> T:
        """Return the last entry without materialising the list. If that entry belongs to a lazy
        run, return the run's first entry, which is similar."""
        return super().__getitem__(-1)

    def similar_runs(self) -> Iterator[tuple[T, int]]:
        """Yield the first entry and the length of each run of similar entries. A short list is
        returned entry by entry, which is cheaper than comparing."""
        if not self.runs and len(self) <= SHORT_LIST_MAX:
            return zip(super().__iter__(), repeat(1))
        return self._merged()

    def _merged(self) -> Iterator[tuple[T, int]]:
        for entries, times in self.parts():
            for _, run in groupby(entries, key=self.similarity_key):
                first, *others = run
                yield first, times + len(others)

    def _materialise(self) -> None:
        """Materialise all lazy runs. Two threads may safely do this at the same time."""
        for start, lazy_run in self.lazy_runs.items():
            entries = lazy_run.each()
            super().__setitem__(slice(start, start + len(entries)), entries)
        self.lazy_runs = NO_LAZY_RUNS

    def _materialise_at(self, index: int) -> None:
        """Materialise only the run at this index, because the others may hold a whole backlog."""
        start, count = self.runs[bisect_right(self.runs, index, key=itemgetter(0)) - 1]
        if start <= index < start + count and (lazy_run := self.lazy_runs.get(start)) is not None:
            super().__setitem__(slice(start, start + count), lazy_run.each())
            others = self.lazy_runs.copy()  # Another thread may be iterating over the original.
            others.pop(start, None)
            self.lazy_runs = others

    def __iter__(self) -> Iterator[T]:
        if self.lazy_runs:
            self._materialise()
        return super().__iter__()

    @overload
    def __getitem__(self, place: SupportsIndex) -> T: ...
    @overload
    def __getitem__(self, place: slice) -> list[T]: ...
    def __getitem__(self, index: Any) -> Any:
        if self.lazy_runs and isinstance(index, int):
            self._materialise_at(index % len(self))
        elif self.lazy_runs:
            self._materialise()
        return super().__getitem__(index)
