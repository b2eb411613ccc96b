"""Keeps the cold values of the state on disk instead of in memory: payloads, past attempts with
their logs, dead letters, step results, checkpoints, event bodies and undo pages.

The state machine stores each value as it appears in the log. The spiller later writes the value to
a scratch file and puts a handle with the same content into its field. The state machine and
snapshots see the same length and bytes either way. Replicas therefore stay equal whichever values
each has spilled, and snapshot and journal remain the only durable copies. An encrypted tenant's
values stay encrypted.

Values age in *generations*. A generation ends when half of the memory budget has been allocated,
and its surviving values are written when the next one ends. Jobs that finish before then never
reach a scratch file.

The newest values may keep 1/32 of the memory limit, and at most 64 MiB. Payloads below 128 bytes
stay in memory, or below 64 bytes in a batch. One log entry can copy a value thousands of times,
such as an event for each waiting workflow. A reducer therefore builds copies one block at a time,
and calls `State.note_built` after storing them. The node may spill in that call.

A failed write leaves the value in memory. A failed read or a wrong checksum stops the node, and a
restart repairs it. Until a file is compacted, it still has the unreachable bytes of finished jobs
and deleted tenants.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence
from itertools import chain, islice
from pathlib import Path
from typing import Any

from msgspec import Struct
from msgspec.structs import force_setattr, replace

from cluster.machine.base.cold_values import ColdField, WarmRows
from cluster.machine.base.yielding_generators import Yielding, run_to_end
from cluster.machine.cold_fields import all_fields, take_warm_fields
from cluster.machine.reducers.jobs.storage.cold_fields import open_slices
from cluster.machine.state import State
from cluster.machine.stored.durable.rows import Record
from cluster.machine.stored.jobs.rows import text_length
from cluster.machine.stored.jobs.tables.dead_letters import LetterPlace, packing_work
from cluster.state_memory.spilled_values import (
    VALUE_BYTES_MIN,
    SpilledAttempts,
    SpilledLetters,
    SpilledObject,
    SpilledText,
    letter_offsets,
    pack,
    pack_letters,
)
from cluster.utils.scratch_files import ScratchFiles, SpilledBytes

log = logging.getLogger("quorate.spilling")

RESIDENT_BYTES = 16 << 20  # The memory budget, unless the node sets one.
UNWRITTEN_BYTES_MAX = 1 << 30  # Memory limit while a snapshot is loaded and disk writes fail.
GARBAGE_BYTES_MIN = 16 << 20  # Files are compacted only above this much garbage.
LARGE_STATE_BYTES = 16 << 20  # With more in scratch files, old log entries also spill to disk.
FIELDS_PER_BATCH = 2_000
FIELDS_PER_STEP = 100
BYTES_PER_BATCH = 2 << 20
CHECK_SECONDS = 10.0  # between checks for garbage, and between attempts to write to a full disk


def in_memory(value: Any) -> Any:
    """Return the value that a handle stands for. Any other value is returned unchanged."""
    if isinstance(value, SpilledBytes):
        return bytes(value)
    if isinstance(value, SpilledText):
        return str(value)
    return [*value] if isinstance(value, SpilledAttempts) else value


async def load_spilled(records: Sequence[Record]) -> list[Record]:
    """Return copies of step records with their values in memory. Spilled values are read in a
    thread. Raises ScratchError."""

    def load() -> list[Record]:
        return [replace(record, value=bytes(record.value)) for record in records]

    if any(isinstance(record.value, SpilledBytes) for record in records):
        return await asyncio.to_thread(load)
    return load()


def _data_to_write(value: object) -> bytes | SpilledBytes | None:
    """Return what a scratch file should hold for this value, or None if it stays where it is."""
    if isinstance(value, bytes):
        return value if len(value) >= VALUE_BYTES_MIN else None
    if isinstance(value, tuple):  # of dead letters
        return pack_letters(value)
    return pack(value) if isinstance(value, list) else None


def _work_bytes(value: Any) -> int:
    """Return a measure of the work of writing this value."""
    if isinstance(value, tuple):
        return packing_work(value)
    if isinstance(value, SpilledObject):
        return len(value.stored)
    return text_length(value) if isinstance(value, list) else len(value)


def _data_to_move(value: object) -> bytes | SpilledBytes | None:
    """Like `_data_to_write`, but selects the values in files that are mostly garbage."""
    stored = value.stored if isinstance(value, SpilledObject) else value
    return stored if isinstance(stored, SpilledBytes) and stored.is_in_sparse_file else None


def _data_in_retired_file(value: object) -> bytes | SpilledBytes | None:
    if isinstance(value, tuple):  # Dead letters in memory can have parts on disk.
        return pack_letters(value)
    stored = value.stored if isinstance(value, SpilledObject) else value
    return stored if isinstance(stored, SpilledBytes) and stored.is_in_retired_file else None


class _Batch:
    """The next few values of `fields` that `select` chooses. Run `collect`, write `data`, and then
    call `swap_in`."""

    def __init__(
        self, fields: Iterator[ColdField], select: Callable[[object], bytes | SpilledBytes | None]
    ) -> None:
        first = [*islice(fields, 1)]
        self.is_end = not first  # `fields` had nothing left
        self.data: list[bytes | SpilledBytes] = []
        self._fields = islice(chain(first, fields), FIELDS_PER_BATCH)
        self._select = select
        self._spills: list[tuple[Struct, str, Any]] = []

    def collect(self) -> Yielding[None]:
        data_by_value: dict[int, bytes | SpilledBytes] = {}  # Rows may share a value.
        size = 0
        for count, field in enumerate(self._fields, 1):
            if field is not None and (data := self._select(value := getattr(*field))) is not None:
                self._spills.append((*field, value))
                data_by_value[id(value)] = data
                size += _work_bytes(value)
                if size >= BYTES_PER_BATCH:
                    break
            if count % FIELDS_PER_STEP == 0:
                yield
        # A reader wants one field of many rows, so those values go next to each other.
        self._spills.sort(key=lambda spill: spill[1])
        self._value_ids = dict.fromkeys([id(value) for _, _, value in self._spills])
        self.data = [*map(data_by_value.__getitem__, self._value_ids)]

    def fields(self) -> list[ColdField]:
        return [(row, name) for row, name, _ in self._spills]

    def swap_in(self, written: list[SpilledBytes]) -> None:
        """Put the handles into their fields, except where the state machine has stored another
        value meanwhile. Even a frozen row may take a handle, because its content stays the same."""
        handles = dict(zip(self._value_ids, zip(written, self.data, strict=True), strict=True))
        for row, name, value in self._spills:
            stored, data = handles[id(value)]
            if getattr(row, name) is not value:
                continue
            if isinstance(value, SpilledObject):
                value.stored = stored
            elif isinstance(row, LetterPlace):
                source = SpilledLetters(stored, value)
                row.table.move(value, source, letter_offsets(bytes(data)))
            elif isinstance(value, list):
                force_setattr(row, name, SpilledAttempts(stored, len(value), text_length(value)))
            else:
                force_setattr(row, name, stored)
        # A thread may still hold these lists, and their values would count as live disk space.
        for values in (self._spills, self.data, written):
            values.clear()


def _unwritten_bytes(warm: WarmRows) -> int:
    return sum([size for size, _ in warm.generations])


def _batches(warm: WarmRows, kept: int) -> Iterator[_Batch]:
    """Yield the values of all generations except the `kept` youngest."""
    while len(warm.generations) > kept:
        batch = _Batch(warm.generations[0][1], _data_to_write)
        if batch.is_end:
            warm.generations.popleft()
        else:
            yield batch


async def _at_once() -> None:
    pass


async def _in_one_turn(work: Yielding[None]) -> None:
    run_to_end(work)
    await asyncio.sleep(0)


class Spiller:
    """Spills cold values to scratch files and compacts those files. `on_broken(why)` is called,
    from any thread, when a value cannot be read back."""

    def __init__(
        self, folder: Path | None = None, on_broken: Callable[[str], object] = lambda why: None
    ) -> None:
        self._scratch = ScratchFiles(folder, on_broken)
        self._state: State | None = None  # of the running node
        self._task: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._is_failing = False
        self._garbage_left = 0  # Garbage bytes that the last compaction left.
        # Compaction reads every row, and during a snapshot the kernel would copy them all.
        self.until_allowed: Callable[[], Awaitable[None]] = _at_once
        self.run_chore: Callable[[Yielding[None]], Awaitable[None]] = _in_one_turn
        self.set_budget(RESIDENT_BYTES)

    def set_budget(self, resident_bytes: int, *, uses_threads: bool = True) -> None:
        """Set the memory that values may keep. As much again may wait for the disk; beyond that,
        the log waits too."""
        self.generation_bytes = resident_bytes // 2
        self._generations_max = 3 if uses_threads else 1

    def _write_now(self, warm: WarmRows, kept: int) -> None:
        for batch in _batches(warm, kept):
            run_to_end(batch.collect())
            try:
                batch.swap_in(self._scratch.write(batch.data))
            except OSError:
                warm.generations.appendleft((0, iter(batch.fields())))
                raise

    # -- a state that no event loop uses ---------------------------------------------------------

    def spill_now(self, state: State, added_bytes: int) -> None:
        """Count a snapshot record or log entry of this size, and spill in the calling thread if
        enough has accumulated. If the write fails, the values stay in memory; above
        UNWRITTEN_BYTES_MAX, this raises OSError."""
        warm = state.tables.warm
        warm.size += added_bytes
        if warm.total_bytes() < self.generation_bytes:
            return
        warm.generations.append((warm.total_bytes(), take_warm_fields(state)))
        try:
            self._write_now(warm, kept=0)
        except OSError as error:
            if _unwritten_bytes(warm) > UNWRITTEN_BYTES_MAX:
                raise OSError(self._write_error_text(error)) from error
            self._note_failure(error)

    # -- the state of a running node -------------------------------------------------------------

    def note_added(self, state: State, added_bytes: int) -> None:
        """Count a log entry that was just applied, or values that a reducer has built, and end the
        generation if it is full."""
        warm = state.tables.warm
        warm.size += added_bytes
        if warm.total_bytes() >= self.generation_bytes:
            self.end_generation(state)

    def during_entry(self, state: State) -> None:
        """Call this between the steps of a large entry, because one entry can fill the undo log."""
        if state.tables.warm.total_bytes() > self.generation_bytes:
            self.end_generation(state)

    def replace_state(self, old: State, new: State) -> None:
        """Stop spilling a state that a snapshot has replaced, and watch the new state."""
        old.tables.warm.generations.clear()
        self.watch(new)

    def end_generation(self, state: State) -> None:
        """Call this on the event loop when the warm rows have reached `generation_bytes`."""
        warm = state.tables.warm
        is_oversized = warm.total_bytes() > 2 * self.generation_bytes + BYTES_PER_BATCH
        warm.generations.append((warm.total_bytes(), take_warm_fields(state)))
        if is_oversized:  # It must not wait for another generation, which may never come.
            warm.generations.append((0, iter(())))
        if not self._is_failing:
            try:  # A replay can be faster than the disk.
                self._write_now(warm, self._generations_max)
            except OSError as error:
                self._note_failure(error)
        self.watch(state)

    def watch(self, state: State) -> None:
        """Start spilling or compaction for the node's current state if it is due, and check again
        at intervals for as long as there are scratch files."""
        self._state = state
        if self._task is None and (len(state.tables.warm.generations) > 1 or self._has_garbage()):
            self._task = asyncio.get_running_loop().create_task(self._spill_and_compact(state))
        if self._timer is None and (self._task is not None or self.disk_bytes):
            self._timer = asyncio.get_running_loop().call_later(CHECK_SECONDS, self._check)

    def _check(self) -> None:
        self._timer = None
        if self._state is not None:
            self.watch(self._state)

    def _has_garbage(self) -> bool:
        size, garbage = self._scratch.usage()
        self._garbage_left = min(self._garbage_left, garbage)
        return garbage * 2 > size and garbage - self._garbage_left >= GARBAGE_BYTES_MIN

    async def _spill_and_compact(self, state: State) -> None:
        try:
            await self.until_allowed()
            await self._spill(state.tables.warm)
            if self._has_garbage():
                self._scratch.begin_new_file()
                fields = all_fields(state)
                while self._state is state and not (batch := _Batch(fields, _data_to_move)).is_end:
                    await self._write(batch)
                    await self._spill(state.tables.warm)
                self._garbage_left = self._scratch.usage()[1]
        except OSError as error:
            self._note_failure(error)
        finally:
            self._task = None

    async def _spill(self, warm: WarmRows) -> None:
        for batch in _batches(warm, kept=1):
            try:
                await self._write(batch)
            except OSError:
                warm.generations.appendleft((0, iter(batch.fields())))
                raise

    async def _write(self, batch: _Batch) -> None:
        await self.run_chore(batch.collect())
        if not batch.data:
            await self.until_allowed()
            return
        written = await asyncio.to_thread(self._scratch.write, batch.data)
        await self.until_allowed()
        batch.swap_in(written)
        if self._is_failing:
            self._is_failing = False
            log.info("Scratch files can be written again")

    @property
    def is_behind(self) -> bool:
        """Whether unwritten values exceed the memory budget, so that the log may soon wait."""
        return self._state is not None and len(self._state.tables.warm.generations) > 2

    async def idle(self) -> None:
        """Returns when no write is under way."""
        while self._task is not None:
            await asyncio.wait([self._task])

    def close(self) -> None:
        for pending in (self._task, self._timer):
            if pending is not None:
                pending.cancel()

    # -- scrubs ----------------------------------------------------------------------------------

    async def retire_files(self) -> None:
        """Mark the present files, after the write in progress, which may still have erased data."""
        if self._task is not None:
            await asyncio.wait([self._task])
        self._scratch.retire_files()

    @property
    def has_retired_files(self) -> bool:
        return self._scratch.has_retired_files

    async def empty_retired_files(self, current_state: Callable[[], State]) -> None:
        """Move the state's values out of the retired files. Raises OSError."""
        await self.until_allowed()
        state = current_state()
        fields = chain(open_slices(state.tables.jobs), all_fields(state))
        while self.has_retired_files and current_state() is state:
            batch = _Batch(fields, _data_in_retired_file)
            if batch.is_end:
                return
            await self._write(batch)

    # -- reports ---------------------------------------------------------------------------------

    def _note_failure(self, error: OSError) -> None:
        if not self._is_failing:
            log.error(
                "%s. Payloads, logs and step results stay in memory meanwhile, and none is lost",
                self._write_error_text(error),
            )
        self._is_failing = True

    def _write_error_text(self, error: OSError) -> str:
        where = self._scratch.folder or "the temporary folder"
        return (
            f"Scratch files cannot be written to {where} ({error}). Free space or check that disk"
        )

    @property
    def disk_bytes(self) -> int:
        return self._scratch.usage()[0]

    @property
    def holds_large_state(self) -> bool:
        return self.disk_bytes > LARGE_STATE_BYTES

    @property
    def live_bytes(self) -> int:
        size, garbage = self._scratch.usage()
        return size - garbage

    def gauges(self) -> dict[str, float]:
        return {"quorate_step_results_disk_bytes": self.disk_bytes}
