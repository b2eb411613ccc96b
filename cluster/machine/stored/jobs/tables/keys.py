"""The table behind unique keys and idempotency keys, which holds millions of keys compactly.

A key whose holder is live, or that expires soon, is a *plain* entry of a dict. From level 13 on,
every other key is *packed*: it waits in a small buffer, and then moves into a compressed page with
keys that expire at about the same time. A page can be in a scratch file. What stays in memory is an
index with 8 bytes for each key, which leads from the key's hash to its page. So a lookup reads a
page only if the key is almost certainly there, and the page has the whole key to confirm that.

Invariant: the buffer and the pages depend only on the log, so replicas write equal snapshots. The
index and the numbers of pages are local to the process.

With only a hash of each key, neither the deletion of a tenant nor an anonymised export could find
its keys. The price of the pages is that a duplicate submission reads one on the event loop, and
that a starting node rebuilds the index.
"""

import zlib
from array import array
from bisect import bisect_left, insort
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import cache, partial
from itertools import accumulate, chain
from typing import Any

import msgspec
from msgspec import Struct
from msgspec.structs import replace
from sortedcontainers import SortedList

from cluster.machine.base.cold_values import ColdBytes
from cluster.machine.base.snapshot_record_splitting import RecordsInParts, ValueRecords
from cluster.machine.base.yielding_generators import Yielding
from cluster.utils.fast_zlib import compress, decompress
from quorate.wire.parsing.encoded_attributes import SCOPE_SEPARATOR, key_forms

PAGE_WEIGHT = 128
BUFFER_WEIGHT = 4 * PAGE_WEIGHT
ITEMS_PER_WEIGHT = 16
SPARSE_DIVISOR = 8  # A page is dissolved when at most this part of its keys is left.
PAGES_PER_YIELD = 8
ERASED = 1 << 8  # a flag in `UniqueRecord.end`
_SHARD_MASK = (1 << 10) - 1
_PAGE_MASK = (1 << 32) - 1  # An entry of the index is 32 bits of the hash, then the page's number.
_TAG_MASK = _PAGE_MASK << 32
_TAG_SHIFT = 22  # The tag has the bits that follow those of the shard.


class KeyRecord(Struct, array_like=True, gc=False):
    """The stored result of a request with an idempotency key: `count` ids from `first` on, or
    `ids`."""

    fingerprint: int
    first: int
    count: int
    ids: list[int] | None
    expires_ms: int

    @property
    def weight(self) -> int:
        return 1 + len(self.ids or ()) // ITEMS_PER_WEIGHT


class UniqueRecord(Struct, array_like=True, gc=False):
    """The job or workflow that holds a unique key. `expires_ms` is 0 while the holder is live. A
    finished workflow may be pruned before its key expires, so `end` keeps its outcome, and
    `results` its name and the job id of each result step.

    From level 18 on, `end` is FAILED for a job that has ended in any way but completion: see
    `dead_holders`. An erasure adds the flag `ERASED` to it, so that the key stays taken."""

    job_id: int
    expires_ms: int
    end: int = 0
    results: tuple[tuple[str, int], ...] = ()

    @property
    def weight(self) -> int:
        return 1 + len(self.results) // ITEMS_PER_WEIGHT


class PageEntry(Struct, array_like=True, gc=False):
    """A page in a snapshot. An entry without `live` is the buffer."""

    data: bytes
    live: bytes = b""
    set_back_ms: int = 0

    def mapped(self, change: Callable[[Any], Any]) -> PageEntry:
        """Return the page with its decoded content replaced by `change(content)`."""
        return replace(self, data=_encode(change(msgspec.msgpack.decode(decompress(self.data)))))


class Page(Struct, gc=False):
    """Keys and their records, sorted by expiry. Bit i of `live` is set while key i is in the table.
    The records expire `set_back_ms` earlier than `data` says, and the first at `expires_ms`."""

    data: ColdBytes
    live: int
    expires_ms: int
    set_back_ms: int = 0


# Python's hash differs between processes. That is safe here alone: it only chooses which pages a
# lookup reads, and never its result.
_hash: Callable[[str], int] = hash


def _encode(content: object) -> bytes:
    return compress(msgspec.msgpack.encode(content), 1)


@cache
def _decoder(record: Any) -> msgspec.msgpack.Decoder[Any]:
    return msgspec.msgpack.Decoder(tuple[list[str], list[record]])


