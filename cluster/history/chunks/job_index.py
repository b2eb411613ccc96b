"""An index from search terms to single jobs, and from dates to bands.

It covers the jobs that have a unique key, limit keys or notes. Their status, queue, name and tags
are terms too, so a search intersects its terms per job and reads only chunks with a match.

A *block* is 16 bands. A posting has four bytes: 16 bits of the term's hash and the job's offset in
its block. Ten more bits of the hash select the row, so a search reads two rows per term and block.
A term that a large part of a band has gets one posting for the whole band. Postings name jobs and
not chunks, so they stay valid when chunks are merged, also by a release without this index.

A chunk is indexed if its id is at most `indexed_to`, or if it was written with INDEXED_BIT because
it adds no terms. A search reads the other chunks, unless their summaries rule them out.
"""

import json
import sqlite3
import struct
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import cache
from itertools import accumulate
from zlib import crc32

from cluster.history.chunks.chunk_codec import Chunk, ColumnValues
from cluster.history.record_types import HistoryQuery, limit_keys_of
from cluster.machine.reducers.jobs.key_and_date_filter import KeysAndDates
from cluster.machine.stored.jobs.tables.notes import decode_notes, split_search_words
from quorate.wire.parsing.encoded_attributes import given_key

BAND_BITS, BLOCK_BITS, ROW_BITS = 12, 16, 10
BANDS_PER_BLOCK, OFFSET_MASK = 1 << BLOCK_BITS - BAND_BITS, (1 << BLOCK_BITS) - 1
COMMON_JOBS_MIN, COMMON_DIVISOR = 64, 4
JOBS_PER_STEP = 1_024
TERM_FIELDS = ("unique_key", "needs", "notes")

# A flag in the column `statuses`, because SQLite reads a whole chunk to reach a new column.
INDEXED_BIT = 32
UNINDEXED_SQL = f"chunk.id > (SELECT indexed_to FROM progress) AND NOT statuses & {INDEXED_BIT}"

SCHEMA = """
CREATE TABLE IF NOT EXISTS job_term (id INTEGER PRIMARY KEY, postings BLOB NOT NULL);
CREATE TABLE IF NOT EXISTS job_block (
  block INTEGER PRIMARY KEY,
  jobs INTEGER NOT NULL,
  removed INTEGER NOT NULL
);
CREATE TABLE IF NOT EXISTS band_time (
  band INTEGER PRIMARY KEY,
  created_min INTEGER NOT NULL,
  created_max INTEGER NOT NULL,
  finished_min INTEGER NOT NULL,
  finished_max INTEGER NOT NULL
);
"""
MIGRATION = "ALTER TABLE progress ADD COLUMN indexed_to INTEGER NOT NULL DEFAULT 0"

BandTimes = tuple[int, int, int, int, int]  # a row of `band_time`
Matches = dict[int, set[int] | None]  # job ids by band; None: any job of the band

_POSTING = struct.Struct(">HH")


def times_of(values: ColumnValues) -> BandTimes:
    created, finished = values.get("created_ms", (0,)), values["finished_ms"]
    band = values["job_id"][0] >> BAND_BITS
    return band, min(created), max(created), min(finished), max(finished)


def write_times(db: sqlite3.Connection, times: Sequence[BandTimes]) -> None:
    columns = ", ".join(f"json_extract(value, '$[{each}]')" for each in range(5))
    db.execute(
        f"INSERT INTO band_time SELECT {columns} FROM json_each(?) WHERE true"
        " ON CONFLICT DO UPDATE SET created_min = min(created_min, excluded.created_min),"
        " created_max = max(created_max, excluded.created_max),"
        " finished_min = min(finished_min, excluded.finished_min),"
        " finished_max = max(finished_max, excluded.finished_max)",
        (json.dumps(times),),
    )


