"""Keeps large step results of durable functions on disk instead of in memory.

The state machine stores each step record with its value, as it appears in the log. This store later
writes the value to a scratch file and replaces it in the record with a `SpilledBytes` of the same
content. The state machine and snapshots see the same length and bytes either way. Replicas
therefore stay equal whichever values each has spilled, and snapshot and journal remain the only
durable copies.

Values are written as they appear in the log, so an encrypted tenant's values stay encrypted.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from msgspec.structs import replace

from cluster.machine.durable.step_journal import LARGE_VALUE_BYTES, Function, Record, Value
from cluster.machine.durable.table import Functions
from cluster.scratch_files import ScratchFiles, SpilledBytes

log = logging.getLogger("quorate.steps")

# Values are written once this many bytes have accumulated. Results of functions that finish before
# then never reach the disk, and a small cluster writes none.
RESIDENT_BYTES = 8 << 20
BACKLOG_BYTES_MAX = 48 << 20  # If more than this waits for the disk, the log waits too.
UNWRITTEN_BYTES_MAX = 1 << 30  # Memory limit while a snapshot is loaded and disk writes fail.
GARBAGE_BYTES_MIN = 128 << 20  # Files are compacted only above this much garbage.
RECORDS_PER_BATCH = 2_000
RETRY_SECONDS = 10.0


# A record whose value is to be written: its function, its position there, and the record.
_Spill = tuple[Function, int, Record]


def _is_resident(value: Value) -> bool:
    return isinstance(value, bytes) and len(value) >= LARGE_VALUE_BYTES


def _is_in_sparse_file(value: Value) -> bool:
    return isinstance(value, SpilledBytes) and value.is_in_sparse_file


def _spills_of(
    row: Function | None, first: int, should_spill: Callable[[Value], bool]
) -> list[_Spill]:
    if row is None:
        return []
    indexed = enumerate(row.records[first:], first)
    return [(row, index, record) for index, record in indexed if should_spill(record.value)]


def _swap_in_spilled(spills: Sequence[_Spill], written: Sequence[SpilledBytes]) -> None:
    """Replace step results in memory with their spilled copies. The machine may have changed a row
    while its values were written. A record is replaced only if it is still the same object in the
    same place."""
    current, records = None, list[Record]()
    for (row, index, record), value in zip(spills, written, strict=True):
        if row is not current:  # The moves of one row are next to each other.
            if current is not None:
                current.records = tuple(records)
            current, records = row, [*row.records]
        if index < len(records) and records[index] is record:
            records[index] = replace(record, value=value)
    if current is not None:
        current.records = tuple(records)


async def load_spilled(records: Sequence[Record]) -> list[Record]:
    """Return the records with spilled values read back, in a thread. Raises ScratchError."""
    if not any(isinstance(record.value, SpilledBytes) for record in records):
        return [*records]
    return await asyncio.to_thread(
        lambda: [replace(record, value=bytes(record.value)) for record in records]
    )


class StepResultSpiller:
    """Spills large step results to scratch files and compacts those files. `on_broken(why)` is
    called, from any thread, when a value cannot be read back."""

    def __init__(
        self, folder: Path | None = None, on_broken: Callable[[str], object] = lambda why: None
    ) -> None:
        self._scratch = ScratchFiles(folder, on_broken)
        self._task: asyncio.Task[None] | None = None
        self._is_failing = False
        self._garbage_left = 0  # Garbage bytes that the last compaction left.

    # -- a state that no event loop uses ---------------------------------------------------------

    def spill_now(self, table: Functions) -> None:
        """Spill values in the calling thread, if enough have accumulated. If the write fails, they
        stay in memory; above UNWRITTEN_BYTES_MAX, this raises OSError."""
        if table.new_large_bytes < RESIDENT_BYTES:
            return
        try:
            self._spill_all(table)
        except OSError as error:
            if table.new_large_bytes > UNWRITTEN_BYTES_MAX:
                raise OSError(self._write_error_text(error)) from error
            self._note_failure(error)

    def _spill_all(self, table: Functions) -> None:
        spills: list[_Spill] = []
        for job_id, first in table.new_large_values.items():
            spills += _spills_of(table.find(job_id), first, _is_resident)
        _swap_in_spilled(spills, self._scratch.write([record.value for _, _, record in spills]))
        table.new_large_values, table.new_large_bytes = {}, 0
        self._is_failing = False

    # -- the state of a running node -------------------------------------------------------------

    def after_entry(self, table: Functions) -> None:
        """Start spilling or compaction if it is due. Call this on the event loop, between
        entries."""
        if table.new_large_bytes >= BACKLOG_BYTES_MAX and not self._is_failing:
            try:  # A replay can be faster than the disk.
                self._spill_all(table)
            except OSError as error:
                self._note_failure(error)
        if self._task is None and (
            table.new_large_bytes >= RESIDENT_BYTES or self._has_garbage(table)
        ):
            self._task = asyncio.get_running_loop().create_task(self._spill_and_compact(table))

    def _has_garbage(self, table: Functions) -> bool:
        if table.freed_bytes < GARBAGE_BYTES_MIN // 8:
            return False
        table.freed_bytes = 0
        size, garbage = self._scratch.usage()
        self._garbage_left = min(self._garbage_left, garbage)
        return garbage * 2 > size and garbage - self._garbage_left >= GARBAGE_BYTES_MIN

    async def _spill_and_compact(self, table: Functions) -> None:
        try:
            if table.new_large_bytes < RESIDENT_BYTES:
                await self._spill_matching(
                    dict.fromkeys(table.by_job, 0), table, _is_in_sparse_file
                )
                self._garbage_left = self._scratch.usage()[1]
            while table.new_large_bytes >= RESIDENT_BYTES:
                await self._spill_fresh(table)
        except OSError as error:
            self._note_failure(error)
            await asyncio.sleep(RETRY_SECONDS)
        finally:
            self._task = None

    async def _spill_fresh(self, table: Functions) -> None:
        fresh, size = table.new_large_values, table.new_large_bytes
        table.new_large_values, table.new_large_bytes = {}, 0
        try:
            await self._spill_matching(fresh, table, _is_resident)
        except OSError:
            table.new_large_values |= dict.fromkeys(fresh, 0)
            table.new_large_bytes += size
            raise

    async def _spill_matching(
        self,
        first_index_by_job: Mapping[int, int],
        table: Functions,
        should_spill: Callable[[Value], bool],
    ) -> None:
        spills, scanned = list[_Spill](), 0
        for job_id, first in first_index_by_job.items():
            row = table.find(job_id)
            spills += _spills_of(row, first, should_spill)
            scanned += 1 if row is None else 1 + len(row.records[first:])
            if scanned >= RECORDS_PER_BATCH:
                await self._write(spills)
                spills, scanned = [], 0
        await self._write(spills)

    async def _write(self, spills: list[_Spill]) -> None:
        if not spills:
            await asyncio.sleep(0)
            return
        values = [record.value for _, _, record in spills]
        written = await asyncio.to_thread(self._scratch.write, values)
        _swap_in_spilled(spills, written)
        # The thread may still hold both lists, and their values would count as live disk space.
        values.clear()
        written.clear()
        if self._is_failing:
            self._is_failing = False
            log.info("Step results are written to disk again")

    async def idle(self) -> None:
        """Returns when no write is under way."""
        while self._task is not None:
            await asyncio.wait([self._task])

    def close(self) -> None:
        if self._task is not None:
            self._task.cancel()

    # -- reports ---------------------------------------------------------------------------------

    def _note_failure(self, error: OSError) -> None:
        if not self._is_failing:
            log.error(
                "%s. The step results stay in memory meanwhile, and none is lost",
                self._write_error_text(error),
            )
        self._is_failing = True

    def _write_error_text(self, error: OSError) -> str:
        where = self._scratch.folder or "the temporary folder"
        return f"Step results cannot be written to {where} ({error}). Free space or check that disk"

    def gauges(self) -> dict[str, float]:
        return {"quorate_step_results_disk_bytes": self._scratch.usage()[0]}
