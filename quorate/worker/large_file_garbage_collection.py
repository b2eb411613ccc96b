"""Garbage-collects the files of large payloads and outputs.

A file belongs to the jobs in its name and in its marks (see `large_outputs`). It is removed
when the cluster has forgotten all those jobs and nothing else refers to it. One worker at a time
sweeps, and it keeps the lock until the next sweep is due. After an error, files stay for the next
sweep.
"""

import asyncio
import hashlib
import logging
import random
import sqlite3
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing, suppress
from functools import partial
from itertools import islice
from typing import NamedTuple

import msgspec

from ..clients.large_outputs import LargeOutputStore, parse_file_name
from ..clients.resources.locks import Locks
from ..clients.response_types import read
from ..clients.transport import Transport
from ..errors import Conflict, NotFound, QuorateError
from ..utils.minimal_thread_pool import run_in_thread
from ..wire.large_value_store import (
    FILES_MAX,
    JOBS_MAX,
    StoredFilesAnswer,
    StoredFilesRequest,
    StoredJobsAnswer,
    StoredJobsRequest,
    StoreView,
)

logger = logging.getLogger("quorate.worker")

EVERY_SECONDS_MAX, EVERY_SECONDS_MIN = 3_600.0, 10.0
SWEEPS = 24  # per retention period of finished jobs
FIRST_SECONDS = 30.0  # the longest delay before a worker's first sweep
# A payload is written before its job is submitted, and the client may retry that for a long time.
UNCLAIMED_SECONDS = 86_400
REMOVED_AT_ONCE = 500
NAMES_AT_ONCE = 5_000
REST = 2.0  # The pause after each step, as a multiple of the step's duration.
REST_SECONDS_MAX = 30.0


# `file` is the id from `StoredName`. A file and its marks share it.
SCHEMA = """
CREATE TABLE name (file TEXT, job INTEGER, written INTEGER, is_mark INTEGER, name TEXT);
CREATE TABLE forgotten (job INTEGER PRIMARY KEY);
"""
INDEXES = """
CREATE INDEX by_file ON name (file, job, written);
CREATE INDEX by_job ON name (job);
"""


class SweepResult(NamedTuple):
    files: int  # removed
    left: int  # could not be removed


class StoreSweeper:
    """Sweeps the store periodically on behalf of one worker."""

    def __init__(self, transport: Transport, outputs: LargeOutputStore) -> None:
        self._transport = transport
        self._locks = Locks(self._transport)
        self._outputs = outputs
        address_hash = hashlib.sha256(outputs.address.encode()).hexdigest()[:8]
        self._lock_name = f"large-outputs-{address_hash}"
        self._owner = ""
        self._renewed_at = 0.0
        self._interval_seconds = EVERY_SECONDS_MAX
        self._logged_failure = ""  # A failure that lasts is logged once.

    async def run(self) -> None:
        """Sweeps at intervals until it is cancelled."""
        await asyncio.sleep(random.uniform(0, FIRST_SECONDS))
        while True:
            await self._try_sweep()
            await asyncio.sleep(self._interval_seconds * random.uniform(0.5, 1.0))

    async def _try_sweep(self) -> None:
        try:
            await self.sweep()
        except Conflict:  # It is another worker's turn.
            return
        except (QuorateError, OSError, sqlite3.Error) as error:
            if repr(error) != self._logged_failure:
                logger.warning(
                    "the clean-up of the store of large outputs failed, so unused files stay "
                    "there until the next clean-up: %s",
                    error,
                )
            self._logged_failure = repr(error)
            return
        self._logged_failure = ""

    async def sweep(self) -> SweepResult:
        """Runs one sweep. Raises Conflict if another sweep is running or the next is not yet
        due."""
        view = await self._request("GET", "", None, StoreView)
        if not view.cleans or view.now is None:
            return SweepResult(0, 0)
        if view.kept_seconds:
            interval_seconds = max(view.kept_seconds / SWEEPS, EVERY_SECONDS_MIN)
            self._interval_seconds = min(interval_seconds, EVERY_SECONDS_MAX)
        if await self._is_locked():
            raise Conflict(
                "another worker is cleaning up the store, or did so recently, so this worker "
                "skips the cleanup of large outputs"
            )
        self._owner = f"sweep {random.getrandbits(64):016x}"  # no other sweep has the same
        await self._locks.acquire(self._lock_name, self._owner, ttl=self._interval_seconds)
        self._renewed_at = time.monotonic()
        with closing(StoreIndex(view.cleans)) as index:
            await self._build_index(index)
            await self._report_other_files(index)
            await self._find_forgotten(index)
            unclaimed_cutoff = int(view.now.timestamp()) - UNCLAIMED_SECONDS
            result = await self._remove(index, unclaimed_cutoff)
        if result.files:
            logger.info(
                "removed %d files from the store of large outputs, because no job refers to "
                "them any more",
                result.files,
            )
        if result.left:
            logger.warning(
                "%d files that no job refers to any more could not be removed from the store of "
                "large outputs",
                result.left,
            )
        return result

    async def _is_locked(self) -> bool:
        """Returns whether the lock is held. Unlike a failed acquisition, a read adds nothing to the
        Raft log."""
        with suppress(NotFound):
            return bool((await self._locks.get(self._lock_name)).owner)
        return False

    async def _build_index(self, index: StoreIndex) -> None:
        names = self._outputs.names()
        while batch := await run_in_thread(lambda: [*islice(names, NAMES_AT_ONCE)]):
            started_at = time.monotonic()
            await index.in_thread(partial(index.add, batch))
            await _throttle(started_at)
        await index.in_thread(index.order)

    async def _report_other_files(self, index: StoreIndex) -> None:
        """Names a few files that this worker must keep, so that a restored cluster can warn."""
        if files := [*index.other_files.values()]:
            await self._request("POST", "/files", StoredFilesRequest(files), StoredFilesAnswer)

    async def _find_forgotten(self, index: StoreIndex) -> None:
        last_job_id = 0
        while ids := await index.in_thread(partial(index.jobs_after, last_job_id, JOBS_MAX)):
            body = StoredJobsRequest([str(job_id) for job_id in ids])
            answer = await self._request("POST", "/jobs", body, StoredJobsAnswer)
            if not answer.complete:
                raise QuorateError(
                    "the cluster is still fetching its history, so it is unknown which stored "
                    "files are still needed"
                )
            forgotten = [int(job_id) for job_id in answer.forgotten]
            await index.in_thread(partial(index.forget, forgotten))
            last_job_id = ids[-1]

    async def _remove(self, index: StoreIndex, unclaimed_cutoff: int) -> SweepResult:
        removed, attempted, last_file_id = 0, 0, ""
        while files := await index.in_thread(
            partial(index.free_after, last_file_id, FILES_MAX, unclaimed_cutoff)
        ):
            answer = await self._request(
                "POST", "/files", StoredFilesRequest(files), StoredFilesAnswer
            )
            used, last_file_id = set(answer.used), files[-1]
            unused = [file_id for file_id in files if file_id not in used]
            names = await index.in_thread(partial(index.names_of, unused))
            attempted += len(names)
            for start in range(0, len(names), REMOVED_AT_ONCE):
                await self._renew_lock_if_due()
                batch = names[start : start + REMOVED_AT_ONCE]
                removed += await run_in_thread(partial(self._outputs.remove, batch))
        return SweepResult(removed, attempted - removed)

    async def _request[T](self, method: str, path: str, body: object, response_type: type[T]) -> T:
        if body is not None:
            await self._renew_lock_if_due()
        raw = None if body is None else msgspec.json.encode(body)
        started_at = time.monotonic()
        answer = await self._transport.request(method, f"/v1/store{path}", raw, answer_seconds=300)
        await _throttle(started_at)
        return read(answer.body, response_type)

    async def _renew_lock_if_due(self) -> None:
        """Renews the lock when that is due. Raises Conflict if it was lost."""
        if time.monotonic() - self._renewed_at > self._interval_seconds / 3:
            await self._locks.renew(self._lock_name, self._owner, ttl=self._interval_seconds)
            self._renewed_at = time.monotonic()


