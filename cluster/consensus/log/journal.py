"""The Raft log in memory, with every change mirrored to disk in one ordered stream.

Each change gets a generation number, and the disk reports which generation is durable. A message
that depends on a change must not be sent before that. The engine may neither clear nor compact the
journal; only the snapshot code does that.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from typing import overload
lazy from collections.abc import Iterable

from pysyncobj.journal import Journal as LibraryJournal

from cluster.consensus.members.current_configuration import MemberTracker
from cluster.consensus.members.member_list import CONFIG_PREFIX, decode_members
from cluster.consensus.public_types import ConsensusStartError, FatalError, SpillsToDisk
from cluster.consensus.pysyncobj_patches import now
from cluster.consensus.pysyncobj_safety_guards import ALL_ON, SafetyGuards
from cluster.utils.scratch_files import ScratchFiles, SpilledBytes

from . import binary_format
from .disk_writer_thread import Disk
from .recovery import RaftEntry, RecoveredLog
from .segments import JournalBatch

NO_OP = b"\x01"  # the library's command type 1: applied by skipping
ENTRY_OVERHEAD_BYTES = 160  # The memory of an entry in addition to its command.


def _kind_of(command: bytes | SpilledBytes) -> bytes:
    """Return bytes that start with the entry's type. Spilled entries are always of type COMMAND."""
    return b"\x00" if isinstance(command, SpilledBytes) else command


def _spilled_bytes(entries: list[RaftEntry]) -> int:
    return sum([len(entry[0]) for entry in entries if type(entry[0]) is not bytes])


