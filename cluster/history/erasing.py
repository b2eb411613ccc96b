"""Deletes the rows of erased jobs and of deleted tenants from the history file.

Reads hide those rows from the moment that the node learns of an erasure. The deletion follows in
small steps, which take turns with the maintenance thread.
"""

import json
from collections.abc import Iterator, Sequence
from itertools import groupby

from cluster.history.chunks.inserts import BAND_BITS
from cluster.history.pruning_and_merging import HistoryMaintenance, TenantEraser
from cluster.history.retention.row_removal import IN_LIST
from cluster.history.schema import pruning_transaction, transaction
from cluster.history.sqlite_store import HistoryDatabase
from cluster.machine.stored.erasures.rows import Erasure

NEXT_CHUNK_SQL = (
    "SELECT min(id) FROM chunk INDEXED BY chunk_band WHERE band = ? AND id > ?"
    " AND EXISTS (SELECT 1 FROM json_each(?) WHERE value BETWEEN first_id AND last_id)"
)


def erasure_steps(
    maintenance: HistoryMaintenance,
    writer: HistoryDatabase,
    rows: Sequence[Erasure],
    evicted_to: int,
) -> Iterator[None]:
    """Carries out the erasures and records them. Raises HistoryError and sqlite3.Error."""
    tenants = TenantEraser(maintenance.reader, writer)
    for row in rows:
        if row.deletes_tenant:
            tenants.request(row.tenant, row.at_ms)
        for band, job_ids in groupby(row.job_ids, lambda each: each >> BAND_BITS):
            yield from _erase_in_band(maintenance, writer, band, [*job_ids])
    yield from tenants.steps()
    with writer.lock, transaction(writer.db, durable=True):
        completed = [(row.number, row.packed_jobs) for row in rows]
        writer.db.executemany("REPLACE INTO erasure VALUES (?, ?)", completed)
        writer.db.execute("DELETE FROM erasure WHERE number <= ?", (evicted_to,))


def _erase_in_band(
    maintenance: HistoryMaintenance, writer: HistoryDatabase, band: int, job_ids: list[int]
) -> Iterator[None]:
    """A chunk that is merged or pruned between two steps gets a higher id, so none is missed."""
    reader = maintenance.reader
    listed = json.dumps(job_ids)
    chunk_id = 0
    while chunk_id := reader.db.execute(NEXT_CHUNK_SQL, (band, chunk_id, listed)).fetchone()[0]:
        maintenance.pruner.remover.erase(chunk_id, set(job_ids))
        yield
    with writer.lock, pruning_transaction(writer.db):
        for table in ("past_function", "run"):
            writer.db.execute(f"DELETE FROM {table} WHERE job_id {IN_LIST}", (listed,))
    yield
