"""Facts of a batch of which many neighbours are alike: looked at once for all, or one by one."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby, repeat
from typing import Any, Generic, Protocol, SupportsIndex, TypeVar, overload

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)
FEW = 16
NO_RUNS: list[tuple[int, int]] = []
ALL_MADE: dict[int, Any] = {}


class Together(Protocol[T_co]):
    """Neighbours that nobody has looked at one by one."""

    @property
    def ids(self) -> Sequence[int]: ...

    def each(self) -> Sequence[T_co]: ...


class InRuns(list[T], Generic[T]):
    """Facts, in order. Whoever books many at once says in `runs` which neighbours are alike, by the
    place of the first and their number: so nobody has to look at each.

    Those in `unmade` do not even exist then: the first of them stands in all their places, until
    somebody wants one.
    """

    # Of most instances both are empty, and need not be made.
    runs: list[tuple[int, int]] = NO_RUNS
    unmade: dict[int, Together[T]] = ALL_MADE  # by the place of the first

    @staticmethod
    def likeness(fact: Any) -> object:
        """Neighbours for which it is equal are alike."""
        raise NotImplementedError

    def add_run(self, facts: Sequence[T]) -> None:
        """They are alike."""
        self.note_run(len(self), len(facts))
        self += facts

    def add_unmade(self, first: T, count: int, together: Together[T]) -> None:
        self.note_run(len(self), count)
        if self.unmade is ALL_MADE:
            self.unmade = {}
        self.unmade[len(self)] = together
        self += repeat(first, count)

    def note_run(self, start: int, count: int) -> None:
        if self.runs is NO_RUNS:
            self.runs = []
        self.runs.append((start, count))

    def parts(self) -> Iterator[tuple[list[T], int]]:
        """All of them, in parts: of a run the first and its length, of others each and 1."""
        at = 0
        for start, count in self.runs:
            if at < start:
                yield super().__getitem__(slice(at, start)), 1
            yield [super().__getitem__(start)], count
            at = start + count
        if at < len(self):
            yield super().__getitem__(slice(at, len(self))), 1

    def pieces(self, at: int = 0) -> Iterator[tuple[list[T], Together[T] | None]]:
        """From a place on, without making any: neighbours that exist, or those that do not."""
        for start, together in self.unmade.items():
            if start < at:
                continue
            yield super().__getitem__(slice(at, start)), None
            yield [], together
            at = start + len(together.ids)
        yield super().__getitem__(slice(at, len(self))), None

    def unmade_at(self, place: int) -> Sequence[int]:
        """The ids of the neighbours that begin here and do not exist; empty if there are none."""
        together = self.unmade.get(place)
        return () if together is None else together.ids

    def like_last(self) -> T:
        """One that is like the last."""
        return super().__getitem__(-1)

    def alike(self) -> Iterator[tuple[T, int]]:
        """The first of each run of like facts, and how many they are. A few facts are returned one
        by one, which is cheaper than comparing them."""
        if not self.runs and len(self) <= FEW:
            return zip(super().__iter__(), repeat(1))
        return self._merged()

    def _merged(self) -> Iterator[tuple[T, int]]:
        for facts, times in self.parts():
            for _, run in groupby(facts, key=self.likeness):
                first, *others = run
                yield first, times + len(others)

    def _make(self) -> None:
        """Two threads may do so at the same time."""
        for start, together in self.unmade.items():
            made = together.each()
            super().__setitem__(slice(start, start + len(made)), made)
        self.unmade = ALL_MADE

    def __iter__(self) -> Iterator[T]:
        if self.unmade:
            self._make()
        return super().__iter__()

    @overload
    def __getitem__(self, place: SupportsIndex) -> T: ...
    @overload
    def __getitem__(self, place: slice) -> list[T]: ...
    def __getitem__(self, place: Any) -> Any:
        if self.unmade:
            self._make()
        return super().__getitem__(place)
