"""Archives a copy of every applied log entry next to the backups, for point-in-time restore.

Each entry is stored with the state's digest after it. A replay compares the digests, so it detects
a gap, or a release that applies an entry differently, instead of restoring a wrong state.
"""

import contextlib
import heapq
import os
import re
import secrets
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import count
from pathlib import Path
from typing import NamedTuple

import msgspec

from cluster.consensus.log.file_system_interface import OS_FILES
from cluster.consensus.snapshots.forked_child import ERROR_BYTES, run_child
from cluster.machine.apply import apply
from cluster.machine.commands import decode_batch
from cluster.machine.effects import Effects
from cluster.machine.state import State
from quorate.system.disk_sync import sync_file_data
from quorate.system.fork_safety import allow_fork_with_threads
from quorate.wire.archived_log_format import (
    ENTRY_BYTES_MAX,
    MAGIC,
    RECORD_HEADER,
    SYNC_MARKER,
    encode_record,
    encode_sync_marker,
)

from .atomic_files import make_folder
from .errors import BackupError
from .open_compressed_backup import DECOMPRESSION_ERRORS, open_decompressed

# In an object store, the name also has the last index.
NAME = re.compile(r"log-(\d{20})(?:-\d{20})?-([0-9a-f]{16})\.kept")
# Matches inside the name of a renamed copy.
COPY_NAME = re.compile(r"log-(\d{20})(?:-\d{20})?-[0-9a-f]{16}")
INDEX_MAX = 1 << 40  # Above any real index, so most random bytes cannot pass for an entry header.
FILE_BYTES = 64 << 20


FOLLOWS, DOES_NOT_FOLLOW = b"yes", b"no"


@dataclass(frozen=True)
class ReplayTarget:
    """The archived log to replay, and the index or time at which to stop (0 means no limit).
    `fetched_from` is the URL from which `folder` was downloaded, if any.
    """

    folder: Path
    index: int = 0
    at_ms: int = 0
    fetched_from: str = ""

    @property
    def location(self) -> str:
        return self.fetched_from or str(self.folder)


class _Stamp(msgspec.Struct, array_like=True, frozen=True):
    """A log entry's batch with its commands left undecoded, for reading its time cheaply."""

    epoch: int
    now_ms: int
    commands: msgspec.Raw
    setbacks: int = 0


_decode_stamp = msgspec.msgpack.Decoder(_Stamp).decode


def entry_time_ms(entry: bytes) -> int:
    """Return the time at which an entry was proposed, without decoding its commands."""
    return _decode_stamp(entry).now_ms


class LogArchiveWriter:
    """Appends entries to the archived log files in one folder. It is thread-safe."""

    def __init__(self, folder: Path, writer: str = "") -> None:
        """Create a writer. `writer` (16 hex digits, random by default) separates the files of
        different nodes and of restarts of one node. A restarted node writes the entries that it
        replays again, possibly not all of them, so it must not overwrite its earlier files."""
        self._folder = folder
        self._writer = writer or secrets.token_hex(8)
        self._file = -1
        self._path = folder
        self._size = 0
        self._lock = threading.RLock()

    def append(self, entries: list[tuple[int, int, bytes]]) -> None:
        """Durably append (index, digest, entry) tuples, in log order. After an OSError, the file is
        abandoned and the next call opens a new one."""
        with self._lock:
            try:
                is_gone = self._write(entries)
            except OSError:
                # The retry starts at the same index, so it needs a new file name.
                self._writer = secrets.token_hex(8)
                with contextlib.suppress(OSError):
                    self.close()
                raise
            if is_gone or self._size >= FILE_BYTES:
                self.close()
            if is_gone:  # The leader pruned the file, or the backup folder was moved.
                self.append(entries)

    def _write(self, entries: list[tuple[int, int, bytes]]) -> bool:
        """Write and sync the entries. Return True if the file has been deleted or moved."""
        if self._file < 0:
            self._open(entries[0][0])
        data = b"".join(encode_record(*entry) for entry in entries)
        _write_all(self._file, data)
        sync_file_data(self._file)
        _write_all(self._file, encode_sync_marker(entries[-1][0]))
        self._size += len(data)
        return not self._path.exists()

    def _open(self, index: int) -> None:
        make_folder(self._folder)
        path = self._folder / f"log-{index:020d}-{self._writer}.kept"
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        self._file, self._path, self._size = os.open(path, flags, 0o600), path, 0
        _write_all(self._file, MAGIC + encode_sync_marker(0))
        sync_file_data(self._file)
        OS_FILES.sync_folder(self._folder)

    def close(self) -> None:
        """Close the current file; the next entries start a new one. Raises OSError."""
        with self._lock:
            # Forget the descriptor even if closing fails, because its number will be reused.
            file, self._file = self._file, -1
            if file >= 0:
                os.close(file)


