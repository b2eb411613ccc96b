"""Kept log: every applied entry, in files beside the backups, so that a restore can go on from a
backup to any later moment.

An entry is kept together with the state's digest after it. Replaying compares the two: a gap, or a
release that books an entry differently, is noticed at once and not restored.
"""

from __future__ import annotations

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

from cluster.consensus.log.storage import FILES
from cluster.machine.apply import apply
from cluster.machine.commands import decode_batch
from cluster.machine.effects import Effects
from cluster.machine.state import State
from quorate.wire.kept_log import ENTRY_BYTES_MAX, HEAD, MAGIC, SYNCED, record, synced

from .errors import BackupError
from .opening import DAMAGED, opened
from .replay_check import follows
from .whole import make_folder

NAME = re.compile(r"log-(\d{20})(?:-\d{20})?-([0-9a-f]{16})\.kept")  # with its last in a store
COPY = re.compile(r"log-(\d{20})(?:-\d{20})?-[0-9a-f]{16}")  # in whatever people call a copy
INDEX_MAX = 1 << 40  # more than any log has; tells most bytes apart from the head of an entry
FILE_BYTES = 64 << 20


@dataclass(frozen=True)
class Target:
    """Up to which moment the kept log of `folder` is replayed; 0 means no bound. `fetched_from`:
    the address that it was brought from, if any."""

    folder: Path
    index: int = 0
    at_ms: int = 0
    fetched_from: str = ""

    @property
    def where(self) -> str:
        return self.fetched_from or str(self.folder)


class _Stamp(msgspec.Struct, array_like=True, frozen=True):
    """A batch whose commands nobody looks at."""

    epoch: int
    now_ms: int
    commands: msgspec.Raw
    setbacks: int = 0


_decode_stamp = msgspec.msgpack.Decoder(_Stamp).decode


def stamp_ms(entry: bytes) -> int:
    """When an entry was proposed; its commands are not looked at."""
    return _decode_stamp(entry).now_ms


class KeptLog:
    """Appends entries to files of one folder. Threads wait for each other."""

    def __init__(self, folder: Path, writer: str = "") -> None:
        """`writer` (16 hex digits, chance by default) tells files apart of several nodes in one
        folder, and of several lives of a node: a restarted one keeps again what it replays, perhaps
        not to the end, and may not write over what it kept before."""
        self._folder = folder
        self._writer = writer or secrets.token_hex(8)
        self._file = -1
        self._path = folder
        self._size = 0
        self._lock = threading.RLock()

    def append(self, entries: list[tuple[int, int, bytes]]) -> None:
        """(index, digest, entry) in log order, durable when it returns. Raises OSError; what was
        begun is then given up and the next call opens another file."""
        with self._lock:
            try:
                is_gone = self._write(entries)
            except OSError:
                self._writer = secrets.token_hex(8)  # the same entries come again
                with contextlib.suppress(OSError):
                    self.close()
                raise
            if is_gone or self._size >= FILE_BYTES:
                self.close()
            if is_gone:  # a leader took it for an old one, or somebody moved the backup folder away
                self.append(entries)

    def _write(self, entries: list[tuple[int, int, bytes]]) -> bool:
        """Whether the file is no longer where it was."""
        if self._file < 0:
            self._open(entries[0][0])
        data = b"".join(record(*entry) for entry in entries)
        _write_all(self._file, data)
        os.fdatasync(self._file)
        _write_all(self._file, synced(entries[-1][0]))
        self._size += len(data)
        return not self._path.exists()

    def _open(self, index: int) -> None:
        make_folder(self._folder)
        path = self._folder / f"log-{index:020d}-{self._writer}.kept"
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        self._file, self._path, self._size = os.open(path, flags, 0o600), path, 0
        _write_all(self._file, MAGIC + synced(0))
        os.fdatasync(self._file)
        FILES.sync_folder(self._folder)

    def close(self) -> None:
        """The file is at its end; the next entries begin another one. Raises OSError."""
        with self._lock:
            # Closed even if that fails: its number is soon another file's.
            file, self._file = self._file, -1
            if file >= 0:
                os.close(file)


def _write_all(file: int, data: bytes) -> None:
    view = memoryview(data)
    while view:
        view = view[os.write(file, view) :]


class KeptFile(NamedTuple):
    """A file of the kept log, as its name says."""

    first: int
    writer: str
    path: Path


