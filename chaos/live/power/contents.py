"""Models what a power loss can leave of one file's content.

The kernel writes cached pages back at any time, whole or torn at a sector boundary. So each sector
holds the result of some prefix of the writes to it. The file size is persisted separately, and if
it reaches the disk before the data, reads return zeros. Truncated data never reappears once the
truncation is on disk.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import NamedTuple

from chaos.live.power.oplog import Kind

SECTOR_BYTES = 512
PAGE_BYTES = 4096

# Chooses the surviving version of a sector or page, given the first and last possible ones.
Choice = Callable[[int, int], int]


class Change(NamedTuple):
    kind: int  # WRITE, SIZE or GROW; for the last two, `offset` is the new size
    offset: int
    data: bytes = b""


class Content(NamedTuple):
    """`data`, padded with zeros to `size`. Most of a journal file is preallocated space."""

    data: bytes
    size: int

    def whole(self) -> bytes:
        return self.data.ljust(self.size, b"\0")


@dataclass(eq=False)
class File:
    """All changes to a file, of which the first `synced` are durable."""

    changes: list[Change] = field(default_factory=list)
    synced: int = 0
    is_mapped: bool = False  # writes through mmap are not recorded, so the content is unknown

    def seen(self) -> Content:
        """Returns the content that running processes see."""
        return _applied(self.changes)

    def after_power_loss(self, rng: Random) -> Content:
        durable, pending = _applied(self.changes[: self.synced]), self.changes[self.synced :]
        if not pending:
            return durable
        unit_bytes = rng.choice((SECTOR_BYTES, PAGE_BYTES))
        return _survivors(durable, pending, _sized(rng, len(pending)), unit_bytes, _choice(rng))


def _sized(rng: Random, count: int) -> int:
    """Chooses how many of the pending changes the file size on disk reflects."""
    return rng.choice((0, count, rng.randint(0, count)))


def _choice(rng: Random) -> Choice:
    """Chooses whether nothing, everything or a random prefix per sector was written back."""
    return rng.choice((lambda first, last: first, lambda first, last: last, rng.randint))


def _applied(changes: Sequence[Change]) -> Content:
    content, size = bytearray(), 0
    for kind, offset, data in changes:
        if kind == Kind.WRITE:
            _paste(content, offset, data)
        elif kind == Kind.SIZE:
            del content[offset:]
        size = offset if kind == Kind.SIZE else max(size, offset + len(data))
    return Content(bytes(content), size)


def _paste(content: bytearray, offset: int, data: bytes) -> None:
    if offset > len(content):
        content.extend(bytes(offset - len(content)))
    content[offset : offset + len(data)] = data


def _survivors(
    durable: Content, pending: Sequence[Change], sized: int, unit_bytes: int, choose: Choice
) -> Content:
    """Applies the surviving part of `pending`. Its first `sized` changes determine the size."""
    size = cut_to = durable.size
    units: dict[int, list[tuple[int, int, bytes]]] = {}  # (number, where in the unit, data)
    cuts: list[tuple[int, int]] = []  # (number, size)
    for number, (kind, offset, data) in enumerate(pending):
        end = offset + len(data)
        if kind == Kind.SIZE:
            cuts.append((number, offset))
        if kind == Kind.WRITE:
            for unit in range(offset // unit_bytes, (end - 1) // unit_bytes + 1):
                start = unit * unit_bytes
                piece = data[max(0, start - offset) : start + unit_bytes - offset]
                units.setdefault(unit, []).append((number, max(0, offset - start), piece))
        if number < sized:
            size = offset if kind == Kind.SIZE else max(size, end)
            cut_to = min(cut_to, size)
    content = bytearray(durable.data[:cut_to])  # truncated data stays gone, even if the file grew
    for unit, writes in units.items():
        start = unit * unit_bytes
        if start >= size:
            continue
        page = bytearray(durable.data[start : start + unit_bytes].ljust(unit_bytes, b"\0"))
        events = [*writes, *((n, cut - start, b"") for n, cut in cuts if cut < start + unit_bytes)]
        events.sort(key=lambda event: event[0])
        emptied = [place for place, (_, _, data) in enumerate(events) if not data]
        first = max((place + 1 for place in emptied if events[place][0] < sized), default=0)
        last = min((place for place in emptied if events[place][0] >= sized), default=len(events))
        for _, at, data in events[: choose(first, last)]:
            if data:
                page[at : at + len(data)] = data
            else:
                page[max(0, at) :] = bytes(unit_bytes - max(0, at))
        _paste(content, start, bytes(page[: size - start]))
    return Content(bytes(content), size)