def _positions(bits: int) -> list[int]:
    return [position for position, bit in enumerate(f"{bits:b}"[::-1]) if bit == "1"]


class KeyTable[R: KeyRecord | UniqueRecord]:
    """A mapping from key to record. Do not change a record that it returns: store a new one."""

    def __init__(self, record: type[R]) -> None:
        self.plain: dict[str, R] = {}
        self.packed_count = 0
        self.pages: dict[int, Page] = {}
        self._record: type[R] = record
        self._buffer: dict[str, R] = {}
        self._buffer_weight = 0
        self._index: dict[int, array[int]] = defaultdict(partial(array, "Q"))
        self._by_expiry: Any = ()  # a SortedList of (expires_ms, number), from the first page on
        self._next_number = self._first_new_page = 0
        self._paged_forms: set[tuple[bool, bool]] = set()  # the `key_forms` of all pages so far
        self._last_missing: str | None = None  # It is in no page, and is usually stored next.
        self._last_read: tuple[Page, tuple[list[str], list[R]]] | None = None

    # -- reading ---------------------------------------------------------------------------------

    def __len__(self) -> int:
        return len(self.plain) + self.packed_count

    def __contains__(self, key: str) -> bool:
        return self.get(key) is not None

    def __getitem__(self, key: str) -> R:
        if (record := self.get(key)) is None:
            raise KeyError(key)
        return record

    def __iter__(self) -> Iterator[str]:
        return (key for key, _ in self.items())

    def get(self, key: str) -> R | None:
        record = self.plain.get(key)
        if record is not None or not self.packed_count:
            return record
        if key in self._buffer:
            return self._buffer[key]
        found = self._find(key) if self.pages else None
        return None if found is None else found[2]

    def has_any(self, keys: list[str]) -> bool:
        """Return whether one of the keys is stored. Pages are skipped if none has such a form."""
        if not (self.plain.keys().isdisjoint(keys) and self._buffer.keys().isdisjoint(keys)):
            return True
        if not self.pages:
            return False
        for has_scope, has_task in self._paged_forms:
            for key in keys:
                if (SCOPE_SEPARATOR in key) is has_scope and ("\n" in key) is has_task:
                    return any(map(self._find, keys))
        return False

    def items(self) -> Iterator[tuple[str, R]]:
        """Yield all keys with their records. This reads every page."""
        paged = chain.from_iterable(map(self._live_items, self.pages.values()))
        return chain(self.plain.items(), paged, self._sorted_buffer())

    def items_in_parts(self) -> Iterator[list[tuple[str, R]]]:
        """Like `items`, for a reader that pauses between parts. It sees the keys as of its start,
        except some that have been removed since."""
        pages = [*self.pages.values()]
        unpacked = [*self.plain.items(), *self._buffer.items()]
        for start in range(0, len(unpacked), BUFFER_WEIGHT):
            yield unpacked[start : start + BUFFER_WEIGHT]
        yield from map(self._live_items, pages)

    def values(self) -> Iterator[R]:
        return (record for _, record in self.items())

    def take_new_pages(self) -> range:
        """Return the numbers of the pages that were added since the last call."""
        numbers, self._first_new_page = (
            range(self._first_new_page, self._next_number),
            self._next_number,
        )
        return numbers

    def next_expiry_ms(self) -> int:
        """Return when the first packed key expires, or 0 if there is none."""
        times = [record.expires_ms for record in self._buffer.values()]
        return min([*times, self._by_expiry[0][0]] if self.pages else times, default=0)

    def _find(self, key: str) -> tuple[int, int, R] | None:
        """Return the number of the key's page, its position there, and its record."""
        hashed = _hash(key)
        shard = self._index.get(hashed & _SHARD_MASK, ())
        tag = hashed << _TAG_SHIFT & _TAG_MASK
        at = bisect_left(shard, tag)
        while at < len(shard) and (number := shard[at] - tag) <= _PAGE_MASK:
            page = self.pages[number]
            keys, records = self._read_cached(page)
            if key in keys and page.live >> (position := keys.index(key)) & 1:
                return number, position, replace(records[position])
            at += 1
        self._last_missing = key
        return None

    def _read(self, page: Page) -> tuple[list[str], list[R]]:
        record_type: type = self._record
        keys, records = _decoder(record_type).decode(decompress(bytes(page.data)))
        for record in records if page.set_back_ms else ():
            record.expires_ms = max(record.expires_ms - page.set_back_ms, 1)
        return keys, records

    def _read_cached(self, page: Page) -> tuple[list[str], list[R]]:
        """Like `_read`, for a bulk action that looks up neighbouring keys."""
        if self._last_read is None or self._last_read[0] is not page:
            self._last_read = page, self._read(page)
        return self._last_read[1]

    def _live_items(self, page: Page) -> list[tuple[str, R]]:
        keys, records = self._read(page)
        return [(keys[position], records[position]) for position in _positions(page.live)]

    def _sorted_buffer(self) -> list[tuple[str, R]]:
        return [*zip(*self._buffer_columns(), strict=True)]

    def _buffer_columns(self) -> tuple[list[str], list[R]]:
        """Return the buffer's keys and records, sorted by expiry and then by key."""
        expiry = {key: record.expires_ms for key, record in self._buffer.items()}
        keys = sorted(sorted(expiry), key=expiry.__getitem__)
        return keys, [*map(self._buffer.__getitem__, keys)]

    # -- changing --------------------------------------------------------------------------------

    def __setitem__(self, key: str, record: R) -> None:
        """Store a plain key. If it expires, the caller sets its timer."""
        if self.packed_count and key not in self.plain:
            self._discard_packed(key)
        self.plain[key] = record

    def add(self, key: str, record: R) -> None:
        """Store a plain key that `get` has just not found, without searching the pages again."""
        self.plain[key] = record

    def __delitem__(self, key: str) -> None:
        if self.plain.pop(key, None) is None:
            self._discard_packed(key)

    def pack(self, key: str, record: R) -> None:
        """Store a key that `expire` will remove."""
        if self.plain.pop(key, None) is None:
            self._discard_packed(key)
        self._add_to_buffer(key, record)

    def pack_new(self, keys: list[str], records: list[R]) -> None:
        """Do `pack` for distinct keys that are not stored. Each record must have the weight 1."""
        start = 0
        while start < len(keys):
            end = min(start + BUFFER_WEIGHT - self._buffer_weight, len(keys))
            self._buffer.update(zip(keys[start:end], records[start:end], strict=True))
            self._buffer_weight += end - start
            self.packed_count += end - start
            if self._buffer_weight >= BUFFER_WEIGHT:
                self._flush()
            start = end

    def expire(self, until_ms: int) -> Yielding[None]:
        """Remove the packed keys that expire by `until_ms`."""
        for key in [key for key, record in self._buffer.items() if record.expires_ms <= until_ms]:
            self._discard_packed(key)
        count = 0
        while self.pages and self._by_expiry[0][0] <= until_ms:
            self._remove_from(
                self._by_expiry[0][1], lambda _, record: record.expires_ms <= until_ms
            )
            if not (count := count + 1) % PAGES_PER_YIELD:
                yield

    def erase(self, is_erased: Callable[[str, R], bool]) -> Iterator[None]:
        """Remove the matching keys, so that no page holds their text. Yields once for each key."""
        for key, record in [*self.plain.items(), *self._buffer.items()]:
            if is_erased(key, record):
                del self[key]
            yield
        for number, page in [*self.pages.items()]:
            keys, records = self._read(page)
            if any(map(is_erased, keys, records)):
                self._remove_from(number, is_erased, dissolves=True)
            yield from [None] * len(keys)

    def set_back(self, by_ms: int) -> None:
        """Let every key that expires do so `by_ms` earlier."""
        self._last_read = None
        for record in chain(self.plain.values(), self._buffer.values()):
            record.expires_ms = record.expires_ms and max(record.expires_ms - by_ms, 1)
        for page in self.pages.values():
            page.set_back_ms += by_ms
            page.expires_ms = max(page.expires_ms - by_ms, 1)
        self._by_expiry = SortedList((page.expires_ms, n) for n, page in self.pages.items())

    def _discard_packed(self, key: str) -> None:
        if (record := self._buffer.pop(key, None)) is not None:
            self._buffer_weight -= record.weight
            self.packed_count -= 1
        elif self.pages and key is not self._last_missing and (found := self._find(key)):
            self._remove_from(found[0], lambda other, _: other == key)

    def _add_to_buffer(self, key: str, record: R) -> None:
        self._buffer[key] = record
        self._buffer_weight += record.weight
        self.packed_count += 1
        if self._buffer_weight >= BUFFER_WEIGHT:
            self._flush()

    def _flush(self) -> None:
        keys, records = self._buffer_columns()
        weight_before: Sequence[int] = range(len(keys) + 1)
        if self._buffer_weight > len(keys):
            weight_before = [*accumulate([record.weight for record in records], initial=0)]
        self._buffer, self._buffer_weight = {}, 0
        self.packed_count -= len(keys)
        start = 0
        while start < len(keys):
            end = min(bisect_left(weight_before, weight_before[start] + PAGE_WEIGHT), len(keys))
            data = _encode((keys[start:end], records[start:end]))
            live = (1 << end - start) - 1
            self._add_page(Page(data, live, records[start].expires_ms), keys[start:end])
            start = end

    def _add_page(self, page: Page, live_keys: Sequence[str]) -> None:
        self._last_missing = None
        self._paged_forms.update(key_forms(live_keys))
        if not self.pages:
            self._by_expiry = SortedList()
        number, index = self._next_number, self._index
        self._next_number += 1
        self.pages[number] = page
        self.packed_count += page.live.bit_count()
        self._by_expiry.add((page.expires_ms, number))
        for hashed in map(_hash, live_keys):
            insort(index[hashed & _SHARD_MASK], hashed << _TAG_SHIFT & _TAG_MASK | number)

    def _remove_from(
        self, number: int, is_removed: Callable[[str, R], bool], *, dissolves: bool = False
    ) -> None:
        """Remove the matching keys of a page. If few keys are left, they return to the buffer."""
        page = self.pages[number]
        keys, records = self._read_cached(page)
        live = _positions(page.live)
        kept = [at for at in live if not is_removed(keys[at], records[at])]
        dissolves = dissolves or len(kept) * SPARSE_DIVISOR <= len(keys)
        for at in live if dissolves else {*live}.difference(kept):
            hashed = _hash(keys[at])
            shard = self._index[hashed & _SHARD_MASK]
            del shard[bisect_left(shard, hashed << _TAG_SHIFT & _TAG_MASK | number)]
            if not shard:
                del self._index[hashed & _SHARD_MASK]
            page.live ^= 1 << at
            self.packed_count -= 1
        self._by_expiry.remove((page.expires_ms, number))
        if dissolves:
            del self.pages[number]
            self._last_read = None
            for at in kept:
                self._add_to_buffer(keys[at], records[at])
        else:
            page.expires_ms = records[kept[0]].expires_ms
            self._by_expiry.add((page.expires_ms, number))

    # -- snapshots -------------------------------------------------------------------------------

    def page_records(self, *, is_unique: bool) -> list[RecordsInParts]:
        """Return the packed keys as records of a snapshot: first the pages, then the buffer."""

        def of_pages(pages: list[Page]) -> Iterator[tuple[bool, PageEntry]]:
            for page in pages:
                live = page.live.to_bytes(PAGE_WEIGHT // 8)
                yield is_unique, PageEntry(bytes(page.data), live, page.set_back_ms)

        def of_buffer(_buffers: object) -> Iterator[tuple[bool, PageEntry]]:
            yield is_unique, PageEntry(_encode(self._buffer_columns()))

        buffers = [{0: self._buffer}] if self._buffer else []
        return [ValueRecords([self.pages], of_pages), ValueRecords(buffers, of_buffer)]

    def load_page(self, entry: PageEntry) -> None:
        """Add a record of a snapshot. Raises ValueError or IndexError if it is malformed."""
        page = Page(entry.data, int.from_bytes(entry.live), 0, entry.set_back_ms)
        try:
            keys, records = self._read(page)
        except (zlib.error, msgspec.MsgspecError) as error:
            raise ValueError(f"a page of keys cannot be read: {error}") from error
        if len(keys) != len(records):
            raise ValueError("a page of keys does not have one record for each key")
        if live := _positions(page.live):
            page.expires_ms = records[live[0]].expires_ms
            self._add_page(page, [keys[at] for at in live])
        else:
            for key, record in zip(keys, records, strict=True):
                self._add_to_buffer(key, record)

    def check(self) -> None:
        keys = [*self]
        assert len(keys) == len({*keys}) == len(self), "a key is stored twice, or miscounted"
        indexed = sum(map(len, self._index.values()))
        assert indexed + len(self._buffer) == self.packed_count, "the index has other keys"
        assert len(self._by_expiry) == len(self.pages), "a page never expires"
