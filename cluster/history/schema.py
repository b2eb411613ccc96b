"""The history's SQLite schema, its migrations, and the code that opens and checks the file.

Errors distinguish a corrupt file, which the node can replace and refill from peers, from a file
that is unusable for another reason and needs the operator.
"""

import os
import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from cluster.history import (
    erased_ids,
    hourly_and_daily_totals,
    pool_size_samples,
    schedule_runs,
    step_journals,
)
from cluster.history.chunks import (
    chunk_signatures_for_search,
    inverted_index,
    job_index,
    metadata_search_index,
)
from cluster.history.record_types import HistoryDamagedError, HistoryError
from cluster.history.retention import policy
from cluster.history.transfer import gaps

SCHEMA_VERSION = 3  # 2: runs and events of schedules; 3: chunks by columns
APPLICATION_ID = 0x51754F48  # "QuOH"
CHECKED_BYTES_MAX = 64 << 20  # a larger file takes seconds to read; damage shows when it is used

# Columns of `progress`:
# * `complete_to`: all jobs finished up to this log entry are in the file, except for gaps.
# * `index_known`: unused. Releases up to 0.7.0 wrote it.
# * `pruned_ms`: jobs that finished before this time may have been deleted.
# * `successes_dropped_ms`, `failures_dropped_ms`: see `Dropped`.
# * `chunk_last`: the last chunk id. Ids are never reused, because readers cache chunks by id.
# * `syncs`: see `_commit_will_sync`.
# * `merged_to`, `packed_to`: see `merging`. `counted_to`: see `hourly_and_daily_totals`.
# `posted_to`: see `inverted_index`. `indexed_to`: see `job_index`.
SCHEMA = """
CREATE TABLE IF NOT EXISTS chunk (
  id INTEGER PRIMARY KEY,
  band INTEGER NOT NULL,
  first_id INTEGER NOT NULL,
  last_id INTEGER NOT NULL,
  finished_ms INTEGER NOT NULL,
  statuses INTEGER NOT NULL,
  labels TEXT,
  rows BLOB NOT NULL,
  form INTEGER NOT NULL DEFAULT 1,
  first_index INTEGER,
  last_index INTEGER,
  jobs INTEGER,
  sum INTEGER
);
CREATE INDEX IF NOT EXISTS chunk_band ON chunk (band);
CREATE INDEX IF NOT EXISTS chunk_finished ON chunk (finished_ms);
CREATE INDEX IF NOT EXISTS chunk_place ON chunk (last_index, first_index, finished_ms);
CREATE TABLE IF NOT EXISTS progress (
  id INTEGER PRIMARY KEY,
  index_last INTEGER NOT NULL,
  complete_to INTEGER,
  index_known INTEGER NOT NULL DEFAULT 0,
  span_max INTEGER NOT NULL DEFAULT 0,
  pruned_ms INTEGER NOT NULL DEFAULT 0,
  chunk_last INTEGER NOT NULL DEFAULT 0,
  syncs INTEGER NOT NULL DEFAULT 0,
  merged_to INTEGER NOT NULL DEFAULT 0,
  packed_to INTEGER NOT NULL DEFAULT 0,
  counted_to INTEGER NOT NULL DEFAULT 0,
  posted_to INTEGER NOT NULL DEFAULT 0,
  successes_dropped_ms INTEGER NOT NULL DEFAULT 0,
  failures_dropped_ms INTEGER NOT NULL DEFAULT 0,
  indexed_to INTEGER NOT NULL DEFAULT 0
);
"""

# Migrations that earlier releases tolerate, so the schema version stays and a downgrade works. Each
# is keyed by a (table, column) whose absence shows that it is needed.
SYNCS_MIGRATION = "ALTER TABLE progress ADD COLUMN syncs INTEGER NOT NULL DEFAULT 0"
MERGE_MIGRATION = """
ALTER TABLE progress ADD COLUMN merged_to INTEGER NOT NULL DEFAULT 0;
ALTER TABLE progress ADD COLUMN packed_to INTEGER NOT NULL DEFAULT 0
"""
MIGRATIONS = {
    ("progress", "syncs"): SYNCS_MIGRATION,
    ("progress", "packed_to"): MERGE_MIGRATION,
    ("progress", "counted_to"): hourly_and_daily_totals.MIGRATION,
    ("progress", "posted_to"): inverted_index.MIGRATION,
    ("progress", "failures_dropped_ms"): policy.MIGRATION,
    ("progress", "indexed_to"): job_index.MIGRATION,
    ("signature", "said"): "",  # a table of its own
    ("noted", "said"): "",
    ("past_function", "said"): "",
    ("past_crew", "workers"): "",
    ("erasure", "job_ids"): "",
}

