"""The history's tables for schedules: finished runs, and events such as missed runs and pauses.

The `run` table is an index into the chunks, so finding one occurrence needs no scan. Jobs without a
schedule cost nothing here. Events are keyed by log position, so a replay adds none twice.
"""

import sqlite3
from collections.abc import Iterable, Sequence

import msgspec

from cluster.history.record_types import ScheduleEventRecord

SEQ_BITS = 20  # bits that number the events of one entry, which has a few thousand commands at most
ERASE_BATCH_ROWS = 1_000
TRANSFER_EVENTS_MAX = 2_000  # per transfer to a peer, unless a single entry has more

SCHEMA = """
CREATE TABLE IF NOT EXISTS run (
  job_id INTEGER PRIMARY KEY,
  schedule_id TEXT NOT NULL,
  nominal_ms INTEGER NOT NULL,
  finished_ms INTEGER NOT NULL
);
CREATE INDEX IF NOT EXISTS run_schedule ON run (schedule_id);
CREATE INDEX IF NOT EXISTS run_nominal ON run (schedule_id, nominal_ms);
CREATE TABLE IF NOT EXISTS schedule_event (
  seq INTEGER PRIMARY KEY,
  schedule_id TEXT NOT NULL,
  at_ms INTEGER NOT NULL,
  event BLOB NOT NULL
);
CREATE INDEX IF NOT EXISTS schedule_event_schedule ON schedule_event (schedule_id);
"""

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(ScheduleEventRecord).decode


def write(
    db: sqlite3.Connection,
    runs: Sequence[tuple[int, str, int, int]],
    events: Iterable[ScheduleEventRecord],
) -> None:
    """Writes runs (in the table's column order) and events in the open transaction. If a job
    finished more than once, its latest outcome wins, because a peer may send earlier ones later."""
    if runs:
        db.executemany(
            "INSERT INTO run VALUES (?, ?, ?, ?) ON CONFLICT (job_id) DO UPDATE SET"
            " schedule_id = excluded.schedule_id, nominal_ms = excluded.nominal_ms,"
            " finished_ms = excluded.finished_ms WHERE excluded.finished_ms >= finished_ms",
            runs,
        )
    event_rows = [(each.seq, each.schedule_id, each.at_ms, _encode(each)) for each in events]
    if event_rows:
        db.executemany("INSERT OR IGNORE INTO schedule_event VALUES (?, ?, ?, ?)", event_rows)


def run_ids(
    db: sqlite3.Connection, schedule_id: str, nominal_ms: int | None, before_id: int, limit: int
) -> list[int]:
    """Returns the ids of finished runs below `before_id`, newest first."""
    sql, arguments = "SELECT job_id FROM run WHERE schedule_id = ?", [schedule_id]
    numbers = [before_id, limit]
    if nominal_ms is not None:
        sql += " AND nominal_ms = ?"
        numbers.insert(0, nominal_ms)
    sql += " AND job_id < ? ORDER BY job_id DESC LIMIT ?"
    return [job_id for (job_id,) in db.execute(sql, (*arguments, *numbers))]


def run_ids_by_date(
    db: sqlite3.Connection, schedule_id: str, from_ms: int, until_ms: int, limit: int
) -> list[int]:
    """Returns the ids of finished runs with nominal times in [from_ms, until_ms), the latest time
    first."""
    sql = (
        "SELECT job_id FROM run WHERE schedule_id = ? AND nominal_ms >= ? AND nominal_ms < ?"
        " ORDER BY nominal_ms DESC, job_id DESC LIMIT ?"
    )
    return [job_id for (job_id,) in db.execute(sql, (schedule_id, from_ms, until_ms, limit))]


def run_ids_between(db: sqlite3.Connection, first_id: int, last_id: int) -> list[int]:
    """Returns the ids of finished runs of any schedule in this inclusive id range."""
    sql = "SELECT json_group_array(job_id) FROM run WHERE job_id BETWEEN ? AND ?"
    return msgspec.json.decode(db.execute(sql, (first_id, last_id)).fetchone()[0], type=list[int])