def kept_files(folder: Path) -> list[KeptFile]:
    """All files, by their first index. Raises OSError."""
    matches = ((NAME.fullmatch(path.name), path) for path in folder.iterdir())
    return sorted(KeptFile(int(match[1]), match[2], path) for match, path in matches if match)


def readable_files(folder: Path) -> list[KeptFile]:
    """As `kept_files`, and copies that people made: `log-... (1).kept`, `log-....kept.gz`. Each
    counts as a writer of its own, as it may be half of what it is a copy of. Raises OSError."""
    files = kept_files(folder)
    known = {file.path for file in files}
    matches = ((COPY.search(path.name), path) for path in folder.iterdir() if path not in known)
    copies = [KeptFile(int(match[1]), path.name, path) for match, path in matches if match]
    return sorted([*files, *copies])


def read_entries(path: Path) -> Iterator[tuple[int, int, bytes]]:
    """What is whole in a file; it ends at the first record that is not (a crash, or damage)."""
    return (record for record in _records(path) if record[0])


def _records(path: Path) -> Iterator[tuple[int, int, bytes]]:
    with opened(path) as file, contextlib.suppress(*DAMAGED):
        if file.read(len(MAGIC)) != MAGIC:
            return
        while True:
            head = file.read(HEAD.size)
            if len(head) < HEAD.size:
                return
            index, digest, length, _ = HEAD.unpack(head)
            entry = file.read(min(length, ENTRY_BYTES_MAX))
            if head + entry != record(index, digest, entry):
                return
            yield index, digest, entry


def last_index(path: Path) -> int:
    """The last whole entry of a file, 0 if it has none."""
    return max((index for index, _, _ in read_entries(path)), default=0)


def last_kept(folder: Path) -> tuple[int, int]:
    """Index and digest of the last entry that any writer kept, zeros if there is none. Raises
    OSError."""
    newest = {file.writer: file.path for file in kept_files(folder)} if folder.is_dir() else {}
    heads = ((index, digest) for path in newest.values() for index, digest, _ in read_entries(path))
    return max(heads, default=(0, 0))


class Replayed(NamedTuple):
    """The entry at `position` was applied once more, with these effects."""

    position: int
    epoch: int
    effects: Effects


def check_target(target: Target, index: int, now_ms: int) -> None:
    """BackupError for a moment before the backup's own, `index` and `now_ms`: no log leads back."""
    if 0 < target.index < index:
        wanted, reached = f"log index {target.index}", f"log index {index}"
    elif 0 < target.at_ms < now_ms:
        wanted, reached = utc(target.at_ms), utc(now_ms)
    else:
        return
    raise BackupError(f"the backup is of {reached}, after {wanted}: restore from an earlier one")


def utc(at_ms: int) -> str:
    """A moment as people read it, and as `--to-time` takes it."""
    moment = datetime.fromtimestamp(at_ms / 1000, UTC)
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def replay(state: State, index: int, target: Target) -> Iterator[Replayed]:
    """Brings `state`, which is at `index`, to the target, entry by entry.

    BackupError if the kept log does not reach that moment without a gap."""
    right_again = 0  # the entry up to which time had run ahead of the target
    for position, digest, entry in kept_entries(target.folder, index):
        if 0 < target.index < position:
            _require_next(state, index, target, position, digest, entry)
            return
        batch = decode_batch(entry)
        if 0 < target.at_ms < batch.now_ms and position > right_again:
            right_again = _set_back_after(target, position, batch.setbacks)
            if not right_again:
                _require_next(state, index, target, position, digest, entry)
                return
        _, effects = apply(state, batch)
        if state.digest != digest:
            raise BackupError(
                f"the kept log in {target.where} does not go on from index {index}: at "
                f"{position} the digest is {state.digest:08x}, it was {digest:08x}; an entry is "
                f"missing, or another release wrote it; restore to index {index} or earlier"
            )
        index = position
        yield Replayed(position, batch.epoch, effects)
    if target.index > index or target.at_ms:
        wanted = f"index {target.index}" if target.index else "that time"
        raise BackupError(
            f"the kept log in {target.where} ends at index {index}, before {wanted}: "
            "give an earlier moment, or none to restore all that was kept"
        )
    if not target.index:
        _require_unhurt(target, index)


def _set_back_after(target: Target, position: int, setbacks: int) -> int:
    """The first entry behind `position` that is not later than the target after all, because time
    had run ahead and was set back; 0 if there is none."""
    for later, _, entry in kept_entries(target.folder, position):
        stamp = _decode_stamp(entry)
        if stamp.setbacks > setbacks and stamp.now_ms <= target.at_ms:
            return later
    return 0