FIRST_ROW = "INSERT OR IGNORE INTO progress (id, index_last, complete_to) VALUES (1, 0, 0);"


def connect(path: Path) -> sqlite3.Connection:
    """Opens or creates the file. Raises HistoryDamagedError if it is corrupt, and HistoryError for
    other failures."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        _create_private(path)
        db = sqlite3.connect(path, isolation_level=None, check_same_thread=False, timeout=30.0)
    except (OSError, sqlite3.Error) as error:
        raise HistoryError(
            f"the job history {path} cannot be opened ({error}): check the folder and its "
            "permissions"
        ) from error
    try:
        if not require_own_format(db, path):
            db.execute("PRAGMA auto_vacuum = INCREMENTAL")  # Only an empty file accepts this.
        db.execute("PRAGMA fullfsync = ON")  # Only macOS has this kind of sync.
        db.execute("PRAGMA journal_mode = WAL")
        db.execute("PRAGMA journal_size_limit = 6291456")
        db.execute("PRAGMA synchronous = NORMAL")
        migrate_if_needed(db)
        _keep_private(path)
    except sqlite3.Error as error:
        db.close()
        raise to_history_error(path, "opened", error) from error
    except HistoryError:
        db.close()
        raise
    return db


def require_own_format(db: sqlite3.Connection, path: Path) -> bool:
    """Returns whether the file has tables. Raises HistoryError if this release cannot use them."""
    (application_id,) = db.execute("PRAGMA application_id").fetchone()
    (version,) = db.execute("PRAGMA user_version").fetchone()
    (table_count,) = db.execute("SELECT count(*) FROM sqlite_schema").fetchone()
    if table_count and application_id != APPLICATION_ID:
        raise HistoryError(
            f"the job history {path} is another application's database: move it away"
        )
    if version > SCHEMA_VERSION:
        raise HistoryError(
            f"the job history {path} was written by a newer release (format {version}, this "
            f"one knows {SCHEMA_VERSION}): upgrade this node or move the file away"
        )
    if table_count and _is_too_old(db, version):
        raise HistoryError(
            f"the job history {path} was written by a release before feature level 4, which "
            "this one does not read: move it away"
        )
    return bool(table_count)


def migrate_if_needed(db: sqlite3.Connection) -> None:
    if not _columns(db, "progress"):
        _migrate(db, [])
    elif migrations := _needed_migrations(db):
        _migrate(db, migrations)


def _keep_private(path: Path) -> None:
    """Removes group and other permissions from the database and its side files, which earlier
    releases left to the umask. Files that belong to another user are left unchanged."""
    for file in path.parent.glob(f"{path.name}*"):
        with suppress(OSError):
            if file.stat().st_mode & 0o077:
                file.chmod(0o600)


def _create_private(path: Path) -> None:
    """Creates the file with mode 0600, which SQLite copies to its side files. An existing file is
    not opened, because closing it would drop this process's locks on it."""
    with suppress(FileExistsError):
        os.close(os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY | os.O_CLOEXEC, 0o600))


@contextmanager
def transaction(db: sqlite3.Connection, *, durable: bool = False) -> Iterator[None]:
    """Runs the block in a write transaction. With `durable`, the commit also syncs this and all
    earlier transactions to disk."""
    if durable:
        db.execute("PRAGMA synchronous = FULL")
    try:
        db.execute("BEGIN IMMEDIATE")
        yield
        if durable:
            _commit_will_sync(db)
        db.execute("COMMIT")
    except BaseException:
        if db.in_transaction:
            db.execute("ROLLBACK")
        raise
    finally:
        if durable:
            db.execute("PRAGMA synchronous = NORMAL")


@contextmanager
def pruning_transaction(db: sqlite3.Connection) -> Iterator[None]:
    """A transaction that does not overwrite the pages that it frees. Some builds of SQLite do so by
    default, and then need as much free disk space as they delete."""
    (default,) = db.execute("PRAGMA secure_delete").fetchone()
    db.execute("PRAGMA secure_delete = FAST")
    try:
        with transaction(db):
            yield
    finally:
        db.execute(f"PRAGMA secure_delete = {('OFF', 'ON', 'FAST')[default]}")