def _write_all(file: int, data: bytes) -> None:
    view = memoryview(data)
    while view:
        view = view[os.write(file, view) :]


class ArchivedLogFile(NamedTuple):
    """An archived log file, with the first index and writer id from its name."""

    first: int
    writer: str
    path: Path


def archived_log_files(folder: Path) -> list[ArchivedLogFile]:
    """List the archived log files, sorted by first index. Raises OSError."""
    matches = ((NAME.fullmatch(path.name), path) for path in folder.iterdir())
    return sorted(
        ArchivedLogFile(int(match[1]), match[2], path) for match, path in matches if match
    )


def readable_files(folder: Path) -> list[ArchivedLogFile]:
    """List the archived log files, including copies such as `log-... (1).kept` and
    `log-....kept.gz`. Each copy counts as a separate writer, because it may be incomplete. Raises
    OSError.
    """
    files = archived_log_files(folder)
    known = {file.path for file in files}
    matches = (
        (COPY_NAME.search(path.name), path) for path in folder.iterdir() if path not in known
    )
    copies = [ArchivedLogFile(int(match[1]), path.name, path) for match, path in matches if match]
    return sorted([*files, *copies])


def read_entries(path: Path) -> Iterator[tuple[int, int, bytes]]:
    """Yield (index, digest, entry) from a file, stopping at the first torn or damaged record."""
    return (record for record in _records(path) if record[0])


def _records(path: Path) -> Iterator[tuple[int, int, bytes]]:
    with open_decompressed(path) as file, contextlib.suppress(*DECOMPRESSION_ERRORS):
        if file.read(len(MAGIC)) != MAGIC:
            return
        while True:
            head = file.read(RECORD_HEADER.size)
            if len(head) < RECORD_HEADER.size:
                return
            index, digest, length, _ = RECORD_HEADER.unpack(head)
            entry = file.read(min(length, ENTRY_BYTES_MAX))
            if head + entry != encode_record(index, digest, entry):
                return
            yield index, digest, entry


def last_index(path: Path) -> int:
    """Return the index of the last intact entry in a file, or 0 if it has none."""
    return max((index for index, _, _ in read_entries(path)), default=0)


def last_archived(folder: Path) -> tuple[int, int]:
    """Return the index and digest of the folder's last entry, or (0, 0). Raises OSError."""
    newest = (
        {file.writer: file.path for file in archived_log_files(folder)} if folder.is_dir() else {}
    )
    heads = ((index, digest) for path in newest.values() for index, digest, _ in read_entries(path))
    return max(heads, default=(0, 0))


class ReplayedEntry(NamedTuple):
    """One replayed entry: its log index (`position`), epoch, effects and size in bytes."""

    position: int
    epoch: int
    effects: Effects
    size: int


def check_target(target: ReplayTarget, index: int, now_ms: int) -> None:
    """Raise BackupError if the target is earlier than the backup, which is at `index` and
    `now_ms`."""
    if 0 < target.index < index:
        target_text, backup_text = f"log index {target.index}", f"log index {index}"
    elif 0 < target.at_ms < now_ms:
        target_text, backup_text = format_utc(target.at_ms), format_utc(now_ms)
    else:
        return
    raise BackupError(
        f"the backup was taken at {backup_text}, which is after the target {target_text}: restore "
        "from an earlier one"
    )


