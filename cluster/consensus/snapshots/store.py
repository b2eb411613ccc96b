"""Manages a node's snapshot folder, which keeps the two newest snapshots.

A file gets its final name only after its contents are durable, so a crash leaves either a whole
snapshot or none.
"""

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path

from cluster.consensus.log.compacted_log_archive import LogArchive
from cluster.consensus.log.file_system_interface import (
    BufferedWriter,
    FileSystem,
    OpenMode,
    free_bytes,
)
from cluster.consensus.members.member_list import MemberList
from cluster.consensus.public_types import DiskAccount

from .file import (
    SNAPSHOT_PATTERN,
    SnapshotFile,
    SnapshotFileError,
    read_chunks,
    read_members,
    snapshot_file_name,
    validate_snapshot,
    write_snapshot_file,
)

SNAPSHOTS_KEPT = 2
TEMP_SUFFIX = ".tmp"
INTERIM = "interim.tmp"  # With this suffix, a release that does not know the file deletes it.


class SnapshotStore:
    """Lists, reads, publishes and removes snapshot files. Any thread may use it."""

    def __init__(
        self,
        storage: FileSystem,
        folder: Path,
        cluster_id: bytes,
        account: DiskAccount | None = None,
    ) -> None:
        self.storage = storage
        self.folder = folder
        self.interim_path = folder / INTERIM
        self.cluster_id = cluster_id
        self.corrupt: set[int] = set()  # Indexes of snapshots found damaged; they are never sent.
        self.archive: LogArchive | None = None
        self._account = account

    def all(self) -> list[SnapshotFile]:
        """List the snapshots, newest first, without validating them."""
        found = []
        for name in self.storage.list_names(self.folder):
            match = SNAPSHOT_PATTERN.fullmatch(name)
            if match:
                found.append(SnapshotFile(self.folder / name, int(match[1]), int(match[2])))
        return sorted(found, key=lambda snapshot: snapshot.index, reverse=True)

    def read(self, snapshot: SnapshotFile) -> Iterator[bytes]:
        """Iterate over the verified content. Raises SnapshotFileError at the first damage."""
        return read_chunks(
            self.storage, snapshot.path, self.cluster_id, snapshot.index, snapshot.term
        )

    def members(self, snapshot: SnapshotFile) -> MemberList:
        """Return the configuration as of the snapshot. Raises SnapshotFileError if it cannot be
        read."""
        return read_members(self.storage, snapshot, self.cluster_id)

    def validate(self, snapshot: SnapshotFile) -> None:
        """Verify a whole snapshot file. Raises SnapshotFileError or OSError if it is not intact."""
        self.validate_as(snapshot.path, snapshot.index, snapshot.term)

    def validate_as(self, path: Path, index: int, term: int) -> None:
        """Validate a file that does not have its final name yet."""
        validate_snapshot(self.storage, path, self.cluster_id, index, term)

    def write(
        self,
        target: SnapshotFile,
        members: MemberList,
        encode_state: Callable[[], Iterator[bytes]],
        keep_going: Callable[[], bool],
    ) -> None:
        """Write and sync a temporary file."""
        with contextlib.closing(BufferedWriter(self.storage, target.path)) as file:
            write_snapshot_file(
                file,
                cluster=self.cluster_id,
                index=target.index,
                term=target.term,
                members=members,
                chunks=encode_state(),
                keep_going=keep_going,
            )
            file.finish()

    def publish(self, temporary: Path, index: int, term: int) -> SnapshotFile:
        """Durably rename a synced temporary file, and archive or remove all but the two newest."""
        path = self.folder / snapshot_file_name(index, term)
        self.storage.rename(temporary, path)
        self.remove_interim()
        self.storage.sync_folder(self.folder)
        for old in self.all()[SNAPSHOTS_KEPT:]:
            if self.archive is not None:
                self.archive.archive_snapshot(old.path)
            self.storage.remove(old.path)
        return SnapshotFile(path, index, term)

    def free_bytes(self, needed_bytes: int = 0) -> int:
        """Return the free disk space, after clearing the archive if less than `needed_bytes` is
        free. If that is not enough, the account makes room for a later attempt."""
        free = free_bytes(self._account, self.storage, self.folder)
        if free < needed_bytes and self.remove_interim():
            free = free_bytes(self._account, self.storage, self.folder)
        if free < needed_bytes and self.archive is not None and self.archive.clear():
            free = free_bytes(self._account, self.storage, self.folder)
        if free < needed_bytes and self._account is not None:
            self._account.make_room_for_snapshot(needed_bytes)
        return free

    def damage_of(self, index: int) -> str:
        """Describe the damage in the snapshot at `index`, or return "" if there is none."""
        for snapshot in self.all():
            if snapshot.index == index:
                try:
                    self.validate(snapshot)
                except (SnapshotFileError, OSError) as error:
                    return f"snapshot {snapshot.path} is damaged: {error}"
        return ""

    def discard(self, index: int) -> None:
        for snapshot in self.all():
            if snapshot.index == index:
                self.storage.remove(snapshot.path)
        self.storage.sync_folder(self.folder)

    def keep_only(self, newest: SnapshotFile) -> bool:
        """Remove the snapshots before `newest`. If it is damaged, keep them and return False."""
        older = [snapshot for snapshot in self.all() if snapshot.index < newest.index]
        if older and self.damage_of(newest.index):
            return False
        for snapshot in older:
            self.discard(snapshot.index)
        return True

    def has_interim(self) -> bool:
        return INTERIM in self.storage.list_names(self.folder)

    def remove_interim(self) -> bool:
        """Delete the interim snapshot, and return whether there was one."""
        if not self.has_interim():
            return False
        self.storage.remove(self.interim_path)
        return True

    def remove_unfinished(self) -> None:
        """Delete temporary files, including one that an orphaned child may still be writing."""
        for name in self.storage.list_names(self.folder):
            if name.endswith(TEMP_SUFFIX) and name != INTERIM:
                self.storage.remove(self.folder / name)

    def size(self, snapshot: SnapshotFile) -> int:
        return self.bytes_of(snapshot.path)

    def bytes_of(self, path: Path) -> int:
        with self.open_for_reading(path) as descriptor:
            return self.storage.file_bytes(descriptor)

    def sync(self, path: Path) -> None:
        with self.open_for_reading(path) as descriptor:
            self.storage.sync(descriptor)

    @contextlib.contextmanager
    def open_for_reading(self, path: Path) -> Iterator[int]:
        descriptor = self.storage.open(path, OpenMode.READ)
        try:
            yield descriptor
        finally:
            self.storage.close(descriptor)
