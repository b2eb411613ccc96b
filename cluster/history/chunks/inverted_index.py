"""An inverted index over chunk signatures, so that a search for a rare value need not scan them
all.

A term is one hash from a signature. Its postings are a bitmap with one bit per band (4096
consecutive ids) that may have such a job. Bits are not cleared while older chunks exist, so false
positives are possible.

The maintenance thread builds the index from existing signatures. It covers the chunks up to
`posted_to`, and a search scans the later ones.
"""

from __future__ import annotations

import sqlite3
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from functools import reduce
from operator import or_

import msgspec

from cluster.history.chunks import search_skip_hashes
from cluster.history.record_types import Query

BLOCK_BITS = 5  # one block is a bitmap of 32 bands
CHUNKS_READ = 64  # in one step
QUEUES_MAX = 100  # with more queues in a filter, bands are not skipped by queue
# special terms: bands with a chunk that lacks a signature or labels, and all bands with chunks
UNINDEXED, EVERY = -1, -2

SCHEMA = """
CREATE TABLE IF NOT EXISTS posting (
  term INTEGER NOT NULL,
  block INTEGER NOT NULL,
  bands INTEGER NOT NULL,
  PRIMARY KEY (term, block)
) WITHOUT ROWID;
"""
ADDITION = "ALTER TABLE progress ADD COLUMN posted_to INTEGER NOT NULL DEFAULT 0"

Terms = Collection[int]  # alternatives, of which one must match
Postings = dict[int, int]  # bitmap of bands by block

_chunks = msgspec.json.Decoder(list[tuple[int, int, str | None, str | None]]).decode
_postings = msgspec.json.Decoder(Postings).decode


def unposted(db: sqlite3.Connection) -> tuple[int, int, dict[tuple[int, int], int]] | None:
    """Computes the index entries for the next chunks that are not indexed yet. Returns their id
    range and bitmaps by (term, block of bands), or None if all chunks that are in the totals are
    indexed."""
    start, found = db.execute(
        "SELECT posted_to, (SELECT json_group_array(json_array(id, band, said, labels)) FROM"
        " (SELECT chunk.id, band, hex(said) AS said, labels FROM chunk LEFT JOIN signature"
        " ON signature.id = chunk.id WHERE chunk.id > posted_to AND chunk.id <= counted_to"
        " ORDER BY chunk.id LIMIT ?)) FROM progress",
        (CHUNKS_READ,),
    ).fetchone()
    chunks = _chunks(found)
    if not chunks:
        return None
    bits: dict[tuple[int, int], int] = defaultdict(int)
    for _, band, signature, labels in chunks:
        block, bit = band >> BLOCK_BITS, 1 << (band & ((1 << BLOCK_BITS) - 1))
        for term in (EVERY, *_terms_of(signature, labels)):
            bits[term, block] |= bit
    return start, chunks[-1][0], bits


def _terms_of(signature: str | None, labels: str | None) -> Iterator[int]:
    """Yields the terms under which a chunk is indexed: the hashes in its signature, and the tenant
    prefixes of its queues."""
    if not signature or labels is None:
        yield UNINDEXED
        return
    digits = 2 * search_skip_hashes.SIZE
    for at in range(0, len(signature), digits):
        yield int(signature[at : at + digits], 16)
    queues = (label[2:] for label in labels.split("\n") if label.startswith("q="))
    for tenant in {queue[: queue.find(".") + 1] for queue in queues} - {""}:
        yield of_queue(tenant)


def post(
    db: sqlite3.Connection, start: int, last_id: int, bits: dict[tuple[int, int], int]
) -> None:
    """Adds the bitmaps from `unposted` to the inverted index in the open transaction, and deletes
    the bitmaps for job ids that are older than every chunk."""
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
    first, oldest = db.execute(
        "SELECT (SELECT min(block) FROM posting WHERE term = ?),"
        " (SELECT min(band) >> ? FROM chunk)",
        (EVERY, BLOCK_BITS),
    ).fetchone()
    if oldest is not None and first < oldest:
        db.execute("DELETE FROM posting WHERE block < ?", (oldest,))


def query_terms(query: Query) -> list[Terms]:
    """Returns groups of terms for a query. A matching job has at least one term from every
    group."""
    found: list[Terms] = [
        (int.from_bytes(signature, "big"),)
        for signature in search_skip_hashes.required_hashes(query)
    ]
    if query.queues is not None:
        tenants = {each[: each.find(".") + 1] for each in query.queues.beginnings}
        queues = query.queues.names | tenants
        if len(queues) <= QUEUES_MAX and "" not in tenants:
            found.append([*map(of_queue, queues)])
    return found


def of_queue(queue: str) -> int:
    """Returns the term for a queue, or for a tenant prefix such as `red.`."""
    return int.from_bytes(search_skip_hashes.bytes_of(("", queue, "", "")), "big")


def bands(db: sqlite3.Connection, wanted: Sequence[Terms], top: int) -> Iterator[int]:
    """Yields the bands up to `top` that may have a term from every group, highest first."""
    found = _any_of(db, wanted[0], top)
    for terms in wanted[1:]:
        others = _any_of(db, terms, top)
        found = {block: bits & others.get(block, 0) for block, bits in found.items()}
    unindexed = _any_of(db, (UNINDEXED,), top)
    for block in sorted({*found, *unindexed}, reverse=True):
        bits = found.get(block, 0) | unindexed.get(block, 0)
        while bits:
            last = bits.bit_length() - 1
            bits ^= 1 << last
            if (band := (block << BLOCK_BITS) + last) <= top:
                yield band


def _any_of(db: sqlite3.Connection, terms: Terms, top: int) -> Postings:
    """Returns the union of these terms' postings. Fetches one row per term to avoid GIL
    contention."""
    found = [
        _postings(
            db.execute(
                "SELECT json_group_object(block, bands) FROM posting WHERE term = ? AND block <= ?",
                (term, top >> BLOCK_BITS),
            ).fetchone()[0]
        )
        for term in terms
    ]
    if len(found) == 1:
        return found[0]
    blocks = {block for each in found for block in each}
    return {block: reduce(or_, (each.get(block, 0) for each in found)) for block in blocks}