def format_utc(at_ms: int) -> str:
    """Format a timestamp as RFC 3339 in UTC, which `--to-time` accepts."""
    timestamp = datetime.fromtimestamp(at_ms / 1000, UTC)
    return timestamp.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def replay(state: State, index: int, target: ReplayTarget) -> Iterator[ReplayedEntry]:
    """Apply the archived log to `state`, which is at `index`, up to the target, and yield each
    entry.

    Raises BackupError if the log has a gap or does not reach the target.
    """
    rewound_at = 0  # Before this index, cluster time ran ahead and was later set back.
    for position, digest, entry in archived_entries(target.folder, index):
        if 0 < target.index < position:
            _require_no_gap(state, index, target, position, digest, entry)
            return
        batch = decode_batch(entry)
        if 0 < target.at_ms < batch.now_ms and position > rewound_at:
            rewound_at = _set_back_after(target, position, batch.setbacks)
            if not rewound_at:
                _require_no_gap(state, index, target, position, digest, entry)
                return
        _, effects = apply(state, batch)
        if state.digest != digest:
            raise BackupError(
                f"the archived log in {target.location} cannot be replayed beyond index "
                f"{index}: at "
                f"{position} the digest is {state.digest:08x} instead of {digest:08x}; an entry "
                f"is missing, or another release wrote it; restore to index {index} or earlier"
            )
        index = position
        yield ReplayedEntry(position, batch.epoch, effects, len(entry))
    if target.index > index or target.at_ms:
        target_text = f"index {target.index}" if target.index else "that time"
        raise BackupError(
            f"the archived log in {target.location} ends at index {index}, before {target_text}: "
            "give an "
            "earlier index or time, or neither to replay the whole log"
        )
    if not target.index:
        _require_undamaged(target, index)


def _set_back_after(target: ReplayTarget, position: int, setbacks: int) -> int:
    """Return the index of the first entry after `position` whose time is not after the target's,
    because the cluster's time was set back in between. Return 0 if there is none.
    """
    for later, _, entry in archived_entries(target.folder, position):
        stamp = _decode_stamp(entry)
        if stamp.setbacks > setbacks and stamp.now_ms <= target.at_ms:
            return later
    return 0


def _require_no_gap(
    state: State, index: int, target: ReplayTarget, position: int, digest: int, entry: bytes
) -> None:
    """Raise BackupError if entries are missing between `index`, the last one before the target, and
    `position`, the first one after it. The indexes alone do not show this, because no-ops and
    membership changes are not kept."""
    if index == target.index or position == index + 1 or directly_follows(state, entry, digest):
        return
    raise BackupError(
        f"the archived log in {target.location} lacks entries between {index} and "
        f"{position}, where "
        f"the restore target lies: add the files of another node, or restore to index {index}"
    )


def _require_undamaged(target: ReplayTarget, last_replayed: int) -> None:
    """Raise BackupError if the log continued after `last_replayed` but is damaged there."""
    files = readable_files(target.folder)
    needed_paths = set(files_after(files, last_replayed))
    for file in files:
        if file.path in needed_paths and _hides_entries(file, last_replayed):
            raise BackupError(
                f"the archived log in {target.location} is damaged after index {last_replayed}, in "
                f"{file.path.name}: add the files of another node, or restore to index "
                f"{last_replayed}"
            )


def _hides_entries(file: ArchivedLogFile, last_replayed: int) -> bool:
    """Return whether the unreadable part of a file held durable entries after `last_replayed`.

    An append cut off by power loss does not count. Its sectors reach the disk in any order, so
    intact entries may follow a hole. Files from earlier releases have no sync markers; in those,
    only a single partial entry at the end counts as a torn write.
    """
    end, last, has_sync_markers = len(MAGIC), file.first - 1, False
    for index, _, entry in _records(file.path):
        end, last = end + RECORD_HEADER.size + len(entry), index or last
        has_sync_markers |= index == 0
    try:
        with open_decompressed(file.path) as content:
            content.seek(end)
            rest = content.read()
    except DECOMPRESSION_ERRORS:
        return True
    if has_sync_markers:
        return _last_synced_index(rest) > last_replayed
    for at in range(len(rest) - RECORD_HEADER.size + 1):
        index, digest, length, _ = RECORD_HEADER.unpack_from(rest, at)
        stop = at + RECORD_HEADER.size + length
        if at == 0 and stop == len(rest) and last >= last_replayed:
            return True  # The last entry has its full length but is corrupt.
        if last_replayed < index < INDEX_MAX and stop <= len(rest):
            candidate = rest[at:stop]
            if candidate == encode_record(index, digest, candidate[RECORD_HEADER.size :]):
                return True
    return False