class Journal(LibraryJournal):  # type: ignore[misc]
    """The Raft log, term and vote of one node, behind pysyncobj's journal interface.

    `_log[0]` is a sentinel before the first entry; only its index and term are used. The command of
    an old entry may be a `SpilledBytes` (in a scratch file). `entry_at` and `entries` read it back,
    so check `is_entry_in_memory` first. The engine uses only an entry's index and term.
    """

    def __init__(
        self, recovered: RecoveredLog, applied_index: int, guards: SafetyGuards = ALL_ON
    ) -> None:
        self._keeps_hard_state = guards.on("b6_hard_state")
        self._forgets_durable = guards.on("aba_durable")
        self._log: list[RaftEntry] = [
            (NO_OP, recovered.base_index, recovered.base_term),
            *recovered.entries,
        ]
        self.last_index, self.last_term = self._log[-1][1:]
        self._applied_at_open = applied_index
        self.read_ahead: ReadAhead | None = None
        self._spilled_index = 0  # No entry up to here is considered for spilling again.
        self._committed = max(applied_index, recovered.commit_index)
        # Index of the first state machine command. Earlier entries may be of another incarnation.
        self._first_command = 0
        self._term, self._vote = recovered.term, recovered.vote
        self._hard_state = b"".join(binary_format.encode_hard_state(recovered.term, recovered.vote))
        self._disk: Disk | None = None
        self._roster: MemberTracker | None = None
        self._parts: list[bytes] = []
        self._opening: list[bytes] = []
        self._in_flight: deque[JournalBatch] = deque()
        self.generation = 0
        self.durable_generation = 0
        self.durable_index = self.last_index
        self.hard_state_generation = 0
        self.log_bytes = sum(len(entry[0]) for entry in self._log)
        self._spilled_bytes = _spilled_bytes(self._log)
        self.added_bytes = 0  # Total since this node started.
        self.grown_bytes = 0  # since the newest regular snapshot

    def count_growth_since(self, snapshot_index: int) -> None:
        self.grown_bytes = sum(len(e[0]) for e in self._log if e[1] > snapshot_index)

    def attach(self, disk: Disk) -> None:
        self._disk = disk

    def watch(self, member_tracker: MemberTracker) -> None:
        """Replay configurations after the snapshot into `member_tracker`, and keep it updated from
        now on."""
        self._roster = member_tracker
        for stored_command, index, _ in self._log[1:]:
            command = _kind_of(stored_command)
            self._note_first(command, index)
            if index <= self._applied_at_open:
                continue
            if command[:1] != CONFIG_PREFIX:
                if member_tracker.is_incarnation_uncommitted and command != NO_OP:
                    member_tracker.mark_incarnation_committed()
                continue
            try:
                member_tracker.on_appended(index, decode_members(command[1:]))
            except ValueError as error:
                raise ConsensusStartError(
                    f"the member list in journal entry {index} cannot be read: {error}"
                ) from error
        member_tracker.finish_recovery()

    # What the engine reads -----------------------------------------------------------------

    def __len__(self) -> int:
        return len(self._log)

    @overload
    def __getitem__(self, key: int) -> RaftEntry: ...
    @overload
    def __getitem__(self, key: slice) -> list[RaftEntry]: ...
    def __getitem__(self, key: int | slice) -> RaftEntry | list[RaftEntry]:
        return self._log[key]

    def getCurrentTerm(self) -> int:
        return self._term

    def getVotedForNodeId(self) -> str | None:
        return self._vote

    def getRaftCommitIndex(self) -> int:
        """Return the commit index, limited to this log's end. The leader supplies the rest (A8)."""
        return min(self._committed, self.last_index)

    def setRaftCommitIndex(self, raft_commit_index: int) -> None:
        self._committed = raft_commit_index

    def durable_commit_index(self) -> int:
        """Return the last index that is both committed and durable here. Any thread may call this.

        The result is 0 until that includes a state machine command, because earlier entries can
        still be replaced by those of another incarnation.
        """
        committed = min(self._committed, self.durable_index)
        return committed if 0 < self._first_command <= committed else 0

    # What the engine and the snapshot code change ------------------------------------------

    def add(self, command: bytes, idx: int, term: int) -> None:
        if idx != self.last_index + 1 or term < self.last_term:
            end = f"entry {self.last_index} (term {self.last_term}): wrong index, or a lower term"
            raise FatalError(
                f"internal error in the Raft journal: entry {idx} (term {term}) does not follow "
                f"{end}"
            )
        self._record(binary_format.encode_record(binary_format.ENTRY, idx, term, command))
        self.grown_bytes += len(command) + binary_format.RECORD.size
        self._log.append((command, idx, term))
        self.last_index, self.last_term = idx, term
        self.log_bytes += len(command)
        self.added_bytes += len(command)
        if not self._first_command:
            self._note_first(command, idx)
        if self._roster is None:
            return
        if command[:1] == CONFIG_PREFIX:
            self._roster.on_appended(idx, decode_members(command[1:]))
        elif self._roster.is_incarnation_uncommitted and command != NO_OP:
            self._roster.mark_incarnation_committed()

    def _note_first(self, command: bytes, index: int) -> None:
        if not self._first_command and command != NO_OP and command[:1] != CONFIG_PREFIX:
            self._first_command = index

    def deleteEntriesFrom(self, entryFrom: int) -> None:
        first = self._log[entryFrom][1]
        if entryFrom < 1:
            raise FatalError(
                f"internal error in the Raft journal: the log must not be cut at its base ({first})"
            )
        self._record(
            binary_format.encode_record(binary_format.TRUNCATE, first, self._log[entryFrom - 1][2])
        )
        self.log_bytes -= sum(len(entry[0]) for entry in self._log[entryFrom:])
        self._spilled_bytes -= _spilled_bytes(self._log[entryFrom:])
        del self._log[entryFrom:]
        self._spilled_index = min(self._spilled_index, first - 1)
        self.last_index, self.last_term = self._log[-1][1:]
        if first <= self._first_command:
            self._first_command = 0
        self._forget_durable_from(first)
        if self._roster is not None:
            self._roster.truncate_from(first)

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:
        if term < self._term:
            raise FatalError(
                f"internal error in the Raft journal: the term must not go back from {self._term} "
                f"to {term}"
            )
        parts = binary_format.encode_hard_state(term, votedForNodeId)
        if self._keeps_hard_state:
            self._record(parts)
        self._term, self._vote, self._hard_state = term, votedForNodeId, b"".join(parts)
        self.hard_state_generation = self.generation

    def reset(self, index: int, term: int) -> None:
        """Discard the whole log, because an installed snapshot replaces it."""
        self._record(binary_format.encode_record(binary_format.RESET, index, term))
        self._log = [(NO_OP, index, term)]
        self.last_index, self.last_term = index, term
        self.log_bytes = self.grown_bytes = self._spilled_index = self._spilled_bytes = 0
        self._forget_durable_from(0)
        self.durable_index = index  # the snapshot file itself is durable before this is called

    def trim(self, index: int) -> None:
        """Drop the entries below `index` from memory. The entry at `index` becomes the sentinel."""
        count = index - self._log[0][1]
        if count > 0:
            self.log_bytes -= sum(len(entry[0]) for entry in self._log[:count])
            self._spilled_bytes -= _spilled_bytes(self._log[:count])
            del self._log[:count]
            if self.read_ahead is not None:
                self.read_ahead.clear()

    def clear(self) -> None:
        raise FatalError("internal error in the Raft library: the engine tried to clear the log")

    def deleteEntriesTo(self, entryTo: int) -> None:
        raise FatalError("internal error in the Raft library: the engine tried to compact the log")

    def _destroy(self) -> None:
        """Do nothing. The owner of the disk closes the files."""

    # Lookups -------------------------------------------------------------------------------

    @property
    def first_index(self) -> int:
        return self._log[0][1]

    @property
    def memory_bytes(self) -> int:
        return len(self._log) * ENTRY_OVERHEAD_BYTES + self.log_bytes - self._spilled_bytes

    def grown_memory_bytes(self, snapshot_index: int) -> int:
        """Return an upper bound for the memory of the entries after the newest snapshot."""
        commands = min(self.grown_bytes, self.log_bytes - self._spilled_bytes)
        return (self.last_index - snapshot_index) * ENTRY_OVERHEAD_BYTES + commands

    def term_at(self, index: int) -> int | None:
        """Return the term of an entry, or None if the index is outside the in-memory log."""
        position = index - self._log[0][1]
        return self._log[position][2] if 0 <= position < len(self._log) else None

    @property
    def is_blank(self) -> bool:
        """True if the log has only no-ops and configurations, and no committed incarnation id (see
        `incarnation.py`). No acknowledged write depends on such a log."""
        if self._roster is not None and self._roster.incarnation:
            return False
        commands = (_kind_of(entry[0]) for entry in self._log[1:])
        return all(command == NO_OP or command[:1] == CONFIG_PREFIX for command in commands)

    def holds(self, entry: RaftEntry) -> bool:
        """Return whether the log contains this entry. For the sentinel, only the term is
        compared."""
        command, index, term = entry
        local_entry = self.entry_at(index) if self.term_at(index) == term else None
        return local_entry is not None and (index == self.first_index or local_entry[0] == command)

    def entry_at(self, index: int) -> RaftEntry:
        entry = self._log[index - self._log[0][1]]
        return entry if type(entry[0]) is bytes else self._read(entry)

    def entries(self, first: int, bytes_max: int, count_max: int) -> list[RaftEntry]:
        """Return the entries from `first` on: at least one, then as many as fit both bounds."""
        batch = self.held_entries(first, bytes_max, count_max)
        for position, entry in enumerate(batch):
            if type(entry[0]) is not bytes:
                if position and not self.is_entry_in_memory(entry[1]):
                    return batch[:position]
                batch[position] = self._read(entry)
        return batch

    def held_entries(self, first: int, bytes_max: int, count_max: int) -> list[RaftEntry]:
        """Return entries like `entries`, but without disk reads, so a command may be a
        `SpilledBytes`."""
        position = first - self._log[0][1]
        size = 0
        for end in range(position, min(len(self._log), position + count_max)):
            size += len(self._log[end][0])
            if size > bytes_max and end > position:
                return self._log[position:end]
        return self._log[position : position + count_max]

    def trailing_index(self, applied: int, entries_max: int, bytes_max: int) -> int:
        """Return the lowest index worth keeping in memory for followers that lag."""
        index, size = applied, 0
        floor = max(self.first_index, applied - entries_max)
        while index > floor and size < bytes_max:
            size += len(self._log[index - self.first_index][0])
            index -= 1
        return index

    # Spilling ------------------------------------------------------------------------------

    def is_entry_in_memory(self, index: int) -> bool:
        """Return whether the entry is readable without waiting for the disk. If it is not, start
        reading it in a thread, which wakes consensus afterwards."""
        command = self._log[index - self._log[0][1]][0]
        if type(command) is bytes or self.read_ahead is None:
            return True
        if self.read_ahead.find(index, command) is not None:
            return True
        self.read_ahead.request(self, index)
        return False

    def _read(self, entry: RaftEntry) -> RaftEntry:
        command, index, term = entry
        cached = None if self.read_ahead is None else self.read_ahead.find(index, command)
        return cached or bytes(command), index, term

    def old_entries(self, resident_bytes: int) -> list[RaftEntry]:
        """Return the entries that can leave memory, if the newest `resident_bytes` of the log
        stay."""
        spillable, size = list[RaftEntry](), 0
        for entry in reversed(self._log):
            if entry[1] <= self._spilled_index:
                break
            size += len(entry[0])
            if size > resident_bytes and is_worth_spilling(entry[0]):
                spillable.append(entry)
        return spillable[::-1]

    def note_spilled(self, entries: list[RaftEntry], commands: list[SpilledBytes]) -> None:
        """Replace the entries' commands with their spilled copies. Entries that were truncated or
        trimmed in the meantime are skipped."""
        for entry, command in zip(entries, commands, strict=True):
            position = entry[1] - self.first_index
            if 0 <= position < len(self._log) and self._log[position] is entry:
                self._log[position] = (command, *entry[1:])  # type: ignore[assignment]
                if type(entry[0]) is bytes:
                    self._spilled_index = entry[1]
                    self._spilled_bytes += len(command)

    # Durability ----------------------------------------------------------------------------

    def start_flush(self, *, is_loop_busy: bool = False, awaits_peers: bool = False) -> None:
        """Pass the changes recorded since the last call to the disk, as one batch."""
        if not self._parts:
            return
        batch = JournalBatch(
            self.generation, self.last_index, self._parts, self._opening, is_loop_busy, awaits_peers
        )
        self._parts, self._opening = [], []
        self._in_flight.append(batch)
        if self._disk is None:
            raise FatalError("internal error: the journal has no disk to write its entries to")
        self._disk.write(batch)

    def on_durable(self, finished: JournalBatch) -> None:
        """Record that all batches up to and including `finished` are on disk."""
        while self._in_flight:
            batch = self._in_flight.popleft()
            self.durable_generation = batch.generation
            self.durable_index = max(self.durable_index, batch.last_index)
            if batch is finished:
                return
        raise FatalError(
            "internal error in the Raft journal: the disk finished a batch that was never given "
            "to it"
        )

    @property
    def disk_is_full(self) -> bool:
        return self._disk is not None and self._disk.is_full

    @property
    def is_durable(self) -> bool:
        return self.durable_generation == self.generation

    def _record(self, parts: Iterable[bytes]) -> None:
        if not self._parts:
            self._opening = self.segment_preamble()
        self._parts.extend(parts)
        self.generation += 1

    def segment_preamble(self) -> list[bytes]:
        """Return the records that a new segment starts with: term, vote and the log's current
        end."""
        return [
            self._hard_state,
            *binary_format.encode_record(binary_format.BASE, self.last_index, self.last_term),
        ]

    def _forget_durable_from(self, first: int) -> None:
        """Lower the durable index after a truncation. Otherwise an earlier write of a removed entry
        would make its replacement look durable (the ABA problem)."""
        if not self._forgets_durable:
            return
        self.durable_index = min(self.durable_index, first - 1)
        for batch in self._in_flight:
            batch.last_index = min(batch.last_index, first - 1)


