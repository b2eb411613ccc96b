"""Moves old entries of a long log from memory to scratch files.

A node takes a snapshot when its journal has grown by half the size of the last snapshot. With
gigabytes of state on disk, the log between two snapshots is too long for memory. Only a slow
follower or a replay reads an old entry again, so its command can wait on disk. The journal's own
files remain the durable copy, and nothing about their writing changes.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from cluster.consensus.public_types import SpillsToDisk
from cluster.consensus.pysyncobj_patches import now
from cluster.scratch_files import Scratch, Spilled

if TYPE_CHECKING:
    from .journal import Journal
    from .recovery import Recovered

logger = logging.getLogger("quorate.consensus.spilling")

ENTRY_BYTES_MIN = 512  # Smaller entries stay in memory.
# The newest entries stay in memory, because followers will need them soon.
RESIDENT_BYTES = 8 << 20
STEP_BYTES = 4 << 20  # The log grows by this much between two writes.
RETRY_AFTER_S = 10.0
READ_BYTES, READ_ENTRIES = 4 << 20, 10_000  # The most that is read back at a time.
READS_KEPT = 4  # The replay and each slow follower are at different places.

Offload = Callable[[Callable[[], list[Spilled]]], Awaitable[list[Spilled]]]


def is_worth_spilling(command: bytes | Spilled) -> bool:
    """Returns whether this command is large enough to be moved to disk. Invariant: a spilled entry
    is a command for the machine, whose first byte is zero."""
    return isinstance(command, bytes) and len(command) >= ENTRY_BYTES_MIN and not command[0]


class ReadAhead:
    """Reads spilled entries back outside of the event loop. `aside(job, done)` runs `job()` in a
    thread, and then `done()` on the loop, and wakes consensus."""

    def __init__(self, aside: Callable[[Callable[[], None], Callable[[], None]], None]) -> None:
        self._aside = aside
        self._reads: deque[dict[int, tuple[object, bytes]]] = deque(maxlen=READS_KEPT)
        self._asked: set[int] = set()

    def find(self, index: int, handle: object) -> bytes | None:
        """Returns the command of this entry, if it was read back and the entry is still the
        same."""
        for read in self._reads:
            if index in read and read[index][0] is handle:
                return read[index][1]
        return None

    def ask(self, journal: Journal, index: int) -> None:
        if index in self._asked:
            return
        self._asked.add(index)
        entries = journal.held_entries(index, READ_BYTES, READ_ENTRIES)
        read: dict[int, tuple[object, bytes]] = {}

        def job() -> None:
            read.update((at, (command, bytes(command))) for command, at, _ in entries)

        def done() -> None:
            self._asked.discard(index)
            self._reads.append(read)

        self._aside(job, done)

    def clear(self) -> None:
        self._reads.clear()


class LogSpiller:
    """Spills old log entries to scratch files. If a write fails, the entries stay in memory; the
    journal is responsible for reporting a full disk."""

    def __init__(self, scratch: Scratch, machine: object) -> None:
        self._scratch = scratch
        self._machine = machine if isinstance(machine, SpillsToDisk) else None
        self._added_bytes = 0  # The journal's `added_bytes` at the last write.
        self._not_before = 0.0
        self._is_writing = False

    def spill_recovered(self, found: Recovered) -> None:
        """Spill entries during recovery. The thread that reads the journal calls this per
        segment."""
        entries = found.entries
        places = []
        for place in range(len(entries) - 1, -1, -1):
            if isinstance(entries[place][0], Spilled):
                break
            if is_worth_spilling(entries[place][0]):
                places.append(place)
        places.reverse()
        if sum([len(entries[place][0]) for place in places]) < RESIDENT_BYTES:
            return
        try:
            written = self._scratch.write([entries[place][0] for place in places])
        except OSError as error:
            self._note(error)
            return
        for place, command in zip(places, written, strict=True):
            entries[place] = (command, *entries[place][1:])  # type: ignore[assignment]

    def is_due(self, journal: Journal) -> bool:
        if self._is_writing or journal.added_bytes - self._added_bytes < STEP_BYTES:
            return False
        is_wanted = self._machine is not None and self._machine.has_state_on_disk()
        return is_wanted and now() >= self._not_before

    def begin(self, journal: Journal, offload: Offload) -> Awaitable[None]:
        self._is_writing, self._added_bytes = True, journal.added_bytes
        return self._spill(journal, offload)

    async def _spill(self, journal: Journal, offload: Offload) -> None:
        try:
            if entries := journal.old_entries(RESIDENT_BYTES):
                written = await offload(lambda: self._scratch.write([e[0] for e in entries]))
                journal.note_spilled(entries, written)
        except OSError as error:
            self._note(error)
        finally:
            self._is_writing = False

    def _note(self, error: OSError) -> None:
        if not self._not_before:
            logger.warning(
                "Old Raft log entries cannot be moved to disk and stay in memory, because %s "
                "cannot be written: %s. Check that disk",
                self._scratch.folder, error,
            )  # fmt: skip
        self._not_before = now() + RETRY_AFTER_S
