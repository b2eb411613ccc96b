"""Opens and replays a cluster's recorded past: snapshots and the log between them.

The source is a node's data folder, including its archived log, or backups with their log.
"""

import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

from msgspec import Struct, structs

from cluster.backup import BackupError
from cluster.backup.archived_log_coverage import backup_digest
from cluster.backup.listing import ListedBackup, folder_of, has_log, list_backups
from cluster.backup.log_archive import archived_entries, entry_time_ms, format_utc
from cluster.backup.object_store import fetch_archived_log, is_url, local_copy
from cluster.backup.open_compressed_backup import open_backup_file
from cluster.backup.raft_log_download import BACKUPS, is_log_export, unpack_log
from cluster.backup.restore import load_state
from cluster.consensus import ConsensusStartError, SnapshotFile, SnapshotFileError
from cluster.consensus.log.compacted_log_archive import ARCHIVE_FOLDER, FIRST_INDEX
from cluster.consensus.log.offline_reader import read_data_folder, read_snapshot_chunks
from cluster.machine import snapshot
from cluster.machine.apply import apply
from cluster.machine.commands import Batch, decode_batch, encode_batch
from cluster.machine.state import State
from cluster.state_memory.spilling import Spiller

RecordedEntry = tuple[int, int | None, bytes]

IDENTITY_FILE = "identity.json"


PROGRESS_INTERVAL_S = 0.5


class StartingState(Struct, frozen=True):
    """A state from which a replay can start, loaded on demand."""

    index: int
    at_ms: int
    load: Callable[[], State]
    digest: Callable[[], int]


class RecordedLog(NamedTuple):
    """Snapshots and the log of one cluster. `entries(index)` yields the entries after an index as
    (index, digest after it or None, entry). A digest mismatch is an error if `is_strict`, and is
    otherwise appended to `differs`."""

    where: str
    starts: list[StartingState]  # oldest first, never empty
    entries: Callable[[int], Iterator[tuple[int, int | None, bytes]]]
    is_strict: bool = True
    differs: list[int] | None = None


class AppliedEntry(Struct, frozen=True):
    """A replayed log entry. `digest` is the cluster's digest after it, if that was recorded."""

    index: int
    batch: Batch
    digest: int | None


def replay(
    recorded_log: RecordedLog,
    start: StartingState,
    state: State,
    observe: Callable[[AppliedEntry], None] = lambda step: None,
    next_start: StartingState | None = None,
) -> Iterator[AppliedEntry]:
    """Applies the entries after `start` to `state`, up to `next_start` or the end, and yields each.
    Calls `observe` before each entry. Raises BackupError if an entry is missing or, in strict mode,
    a digest differs."""
    last_index = start.index
    for index, digest, entry in with_progress(recorded_log.entries(start.index)):
        if next_start is not None and index > next_start.index:
            break
        step = AppliedEntry(index, decode_batch(entry), digest)
        observe(step)
        apply(state, step.batch)
        if digest is not None and state.digest != digest:
            if recorded_log.is_strict:
                raise _digest_mismatch(recorded_log, last_index, index, state, digest)
            if recorded_log.differs is not None:
                recorded_log.differs.append(index)
        yield step
        last_index = index
    if (
        recorded_log.is_strict
        and next_start is not None
        and (expected_digest := next_start.digest()) != state.digest
    ):
        raise _digest_mismatch(recorded_log, last_index, next_start.index, state, expected_digest)


def _digest_mismatch(
    recorded_log: RecordedLog, last_index: int, index: int, state: State, digest: int
) -> BackupError:
    return BackupError(
        f"the log in {recorded_log.where} does not lead from entry {last_index} to {index}: the "
        f"replayed digest is {state.digest:08x}, but the cluster's was {digest:08x}. "
        "Entries are missing, or this release applies them differently; limit the range "
        f"to before {format_utc(state.now_ms)}, or give another log"
    )


def open_recorded_log(location: str, scratch: Path) -> RecordedLog:
    """Opens a node's data folder, a log exported by a node, or backups in a folder or at a URL.
    Downloads go to `scratch`. Raises BackupError."""
    if not is_url(location) and is_log_export(Path(location)):
        folder = scratch / "node"
        unpack_log(Path(location), folder)
        backups = folder / BACKUPS
        recorded_log = _of_backups(str(backups), scratch) if backups.is_dir() else _of_node(folder)
        return recorded_log._replace(where="the node's data")
    if not is_url(location) and (Path(location) / IDENTITY_FILE).is_file():
        return _of_node(Path(location))
    return _of_backups(location, scratch)


def _of_node(root: Path) -> RecordedLog:
    try:
        data_folder = read_data_folder(root)
    except (ConsensusStartError, OSError) as error:
        raise BackupError(str(error)) from error

    def entries(after: int) -> Iterator[tuple[int, int | None, bytes]]:
        try:
            for index, entry in data_folder.entries(after):
                yield index, None, entry
        except FileNotFoundError as error:
            raise BackupError(
                f"the node removed its journal file {error.filename} while the log was being "
                "read for a replay: try again"
            ) from error
        except (ConsensusStartError, OSError) as error:
            raise BackupError(str(error)) from error

    starts = [
        StartingState(
            snapshot_file.index,
            _read(snapshot_file, snapshot.read_header).now_ms,
            *_readers(snapshot_file),
        )
        for snapshot_file in data_folder.snapshots
    ]
    if data_folder.is_complete:
        first = next((entry for _, _, entry in entries(FIRST_INDEX)), None)
        at_ms = 0 if first is None else entry_time_ms(first)
        starts.insert(0, StartingState(FIRST_INDEX, at_ms, State, lambda: 0))
    if not starts:
        raise BackupError(
            f"the data folder {root} has no snapshot from which its journal can be replayed"
        )
    return RecordedLog(str(root), starts, entries)


