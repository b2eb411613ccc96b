"""Records worker counts over time for each worker pool (workers that serve the same queues).

Three days are kept, enough to learn at which hours workers usually start and stop. Changes that the
node did not see or could not write are missing.
"""

import sqlite3
import threading
from collections.abc import Mapping
from typing import NamedTuple

import msgspec

RETENTION_MS = 3 * 86_400_000
WORKER_POOLS_MAX = 300  # pools per sample; the largest are kept
BUFFER_SAMPLES_MAX = 100_000  # samples buffered while writing fails

SCHEMA = """
CREATE TABLE IF NOT EXISTS past_crew (
  at_ms INTEGER NOT NULL,
  first_queue TEXT NOT NULL,
  queues TEXT NOT NULL,
  workers INTEGER NOT NULL,
  PRIMARY KEY (at_ms, first_queue, queues)
) WITHOUT ROWID;
"""

Queues = tuple[str, ...]

_decode = msgspec.json.Decoder(Queues).decode


class WorkerCount(NamedTuple):
    """The number of workers that served `queues` from `at_ms` on. Empty `queues` means that the
    cluster had no workers."""

    at_ms: int
    queues: Queues
    workers: int


class WorkerCountHistory:
    """Buffers worker counts for the history writer. The event loop calls `add`; the writer thread
    calls `write` and `on_committed`."""

    def __init__(self) -> None:
        self._lock = threading.Lock()  # guards the attributes below
        self._buffer: list[WorkerCount] = []
        self._writing_count = 0

    def add(self, at_ms: int, workers: Mapping[Queues, int]) -> None:
        """Buffers the size of every worker pool at `at_ms`."""
        largest = sorted(workers.items(), key=lambda pool: -pool[1])[:WORKER_POOLS_MAX]
        with self._lock:
            if len(self._buffer) < BUFFER_SAMPLES_MAX:
                self._buffer += [WorkerCount(at_ms, *pool) for pool in largest or [((), 0)]]

    def write(self, db: sqlite3.Connection) -> None:
        """Writes the buffered counts in the open transaction."""
        with self._lock:
            counts = [*self._buffer]
        self._writing_count = len(counts)
        if not counts:
            return
        db.execute(  # keep the last count before the cutoff: it holds until the next one
            "DELETE FROM past_crew WHERE at_ms <"
            " (SELECT max(at_ms) FROM past_crew WHERE at_ms < ?)",
            (counts[-1].at_ms - RETENTION_MS,),
        )
        db.executemany(
            "INSERT OR REPLACE INTO past_crew VALUES (?, ?, ?, ?)",
            [
                (at_ms, next(iter(queues), ""), msgspec.json.encode(queues).decode(), workers)
                for at_ms, queues, workers in counts
            ],
        )

    def on_committed(self) -> None:
        """Drops the counts that `write` wrote, after the transaction has committed."""
        with self._lock:
            del self._buffer[: self._writing_count]
        self._writing_count = 0


def read(db: sqlite3.Connection) -> list[WorkerCount]:
    """Returns all counts, oldest first. Fetches them as one row to avoid GIL contention."""
    (counts_json,) = db.execute(
        "SELECT json_group_array(json_array(at_ms, queues, workers)) FROM"
        " (SELECT * FROM past_crew ORDER BY at_ms)"
    ).fetchone()
    return [
        WorkerCount(at_ms, _decode(queues), workers)
        for at_ms, queues, workers in msgspec.json.decode(
            counts_json, type=list[tuple[int, str, int]]
        )
    ]


def erase_tenant(db: sqlite3.Connection, queues: tuple[str, str]) -> None:
    """Deletes, in the open transaction, the pools whose first queue is in the range `queues`."""
    db.execute("DELETE FROM past_crew WHERE first_queue >= ? AND first_queue < ?", queues)