async def _throttle(started_at: float) -> None:
    """Throttles the sweep, so that scanning a million files does not slow down other work."""
    await asyncio.sleep(min((time.monotonic() - started_at) * REST, REST_SECONDS_MAX))


class StoreIndex:
    """A temporary SQLite index of the stored files, so that garbage collection needs little memory.
    It covers the files whose ids have the prefix `cleans`. Only one thread may use it at a time."""

    def __init__(self, cleans: str) -> None:
        self._id_prefix = cleans
        self.other_files: dict[str, str] = {}  # the id of one file for each other prefix
        self._db = sqlite3.connect("", check_same_thread=False, isolation_level=None)
        self._db.executescript(SCHEMA)
        self._lock = threading.Lock()

    async def in_thread[T](self, query: Callable[[], T]) -> T:
        def locked() -> T:
            with self._lock:
                return query()

        return await run_in_thread(locked)

    def add(self, names: Sequence[str]) -> None:
        rows = []
        for name in names:
            if (stored := parse_file_name(name)) is None:
                continue
            if stored.file_id.startswith(self._id_prefix):
                rows.append((*stored, name))
            elif len(self.other_files) < FILES_MAX:
                self.other_files[stored.file_id[: len(self._id_prefix)]] = stored.file_id
        self._db.execute("BEGIN")
        self._db.executemany("INSERT INTO name VALUES (?, ?, ?, ?, ?)", rows)
        self._db.execute("COMMIT")

    def order(self) -> None:
        """Builds the SQL indexes. Call it after the last `add` and before the first query."""
        self._db.executescript(INDEXES)

    def jobs_after(self, job_id: int, limit: int) -> list[int]:
        """Returns the next ids of jobs that wrote a file or refer to one."""
        sql = "SELECT DISTINCT job FROM name WHERE job > ? ORDER BY job LIMIT ?"
        return [each for (each,) in self._db.execute(sql, (job_id, limit))]

    def forget(self, job_ids: Iterable[int]) -> None:
        self._db.execute("BEGIN")
        self._db.executemany(
            "INSERT OR IGNORE INTO forgotten VALUES (?)", ((each,) for each in job_ids)
        )
        self._db.execute("COMMIT")

    def free_after(self, file_id: str, limit: int, claimed_by: int) -> list[str]:
        """Returns the next page of files that are candidates for deletion: the cluster has
        forgotten all their jobs, or they have no job and were written before `claimed_by`."""
        sql = """
            SELECT file FROM name LEFT JOIN forgotten USING (job) WHERE file > ? GROUP BY file
            HAVING sum(job > 0 AND forgotten.job IS NULL) = 0
            AND (max(job) > 0 OR max(written) < ?) ORDER BY file LIMIT ?
        """
        return [each for (each,) in self._db.execute(sql, (file_id, claimed_by, limit))]

    def names_of(self, file_ids: Sequence[str]) -> list[str]:
        """Returns the names of these files, followed by those of the marker files that record which
        jobs use them."""
        rows = list[tuple[int, str]]()
        for file_id in file_ids:
            rows += self._db.execute("SELECT is_mark, name FROM name WHERE file = ?", (file_id,))
        return [name for _, name in sorted(rows)]

    def close(self) -> None:
        """A cancelled sweep may have left a query running. Closing under it crashes the process."""
        self._db.interrupt()
        with self._lock:
            self._db.close()
