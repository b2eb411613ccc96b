"""A hash index of the job descriptions and metadata (notes) in each chunk, which lets a search skip
the chunks that cannot match.

Each name-value pair and each word of a description is hashed to three bytes. Hashes can collide, so
false positives are possible. A chunk without notes has no index row.
"""

import sqlite3
import struct
import zlib
from collections.abc import Iterable

from cluster.machine.stored.jobs.tables.notes import Search, index_terms

HASH_BYTES = 3
BYTES_MAX = 64 << 10  # a chunk with more terms stores NULL and is always read

# The trigger deletes the index row, so code that deletes chunks need not know this table.
SCHEMA = """
CREATE TABLE IF NOT EXISTS noted (id INTEGER PRIMARY KEY, said BLOB);
CREATE TRIGGER IF NOT EXISTS noted_gone AFTER DELETE ON chunk
BEGIN DELETE FROM noted WHERE id = old.id; END;
"""


def write(db: sqlite3.Connection, chunk_id: int, notes: Iterable[bytes]) -> None:
    """Indexes the notes of a chunk's jobs in the open transaction."""
    texts = {*notes} - {b""}
    if texts:
        terms = index_terms(texts)
        hashes = _hashes(terms) if len(terms) * HASH_BYTES <= BYTES_MAX else None
        db.execute("INSERT INTO noted VALUES (?, ?)", (chunk_id, hashes))


def condition(search: Search) -> tuple[str, list[bytes]]:
    """Returns a SQL condition, with its arguments, for chunks that may have matching notes."""
    groups = search.term_groups
    terms = [_hashes([term]) for group in groups for term in group]
    any_of = (" OR ".join(["instr(noted.said, ?) > 0"] * len(group)) for group in groups)
    match_sql = " AND ".join(["1", *(f"({each})" for each in any_of)])
    return (
        "EXISTS (SELECT 1 FROM noted WHERE noted.id = chunk.id"
        f" AND (noted.said IS NULL OR ({match_sql})))"
    ), terms


def _hashes(terms: Iterable[str]) -> bytes:
    """Returns the first three bytes of each term's checksum, in ascending order."""
    checksums = sorted(map(zlib.crc32, map(str.encode, terms)))
    packed = bytearray(struct.pack(f">{len(checksums)}I", *checksums))
    del packed[HASH_BYTES :: HASH_BYTES + 1]
    return bytes(packed)