def _require_next(
    state: State, index: int, target: Target, position: int, digest: int, entry: bytes
) -> None:
    """BackupError if entries are missing between `index`, the last one before the target, and
    `position`, the first one behind it: the target may have asked for them. Elections and changes
    of members have numbers, too, and are not kept."""
    if index == target.index or position == index + 1 or follows(state, entry, digest):
        return
    raise BackupError(
        f"the kept log in {target.where} lacks entries between {index} and {position}, where that "
        f"moment lies: add the files of another node, or restore to index {index}"
    )


def _require_unhurt(target: Target, reached: int) -> None:
    """BackupError if the log of `target` went on after `reached`, but cannot be read there."""
    files = readable_files(target.folder)
    wanted = set(needed(files, reached))
    for file in files:
        if file.path in wanted and _hides_entries(file, reached):
            raise BackupError(
                f"the kept log in {target.where} is damaged after index {reached}, in "
                f"{file.path.name}: add the files of another node, or restore to index {reached}"
            )


def _hides_entries(file: KeptFile, reached: int) -> bool:
    """Whether entries after `reached` stood in a file behind its readable part, and were durable.

    An append that lost power is none of that: its sectors reach the disk in any order, so there may
    be whole entries behind a hole. Files of earlier releases do not say what was durable: there the
    torn end is a piece of one entry, with nothing behind it."""
    end, last, is_marked = len(MAGIC), file.first - 1, False
    for index, _, entry in _records(file.path):
        end, last = end + HEAD.size + len(entry), index or last
        is_marked |= index == 0
    try:
        with opened(file.path) as content:
            content.seek(end)
            rest = content.read()
    except DAMAGED:
        return True
    if is_marked:
        return _durable_in(rest) > reached
    for at in range(len(rest) - HEAD.size + 1):
        index, digest, length, _ = HEAD.unpack_from(rest, at)
        stop = at + HEAD.size + length
        if at == 0 and stop == len(rest) and last >= reached:
            return True  # the last entry: all of it is there, but not as it was written
        if reached < index < INDEX_MAX and stop <= len(rest):
            whole = rest[at:stop]
            if whole == record(index, digest, whole[HEAD.size :]):
                return True
    return False


def _durable_in(rest: bytes) -> int:
    """The last entry that `rest` says was durable, 0 if it does not."""
    head, found, at = synced(0)[: HEAD.size - 4], 0, -1
    while (at := rest.find(head, at + 1)) >= 0:
        mark = rest[at : at + HEAD.size + SYNCED.size]
        if len(mark) == HEAD.size + SYNCED.size:
            (index,) = SYNCED.unpack(mark[HEAD.size :])
            if mark == synced(index):
                found = max(found, index)
    return found


def kept_entries(folder: Path, after: int) -> Iterator[tuple[int, int, bytes]]:
    """Entries behind `after`, each index once, from the files of however many nodes."""
    try:
        files = readable_files(folder)
    except OSError as error:
        raise BackupError(f"{folder} cannot be read: {error.strerror}") from error
    last, wanted = after, set(needed(files, after))
    for index, digest, entry in _merged([file for file in files if file.path in wanted]):
        if index > last:
            yield index, digest, entry
            last = index


def _merged(files: list[KeptFile]) -> Iterator[tuple[int, int, bytes]]:
    """The entries of all files by their index. A file is open only while it is its turn: months of
    log are more files than a process may open."""
    files, number = files[::-1], count()
    heads: list[tuple[int, int, tuple[int, int, bytes], Iterator[tuple[int, int, bytes]]]] = []
    while heads or files:
        if files and (not heads or files[-1].first <= heads[0][0]):
            entries = read_entries(files.pop().path)
        else:
            _, _, head, entries = heapq.heappop(heads)
            yield head
        following = next(entries, None)
        if following is not None:
            heapq.heappush(heads, (following[0], next(number), following, entries))


def needed(files: list[KeptFile], after: int) -> list[Path]:
    """Leaves out what ends at or before `after`: the same writer's next file begins no later."""
    following: dict[str, int] = {}
    found = []
    for file in reversed(files):
        if file.first > after or following.get(file.writer, after + 2) > after + 1:
            found.append(file.path)
        following[file.writer] = file.first
    return found[::-1]