def _readers(file: SnapshotFile) -> tuple[Callable[[], State], Callable[[], int]]:
    return partial(_load, file), partial(_digest, file)


def _load(file: SnapshotFile) -> State:
    return _read(file, partial(snapshot.load, spill=Spiller().spill_now))


def _digest(file: SnapshotFile) -> int:
    return _read(file, snapshot.read_digest)


def _read[T](file: SnapshotFile, reader: Callable[[Iterator[bytes]], T]) -> T:
    # it moves there once two newer snapshots exist
    archived_path = file.path.parent.parent / ARCHIVE_FOLDER / file.path.name
    try:
        return reader(
            read_snapshot_chunks(file if file.path.exists() else replace(file, path=archived_path))
        )
    except FileNotFoundError as error:
        raise BackupError(
            f"the snapshot {file.path} has just been replaced by a newer one: try again"
        ) from error
    except (SnapshotFileError, ValueError, OSError) as error:
        raise BackupError(f"the snapshot {file.path} cannot be loaded: {error}") from error


def _of_backups(location: str, scratch: Path) -> RecordedLog:
    backups = list_backups(location) if is_url(location) or Path(location).exists() else []
    folders = sorted({backup.folder for backup in backups})
    if len(folders) > 1:
        raise BackupError(
            f"the location {location} has backups of several clusters: give one of "
            f"{', '.join(folders)}"
        )
    if not backups:
        raise BackupError(
            f"the location {location} has neither a node's data nor a whole backup: give the data "
            "folder of a node, or <backup_folder>/<cluster id>"
        )
    backup_folder = folder_of(backups[0].at)
    if not has_log(backup_folder):
        raise BackupError(
            f"the location {backup_folder} has no archived log (log-....kept), so there is nothing "
            "to replay"
        )
    folder = fetch_archived_log(backup_folder, scratch, backups[0].index)
    starts = [_of_backup(backup, scratch) for backup in backups]
    return RecordedLog(backup_folder, starts, lambda after: archived_entries(folder, after))


def with_backup(recorded_log: RecordedLog, file: str, scratch: Path) -> RecordedLog:
    """Returns the recorded log with the backup at `file` as a further snapshot. Raises
    BackupError."""
    starts = [*recorded_log.starts, *(_of_backup(one, scratch) for one in list_backups(file))]
    return recorded_log._replace(starts=sorted(starts, key=lambda start: start.index))


def _of_backup(backup: ListedBackup, scratch: Path) -> StartingState:
    load = partial(_load_backup, backup, scratch)
    return StartingState(
        backup.index, backup.created_ms, load, partial(_digest_of_backup, backup, scratch)
    )


def _load_backup(backup: ListedBackup, scratch: Path) -> State:
    with open_backup_file(local_copy(backup.at, scratch)) as bundle:
        return load_state(bundle)[0]


def _digest_of_backup(backup: ListedBackup, scratch: Path) -> int:
    return backup_digest(backup, scratch)[1]


def with_progress(entries: Iterator[RecordedEntry]) -> Iterator[RecordedEntry]:
    """Yields the entries unchanged, and shows the replay's progress on a terminal. The status line
    has the current entry's index and time, and is cleared at the end."""
    if not sys.stderr.isatty():
        yield from entries
        return
    width, next_s = 0, time.monotonic() + PROGRESS_INTERVAL_S
    try:
        for entry in entries:
            if time.monotonic() > next_s:
                line = f"log entry {entry[0]:,}, of {format_utc(entry_time_ms(entry[2]))}"
                print(f"\r{line.ljust(width)}", end="", file=sys.stderr, flush=True)
                width, next_s = len(line), time.monotonic() + PROGRESS_INTERVAL_S
            yield entry
    finally:
        if width:
            print(f"\r{' ' * width}\r", end="", file=sys.stderr, flush=True)


class IdlePeriod(NamedTuple):
    """An idle period that the cluster reported: its last entry is from `from_ms`, and its current
    time is `to_ms`."""

    from_ms: int = 0
    to_ms: int = 0


def with_idle_end(recorded_log: RecordedLog, to_ms: float, idle_period: IdlePeriod) -> RecordedLog:
    """Extends a replay over the idle time after the last log entry, in which stuck jobs keep
    waiting.

    Returns the record with an empty final entry that advances time as far towards `to_ms` as the
    log is known to be idle.
    """

    def entries(after: int) -> Iterator[tuple[int, int | None, bytes]]:
        last_entry, next_entry = None, None
        for each in recorded_log.entries(after):
            if entry_time_ms(each[2]) > to_ms:
                next_entry = each
                break
            after, _, last_entry = each
            yield each
        batch = (
            _empty_batch_at(recorded_log, after) if last_entry is None else decode_batch(last_entry)
        )
        if batch is not None and (next_entry or batch.now_ms >= idle_period.from_ms):
            end_ms = to_ms if next_entry else min(idle_period.to_ms, to_ms)
            if end_ms > batch.now_ms:
                empty = structs.replace(batch, now_ms=round(end_ms), commands=[])
                yield next_entry[0] if next_entry else after + 1, None, encode_batch(empty)
        if next_entry:  # This entry tells the reader that the log continues beyond the range.
            yield next_entry[0], None, next_entry[2]

    return recorded_log._replace(entries=entries)


def _empty_batch_at(recorded_log: RecordedLog, index: int) -> Batch | None:
    """Returns an empty batch with the epoch and time of the snapshot at `index`, if there is
    one."""
    start = next((each for each in recorded_log.starts if each.index == index), None)
    if start is None:
        return None
    state = start.load()
    return Batch(state.epoch, state.now_ms, [], state.setbacks)
