"""A dict with a lazily built sorted index of its keys, for paginated lists.

The index is built on first use. After that the dict records which keys were added or removed, and
the next reader merges them in. A page costs only its rows, and a write costs almost nothing.
"""

from collections.abc import Collection, Generator, Iterable, Iterator
from heapq import merge
from itertools import groupby, islice, takewhile
from typing import Any

from sortedcontainers import SortedList

type YieldingSearch[T] = Generator[None, None, T]  # a generator that yields to the event loop

ITEMS_PER_YIELD = 500
PENDING_MIN = 1_000  # pending changes that are tolerated, however small the table is


class PaginatedDict[K, V](dict[K, V]):
    """A dict that can also iterate in key order. Modify it only with `table[key] = row`, `del` and
    `pop`. Ordinary iteration is in insertion order."""

    def __init__(self) -> None:
        super().__init__()
        self._pending: dict[K, None] | None = None  # keys to merge into the index; None: no index
        self._keys: Any = SortedList()

    def __setitem__(self, key: K, row: V) -> None:
        if self._pending is not None and key not in self:
            self._mark_pending(key)
        super().__setitem__(key, row)

    def __delitem__(self, key: K) -> None:
        self._mark_pending(key)
        super().__delitem__(key)

    def pop(self, key: K, *default: Any) -> Any:
        self._mark_pending(key)
        return super().pop(key, *default)

    def _mark_pending(self, key: K) -> None:
        if self._pending is None:
            return
        self._pending[key] = None
        if len(self._pending) > len(self) + PENDING_MIN:  # the index is not being read
            self._pending = None
            self._keys.clear()

    @property
    def is_indexed(self) -> bool:
        """Whether the sorted index is up to date, so that `keys_from` may be used."""
        return self._pending is not None and not self._pending

    def update_index(self) -> YieldingSearch[None]:
        while not self.is_indexed:
            if self._pending is None:
                self._pending = dict.fromkeys(self)
            chunk = list(islice(self._pending, ITEMS_PER_YIELD))
            for key in chunk:
                del self._pending[key]
                if key not in self:
                    self._keys.discard(key)
            self._keys.update([key for key in chunk if key in self and key not in self._keys])
            if self._pending:
                yield

    def keys_from(self, first: K) -> Iterator[K]:
        """Iterate over the keys from `first` on, in order. The iterator is invalid after a
        yield."""
        keys: Iterator[K] = self._keys.irange(first)
        return keys


def update_indexes(tables: Collection[PaginatedDict[Any, Any]]) -> YieldingSearch[None]:
    """Bring the indexes of all these tables up to date. One may change while another is updated."""
    while not all(table.is_indexed for table in tables):
        for table in tables:
            yield from table.update_index()


def names_after(
    tables: Collection[PaginatedDict[str, Any]],
    after: str,
    limit: int,
    prefixes: Iterable[str] = ("",),
    names: Iterable[str] = (),
) -> YieldingSearch[list[str]]:
    """Return up to `limit` sorted names after `after` from any of these tables. A name must start
    with one of `prefixes` or be listed in `names`."""
    yield from update_indexes(tables)
    ranges: list[Iterable[str]] = [sorted(n for n in names if any(n in table for table in tables))]
    for prefix in prefixes:
        for table in tables:
            keys = table.keys_from(max(after, prefix))
            ranges.append(takewhile(_has_prefix(prefix), keys) if prefix else keys)
    merged = (name for name, _ in groupby(merge(*ranges)) if name > after)
    return list(islice(merged, limit))


def _has_prefix(prefix: str) -> Any:
    return lambda name: name.startswith(prefix)