def _last_synced_index(rest: bytes) -> int:
    """Return the highest index among the sync markers in `rest`, or 0 if it has none."""
    head, highest_index, at = encode_sync_marker(0)[: RECORD_HEADER.size - 4], 0, -1
    while (at := rest.find(head, at + 1)) >= 0:
        mark = rest[at : at + RECORD_HEADER.size + SYNC_MARKER.size]
        if len(mark) == RECORD_HEADER.size + SYNC_MARKER.size:
            (index,) = SYNC_MARKER.unpack(mark[RECORD_HEADER.size :])
            if mark == encode_sync_marker(index):
                highest_index = max(highest_index, index)
    return highest_index


def archived_entries(folder: Path, after: int) -> Iterator[tuple[int, int, bytes]]:
    """Yield the entries after the index `after`, each once, merged from all writers' files."""
    try:
        files = readable_files(folder)
    except OSError as error:
        raise BackupError(f"the log archive {folder} cannot be read: {error.strerror}") from error
    last, needed_paths = after, set(files_after(files, after))
    for index, digest, entry in _merged([file for file in files if file.path in needed_paths]):
        if index > last:
            yield index, digest, entry
            last = index


def _merged(files: list[ArchivedLogFile]) -> Iterator[tuple[int, int, bytes]]:
    """Merge the files' entries by index. Files are opened only when needed, because months of log
    can exceed the limit on open files."""
    files, tie_breaker = files[::-1], count()
    heads: list[tuple[int, int, tuple[int, int, bytes], Iterator[tuple[int, int, bytes]]]] = []
    while heads or files:
        if files and (not heads or files[-1].first <= heads[0][0]):
            entries = read_entries(files.pop().path)
        else:
            _, _, head, entries = heapq.heappop(heads)
            yield head
        next_entry = next(entries, None)
        if next_entry is not None:
            heapq.heappush(heads, (next_entry[0], next(tie_breaker), next_entry, entries))


def files_after(files: list[ArchivedLogFile], after: int) -> list[Path]:
    """Return the files that may have entries after `after`. A file is skipped if its writer's next
    file starts at `after + 1` or earlier."""
    next_first_by_writer: dict[str, int] = {}
    found = []
    for file in reversed(files):
        if file.first > after or next_first_by_writer.get(file.writer, after + 2) > after + 1:
            found.append(file.path)
        next_first_by_writer[file.writer] = file.first
    return found[::-1]


def directly_follows(state: State, entry: bytes, digest: int) -> bool:
    """Return whether `entry` directly follows the state, that is, whether applying it gives this
    digest. The state is not changed: the test runs in a forked child, because a copy of millions of
    jobs may not fit in memory. Raises BackupError if the child fails."""
    reader, writer = os.pipe()
    try:
        allow_fork_with_threads()
        child = os.fork()
        if not child:
            run_child(lambda: _apply_and_report(state, entry, digest, writer), writer)
    finally:
        os.close(writer)
    with os.fdopen(reader, "rb") as answers:
        answer = answers.read(ERROR_BYTES)
    if os.waitpid(child, 0)[1]:
        message = answer.decode(errors="replace")
        raise BackupError(
            "the archived log could not be checked for missing entries at the restore target: "
            f"{message or 'the child process was killed'}"
        )
    return answer == FOLLOWS


def _apply_and_report(state: State, entry: bytes, digest: int, pipe: int) -> None:
    apply(state, decode_batch(entry))
    os.write(pipe, FOLLOWS if state.digest == digest else DOES_NOT_FOLLOW)
