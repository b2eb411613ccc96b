"""An inverted index over chunk signatures, so that a search for a rare value need not scan them
all.

A term is one hash from a signature. Its postings are a bitmap with one bit per band (4096
consecutive ids) that may have such a job. Bits are not cleared while older chunks exist, so false
positives are possible.

The maintenance thread builds the index from existing signatures. It covers the chunks up to
`posted_to`, and a search scans the later ones.
"""

import sqlite3
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from functools import reduce
from operator import or_

import msgspec

from cluster.history.chunks import chunk_signatures_for_search
from cluster.history.record_types import HistoryQuery

BLOCK_BITS = 5  # one block is a bitmap of 32 bands
CHUNKS_PER_STEP = 64  # in one step
QUEUES_MAX = 100  # with more queues in a filter, bands are not skipped by queue
# special terms: bands with a chunk that lacks a signature or labels, and all bands with chunks
UNINDEXED, ALL_BANDS = -1, -2

SCHEMA = """
CREATE TABLE IF NOT EXISTS posting (
  term INTEGER NOT NULL,
  block INTEGER NOT NULL,
  bands INTEGER NOT NULL,
  PRIMARY KEY (term, block)
) WITHOUT ROWID;
"""
MIGRATION = "ALTER TABLE progress ADD COLUMN posted_to INTEGER NOT NULL DEFAULT 0"

Terms = Collection[int]  # alternatives, of which one must match
Postings = dict[int, int]  # bitmap of bands by block

_decode_chunks = msgspec.json.Decoder(list[tuple[int, int, str | None, str | None]]).decode
_decode_postings = msgspec.json.Decoder(Postings).decode


def pending_postings(db: sqlite3.Connection) -> tuple[int, int, dict[tuple[int, int], int]] | None:
    """Computes the index entries for the next chunks that are not indexed yet. Returns their id
    range and bitmaps by (term, block of bands), or None if all chunks that are in the totals are
    indexed."""
    start, chunks_json = db.execute(
        "SELECT posted_to, (SELECT json_group_array(json_array(id, band, said, labels)) FROM"
        " (SELECT chunk.id, band, hex(said) AS said, labels FROM chunk LEFT JOIN signature"
        " ON signature.id = chunk.id WHERE chunk.id > posted_to AND chunk.id <= counted_to"
        " ORDER BY chunk.id LIMIT ?)) FROM progress",
        (CHUNKS_PER_STEP,),
    ).fetchone()
    chunks = _decode_chunks(chunks_json)
    if not chunks:
        return None
    bits: dict[tuple[int, int], int] = defaultdict(int)
    for _, band, signature, labels in chunks:
        block, bit = band >> BLOCK_BITS, 1 << (band & ((1 << BLOCK_BITS) - 1))
        for term in (ALL_BANDS, *_terms_of(signature, labels)):
            bits[term, block] |= bit
    return start, chunks[-1][0], bits


def _terms_of(signature: str | None, labels: str | None) -> Iterator[int]:
    """Yields the terms under which a chunk is indexed: the hashes in its signature, and the tenant
    prefixes of its queues."""
    if not signature or labels is None:
        yield UNINDEXED
        return
    digits = 2 * chunk_signatures_for_search.HASH_BYTES
    for offset in range(0, len(signature), digits):
        yield int(signature[offset : offset + digits], 16)
    queues = (label[2:] for label in labels.split("\n") if label.startswith("q="))
    for tenant in {queue[: queue.find(".") + 1] for queue in queues} - {""}:
        yield queue_term(tenant)


def write_postings(
    db: sqlite3.Connection, start: int, last_id: int, bits: dict[tuple[int, int], int]
) -> None:
    """Adds the bitmaps from `pending_postings` to the inverted index in the open transaction, and
    deletes the bitmaps for job ids that are older than every chunk."""
    changed = db.execute("UPDATE progress SET posted_to = ? WHERE posted_to = ?", (last_id, start))
    if not changed.rowcount:
        return
    rows = [(term, block, bands) for (term, block), bands in bits.items()]
    db.execute(
        "INSERT INTO posting SELECT json_extract(value, '$[0]'), json_extract(value, '$[1]'),"
        " json_extract(value, '$[2]') FROM json_each(?) WHERE true"
        " ON CONFLICT DO UPDATE SET bands = bands | excluded.bands",
        (msgspec.json.encode(rows).decode(),),
    )
    first_block, oldest_block = db.execute(
        "SELECT (SELECT min(block) FROM posting WHERE term = ?),"
        " (SELECT min(band) >> ? FROM chunk)",
        (ALL_BANDS, BLOCK_BITS),
    ).fetchone()
    if oldest_block is not None and first_block < oldest_block:
        db.execute("DELETE FROM posting WHERE block < ?", (oldest_block,))


def query_terms(query: HistoryQuery) -> list[Terms]:
    """Returns groups of terms for a query. A matching job has at least one term from every
    group."""
    groups: list[Terms] = [
        (int.from_bytes(signature, "big"),)
        for signature in chunk_signatures_for_search.required_hashes(query)
    ]
    if query.queues is not None:
        tenants = {prefix[: prefix.find(".") + 1] for prefix in query.queues.beginnings}
        queues = query.queues.names | tenants
        if len(queues) <= QUEUES_MAX and "" not in tenants:
            groups.append([*map(queue_term, queues)])
    return groups


def queue_term(queue: str) -> int:
    """Returns the term for a queue, or for a tenant prefix such as `red.`."""
    return int.from_bytes(chunk_signatures_for_search.hash_term(("", queue, "", "")), "big")


def bands(db: sqlite3.Connection, groups: Sequence[Terms], max_band: int) -> Iterator[int]:
    """Yields the bands up to `max_band` that may have a term from every group, highest first."""
    matches = _union_postings(db, groups[0], max_band)
    for terms in groups[1:]:
        others = _union_postings(db, terms, max_band)
        matches = {block: bits & others.get(block, 0) for block, bits in matches.items()}
    unindexed = _union_postings(db, (UNINDEXED,), max_band)
    for block in sorted({*matches, *unindexed}, reverse=True):
        bits = matches.get(block, 0) | unindexed.get(block, 0)
        while bits:
            highest_bit = bits.bit_length() - 1
            bits ^= 1 << highest_bit
            if (band := (block << BLOCK_BITS) + highest_bit) <= max_band:
                yield band


def _union_postings(db: sqlite3.Connection, terms: Terms, max_band: int) -> Postings:
    """Returns the union of these terms' postings. Fetches one row per term to avoid GIL
    contention."""
    postings = [
        _decode_postings(
            db.execute(
                "SELECT json_group_object(block, bands) FROM posting WHERE term = ? AND block <= ?",
                (term, max_band >> BLOCK_BITS),
            ).fetchone()[0]
        )
        for term in terms
    ]
    if len(postings) == 1:
        return postings[0]
    blocks = {block for each in postings for block in each}
    return {block: reduce(or_, (each.get(block, 0) for each in postings)) for block in blocks}