# -- spill to disk ---------------------------------------------------------------------------------
# Moves old entries of a long log from memory to scratch files.
#
# A node takes a snapshot when its journal has grown by half the size of the last snapshot. With
# gigabytes of state on disk, the log between two snapshots is too long for memory. Only a slow
# follower or a replay reads an old entry again, so its command can wait on disk. The journal's own
# files remain the durable copy, and nothing about their writing changes.

logger = logging.getLogger("quorate.consensus.spilling")

ENTRY_BYTES_MIN = 512  # Smaller entries stay in memory.
# The newest entries stay in memory, because followers will need them soon.
RESIDENT_BYTES = 8 << 20
RESIDENT_DIVISOR = 16  # On a small node they get only this part of the log's memory.
STEP_BYTES = 4 << 20  # The log grows by this much between two writes.
RETRY_AFTER_S = 10.0
WRITE_POLL_S = 0.01
READ_BYTES, READ_ENTRIES = 4 << 20, 10_000  # The most that is read back at a time.
CACHED_READS_MAX = 4  # The replay and each slow follower are at different places.

Offload = Callable[[Callable[[], list[SpilledBytes]]], Awaitable[list[SpilledBytes]]]


def is_worth_spilling(command: bytes | SpilledBytes) -> bool:
    """Returns whether this command is large enough to be moved to disk. Invariant: a spilled entry
    is a command for the machine, whose first byte is zero."""
    return isinstance(command, bytes) and len(command) >= ENTRY_BYTES_MIN and not command[0]


