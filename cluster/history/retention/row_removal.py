"""Removes selected jobs from chunks, together with their steps and their earlier outcomes."""

import json
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import cache

from cluster.history import hourly_and_daily_totals
from cluster.history.chunks import chunk_codec, job_index
from cluster.history.chunks.chunk_codec import Chunk, ColumnValues
from cluster.history.chunks.inserts import BAND_BITS, STATUS_BITS, STATUSES_SQL, ChunkInserter
from cluster.history.record_types import HistoryDamagedError, HistoryError
from cluster.history.retention.policy import Dropped
from cluster.history.schema import pruning_transaction
from cluster.history.sqlite_store import HistoryDatabase
from quorate.wire.parsing.encoded_attributes import WORKFLOW_TAG

DECODED_BYTES_MAX = 8 << 20  # per transaction
IN_LIST = "IN (SELECT value FROM json_each(?))"

Selector = Callable[[str, str, int], bool]  # of a job's queue, status and finish time
Remainder = tuple[ColumnValues, int, bytes, set[str]]  # with the tags for which it is held


class RowRemover:
    """Removes jobs from the history. Only the maintenance thread replaces chunks, so a chunk does
    not change between being read and being replaced. Raises HistoryError and sqlite3.Error."""

    def __init__(self, reader: HistoryDatabase, writer: HistoryDatabase) -> None:
        self._reader = reader
        self._writer = writer
        # The chunks that hold nothing but results which unfinished work needs, with their tags.
        self.held: dict[int, set[str]] = {}
        self.jobs_dropped = 0  # for space
        self.uncounted_rewrites = 0

    def remove(
        self,
        chunk_ids: Sequence[int],
        selects: Selector,
        is_needed: Callable[[str], bool],
        *,
        for_space: bool,
    ) -> int:
        """Remove the selected jobs from as many of the chunks as fit into one transaction, and
        return the number of those chunks."""
        chunks = dict(self._read(chunk_ids))
        is_needed = cache(is_needed)
        removed: dict[int, int] = {}  # job id -> the log index up to which its rows go
        ended_ms: dict[int, int] = {}
        needed: dict[int, dict[int, set[str]]] = {}  # chunk id -> position -> tags
        newest_ms = [0, 0]
        for chunk_id, chunk in chunks.items():
            columns = map(chunk.column, ("queue", "status", "finished_ms", "tags"))
            for position, (queue, status, at_ms, tags) in enumerate(zip(*columns, strict=True)):
                if not selects(queue, status, at_ms):
                    continue
                if tags and (
                    holds := {
                        tag for tag in tags if tag.startswith(WORKFLOW_TAG) and is_needed(tag)
                    }
                ):
                    needed.setdefault(chunk_id, {})[position] = holds
                    continue
                job_id = chunk.ids[position]
                if chunk.indexes[position] > removed.get(job_id, -1):
                    removed[job_id], ended_ms[job_id] = chunk.indexes[position], at_ms
                newest_ms[status == "failed"] = max(newest_ms[status == "failed"], at_ms)
        remainders: dict[int, list[Remainder]] = {}
        for chunk_id, chunk in self._with_earlier_outcomes(chunks, removed):
            parts = self._remainders(chunk_id, chunk, removed, needed.get(chunk_id, {}))
            if parts is not None:
                remainders[chunk_id] = parts
        if remainders:
            self._replace(remainders, ended_ms, Dropped(*newest_ms) if for_space else Dropped())
            self.jobs_dropped += len(removed) * for_space
        return len(chunks)

    def erase(self, chunk_id: int, job_ids: set[int]) -> None:
        """Remove these jobs from one chunk, whatever their age."""
        chunk = self._reader.chunk(chunk_id)
        if not (found := job_ids.intersection(chunk.ids)):
            return
        parts = self._remainders(chunk_id, chunk, dict.fromkeys(found, max(chunk.indexes)), {})
        if parts is None:
            raise HistoryError("a later release has written the jobs to erase: upgrade this node")
        self._replace({chunk_id: parts}, {}, Dropped())

    def _read(self, chunk_ids: Sequence[int]) -> Iterator[tuple[int, Chunk]]:
        size = 0
        for chunk_id in chunk_ids:
            chunk = Chunk.empty()
            with suppress(
                HistoryDamagedError
            ):  # A lookup reports the damage, or the chunk expires.
                chunk = self._reader.chunk(chunk_id)
            yield chunk_id, chunk
            size += chunk.data_bytes
            if size >= DECODED_BYTES_MAX:
                return

    def _with_earlier_outcomes(
        self, chunks: dict[int, Chunk], removed: dict[int, int]
    ) -> Iterator[tuple[int, Chunk]]:
        """Yield `chunks`, and the others that may hold an earlier outcome of a removed job. Without
        them, a replayed dead letter whose success is removed would appear as failed again."""
        yield from chunks.items()
        bands: dict[int, list[int]] = {}
        for job_id in removed:
            bands.setdefault(job_id >> BAND_BITS, []).append(job_id)
        for band, ids in bands.items():
            (others,) = self._reader.db.execute(
                "SELECT json_group_array(id) FROM chunk INDEXED BY chunk_band WHERE band = ?"
                f" AND first_id <= ? AND last_id >= ? AND {STATUSES_SQL} != ? AND first_index < ?",
                (band, max(ids), min(ids), STATUS_BITS["completed"], max(removed[i] for i in ids)),
            ).fetchone()
            for chunk_id in {*json.loads(others)} - {*chunks}:
                yield from self._read([chunk_id])

    def _remainders(
        self, chunk_id: int, chunk: Chunk, removed: dict[int, int], needed: dict[int, set[str]]
    ) -> list[Remainder] | None:
        """Return the chunks that replace this one, or None if it stays as it is."""
        rows = enumerate(zip(chunk.ids, chunk.indexes, strict=True))
        kept = [position for position, (job_id, index) in rows if index > removed.get(job_id, -1)]
        tags = set[str]().union(*needed.values())
        is_unchanged = len(kept) == len(chunk.ids) and len(needed) in (0, len(kept))
        # Rewriting would lose the fields that a later release wrote.
        if is_unchanged or (kept and not chunk.has_all_fields):
            if tags:
                self.held[chunk_id] = tags
            return None
        parts: list[Remainder] = []
        for is_held in (False, True):
            if positions := [each for each in kept if (each in needed) == is_held]:
                values = chunk_codec.select_rows(chunk, positions)
                form, blob = chunk_codec.compress_chunk(chunk_codec.encode(values, len(positions)))
                parts.append(
                    (values, form, blob, tags if is_held else self.held.get(chunk_id, set()))
                )
        return parts

    def _replace(
        self, remainders: dict[int, list[Remainder]], ended_ms: dict[int, int], dropped: Dropped
    ) -> None:
        held = {}
        with self._writer.lock, pruning_transaction(db := self._writer.db):
            inserts = ChunkInserter(db, [*remainders])
            job_index.note_removed(db, ended_ms)
            db.execute(f"DELETE FROM chunk WHERE id {IN_LIST}", (json.dumps([*remainders]),))
            for table in ("past_function", "run"):  # A job that has ended again keeps these.
                db.execute(
                    f"DELETE FROM {table} WHERE job_id IN (SELECT job_id FROM json_each(?)"
                    f" CROSS JOIN {table} ON job_id = CAST(key AS INTEGER)"
                    " WHERE finished_ms <= value)",
                    (json.dumps(ended_ms),),
                )
            for chunk_id, parts in remainders.items():
                for values, form, blob, tags in parts:
                    is_counted = hourly_and_daily_totals.is_counted(db, chunk_id)
                    self.uncounted_rewrites += not is_counted
                    inserts.reinsert(values, form, blob, is_counted=is_counted)
                    if tags:
                        held[inserts.last_chunk_id] = tags
            inserts.done()
            before_ms = max(ended_ms.values(), default=-1) + 1
            db.execute("UPDATE progress SET pruned_ms = max(pruned_ms, ?)", (before_ms,))
            dropped.record(db)
        self.held |= held
