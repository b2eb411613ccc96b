"""Chunk signatures: sets of short hashes that let a search skip chunks, much like a Bloom filter.

A signature has a three-byte hash for each status, queue, name and tag in the chunk, and for their
combinations within one job. Combinations matter because most chunks have a failed job, a job of a
given queue and a job with a given tag, but few have one job that is all three. Hashes can collide,
so false positives are possible.

Signatures are computed with the totals, after a chunk is written. Until then, searches use the
chunk's labels, which is slower and less exact.
"""

import sqlite3
import zlib
from collections.abc import Iterable, Sequence
from itertools import product
from typing import Any

from cluster.history.record_types import HistoryQuery

COMMON_STATUS = "completed"  # this status is hashed alone, never in combinations
HASH_BYTES = 3
BYTES_MAX = 4096  # a chunk that needs more gets no signature

# The trigger keeps the table consistent even under releases that do not know it.
SCHEMA = """
CREATE TABLE IF NOT EXISTS signature (id INTEGER PRIMARY KEY, said BLOB NOT NULL);
CREATE TRIGGER IF NOT EXISTS signature_gone AFTER DELETE ON chunk
BEGIN DELETE FROM signature WHERE id = old.id; END;
"""

Term = tuple[str, str, str, str]  # status, queue, name, tag; an empty string matches any


def compute(
    statuses: Sequence[str], queues: Sequence[str], names: Sequence[str], tags: Sequence[Any]
) -> bytes | None:
    """Returns the signature of the jobs with these columns, or None if it would be too large."""
    terms: set[Term] = {(status, "", "", "") for status in {*statuses}}
    for status, queue, name, job_tags in set(
        zip(statuses, queues, names, map(tuple, tags), strict=True)
    ):
        for term_status in ("",) if status == COMMON_STATUS else ("", status):
            terms.add((term_status, "", name, ""))
            terms.update(
                (term_status, *each) for each in product(("", queue), ("",), ("", *job_tags))
            )
        if len(terms) > BYTES_MAX // HASH_BYTES:
            return None
    return b"".join(map(hash_term, terms))


def required_hashes(query: HistoryQuery) -> list[bytes]:
    """Returns the hashes that a chunk's signature must contain for the chunk to match."""
    status = "" if query.status in (None, COMMON_STATUS) else query.status or ""
    terms: set[Term] = {(status, query.queue or "", "", query.tag or "")}
    terms |= {(status, "", query.name or "", ""), (query.status or "", "", "", "")}
    return [hash_term(each) for each in sorted(terms) if any(each)]


def write(db: sqlite3.Connection, signatures: Iterable[tuple[int, bytes]]) -> None:
    """Stores signatures in the open transaction, skipping chunks that no longer exist."""
    db.executemany(
        "INSERT OR REPLACE INTO signature SELECT id, ?2 FROM chunk WHERE id = ?1", signatures
    )


def hash_term(term: Term) -> bytes:
    return zlib.crc32("\n".join(term).encode()).to_bytes(4, "big")[:HASH_BYTES]