def are_indexed(db: sqlite3.Connection, chunk_ids: Sequence[int]) -> bool:
    sql = f"SELECT 1 FROM chunk WHERE id IN (SELECT value FROM json_each(?)) AND {UNINDEXED_SQL}"
    return not db.execute(f"{sql} LIMIT 1", (json.dumps(chunk_ids),)).fetchall()


def _hash(term: str) -> int:
    """Return 26 bits. The multiplication keeps similar terms from colliding in a pattern."""
    return (crc32(term.encode(errors="replace")) * 0x9E3779B1 & 0xFFFFFFFF) >> 6


class NewPostings:
    """Collects the postings of some chunks, for one transaction."""

    def __init__(self) -> None:
        self.jobs = Counter[int]()  # by block
        self.size = 0
        self._times: list[BandTimes] = []
        self._rows: dict[int, bytearray] = defaultdict(bytearray)
        # The terms of the latest jobs, by band. They become postings when enough have gathered.
        self._terms: dict[int, dict[str, list[int]]] = defaultdict(lambda: defaultdict(list))
        self._gathered = Counter[int]()

    def add(self, chunk: Chunk) -> Iterator[None]:
        """Add a chunk's jobs, and yield every few milliseconds."""
        if not chunk.ids:
            return
        times = {name: chunk.column(name) for name in ("job_id", "created_ms", "finished_ms")}
        self._times.append(times_of(times))
        if not any(map(chunk.has, TERM_FIELDS)):
            return
        band, keys_of = chunk.ids[0] >> BAND_BITS, cache(limit_keys_of)
        self.jobs[band // BANDS_PER_BLOCK] += len(chunk.ids)
        columns = map(chunk.column, ("job_id", "status", "queue", "name", "tags", *TERM_FIELDS))
        rows = [row for row in zip(*columns, strict=True) if any(row[-3:])]
        for start in range(0, len(rows), JOBS_PER_STEP):
            terms, part = self._terms[band], rows[start : start + JOBS_PER_STEP]
            for job_id, status, queue, name, tags, key, needs, text in part:
                terms["s" + status].append(job_id)
                terms["q" + queue].append(job_id)
                terms["n" + name].append(job_id)
                for tag in tags:
                    terms["t" + tag].append(job_id)
                if key:
                    terms["u" + given_key(queue, key)].append(job_id)
                for each in keys_of(needs):
                    terms[f"k{each.name}\n{each.value}"].append(job_id)
                notes = decode_notes(text)
                for field, value in notes.metadata.items():
                    terms[f"m{field}\n{value}"].append(job_id)
                for word in {*split_search_words(notes.description)} if notes.description else ():
                    terms["m" + word].append(job_id)
                for term in notes.parent_terms:
                    terms["m" + term].append(job_id)
            self._gathered[band] += len(part)
            if self._gathered.total() >= JOBS_PER_STEP:
                self._encode()
                yield

    def _encode(self) -> None:
        rows, pack = self._rows, _POSTING.pack
        for band, terms in self._terms.items():
            first_row = band // BANDS_PER_BLOCK << ROW_BITS
            common = max(self._gathered[band] // COMMON_DIVISOR, COMMON_JOBS_MIN)
            for term, ids in terms.items():
                is_common = len(ids) >= common
                hashed = _hash("*" + term if is_common else term)
                row = rows[first_row + (hashed >> 16)]
                for job_id in ids[:1] if is_common else ids:
                    row += pack(hashed & 0xFFFF, job_id & OFFSET_MASK)
        self.size = sum(map(len, rows.values()))
        self._terms.clear()
        self._gathered.clear()

    def write(self, db: sqlite3.Connection) -> None:
        """Append the postings in the open transaction."""
        self._encode()
        write_times(db, self._times)
        rows = sorted(self._rows.items())
        starts = accumulate((len(row) for _, row in rows), initial=1)
        places = [(i, start, len(row)) for (i, row), start in zip(rows, starts, strict=False)]
        db.execute(
            "INSERT INTO job_term SELECT json_extract(value, '$[0]'),"
            " substr(?, json_extract(value, '$[1]'), json_extract(value, '$[2]'))"
            " FROM json_each(?) WHERE true"
            " ON CONFLICT DO UPDATE SET postings = CAST(postings || excluded.postings AS BLOB)",
            (b"".join(row for _, row in rows), json.dumps(places)),
        )
        db.executemany(
            "INSERT INTO job_block VALUES (?, ?, 0)"
            " ON CONFLICT DO UPDATE SET jobs = jobs + excluded.jobs",
            self.jobs.items(),
        )


def note_removed(db: sqlite3.Connection, job_ids: Iterable[int]) -> None:
    counts = Counter(job_id >> BLOCK_BITS for job_id in job_ids)
    db.executemany("UPDATE job_block SET removed = removed + ?2 WHERE block = ?1", counts.items())


def delete_block(db: sqlite3.Connection, block: int) -> None:
    db.execute("DELETE FROM job_block WHERE block = ?", (block,))
    rows = block << ROW_BITS, block + 1 << ROW_BITS
    db.execute("DELETE FROM job_term WHERE id >= ? AND id < ?", rows)


# -- searching -------------------------------------------------------------------------------------


def matches(db: sqlite3.Connection, query: HistoryQuery, min_band: int, max_band: int) -> Matches:
    """Return the indexed jobs of these bands that may match."""
    wanted = query.keys_and_dates or KeysAndDates()
    (bands,) = db.execute(
        "SELECT json_group_array(band) FROM band_time WHERE band BETWEEN ? AND ?"
        " AND created_max >= ? AND created_min < ? AND finished_max >= ? AND finished_min < ?",
        (min_band, max_band, *wanted.created, *wanted.finished),
    ).fetchone()
    found: Matches = dict.fromkeys(json.loads(bands))
    for terms in _term_groups(query, wanted):
        if not found:
            break
        blocks = {band // BANDS_PER_BLOCK for band in found}
        narrowed: dict[int, set[int]] = defaultdict(set)
        for job_id in _posted(db, terms, blocks):
            ids = found.get(job_id >> BAND_BITS, ())
            if ids is None or job_id in ids:
                narrowed[job_id >> BAND_BITS].add(job_id)
        common_terms = ["*" + term for term in terms]
        common = {job_id >> BAND_BITS for job_id in _posted(db, common_terms, blocks)}
        found = {**narrowed, **{band: found[band] for band in common & {*found}}}
    return found


def _term_groups(query: HistoryQuery, wanted: KeysAndDates) -> list[list[str]]:
    """Return groups of terms. A matching job has at least one term of each group."""
    groups = [["u" + wanted.unique_key]] if wanted.unique_key else []
    if query.notes:
        groups += [["m" + term for term in group] for group in query.notes.term_groups]
    groups += [[f"k{name}\n{value}"] for name, value in wanted.limit_keys]
    labels = zip("stnq", (query.status, query.tag, query.name, query.queue), strict=True)
    return groups and groups + [[kind + value] for kind, value in labels if value is not None]


def _posted(db: sqlite3.Connection, terms: Iterable[str], blocks: Collection[int]) -> Iterator[int]:
    """Yield the jobs that may have any of the terms."""
    for term in terms:
        yield from _posted_under(db, term, blocks)


def _posted_under(db: sqlite3.Connection, term: str, blocks: Iterable[int]) -> Iterator[int]:
    row, wanted = divmod(_hash(term), 1 << 16)
    (rows,) = db.execute(
        "SELECT json_group_array(json_array(id, hex(postings))) FROM job_term"
        " WHERE id IN (SELECT value FROM json_each(?)) AND instr(postings, ?)",
        (json.dumps([(block << ROW_BITS) + row for block in blocks]), wanted.to_bytes(2, "big")),
    ).fetchone()
    for row_id, postings in json.loads(rows):
        first_id, pairs = row_id >> ROW_BITS << BLOCK_BITS, bytes.fromhex(postings)
        yield from [first_id + at for hashed, at in _POSTING.iter_unpack(pairs) if hashed == wanted]