class ReadAhead:
    """Reads spilled entries back outside of the event loop. `aside(job, done)` runs `job()` in a
    thread, and then `done()` on the loop, and wakes consensus."""

    def __init__(
        self, run_in_background: Callable[[Callable[[], None], Callable[[], None]], None]
    ) -> None:
        self._run_in_background = run_in_background
        self._reads: deque[dict[int, tuple[object, bytes]]] = deque(maxlen=CACHED_READS_MAX)
        self._pending_indexes: set[int] = set()

    def find(self, index: int, handle: object) -> bytes | None:
        """Returns the command of this entry, if it was read back and the entry is still the
        same."""
        for read in self._reads:
            if index in read and read[index][0] is handle:
                return read[index][1]
        return None

    def request(self, journal: Journal, index: int) -> None:
        if index in self._pending_indexes:
            return
        self._pending_indexes.add(index)
        entries = journal.held_entries(index, READ_BYTES, READ_ENTRIES)
        read: dict[int, tuple[object, bytes]] = {}

        def job() -> None:
            read.update(
                (entry_index, (command, bytes(command))) for command, entry_index, _ in entries
            )

        def done() -> None:
            self._pending_indexes.discard(index)
            self._reads.append(read)

        self._run_in_background(job, done)

    def clear(self) -> None:
        self._reads.clear()


