"""Opens and replays a cluster's recorded past: snapshots and the log between them.

The source is a node's data folder, including its archived log, or backups with their log.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple, TypeVar

from msgspec import Struct, structs

from cluster.backup import BackupError
from cluster.backup.archived_log_coverage import digest_of
from cluster.backup.listing import ListedBackup, folder_of, has_log, list_backups
from cluster.backup.log_archive import kept_entries, stamp_ms, utc
from cluster.backup.object_store import fetched_log, is_address, local_copy
from cluster.backup.open_compressed_backup import open_bundle
from cluster.backup.raft_log_download import BACKUPS, is_log, unpack_log
from cluster.backup.restore import load_state
from cluster.consensus import ConsensusStartError, SnapshotFile, SnapshotFileError
from cluster.consensus.log.compacted_log_archive import FIRST_INDEX, FOLDER
from cluster.consensus.log.offline_reader import chunks_of, read_folder
from cluster.machine import snapshot
from cluster.machine.apply import apply
from cluster.machine.commands import Batch, decode_batch, encode_batch
from cluster.machine.state import State
from cluster.step_result_spilling import StepStore

Entry = tuple[int, int | None, bytes]

T = TypeVar("T")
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


class Step(Struct, frozen=True):
    """A replayed log entry. `digest` is the cluster's digest after it, if that was recorded."""

    index: int
    batch: Batch
    digest: int | None


def replay(
    record: RecordedLog,
    start: StartingState,
    state: State,
    observe: Callable[[Step], None] = lambda step: None,
    following: StartingState | None = None,
) -> Iterator[Step]:
    """Applies the entries after `start` to `state`, up to `following` or the end, and yields each.
    Calls `observe` before each entry. Raises BackupError if an entry is missing or, in strict mode,
    a digest differs."""
    last = start.index
    for index, digest, entry in with_progress(record.entries(start.index)):
        if following is not None and index > following.index:
            break
        step = Step(index, decode_batch(entry), digest)
        observe(step)
        apply(state, step.batch)
        if digest is not None and state.digest != digest:
            if record.is_strict:
                raise _differs(record, last, index, state, digest)
            if record.differs is not None:
                record.differs.append(index)
        yield step
        last = index
    if (
        record.is_strict
        and following is not None
        and (wanted := following.digest()) != state.digest
    ):
        raise _differs(record, last, following.index, state, wanted)


def _differs(record: RecordedLog, last: int, index: int, state: State, digest: int) -> BackupError:
    return BackupError(
        f"the log in {record.where} does not lead from entry {last} to {index}: the "
        f"replayed digest is {state.digest:08x}, but the cluster's was {digest:08x}. "
        "Entries are missing, or this release applies them differently; limit the range "
        f"to before {utc(state.now_ms)}, or give another log"
    )


def open_record(text: str, scratch: Path) -> RecordedLog:
    """Opens a node's data folder, a log exported by a node, or backups in a folder or at a URL.
    Downloads go to `scratch`. Raises BackupError."""
    if not is_address(text) and is_log(Path(text)):
        folder = scratch / "node"
        unpack_log(Path(text), folder)
        backups = folder / BACKUPS
        sent = _of_backups(str(backups), scratch) if backups.is_dir() else _of_node(folder)
        return sent._replace(where="the node's data")
    if not is_address(text) and (Path(text) / IDENTITY_FILE).is_file():
        return _of_node(Path(text))
    return _of_backups(text, scratch)


def _of_node(root: Path) -> RecordedLog:
    try:
        found = read_folder(root)
    except (ConsensusStartError, OSError) as error:
        raise BackupError(str(error)) from error

    def entries(after: int) -> Iterator[tuple[int, int | None, bytes]]:
        try:
            for index, entry in found.entries(after):
                yield index, None, entry
        except FileNotFoundError as error:
            raise BackupError(
                f"the node removed its journal file {error.filename} while the log was being "
                "read for a replay: try again"
            ) from error
        except (ConsensusStartError, OSError) as error:
            raise BackupError(str(error)) from error

    starts = [
        StartingState(one.index, _read(one, snapshot.read_header).now_ms, *_readers(one))
        for one in found.snapshots
    ]
    if found.is_complete:
        first = next((entry for _, _, entry in entries(FIRST_INDEX)), None)
        at_ms = 0 if first is None else stamp_ms(first)
        starts.insert(0, StartingState(FIRST_INDEX, at_ms, State, lambda: 0))
    if not starts:
        raise BackupError(
            f"the data folder {root} has no snapshot from which its journal can be replayed"
        )
    return RecordedLog(str(root), starts, entries)


