"""Adds new chunks to the job index and clears it of removed jobs, in the maintenance thread."""

import json
from collections.abc import Generator, Iterator
from contextlib import suppress

from cluster.history.chunks import job_index
from cluster.history.chunks.job_index import BANDS_PER_BLOCK, UNINDEXED_SQL, NewPostings
from cluster.history.record_types import HistoryDamagedError
from cluster.history.schema import pruning_transaction, transaction
from cluster.history.sqlite_store import HistoryDatabase

CHUNKS_PER_WRITE = 512
BYTES_PER_WRITE = 512 << 10  # of postings
REREAD_BYTES_MAX = 16 << 20


def index_next_chunks(
    reader: HistoryDatabase, writer: HistoryDatabase
) -> Generator[None, None, bool]:
    """Index one batch of chunks, and return whether more were waiting."""
    db = writer.db
    start, last_id, listed = reader.db.execute(
        "SELECT indexed_to, (SELECT ifnull(max(id), 0) FROM chunk), (SELECT json_group_array(id)"
        f" FROM (SELECT id FROM chunk WHERE {UNINDEXED_SQL} ORDER BY id LIMIT ?)) FROM progress",
        (CHUNKS_PER_WRITE,),
    ).fetchone()
    if last_id <= start:
        return False
    postings, has_more = NewPostings(), False
    for count, chunk_id in enumerate(sorted(json.loads(listed)), 1):
        yield from _add(reader, postings, chunk_id)
        if has_more := count == CHUNKS_PER_WRITE or postings.size >= BYTES_PER_WRITE:
            last_id = chunk_id
            break
    with writer.lock, transaction(writer.db):
        if writer.db is db:  # Otherwise the file was replaced meanwhile.
            db.execute("UPDATE progress SET indexed_to = ?", (last_id,))
            postings.write(db)
    return has_more


def shrink_index(reader: HistoryDatabase, writer: HistoryDatabase) -> Iterator[None]:
    """Rebuild the blocks that have lost three quarters of their jobs. That reads the remaining jobs
    while the writer may wait for room, so a block stays if its index is small beside them."""
    in_block = f"band >= block * {BANDS_PER_BLOCK} AND band < (block + 1) * {BANDS_PER_BLOCK}"
    for block, chunk_ids in reader.db.execute(
        f"SELECT block, (SELECT json_group_array(id) FROM chunk WHERE {in_block}) FROM job_block"
        " WHERE 4 * removed >= 3 * jobs"
        f" AND (SELECT sum(length(rows)) FROM chunk WHERE {in_block}) <= {REREAD_BYTES_MAX}"
        f" OR NOT EXISTS (SELECT 1 FROM chunk WHERE {in_block})"
    ).fetchall():
        postings = NewPostings()
        for chunk_id in json.loads(chunk_ids):
            yield from _add(reader, postings, chunk_id)
        with writer.lock, pruning_transaction(writer.db):
            job_index.delete_block(writer.db, block)
            postings.write(writer.db)
        yield
    with writer.lock, pruning_transaction(writer.db):
        writer.db.execute(
            "DELETE FROM band_time"
            " WHERE NOT EXISTS (SELECT 1 FROM chunk WHERE band = band_time.band)"
        )


def _add(reader: HistoryDatabase, postings: NewPostings, chunk_id: int) -> Iterator[None]:
    with suppress(HistoryDamagedError):  # A lookup reports the damage.
        yield from postings.add(reader.chunk(chunk_id))
    yield