class LogSpiller:
    """Spills old log entries to scratch files. If a write fails, the entries stay in memory; the
    journal is responsible for reporting a full disk."""

    def __init__(self, scratch: ScratchFiles, machine: object, memory_bytes: int = 0) -> None:
        """Entries are spilled if the machine spills, or if the log exceeds `memory_bytes`."""
        self._memory_bytes = memory_bytes
        self._resident_bytes = min(
            memory_bytes // RESIDENT_DIVISOR or RESIDENT_BYTES, RESIDENT_BYTES
        )
        self._step_bytes = min(self._resident_bytes // 2, STEP_BYTES)
        self._scratch = scratch
        self._machine = machine if isinstance(machine, SpillsToDisk) else None
        self._added_bytes = 0  # The journal's `added_bytes` at the last write.
        self._not_before = 0.0
        self._is_writing = False

    def spill_recovered(self, recovered: RecoveredLog) -> None:
        """Spill entries during recovery. The thread that reads the journal calls this per
        segment."""
        entries = recovered.entries
        positions = []
        for position in range(len(entries) - 1, -1, -1):
            if isinstance(entries[position][0], SpilledBytes):
                break
            if is_worth_spilling(entries[position][0]):
                positions.append(position)
        positions.reverse()
        if sum([len(entries[position][0]) for position in positions]) < RESIDENT_BYTES:
            return
        try:
            written = self._scratch.write([entries[position][0] for position in positions])
        except OSError as error:
            self._on_write_error(error)
            return
        for position, command in zip(positions, written, strict=True):
            entries[position] = (command, *entries[position][1:])  # type: ignore[assignment]

    def is_due(self, journal: Journal) -> bool:
        if self._is_writing or journal.added_bytes - self._added_bytes < self._step_bytes:
            return False
        is_wanted = self._machine is not None and self._machine.has_state_on_disk()
        is_large = 0 < self._memory_bytes < journal.memory_bytes
        return (is_wanted or is_large) and now() >= self._not_before

    def begin(self, journal: Journal, offload: Offload) -> Awaitable[None]:
        self._is_writing, self._added_bytes = True, journal.added_bytes
        return self._spill(journal, offload)

    async def _spill(self, journal: Journal, offload: Offload) -> None:
        try:
            if entries := journal.old_entries(self._resident_bytes):
                written = await offload(lambda: self._scratch.write([e[0] for e in entries]))
                journal.note_spilled(entries, written)
        except OSError as error:
            self._on_write_error(error)
        finally:
            self._is_writing = False

    async def rewrite(self, journal: Journal, offload: Offload) -> None:
        """Move the spilled entries to new files, which have no trimmed entries. Raises OSError."""
        while self._is_writing:  # noqa: ASYNC110  (That write may still have trimmed entries.)
            await asyncio.sleep(WRITE_POLL_S)
        self._scratch.retire_files()
        index = 0
        last_index = journal.last_index
        while self.has_retired_files and index <= last_index:
            first = max(index, journal.first_index)
            entries = journal.held_entries(first, READ_BYTES, READ_ENTRIES)
            index = first + max(len(entries), 1)
            spilled = [entry for entry in entries if type(entry[0]) is not bytes]
            written = await offload(partial(self._scratch.write, [entry[0] for entry in spilled]))
            journal.note_spilled(spilled, written)

    @property
    def has_retired_files(self) -> bool:
        return self._scratch.has_retired_files

    def _on_write_error(self, error: OSError) -> None:
        if not self._not_before:
            logger.warning(
                "Old Raft log entries cannot be moved to disk and stay in memory, because %s "
                "cannot be written: %s. Check that disk",
                self._scratch.folder,
                error,
            )
        self._not_before = now() + RETRY_AFTER_S