def _readers(file: SnapshotFile) -> tuple[Callable[[], State], Callable[[], int]]:
    return partial(_load, file), partial(_digest, file)


def _load(file: SnapshotFile) -> State:
    return _read(file, partial(snapshot.load, spill=StepStore().spill_now))


def _digest(file: SnapshotFile) -> int:
    return _read(file, snapshot.digest_in)


def _read(file: SnapshotFile, how: Callable[[Iterator[bytes]], T]) -> T:
    # it moves there once two newer snapshots exist
    moved = file.path.parent.parent / FOLDER / file.path.name
    try:
        return how(chunks_of(file if file.path.exists() else replace(file, path=moved)))
    except FileNotFoundError as error:
        raise BackupError(
            f"the snapshot {file.path} has just been replaced by a newer one: try again"
        ) from error
    except (SnapshotFileError, ValueError, OSError) as error:
        raise BackupError(f"the snapshot {file.path} cannot be loaded: {error}") from error


def _of_backups(text: str, scratch: Path) -> RecordedLog:
    found = list_backups(text) if is_address(text) or Path(text).exists() else []
    folders = sorted({one.folder for one in found})
    if len(folders) > 1:
        raise BackupError(
            f"the location {text} has backups of several clusters: give one of {', '.join(folders)}"
        )
    if not found:
        raise BackupError(
            f"the location {text} has neither a node's data nor a whole backup: give the data "
            "folder of a node, or <backup_folder>/<cluster id>"
        )
    place = folder_of(found[0].at)
    if not has_log(place):
        raise BackupError(
            f"the location {place} has no archived log (log-....kept), so there is nothing to "
            "replay"
        )
    folder = fetched_log(place, scratch, found[0].index)
    starts = [_of_backup(one, scratch) for one in found]
    return RecordedLog(place, starts, lambda after: kept_entries(folder, after))


def leading_to(record: RecordedLog, file: str, scratch: Path) -> RecordedLog:
    """Returns the recorded log with the backup at `file` as a further snapshot. Raises
    BackupError."""
    starts = [*record.starts, *(_of_backup(one, scratch) for one in list_backups(file))]
    return record._replace(starts=sorted(starts, key=lambda start: start.index))


def _of_backup(backup: ListedBackup, scratch: Path) -> StartingState:
    load = partial(_load_backup, backup, scratch)
    return StartingState(
        backup.index, backup.created_ms, load, partial(_digest_of_backup, backup, scratch)
    )


def _load_backup(backup: ListedBackup, scratch: Path) -> State:
    with open_bundle(local_copy(backup.at, scratch)) as bundle:
        return load_state(bundle)[0]


def _digest_of_backup(backup: ListedBackup, scratch: Path) -> int:
    return digest_of(backup, scratch)[1]


def with_progress(entries: Iterator[Entry]) -> Iterator[Entry]:
    """Yields the entries unchanged, and shows the replay's progress on a terminal. The status line
    has the current entry's index and time, and is cleared at the end."""
    if not sys.stderr.isatty():
        yield from entries
        return
    width, next_s = 0, time.monotonic() + PROGRESS_INTERVAL_S
    try:
        for entry in entries:
            if time.monotonic() > next_s:
                line = f"log entry {entry[0]:,}, of {utc(stamp_ms(entry[2]))}"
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


def with_quiet_end(record: RecordedLog, to_ms: float, quiet: IdlePeriod) -> RecordedLog:
    """Extends a replay over the idle time after the last log entry, in which stuck jobs keep
    waiting.

    Returns the record with an empty final entry that advances time as far towards `to_ms` as the
    log is known to be idle.
    """

    def entries(after: int) -> Iterator[tuple[int, int | None, bytes]]:
        last, later = None, None
        for each in record.entries(after):
            if stamp_ms(each[2]) > to_ms:
                later = each
                break
            after, _, last = each
            yield each
        batch = _last_of(record, after) if last is None else decode_batch(last)
        if batch is not None and (later or batch.now_ms >= quiet.from_ms):
            end_ms = to_ms if later else min(quiet.to_ms, to_ms)
            if end_ms > batch.now_ms:
                empty = structs.replace(batch, now_ms=round(end_ms), commands=[])
                yield later[0] if later else after + 1, None, encode_batch(empty)
        if later:  # This entry tells the reader that the log continues beyond the range.
            yield later[0], None, later[2]

    return record._replace(entries=entries)


def _last_of(record: RecordedLog, index: int) -> Batch | None:
    """Returns an empty batch with the epoch and time of the snapshot at `index`, if there is
    one."""
    start = next((each for each in record.starts if each.index == index), None)
    if start is None:
        return None
    state = start.load()
    return Batch(state.epoch, state.now_ms, [], state.setbacks)