def next_schedule(db: sqlite3.Connection, after: str) -> str:
    """Returns the first schedule id after `after` that has a finished run, or an empty string."""
    sql = "SELECT min(schedule_id) FROM run WHERE schedule_id > ?"
    return db.execute(sql, (after,)).fetchone()[0] or ""


def events(
    db: sqlite3.Connection, schedule_id: str, before_seq: int, limit: int
) -> list[ScheduleEventRecord]:
    """Returns a schedule's events before `before_seq`, newest first."""
    rows = db.execute(
        "SELECT event FROM schedule_event WHERE schedule_id = ? AND seq < ?"
        " ORDER BY seq DESC LIMIT ?",
        (schedule_id, before_seq, limit),
    )
    return [_decode(event) for (event,) in rows]


def index_of(event: ScheduleEventRecord) -> int:
    """Returns the index of the log entry that produced the event."""
    return event.seq >> SEQ_BITS


def events_between(
    db: sqlite3.Connection, first_index: int, last_index: int, since_ms: int
) -> tuple[int, list[ScheduleEventRecord]]:
    """Returns the last entry covered and the events from `first_index` up to it. That entry is
    `last_index` unless there are too many events."""
    sql = "SELECT event FROM schedule_event WHERE seq >= ? AND seq < ? AND at_ms >= ? ORDER BY seq"
    low, high = first_index << SEQ_BITS, (last_index + 1) << SEQ_BITS
    rows = db.execute(f"{sql} LIMIT ?", (low, high, since_ms, TRANSFER_EVENTS_MAX + 1)).fetchall()
    events = [_decode(event) for (event,) in rows]
    if len(events) <= TRANSFER_EVENTS_MAX:
        return last_index, events
    end_index = max(index_of(events[0]), index_of(events[-1]) - 1)
    rows = db.execute(sql, (low, (end_index + 1) << SEQ_BITS, since_ms)).fetchall()
    return end_index, [_decode(event) for (event,) in rows]


def erase_tenant(db: sqlite3.Connection, schedules: tuple[str, str], until_ms: int) -> int:
    """Deletes one batch of runs and events up to `until_ms` in the id range `schedules`; returns
    the count."""
    select_sql = (
        "SELECT {} FROM {} WHERE schedule_id >= ? AND schedule_id < ? AND {} <= ?"
        f" LIMIT {ERASE_BATCH_ROWS}"
    )
    return sum(
        db.execute(
            f"DELETE FROM {table} WHERE {key} IN ({select_sql.format(key, table, time_column)})",
            (*schedules, until_ms),
        ).rowcount
        for table, key, time_column in (
            ("run", "job_id", "finished_ms"),
            ("schedule_event", "seq", "at_ms"),
        )
    )


def prune_runs(db: sqlite3.Connection, finished_before_ms: int, chunk_ids: str) -> None:
    """Deletes expired runs within the id ranges of the chunks in the JSON array `chunk_ids`."""
    db.execute(
        "DELETE FROM run WHERE job_id IN (SELECT run.job_id FROM"
        " (SELECT first_id, last_id FROM chunk WHERE id IN"
        " (SELECT value FROM json_each(?))) AS old"
        " CROSS JOIN run ON run.job_id BETWEEN old.first_id AND old.last_id"
        " WHERE run.finished_ms < ?)",
        (chunk_ids, finished_before_ms),
    )


def prune_events(db: sqlite3.Connection, before_ms: int, events_max: int) -> int:
    """Deletes up to `events_max` of the oldest events before `before_ms`; returns the count."""
    cursor = db.execute(
        "DELETE FROM schedule_event WHERE at_ms < ? AND seq IN"
        " (SELECT seq FROM schedule_event ORDER BY seq LIMIT ?)",
        (before_ms, events_max),
    )
    return cursor.rowcount
