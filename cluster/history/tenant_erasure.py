"""Deletes the finished jobs and schedule events of deleted tenants from the history.

A chunk with such jobs is atomically replaced by a chunk with the remaining jobs. Totals for the day
of the deletion stay, because they may include a later tenant with the same name.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress

from cluster.history import hourly_and_daily_totals, schedule_runs, step_journals, worker_counts
from cluster.history.chunks import chunk_codec
from cluster.history.chunks.chunk_codec import Chunk
from cluster.history.chunks.inserts import Inserts
from cluster.history.record_types import HistoryDamagedError
from cluster.history.schema import transaction
from cluster.history.sqlite_store import Store

SEARCHED_CHUNKS = 1_024  # chunks whose labels are checked in one step
OTHERS = "*"  # in place of a tenant: everything that does not belong to the kept tenants
AFTER_ALL_NAMES = "\U0010ffff"


class TenantEraser:
    """Erases tenants incrementally. It holds no lock between steps, so the file may change."""

    def __init__(self, reader: Store, writer: Store) -> None:
        self._reader = reader
        self._writer = writer
        self._requests: dict[str, int] = {}  # by tenant: erase what finished up to this time
        self._kept: frozenset[str] = frozenset()  # the exceptions from a request for OTHERS

    def ask(self, tenant: str, until_ms: int) -> None:
        """Requests erasure of a tenant's data up to `until_ms`. Safe to call from any thread."""
        self._requests[tenant] = until_ms

    def keep_only(self, tenants: Iterable[str], until_ms: int) -> None:
        """Requests erasure of all data up to `until_ms`, except that of these tenants."""
        self._kept = frozenset(tenants)
        self.ask(OTHERS, until_ms)

    def steps(self) -> Iterator[None]:
        """Yields after each step until all requests are done. Call it again after an error. May
        raise HistoryError and sqlite3.Error."""
        while requests := dict(self._requests):
            for chunk_id in self._chunks(requests):
                if chunk_id:
                    with suppress(HistoryDamagedError):  # a later lookup reports the damage
                        self._rewrite_chunk(chunk_id, requests)
                yield
            for tenant, until_ms in requests.items():
                for names in self._name_ranges(tenant):
                    while self._forget_some(names, until_ms):
                        yield
                if self._requests[tenant] == until_ms:
                    del self._requests[tenant]

    def _chunks(self, requests: Mapping[str, int]) -> Iterator[int]:
        """Yields the ids of chunks that may hold these tenants' jobs, and 0 after each search query
        so that the caller can pause."""
        queues = ["" if tenant == OTHERS else f"{tenant}." for tenant in requests]
        labels, last = json.dumps([f"\nq={beginning}" for beginning in queues]), 0
        while True:
            start = last
            (last,) = self._reader.db.execute(
                "SELECT ifnull(max(id), 0) FROM (SELECT id FROM chunk WHERE id > ? ORDER BY id"
                " LIMIT ?)",
                (start, SEARCHED_CHUNKS),
            ).fetchone()
            if not last:
                return
            found = self._reader.db.execute(
                "SELECT id FROM chunk WHERE id > ? AND id <= ? AND (labels IS NULL OR EXISTS"
                " (SELECT 1 FROM json_each(?) WHERE instr(labels, value) > 0))",
                (start, last, labels),
            ).fetchall()
            yield 0
            for (chunk_id,) in found:
                yield chunk_id

    def _rewrite_chunk(self, chunk_id: int, requests: Mapping[str, int]) -> None:
        """Rewrites a chunk without the jobs of the deleted tenants."""
        rows = self._reader.chunk(chunk_id)
        left = [*_kept_positions(rows, requests, self._kept)]
        # rewriting would lose fields that a later release wrote
        if len(left) == len(rows.ids) or not rows.has_all_fields:
            return
        values = chunk_codec.thinned(rows, left)
        packed = chunk_codec.compressed(chunk_codec.encode(values, len(left))) if left else None
        db = self._writer.db
        with self._writer.lock, transaction(db):
            inserts, is_counted = Inserts(db), hourly_and_daily_totals.is_counted(db, chunk_id)
            gone = db.execute("DELETE FROM chunk WHERE id = ?", (chunk_id,)).rowcount
            # a chunk that was merged meanwhile is found again later
            if gone and packed is not None:
                inserts.instead(values, *packed, is_counted=is_counted)
            inserts.done()

    def _name_ranges(self, tenant: str) -> list[tuple[str, str]]:
        """Returns the half-open ranges of the names that a request covers."""
        if tenant != OTHERS:
            return [(f"{tenant}.", f"{tenant}/")]
        bounds = ["", *sorted(each + end for each in self._kept for end in "./"), AFTER_ALL_NAMES]
        return [*zip(bounds[::2], bounds[1::2], strict=True)]

    def _forget_some(self, names: tuple[str, str], until_ms: int) -> bool:
        """Deletes one batch of a tenant's steps or schedule records and returns True. When none are
        left, deletes its totals and worker counts and returns False."""
        with self._writer.lock, transaction(self._writer.db):
            if step_journals.forget(self._writer.db, names, until_ms):
                return True
            if schedule_runs.forget(self._writer.db, names, until_ms):
                return True
            hourly_and_daily_totals.forget(self._writer.db, names, until_ms)
            worker_counts.forget(self._writer.db, names)
        return False


def _kept_positions(
    rows: Chunk, requests: Mapping[str, int], kept: frozenset[str]
) -> Iterator[int]:
    """Yields the positions of the jobs to keep."""
    ended = zip(rows.column("queue"), rows.column("finished_ms"), strict=True)
    for position, (queue, finished_ms) in enumerate(ended):
        tenant, dot, _ = queue.partition(".")
        until_ms = requests.get(tenant, -1) if dot and tenant != OTHERS else -1
        if not (dot and tenant in kept):
            until_ms = max(until_ms, requests.get(OTHERS, -1))
        if finished_ms > until_ms:
            yield position
