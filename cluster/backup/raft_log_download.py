"""Exports a running node's log and snapshots as one tar, for log replay tools.

All files are opened first, so a file that the node deletes during the export is still sent.
"""

import io
import os
import re
import sys
import tarfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

from cluster.consensus import SnapshotFile, SnapshotFileError
from cluster.consensus.log.compacted_log_archive import ARCHIVE_FOLDER, list_archive
from cluster.consensus.log.offline_reader import read_snapshot_chunks
from cluster.machine import snapshot

from .errors import BackupError
from .layout_and_retention import BackupFolder
from .log_archive import archived_log_files, files_after
from .tar_format import (
    CHUNK_BYTES,
    END_OF_ARCHIVE,
    FileExtent,
    byte_chunks,
    padding_of,
    size_of_tar,
    tar_header,
)

IDENTITY = "identity.json"
# The journal is last, so that it reaches past the snapshots.
PARTS = (IDENTITY, "snapshots/*.snap", "journal/*.seg")
BACKUPS = "backups"
NAME = re.compile(
    r"identity\.json|snapshots/snap-\d+-\d+\.snap|journal/\d+\.seg"
    r"|past/(snap-\d+-\d+\.snap|\d+-\d+\.seg)"
    r"|backups/(full-\d+-\d+\.tar|log-\d+-[0-9a-f]+\.kept)"
)
TAR_PREFIX = b"identity.json\0"  # a tar begins with the name of its first file
TRIES = 5


class LogExport:
    """An open export of a node's log that reaches back to `from_ms`. Call `close()` when done."""

    def __init__(self, data: Path, since_ms: float | None = None, backups: Path | None = None):
        """Open the node's journal and snapshots. If `since_ms` is earlier than these, add the
        node's archive, or use the cluster's backup folder if only that reaches back far enough.
        Raises BackupError."""
        since_ms = sys.maxsize if since_ms is None else since_ms
        for tries_left in reversed(range(TRIES)):
            with ExitStack() as opened:
                try:
                    self.from_ms, paths = _files_to_export(data, since_ms, backups)
                    files = [(name, opened.enter_context(path.open("rb"))) for name, path in paths]
                    self._files = [
                        (name, file, os.fstat(file.fileno()).st_size) for name, file in files
                    ]
                except (FileNotFoundError, SnapshotFileError) as error:  # it was removed just now
                    if not tries_left:
                        raise BackupError(
                            f"this node's Raft log cannot be read: {error}"
                        ) from error
                    continue
                except OSError as error:
                    raise BackupError(f"this node's Raft log cannot be read: {error}") from error
                self._opened = opened.pop_all()
                return

    @property
    def size(self) -> int:
        """The size of the tar in bytes."""
        return size_of_tar({name: size for name, _, size in self._files})

    def chunks(self) -> Iterator[bytes]:
        """Yield the tar as chunks of bytes."""
        return byte_chunks(self.parts())

    def parts(self) -> Iterator[bytes | FileExtent]:
        """Yield the tar as non-empty headers, padding and file extents."""
        for name, file, size in self._files:
            yield tar_header(name, size, 0)
            extent = FileExtent(file, size)
            if size:
                yield extent
            # A journal segment shrinks when it is closed. The removed bytes were zeros.
            for missing in range(extent.sent, size, CHUNK_BYTES):
                yield bytes(min(CHUNK_BYTES, size - missing))
            if padding := padding_of(size):
                yield padding
        yield END_OF_ARCHIVE

    def close(self) -> None:
        self._opened.close()


def _files_to_export(
    data: Path, since_ms: float, backups: Path | None
) -> tuple[int, list[tuple[str, Path]]]:
    """Return the earliest time covered, and the (name in the tar, path) of each file to export."""
    current_files = [
        (str(path.relative_to(data)), path) for part in PARTS for path in sorted(data.glob(part))
    ]
    from_ms, paths = _from_ms(data, [path for _, path in current_files]), current_files
    if since_ms < from_ms:
        from_ms, archived = _archived_files_since(data / ARCHIVE_FOLDER, since_ms, from_ms)
        paths = [*current_files[:1], *archived, *current_files[1:]]
    if since_ms < from_ms and backups is not None:
        folder = BackupFolder(backups.parent, backups.name)
        fulls = [each for each in folder.full_backups() if each.created_ms < from_ms]
        logs = archived_log_files(backups) if fulls else []
        if logs:
            before = [n for n, each in enumerate(fulls) if each.created_ms <= since_ms]
            first = max(before, default=0)
            chosen = [each.path for each in folder.full_backups()[first:]]
            chosen += files_after(logs, fulls[first].index)
            from_ms = fulls[first].created_ms
            paths = [*current_files[:1], *((f"{BACKUPS}/{path.name}", path) for path in chosen)]
    return from_ms, paths


def _from_ms(data: Path, paths: list[Path]) -> int:
    """Return the time of the oldest snapshot. Without one, return 0 if nothing was compacted."""
    snapshots = [path for path in paths if path.suffix == ".snap"]
    if snapshots:
        return _snapshot_time_ms(snapshots[0])
    return 0 if not (data / ARCHIVE_FOLDER).is_dir() else sys.maxsize


def _snapshot_time_ms(path: Path) -> int:
    return snapshot.read_header(read_snapshot_chunks(SnapshotFile(path, 0, 0))).now_ms


def _archived_files_since(
    folder: Path, since_ms: float, from_ms: int
) -> tuple[int, list[tuple[str, Path]]]:
    """Select the archived files needed to reach `since_ms`, and return the time that they reach."""
    archive = list_archive(folder)
    starts = [
        (_snapshot_time_ms(each.path) if each.path.name else 0, each) for each in archive.starts
    ]
    if not starts:
        return from_ms, []
    position = max((n for n, (at_ms, _) in enumerate(starts) if at_ms <= since_ms), default=0)
    from_ms, first = starts[position]
    chosen = [each.path for _, each in starts[position:] if each.path.name]
    before = [n for n, each in enumerate(archive.segments) if each.base_index <= first.index]
    chosen += [each.path for each in archive.segments[max(before, default=0) :]]
    return from_ms, [(f"{ARCHIVE_FOLDER}/{path.name}", path) for path in chosen]


def is_log_export(path: Path) -> bool:
    """Return whether `path` is a tar exported by `LogExport`."""
    if not path.is_file():
        return False
    with path.open("rb") as file:
        return file.read(len(TAR_PREFIX)) == TAR_PREFIX


def unpack_log(path: Path, into: Path) -> None:
    """Unpack an exported log into a folder that replay tools can read but no node should use.
    Raises BackupError if the file is something else or is truncated."""
    try:
        with tarfile.open(path, "r:") as tar:
            for member in tar:
                part = tar.extractfile(member) if NAME.fullmatch(member.name) else None
                if not isinstance(part, io.BufferedIOBase):
                    raise BackupError(
                        f"the file {path} is not a Raft log that a node exported: it contains the "
                        f"unexpected entry {member.name!r}"
                    )
                target = into / member.name
                target.parent.mkdir(parents=True, exist_ok=True)
                with target.open("wb") as file:
                    while chunk := part.read(CHUNK_BYTES):
                        file.write(chunk)
    except (tarfile.TarError, EOFError) as error:
        raise BackupError(
            f"the file {path} is not a Raft log that a node exported, or is cut off: {error}"
        ) from error
