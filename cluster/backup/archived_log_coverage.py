"""Determines how far beyond a backup the archived Raft log reaches, and detects that the end of
that log is missing.

A log whose newest files are lost looks like a log that simply ended. A newer full backup in the
same folder reveals the loss.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from cluster.consensus import SnapshotFileError, read_snapshot_copy
from cluster.machine import snapshot
from cluster.machine.commands import decode_batch
from cluster.machine.state import State

from .errors import BackupError
from .listing import ListedBackup, list_backups
from .log_archive import (
    ReplayedEntry,
    ReplayTarget,
    format_utc,
    read_entries,
    readable_files,
    replay,
)
from .manifest import STATE
from .object_store import local_copy
from .open_compressed_backup import open_backup_file


@dataclass(frozen=True)
class LogCoverage:
    """How far a backup can be restored: the number of replayed entries, and the last index and
    time. `trouble` describes missing or damaged log, or is "" if the log ended normally."""

    entries: int
    to_index: int
    to_time: str
    trouble: str


def log_coverage(state: State, index: int, cluster_id: str, target: ReplayTarget) -> LogCoverage:
    """Replay the archived log onto `state`, which is at `index`, and report how far it got."""
    entries, problem = 0, ""
    try:
        for step in replay_to_the_end(state, index, cluster_id, target):
            entries, index = entries + 1, step.position
    except BackupError as error:
        problem = str(error)
    if not entries and not problem:
        problem = _missing_tail_error(state, index, target)
    return LogCoverage(entries, index, format_utc(state.now_ms), problem)


def _missing_tail_error(state: State, index: int, target: ReplayTarget) -> str:
    """Return an error message if the archived log ends before the backup, or else "". In that case
    an unknown amount of later log is missing too.
    """
    newest: tuple[int, int, bytes] | None = None
    for file in readable_files(target.folder):
        for entry in read_entries(file.path):
            newest = max(newest or entry, entry)
    if newest is None or newest[0] >= index or newest[1] == state.digest:
        return ""
    at = format_utc(decode_batch(newest[2]).now_ms)
    return (
        f"the archived log in {target.location} ends at index {newest[0]}, {at}, before "
        "this backup: "
        "its newest files are missing"
    )


def replay_to_the_end(
    state: State, index: int, cluster_id: str, target: ReplayTarget
) -> Iterator[ReplayedEntry]:
    """Replay like `replay`. If the target sets no limit, also raise BackupError when a full backup
    in the log's folder is newer than the end of the log."""
    try:
        for step in replay(state, index, target):
            index = step.position
            yield step
    except BackupError as error:
        newer = _newer_backup(state, index, cluster_id, target)
        if newer is None:
            raise
        raise BackupError(f"{error}; or restore from a newer backup, {_label(newer)}") from error
    if target.index or target.at_ms:
        return
    newer = _newer_backup(state, index, cluster_id, target)
    if newer is not None:
        raise BackupError(
            f"the archived log in {target.location} ends at index {index}, "
            f"{format_utc(state.now_ms)}: what "
            f"came after it is missing. Begin with a newer backup, {_label(newer)}, or give "
            f"--to-index {index} if you want the older state"
        )


def _label(backup: ListedBackup) -> str:
    return f"{backup.at} (index {backup.index}, {format_utc(backup.created_ms)})"


def _newer_backup(
    state: State, index: int, cluster_id: str, target: ReplayTarget
) -> ListedBackup | None:
    """Return the newest full backup in the log's folder that has a later state of the same cluster
    and is not after the target."""
    for backup in reversed(list_backups(target.location)):
        is_within_target = (not target.index or backup.index <= target.index) and (
            not target.at_ms or backup.created_ms <= target.at_ms
        )
        if (
            is_within_target
            and backup.index > index
            and backup.folder == target.location.rstrip("/")
        ):
            identity = _digest_or_none(backup, target.folder)
            if identity is None or (identity[0] == cluster_id and identity[1] != state.digest):
                return backup
    return None


def _digest_or_none(backup: ListedBackup, scratch: Path) -> tuple[str, int] | None:
    """Return `backup_digest(backup)`, or None if it is unreadable. A damaged backup still shows
    that later data existed."""
    try:
        return backup_digest(backup, scratch)
    except BackupError:
        return None


def backup_digest(backup: ListedBackup, scratch: Path) -> tuple[str, int]:
    """Return a backup's cluster id and state digest. Not every log entry changes the digest, so an
    earlier backup may have the same one. Raises BackupError."""
    try:
        with open_backup_file(local_copy(backup.at, scratch)) as bundle, bundle.open(STATE) as file:
            _, _, _, chunks = read_snapshot_copy(file)
            return bundle.manifest.cluster_id, snapshot.read_digest(chunks)
    except (SnapshotFileError, ValueError, OSError) as error:
        raise BackupError(f"the backup {backup.at} cannot be read: {error}") from error