def _commit_will_sync(db: sqlite3.Connection) -> None:
    """Changes a counter to force a sync. SQLite does not sync a commit that changes no page,
    regardless of `synchronous`."""
    db.execute("UPDATE progress SET syncs = syncs + 1")


def check_integrity(db: sqlite3.Connection, path: Path) -> None:
    """Raises HistoryDamagedError if the file is broken; reads all of it unless it is large."""
    try:
        db.execute(
            "SELECT index_last, complete_to, pruned_ms FROM progress WHERE id = 1"
        ).fetchone()
        if path.stat().st_size > CHECKED_BYTES_MAX:
            return
        (verdict,) = db.execute("PRAGMA quick_check(1)").fetchone()
    except sqlite3.Error as error:
        raise to_history_error(path, "read", error) from error
    except OSError as error:
        raise HistoryError(
            f"the job history {path} cannot be read ({error}): check its disk"
        ) from error
    if verdict != "ok":
        raise HistoryDamagedError(f"the job history {path} is damaged ({verdict:.200})")


def quarantine_file(path: Path, now_ms: int) -> Path:
    """Renames a damaged file and its side files, so that a new file can take its place."""
    quarantine_path = path.with_name(f"{path.name}.damaged-{now_ms}")
    try:
        for suffix in ("-wal", "-shm", ""):
            file = path.with_name(path.name + suffix)
            if file.exists():
                file.rename(quarantine_path.with_name(quarantine_path.name + suffix))
    except OSError as error:
        raise HistoryError(
            f"the job history {path} is damaged and cannot be moved: {error}"
        ) from error
    return quarantine_path


def to_history_error(path: Path, verb: str, error: Exception) -> HistoryError:
    """Wraps a SQLite or decoding error in a HistoryError that says how to fix it."""
    kind = HistoryDamagedError if is_damage(error) else HistoryError
    return kind(f"history {path} cannot be {verb} ({error}): {_suggested_fix(error)}")


def is_damage(error: Exception) -> bool:
    """Returns whether the error means corrupt content, as opposed to permissions, disk space or
    locking."""
    if isinstance(error, sqlite3.Error):
        return type(error) is sqlite3.DatabaseError  # its subclasses do not mean corruption
    return True


def _columns(db: sqlite3.Connection, table: str) -> set[str]:
    return {name for _, name, *_ in db.execute(f"PRAGMA table_info({table})")}


def _is_too_old(db: sqlite3.Connection, version: int) -> bool:
    """Returns whether the file predates feature level 4. Old chunks without a log index make it too
    old even if a later release has written to it since."""
    if version < SCHEMA_VERSION or "sum" not in _columns(db, "chunk"):
        return True
    return db.execute("SELECT 1 FROM chunk WHERE last_index IS NULL LIMIT 1").fetchone() is not None


def _needed_migrations(db: sqlite3.Connection) -> list[str]:
    """Returns the migrations that the file needs."""
    columns = {table: _columns(db, table) for table in {table for table, _ in MIGRATIONS}}
    return [
        migration
        for (table, column), migration in MIGRATIONS.items()
        if column not in columns[table]
    ]


def _migrate(db: sqlite3.Connection, migrations: list[str]) -> None:
    """Applies the migrations and creates missing tables in one transaction."""
    db.executescript(
        f"BEGIN IMMEDIATE; {';'.join([*migrations, ''])} {SCHEMA} {gaps.SCHEMA} "
        f"{schedule_runs.SCHEMA}{hourly_and_daily_totals.SCHEMA} "
        f"{chunk_signatures_for_search.SCHEMA} {metadata_search_index.SCHEMA} "
        f"{step_journals.SCHEMA}{pool_size_samples.SCHEMA}"
        f"{inverted_index.SCHEMA}{job_index.SCHEMA}{erased_ids.SCHEMA}"
        f"{FIRST_ROW} PRAGMA application_id = {APPLICATION_ID};"
        f"PRAGMA user_version = {SCHEMA_VERSION}; COMMIT"
    )


def _suggested_fix(error: Exception) -> str:
    text = str(error)
    if "full" in text or "disk I/O" in text:
        return "free space on its disk or check the disk"
    if "locked" in text or "busy" in text:
        return "another process is using the file; stop that process"
    if isinstance(error, sqlite3.OperationalError):
        return "check the folder, its permissions and its disk"
    return "it is damaged; a node that starts without the file fetches the history from its peers"
